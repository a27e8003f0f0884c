"""Predicts how the prompt of a chat's next turn begins, so that it can be prefilled while the user reads. Pure.

Many templates write a finished turn differently from how the model generated it. The gpt-oss and Gemma 4 templates, for
example, drop the reasoning of a whole series of tool calls. The finished conversation is therefore rendered twice, with
two different dummy next messages. Any real next turn begins with the common prefix of the two prompts, which
`sessions.idle_prefill` then prefills.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from meshinfer.api.dialect import AnswerEnd, GenerationInput
from meshinfer.api.parameters.request_fields import parsed_arguments, template_call
from meshinfer.api.prompting.prompts import Prompt
from meshinfer.base.ids import NodeId
from meshinfer.base.sequences import shared_length
from meshinfer.sessions.idle_prefill import IdlePrefill
from meshinfer.text.completion import TextDelta
from meshinfer.text.interface import TextSide
from meshinfer.text.tool_calls.parser import ToolCall
from meshinfer.wire.requests import Finished, Generated, GenerateRequest

LEAST_TOKENS = 32
"""Minimum number of uncached tokens for an idle prefill. Raising it delays the next request's first token."""
_PROBES = ("A", "z")

Message = Mapping[str, Any]


def has_next_turn(request: GenerationInput) -> bool:
    """Whether another turn may follow: the request is a single-choice chat that leaves its model loaded."""
    is_raw = request.prompts or request.exact_prompt or request.is_raw or request.plain_prompt is not None
    if is_raw or not request.messages:
        return False
    continues = request.continues_last and request.messages[-1]["role"] == "assistant"
    return not continues and request.choices == 1 and not request.unload and request.keep_alive_seconds != 0


@dataclass
class NextTurn:
    """Collects a response, and predicts the prompt that follows it.

    Args:
        request: the request as it was rendered, with its date.
        tokenise: renders another request in the same way.
        needs_snapshots: the model's KV cache cannot be truncated.
    """

    request: GenerationInput
    model: TextSide
    tokenise: Callable[[GenerationInput], Sequence[Prompt]]
    needs_snapshots: bool
    _token_ids: list[int] = field(default_factory=list[int])
    _texts: list[str] = field(default_factory=list[str])
    _thoughts: list[str] = field(default_factory=list[str])
    _calls: list[ToolCall] = field(default_factory=list[ToolCall])

    def push(self, event: Generated | Finished, delta: TextDelta) -> None:
        """Record a session event and the delta that the client receives for it."""
        if isinstance(event, Generated):
            self._token_ids.append(event.token_id)
        self._texts.append(delta.text)
        self._thoughts.append(delta.reasoning)
        self._calls += delta.tool_calls

    def prefill(self, answered: GenerateRequest, end: AnswerEnd, node_ids: tuple[NodeId, ...]) -> IdlePrefill | None:
        """Return the idle prefill for the next turn, or None if the response ended in a malformed tool call."""
        if end == "malformed_call":
            return None
        return IdlePrefill(
            answered, node_ids, lambda: self.predict(answered), self.request.keep_alive_seconds or math.inf
        )

    def predict(self, answered: GenerateRequest) -> GenerateRequest | None:
        """Return a copy of `answered` whose prompt is the predicted start of the next turn.

        Returns None if the prefix cache already holds nearly all of it. Call this in a thread.
        """
        requests = (replace(self.request, messages=each, answer_format=None) for each in self._conversations())
        first, *others = (self.tokenise(request)[0] for request in requests)
        prefix = first.token_ids[: min(shared_length(first.token_ids, each.token_ids) for each in others)]
        if len(prefix) - self._cached_tokens(answered, prefix) < LEAST_TOKENS:
            return None
        digests = {each.digest for each in answered.image_files}
        if any(each.start >= len(prefix) or each.digest not in digests for each in first.images):
            return None  # the template or truncation has moved an image
        return replace(answered, prompt_ids=prefix, outline=self.model.outline(prefix), images=first.images)

    def _conversations(self) -> Iterator[tuple[Message, ...]]:
        """Yield two dummy versions of the next turn's conversation.

        They differ in every unknown part, so that their prompts share only the prefix that is certain.
        """
        response: dict[str, Any] = {"role": "assistant", "content": "".join(self._texts)}
        calls = {f"next{index}": call for index, call in enumerate(self._calls)}
        if calls:
            made = (template_call(key, call.name, parsed_arguments(call.arguments)) for key, call in calls.items())
            response["tool_calls"] = [*made]
        thought = "".join(self._thoughts)
        returns = _returns_reasoning(self.request.messages, has_calls=bool(calls)) if thought else False
        for probe, has_thought in zip(_PROBES, (True, False) if returns is None else (returns, returns), strict=True):
            results = [{"role": "tool", "tool_call_id": key, "content": probe} for key in calls]
            returned = {**response, "reasoning_content": thought} if has_thought else response
            yield (*self.request.messages, returned, *(results or [{"role": "user", "content": probe}]))

    def _cached_tokens(self, answered: GenerateRequest, prefix: tuple[int, ...]) -> int:
        """Return the number of tokens of `prefix` that the finished request has already put in the prefix cache."""
        computed = (*answered.prompt_ids, *self._token_ids[:-1])
        common = shared_length(computed, prefix)
        if common == len(computed) or not self.needs_snapshots:
            return common
        outline = answered.outline
        snapshots = 0, outline.system_end, outline.question_end, *outline.turns[-1:], len(answered.prompt_ids) - 1
        return max(each for each in snapshots if each <= common)


def _returns_reasoning(messages: Sequence[Message], *, has_calls: bool) -> bool | None:
    """Whether this client includes earlier reasoning in its history, or None if that is not known yet.

    Some clients do so only for messages with tool calls, so only messages that match `has_calls` are examined.
    """
    alike = [each for each in messages if each["role"] == "assistant" and bool(each.get("tool_calls")) == has_calls]
    return any(each.get("reasoning_content") for each in alike) if alike else None
