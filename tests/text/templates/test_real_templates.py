"""With each real chat template, prompts lose nothing, and what it writes is parsed back and allowed by grammars.

Each test loops over the templates: as parameters, they would be downloaded whenever tests are collected.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer

from meshinfer.api.dialect import AnswerFormat, GenerationInput, RequestFacts, Tools
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.api.parameters.request_fields import reasoning_arguments
from meshinfer.api.parameters.structured_output import beginning_of
from meshinfer.api.parameters.thinking_budget import budget_of
from meshinfer.api.prompting.prompts import tokenised_prompts
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.base.sequences import shared_length
from meshinfer.text.completion import TextAnswer
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.process import split_beginning
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.templates.conversation import Message, for_template, with_json_arguments
from meshinfer.text.tool_calls.formats import INKLING
from meshinfer.text.tool_calls.recognition import writes_unknown_calls
from meshinfer.wire.grammar_process import Follow
from meshinfer.wire.requests import Generated
from tests.tools.real_templates import real_template, real_text_model, stand_in_tokenizer, template_names

pytestmark = pytest.mark.ci

COMMAND_R_PLUS, FUNCTIONARY = "CohereForAI-c4ai-command-r-plus-tool_use", "meetkai-functionary-medium-v3.2"
UNKNOWN_FORMATS = {COMMAND_R_PLUS, FUNCTIONARY, "GigaChat3-10B-A1.8B", "fireworks-ai-llama-3-firefunction-v2"}
LLAMAS = [f"meta-llama-Llama-{version}-Instruct" for version in ("3.1-8B", "3.2-3B", "3.3-70B")]
LLM_JP = "llm-jp-llm-jp-4.1-8b-thinking"
EXCEPTIONS: Mapping[str, Mapping[str, str]] = {
    "parse text": {FUNCTIONARY: "its unknown format begins a text with the recipient `all`"},
    "allow text": {FUNCTIONARY: "its unknown format begins a text with the recipient `all`"},
    "parse remark": {
        **dict.fromkeys(LLAMAS, "calls have no marker, so JSON after a text is text"),
        **dict.fromkeys(("openai-gpt-oss-120b", LLM_JP), "the template writes the remark as reasoning"),
        "muse-glimmer": "the template writes no remark, so there is no such turn to parse",
    },
    "allow code": {
        "LFM2.5-VL": "the template does not escape strings",
        "Reka-Edge": "the template escapes non-ASCII letters, which llguidance allows only unescaped",
    },
    "keep run": {
        **dict.fromkeys(
            (
                *("GLM-4.6", "Kimi-K2-Thinking", "MiniMax-M2", "google-gemma-4-31B-it"),
                *("openai-gpt-oss-120b", "upstage-Solar-Open-100B"),
            ),
            "it drops earlier reasoning, and has no switch",
        ),
        **dict.fromkeys(
            ("Mistral-Small-3.2-24B-Instruct-2506", "mistralai-Mistral-Nemo-Instruct-2407"),
            "it writes the tools before the last user message",
        ),
    },
    "allow markup": {"LFM2.5-VL": "the template does not escape strings"},
    "allow parallel": {LLM_JP: "it has <|end|> between calls, where gpt-oss ends its turn"},
}
"""For each check, the templates that fail it, and why."""

Calls = Sequence[tuple[str, Mapping[str, Any]]]
TEXT, NULL = {"type": "string"}, {"type": "null"}


def _object(**properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties}


def _tool(name: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "description": "KEEP_purpose", "parameters": parameters}}


TOOLS = [
    _tool("save", _object(body=TEXT, file=TEXT)),
    _tool("grep", _object(count={"type": "integer"}, fold={"type": "boolean"}, word=TEXT)),
    _tool("plan", _object(steps={"type": "array", "items": _object(done={"type": "boolean"}, title=TEXT)})),
    _tool("find", _object(depth={"anyOf": [{"type": "integer"}, NULL]}, glob={"type": ["string", "null"]})),
    _tool("mcp__my-clock__now", _object()),
]
START = [{"role": "system", "content": "KEEP_system"}, {"role": "user", "content": "KEEP_question"}]
THOUGHT = "Let me think."


def _says(role: str, content: str) -> Message:
    return {"role": role, "content": content}


def _assistant(content: str, calls: Calls, thought: str = "", ids: str = "call0000{index}") -> Message:
    made = [
        {"id": ids.format(name=name, index=index), "type": "function", "function": {"name": name, "arguments": values}}
        for index, (name, values) in enumerate(calls)
    ]
    message = {**_says("assistant", content), "tool_calls": made or None, "reasoning": thought or None}
    return for_template(message, knows_developer=False)


class Family:
    """A template with its text model."""

    def __init__(self, name: str) -> None:
        self.name, self.template = name, real_template(name)
        self.model = real_text_model(self.template)
        tokenizer, stop_ids = stand_in_tokenizer(self.template)
        self.vocabulary = LLTokenizer(tokenizer.to_str(), eos_token=stop_ids[0], slices=[])
        self.switches = {thinks: {"enable_thinking": thinks} for thinks in (False, True)}
        if name == "tencent-Hy3":
            self.switches[True] = {"reasoning_effort": "high"}
        self.prompt_ids = {
            thinks: self.model.render_chat(START, tools=TOOLS[:1], template_arguments=switch)
            for thinks, switch in self.switches.items()
        }

    def prompt(self, messages: Sequence[Message], tools: Sequence[Any] | None = TOOLS[:1]) -> str:
        return self.model.prompt_text(self.model.render_chat(messages, tools=tools))

    def completion(self, content: str, calls: Calls, *, thinks: bool) -> str:
        """What the model generates after START: the turn that its template writes, or else the one that it is asked for."""
        model, head = self.model, self.model.prompt_text(self.prompt_ids[thinks])
        ids = "functions.{name}:{index}" if model.call_format.parser == "kimi_k2" else "call0000{index}"
        message = _assistant(content, calls, THOUGHT * thinks, ids)
        forms = (message, {**with_json_arguments(message), "content": content or None})
        turns = () if calls and model.has_unknown_call_format else (self._turn(head, form, thinks) for form in forms)
        text = next((turn for turn in turns if content in turn and all(name in turn for name, _ in calls)), None)
        if text is None:
            text = content + (model.call_format.write(calls) if calls else "")
        elif len(calls) == 1 and self.name.endswith("R1-Distill-Llama-8B"):  # it closes only after a second call
            text += model.call_format.closing
        end = model.reasoning_markers[1] if model.reasoning_markers else ""
        if model.begins_reasoning(self.prompt_ids[thinks]) and end not in text:
            return THOUGHT + end + text
        return text.removeprefix(end) if head.endswith(end) else text

    def _turn(self, head: str, message: Message, thinks: bool) -> str:
        whole, variables = "", {**self.switches[thinks], "add_generation_prompt": False}
        with suppress(BadInput):
            whole = self.template.render([*START, message], tools=TOOLS[:1], template_arguments=variables)
        words = [re.findall(r"(?s)<[^<>]*>|.", text.rpartition(START[-1]["content"])[2]) for text in (head, whole)]
        text = "".join(words[1][shared_length(*words) :])
        for stop_id in self.model.stop_token_ids:
            text = text.partition(self.model.special_name(stop_id))[0]
        # Inkling's message for an empty content, and ends of turns that also occur inside one.
        return re.sub(r"<\|content_text\|><\|end_message\|><\|message_model\|>|<\|(end|message_sep)\|>\s*$", "", text)


@cache
def _families() -> list[Family]:
    families = [Family(name) for name in template_names()]
    assert len(families) >= 76
    return families


def _check_all(name: str, check: Callable[[Family], None]) -> None:
    failures: dict[str, str] = {}
    for family in _families():
        try:
            check(family)
        except (AssertionError, BadInput) as error:
            failures[family.name] = str(error)
    excepted = EXCEPTIONS.get(name, {})
    problems = [f"{each}: {failure}" for each, failure in failures.items() if each not in excepted]
    problems += [f"{each} passes: remove it from EXCEPTIONS" for each in excepted if each not in failures]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


# --- prompts --------------------------------------------------------------------------------------

TASK = [
    *START,
    _assistant("KEEP_remark1", [("save", {"body": "KEEP_value1"}), ("save", {"body": "KEEP_value2 </think>"})]),
    _says("tool", "KEEP_result1"),
    _says("tool", "KEEP_result2"),
    _assistant("KEEP_remark2", [("save", {"body": "KEEP_value3"})], THOUGHT),
    _says("tool", "KEEP_result3"),
]
NEXT = [_says("assistant", "KEEP_answer"), _says("user", "KEEP_thanks")]
RULES = [_says("developer", "KEEP_rule1"), _says("system", "KEEP_rule2")]
TREE = _object(KEEP_leaf={"enum": ["KEEP_choice"]}, child={"$ref": "#/$defs/Tree"})
SCHEMAS = [
    _tool("a", {**_object(tree={"$ref": "#/$defs/Tree"}), "$defs": {"Tree": TREE}}),
    _tool("b", _object(x={"anyOf": [_object(KEEP_optional=TEXT), NULL]}, y={"oneOf": [_object(KEEP_one=TEXT), TEXT]})),
    _tool("c", _object(KEEP_types={"type": ["string", "integer", "null"]}, KEEP_untyped={}, KEEP_any=True)),
    _tool("d", _object(description={**TEXT, "description": "KEEP_keyword"}, items={"type": "array"})),
    _tool("e", _object(rows={"type": "array", "items": _object(cell={**TEXT, "description": "KEEP_nested"})})),
    {"type": "function", "function": {"name": "KEEP_bare"}},
]
CONVERSATIONS = {
    "task": (TASK, TOOLS[:1]),
    "next question": ([*TASK, *NEXT], TOOLS[:1]),
    "no tools": (TASK, None),
    "several system messages": ([*RULES, *START], TOOLS[:1]),
    "later system messages": ([*TASK, RULES[0], *NEXT, RULES[1]], TOOLS[:1]),
    "result without a call": ([*START, *TASK[4:], NEXT[1]], TOOLS[:1]),
    "schemas": (START, SCHEMAS),
}


@pytest.mark.parametrize("case", CONVERSATIONS)
def test_prompts_lose_nothing(case: str):
    messages, tools = CONVERSATIONS[case]

    def check(family: Family) -> None:
        prompt = family.prompt(messages, tools)
        assert [word for word in re.findall(r"KEEP_\w+", str((messages, tools))) if word not in prompt] == []
        if tools:
            generic = "You can call functions to help"
            assert (generic in prompt) == (generic in family.model.prompt_text(family.prompt_ids[False]))

    _check_all(case, check)


def test_prompts_of_a_task_extend_each_other():
    def check(family: Family) -> None:
        last = family.prompt([*TASK, *RULES])
        for earlier in (START, TASK[:5], TASK):
            prefix = family.prompt(earlier).partition(earlier[-1]["content"])[0]
            assert last[: len(prefix)] == prefix

    _check_all("prefix", check)


def test_unknown_formats_are_recognised_and_replaced():
    unknown = [family for family in _families() if family.model.has_unknown_call_format]
    assert {family.name for family in unknown} == UNKNOWN_FORMATS
    for family in {*unknown, *{each.model.call_format.parser: each for each in _families()}.values()}:
        assert writes_unknown_calls(family.template.source, "") == (family in unknown), family.name
    for family in unknown:
        assert re.findall(r'<tool_call>\n{"name": "(\w+)', family.prompt(TASK)) == ["function_name", *["save"] * 3]


# --- completions ----------------------------------------------------------------------------------

TURNS: Mapping[str, tuple[str, Calls]] = {
    "text": ('{"title": "x"}', []),
    "code": ("", [("save", {"body": '\n  while x["é"] < 2:\n\tputs("\\n") \n\n', "file": "2.50"})]),
    "markup": ("", [("save", {"body": '<b>\n<parameter name="k">v</parameter>\n</b>', "file": '{"k": 1}'})]),
    "scalars": ("", [("grep", {"count": 3, "fold": False, "word": "042"})]),
    "nested": ("", [("plan", {"steps": [{"done": True, "title": " 1\n"}, {"title": "7"}]})]),
    "unions": ("", [("find", {"depth": 2, "glob": "  2.50"})]),
    "no arguments": ("", [("mcp__my-clock__now", {})]),
    "parallel": ("", [("save", {"body": "a"}), ("grep", {"word": "b"})]),
    "remark": ("One moment.", [("save", {"body": "a"})]),
}
WITH_REASONING = ("text", "scalars", "remark")
"""Turns that are also tried after reasoning. The others differ only inside their calls."""


@pytest.mark.parametrize("case", TURNS)
def test_turns_are_parsed_back(case: str):
    content, calls = TURNS[case]

    def check(family: Family) -> None:
        for thinks in {False, case in WITH_REASONING}:
            prompt_ids = family.prompt_ids[thinks]
            text = family.completion(content, calls, thinks=thinks)
            answer = TextAnswer(family.model, (), prompt_ids=prompt_ids, tools=TOOLS)
            tokens = enumerate(family.model.encode_text(text, add_special=False))
            deltas = [*(answer.push(Generated(*token)) for token in tokens), answer.finish()]
            found = [(call.name, json.loads(call.arguments)) for delta in deltas for call in delta.tool_calls]
            assert json.dumps(found) == json.dumps(calls), repr(text)
            assert "".join(delta.text for delta in deltas).strip() == content, repr(text)
            assert "".join(delta.reasoning for delta in deltas).strip() == THOUGHT * (THOUGHT in text), repr(text)

    _check_all(f"parse {case}", check)


@pytest.mark.parametrize("case", [case for case in TURNS if case != "remark"])
def test_grammars_allow_turns(case: str):
    content, calls = TURNS[case]
    tools = [tool for tool in TOOLS if tool["function"]["name"] in dict(calls)]
    wanted = {"tools": tools} if calls else {"text": grammar_of("json_schema", json.dumps(_object(title=TEXT)))}

    def check(family: Family) -> None:
        model = family.model
        for thinks in {False, case in WITH_REASONING}:
            prompt_ids = family.prompt_ids[thinks]
            grammar = answer_grammar(model, prompt_ids, thinks=thinks, **wanted)
            matcher = LLMatcher(family.vocabulary, grammar, log_level=0)
            ids = list(model.encode_text(family.completion(content, calls, thinks=thinks).rstrip(), add_special=False))
            assert model.prompt_text(ids[matcher.try_consume_tokens(ids) :]) == ""
            assert matcher.is_accepting() or any(matcher.validate_tokens([stop]) for stop in model.stop_token_ids)

    _check_all(f"allow {case}", check)


def test_a_begun_call_is_completed_and_returned_whole():
    call = "save", {"body": "Begun and ended"}

    def check(family: Family) -> None:
        model = family.model
        if model.answers_in_channels or model.call_format == INKLING:  # their calls are no part of a message's text
            return
        begun, rest = model.call_format.write([call]).split(" and ")
        tools, messages = Tools((TOOLS[0],), required=True), (*START, _says("assistant", begun))
        ask = GenerationInput(ModelId("any"), messages, True, {"enable_thinking": False}, tools=tools)
        (prompt,) = tokenised_prompts(ask, model, 0, 0, 10**6)
        order, begun_ids = split_beginning(Follow(0, prompt.grammar, (), ()), family.vocabulary)
        matcher = LLMatcher(family.vocabulary, order.grammar, log_level=0)
        ids = model.encode_text(f" and {rest}", add_special=False)
        assert matcher.consume_tokens([*begun_ids, *ids]), matcher.get_error()
        assert matcher.is_accepting()
        begun = beginning_of(ask, model, prompt.token_ids)
        answer = TextAnswer(model, (), tools=TOOLS, continues=True, has_grammar=True, begun=begun)
        deltas = [*(answer.push(Generated(*token)) for token in enumerate(ids)), answer.finish()]
        assert [(each.name, json.loads(each.arguments)) for delta in deltas for each in delta.tool_calls] == [call]
        assert not any(delta.text for delta in deltas)

    _check_all("continue a call", check)


@pytest.mark.parametrize("form", ["field", "markers", "markers, thinking off"])
def test_begun_reasoning_is_continued_as_reasoning(form: str):
    def check(family: Family) -> None:
        model, markers = family.model, family.model.reasoning_markers
        first, space, _ = THOUGHT.partition(" ")
        before, _, after = family.completion('{"title": "a"}', [], thinks=True).rstrip().partition(first + space)
        if not after or not (form == "field" if model.writes_messages else markers):
            return
        fields = {"reasoning_content": first} if form == "field" else {"content": f"{markers and markers[0]}\n{first}"}
        messages, switch = (*START, _says("assistant", "") | fields), family.switches["off" not in form]
        asked = AnswerFormat("json_schema", json.dumps(_object(title=TEXT)))
        ask = GenerationInput(ModelId("any"), messages, True, switch, answer_format=asked)
        (prompt,) = tokenised_prompts(ask, model, 0, 0, 10**6)
        fresh = model.prompt_text(model.render_chat(START, template_arguments=family.switches[True])) + before + first
        own, expected = (it.rpartition(START[-1]["content"])[2] for it in (model.prompt_text(prompt.token_ids), fresh))
        assert "".join(own.split()) == "".join(expected.split()), (own, expected)
        ids = list(model.encode_text(space + after, add_special=False))
        matcher = LLMatcher(family.vocabulary, prompt.grammar, log_level=0)
        assert model.prompt_text(ids[matcher.try_consume_tokens(ids) :]) == ""
        begun = beginning_of(ask, model, prompt.token_ids)
        answer = TextAnswer(model, (), prompt_ids=prompt.token_ids, has_grammar=True, begun=begun)
        deltas = [*(answer.push(Generated(*token)) for token in enumerate(ids)), answer.finish()]
        assert first + "".join(delta.reasoning for delta in deltas).rstrip() == THOUGHT
        assert "".join(delta.text for delta in deltas).strip() == '{"title": "a"}'

    _check_all(f"continue reasoning in {form}", check)


def test_a_question_keeps_the_prefix_of_an_agents_run():
    def check(family: Family) -> None:
        def run_in(*messages: Message) -> str:
            ask = GenerationInput(ModelId("any"), messages, tools=Tools((TOOLS[0],)))
            (prompt,) = tokenised_prompts(ask, family.model, 0, 0, 10**6)
            return family.model.prompt_text(prompt.token_ids).partition("KEEP_result3")[0]

        assert run_in(*TASK) == run_in(*TASK, *NEXT), "differs"

    _check_all("keep run", check)


def test_late_changes_keep_the_prefix():
    def ask(items: Sequence[Any], tools: Sequence[Any]) -> GenerationInput:
        body = {"model": "a/b", "instructions": "Help.", "input": items, "tools": tools, "reasoning": {"effort": "low"}}
        return ResponsesApi().adapt(body, RequestFacts("0" * 32, 1))[0]

    listed, late = ({"type": "function", **tool["function"]} for tool in TOOLS[:2])
    chat = [_says("user", "Go."), _says("assistant", "Yes."), _says("user", "KEEP_end"), _says("assistant", "Done.")]
    update = {"type": "configuration_update", "reasoning": {"effort": "high"}}
    changes = [{"type": "additional_tools", "tools": [late]}, update, _says("user", "Again.")]

    def check(family: Family) -> None:
        for tools in ([listed], []):
            old, new = (
                family.model.prompt_text(tokenised_prompts(ask(items, tools), family.model, 0, 0, 10**6)[0].token_ids)
                for items in ([*chat, changes[-1]], [*chat, *changes])
            )
            start, _, rest = new.partition("KEEP_end")
            assert start == old.partition("KEEP_end")[0], "differs"
            assert "fold" in rest, "no definition"
            assert tools or family.model.call_format.start.strip() in rest, "no format of calls"

    _check_all("keep prefix", check)


def test_text_grammar_allows_no_call_but_the_chosen():
    text, call, other = "A <b> {x} [1] to do.\nNext", ("save", {"body": "a"}), ("grep", {"word": "a"})

    def check(family: Family) -> None:
        model = family.model

        def allows(tools: Sequence[Any], content: str, calls: Calls, thinks: bool) -> bool:
            grammar = answer_grammar(model, family.prompt_ids[thinks], thinks=thinks, tools=tools, any_text=True)
            ids = list(model.encode_text(family.completion(content, calls, thinks=thinks).rstrip(), add_special=False))
            return LLMatcher(family.vocabulary, grammar, log_level=0).try_consume_tokens(ids) == len(ids)

        for thinks in (False, True):
            assert allows((), text, (), thinks), "text"
            assert not allows((), "", [call], thinks), "a call"
            assert allows(TOOLS[:1], "", [call], thinks), "the chosen call"
            assert not allows(TOOLS[:1], "", [other], thinks), "another call"
        assert model.answers_in_channels or allows(TOOLS[:1], "I look.", [call], False), "a remark"

    _check_all("limit calls", check)


UNUSUAL_SWITCHES = {
    "ByteDance-Seed-OSS",
    "Cohere2MoE",
    "Kimi-K3",
    "MiniMax-M3",
    "NVIDIA-Nemotron-Nano-v2",
    "tencent-Hy3",
    "upstage-Solar-Open-100B",
}


@pytest.mark.parametrize("effort", [None, "none"])
def test_thinking_off_allows_no_reasoning_under_any_grammar(effort: str | None):
    arguments, closed = reasoning_arguments(False, effort), set[str]()
    text = grammar_of("json_object", "")

    def check(family: Family) -> None:
        model = family.model
        head, thought, _ = family.completion("Hello.", (), thinks=True).partition(THOUGHT)
        start = model.reasoning_markers[0] if model.reasoning_markers else head
        for messages in (START, TASK):
            prompt_ids = model.render_chat(messages, tools=TOOLS[:1], template_arguments=arguments)
            if not (thought or model.reasoning_markers) or model.begins_reasoning(prompt_ids) or "<|channel|>" in start:
                return  # it never thinks, or always
            assert "/no_think" not in model.prompt_text(prompt_ids) or "SmolLM3" in family.name
            if is_closed := model.closes_reasoning(prompt_ids):
                closed.add(family.name)
            ids = list(model.encode_text(start if is_closed else start + THOUGHT, add_special=False))
            for wanted in ({"text": text}, {"tools": TOOLS[:1]}, {"text": text, "tools": TOOLS[:1]}):
                matcher = LLMatcher(family.vocabulary, answer_grammar(model, prompt_ids, thinks=is_closed, **wanted))
                assert not matcher.is_error()
                assert matcher.validate_tokens(ids) < len(ids)

    _check_all("thinking off", check)
    assert closed > {*UNUSUAL_SWITCHES, "HuggingFaceTB-SmolLM3-3B", "google-gemma-4-31B-it", "GLM-4.7-Flash"}


def test_text_follows_a_thinking_budget():
    closed: list[str] = []

    def check(family: Family) -> None:
        model, prompt_ids = family.model, family.prompt_ids[True]
        budget = budget_of(GenerationInput(ModelId("any"), thinking_budget=1), model)
        head, thought, _ = family.completion("Hello.", (), thinks=True).partition(THOUGHT)
        if budget and thought:
            closed.append(family.name)
            ids = [
                *model.encode_text(head + thought, add_special=False),
                *budget.closing_ids,
                *model.encode_answer("{}"),
            ]
            answer = TextAnswer(model, (), prompt_ids=prompt_ids)
            deltas = [*(answer.push(Generated(*each)) for each in enumerate(ids)), answer.finish()]
            assert "".join(each.text for each in deltas) == "{}"
            grammar = answer_grammar(model, prompt_ids, text=grammar_of("json_object", ""))
            assert LLMatcher(family.vocabulary, grammar).validate_tokens(ids) == len(ids)

    _check_all("budget", check)
    assert len(closed) > 30
