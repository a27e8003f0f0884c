"""With real chat templates, the prefix that is prefilled after a response serves the next turn. A token is a byte here."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import pytest

from meshinfer.api.dialect import GenerationInput, Tools
from meshinfer.api.parameters.request_fields import template_call
from meshinfer.api.prompting.next_turn import NextTurn, has_next_turn
from meshinfer.api.prompting.prompts import Prompt, tokenised_prompts
from meshinfer.api.prompting.truncation import Truncation
from meshinfer.base.ids import ModelId, SessionId
from meshinfer.pipeline.caching.snapshots import choose_snapshots
from meshinfer.planning.workload import Workload
from meshinfer.text.completion import TextAnswer
from meshinfer.wire.records import Sampling
from meshinfer.wire.requests import Finished, Generated, GenerateRequest
from tests.tools.real_templates import real_text_model

GPT_OSS, GEMMA, SMOL = "openai-gpt-oss-120b", "google-gemma-4-31B-it", "HuggingFaceTB-SmolLM3-3B"
THOUGHT, TEXT, RESULT = "Let me see. " * 20 + "Yes.", "It is sunny. " * 30 + "Enjoy.", "sun, 21 degrees; " * 60
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
TOOLS = Tools(({"type": "function", "function": {"name": "weather", "description": "Now.", "parameters": SCHEMA}},))
ARGUMENTS = {"city": "Paris", "days": 2}
ANALYSIS = f"<|channel|>analysis<|message|>{THOUGHT}<|end|><|start|>assistant"
HEADER = "<|channel|>commentary to=functions.weather <|constrain|>json<|message|>"
CALLS = {
    GPT_OSS: f'{ANALYSIS}{HEADER}{{"city":"Paris","days":2}}<|call|>',
    GEMMA: f'<|channel>thought\n{THOUGHT}\n<channel|><|tool_call>call:weather{{city:<|"|>Paris<|"|>,days:2}}<tool_call|><|tool_response>',
    SMOL: f'<think>\n{THOUGHT}\n</think>\n<tool_call>\n{{"name": "weather", "arguments": {json.dumps(ARGUMENTS)}}}\n</tool_call><|im_end|>',
}
TEXTS = {
    GPT_OSS: f"{ANALYSIS}<|channel|>final<|message|>{TEXT}<|return|>",
    GEMMA: f"<|channel>thought\n{THOUGHT}\n<channel|>{TEXT}<turn|>",
    SMOL: f"<think>\n{THOUGHT}\n</think>\n{TEXT}<|im_end|>",
}
text_model = cache(real_text_model)


class Chat:
    """A client, and the prefix cache of a model whose KV cache goes back only to snapshots."""

    def __init__(self, template: str, *, returns_reasoning: bool = True, budget: int | None = None) -> None:
        self.model, self._returns_reasoning = text_model(template), returns_reasoning
        self._truncation = Truncation(budget, budget) if budget else None
        self.messages: list[dict[str, Any]] = [{"role": "system", "content": "Be brief."}]
        self.prefills = True
        self.predicted: GenerateRequest | None = None
        self._cached: set[tuple[int, ...]] = {()}

    def _tokenise(self, ask: GenerationInput) -> Sequence[Prompt]:
        return tokenised_prompts(ask, self.model, self.model.vocab_size, 0, 10**6, self._truncation)

    def _compute(self, request: GenerateRequest, generated: Sequence[int] = ()) -> int:
        ids = request.prompt_ids
        hit = max(len(each) for each in self._cached if ids[: len(each)] == each)
        snapshots = choose_snapshots(len(ids), request.outline, cached=hit)
        self._cached |= {(*ids, *generated[:-1]), *(ids[:each] for each in snapshots if each >= hit)}
        return len(ids) - hit

    def send(self, role: str, content: str, completion: str) -> int:
        """Returns the tokens that are computed beyond `content`."""
        self.messages.append({"role": role, "content": content})
        arguments = {"enable_thinking": True}
        ask = GenerationInput(ModelId("m"), tuple(self.messages), template_arguments=arguments, tools=TOOLS)
        (prompt,) = self._tokenise(ask)
        ids, generated = prompt.token_ids, self.model.encode_text(completion, add_special=False)
        request = GenerateRequest(SessionId("s"), ask.model_id, ids, 1, (), Sampling(seed=0), Workload(256, 1))
        request = replace(request, outline=prompt.outline, cache_salt="key", stores_cache=False)
        computed = self._compute(request, generated)
        turn = NextTurn(ask, self.model, self._tokenise, needs_snapshots=True)
        answer = TextAnswer(self.model, (), prompt_ids=ids, tools=TOOLS.definitions)
        events = [*(Generated(*each) for each in enumerate(generated)), Finished("stop", ())]
        deltas = [answer.push(each) if isinstance(each, Generated) else answer.finish() for each in events]
        for event, delta in zip(events, deltas, strict=True):
            turn.push(event, delta)
        response: dict[str, Any] = {"role": "assistant", "content": "".join(each.text for each in deltas)}
        if self._returns_reasoning:
            response["reasoning_content"] = "".join(each.reasoning for each in deltas)
        if answer.calls:
            response["tool_calls"] = [template_call(f"call_{len(self.messages)}", "weather", ARGUMENTS)]
        self.messages.append(response)
        self.predicted = turn.predict(request)
        if self.predicted and self.prefills:
            self._compute(self.predicted)
        return computed - len(content)


def after_a_run(template: str, *, prefills: bool, returns_reasoning: bool = True) -> int:
    chat = Chat(template, returns_reasoning=returns_reasoning)
    chat.prefills = prefills
    chat.send("user", "How is the weather?", CALLS[template])
    chat.send("tool", RESULT, CALLS[template])
    chat.send("tool", RESULT, TEXTS[template])
    return chat.send("user", "And tomorrow?", TEXTS[template])


@pytest.mark.ci
@pytest.mark.parametrize("returns_reasoning", [True, False])
@pytest.mark.parametrize("template", [GPT_OSS, GEMMA, SMOL])
def test_a_new_message_computes_little_beyond_itself(template: str, returns_reasoning: bool) -> None:
    assert after_a_run(template, prefills=False, returns_reasoning=returns_reasoning) > len(TEXT)
    assert after_a_run(template, prefills=True, returns_reasoning=returns_reasoning) <= 64


def test_gpt_oss_s_own_call_hits_without_a_prefill() -> None:
    chat = Chat(GPT_OSS)
    chat.prefills = False
    chat.send("user", "How is the weather?", CALLS[GPT_OSS])
    assert chat.send("tool", RESULT, CALLS[GPT_OSS]) <= 64


def test_a_call_in_another_spelling_is_prefilled_while_its_tool_runs() -> None:
    chat, call = Chat(GPT_OSS), f"{ANALYSIS}{HEADER}{json.dumps(ARGUMENTS, indent=2)}<|call|>"
    chat.send("user", "How is the weather?", call)
    chat.send("tool", RESULT, call)
    assert chat.send("tool", RESULT, call) <= 64


@pytest.mark.parametrize("returns_reasoning", [True, False])
def test_reasoning_is_prefilled_only_for_a_client_that_returns_it(returns_reasoning: bool) -> None:
    chat, call = (
        Chat(GPT_OSS, returns_reasoning=returns_reasoning),
        f"{ANALYSIS}{HEADER}{json.dumps(ARGUMENTS)}<|call|>",
    )
    chat.send("user", "How is the weather?", call)
    assert chat.predicted is None  # nothing is known about the client yet
    chat.send("tool", RESULT, call)
    assert chat.predicted
    assert (THOUGHT in chat.model.prompt_text(chat.predicted.prompt_ids)) == returns_reasoning


def test_the_prefill_keeps_the_salt_and_the_privacy() -> None:
    chat = Chat(GPT_OSS)
    chat.send("user", "How is the weather?", TEXTS[GPT_OSS])
    assert chat.predicted
    assert (chat.predicted.cache_salt, chat.predicted.stores_cache) == ("key", False)


def test_a_turn_that_the_template_keeps_is_not_prefilled() -> None:
    chat = Chat("Qwen-Qwen2.5-7B-Instruct")
    chat.send("user", "How is the weather?", f"{TEXT}<|im_end|>")
    assert chat.predicted is None


def test_a_truncated_conversation_is_prefilled_with_its_next_cut() -> None:
    chat = Chat(GPT_OSS, budget=2000)
    computed = [chat.send("user", f"Day {day}?", TEXTS[GPT_OSS]) for day in range(8)]
    assert chat.predicted
    assert "Day 0?" not in chat.model.prompt_text(chat.predicted.prompt_ids)
    assert max(computed[1:]) <= 64


@pytest.mark.parametrize(
    "change", [{"choices": 2}, {"unload": True}, {"keep_alive_seconds": 0}, {"is_raw": True}, {"plain_prompt": "Hi"}]
)
def test_only_a_chat_whose_model_stays_has_a_next_turn(change: dict[str, Any]) -> None:
    ask = GenerationInput(ModelId("m"), ({"role": "user", "content": "Hi"},))
    assert has_next_turn(ask)
    assert not has_next_turn(replace(ask, **change))
