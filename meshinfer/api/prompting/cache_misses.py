"""Compares a prompt with recent ones, to avoid a miss of the prefix cache or to explain it. Pure.

Prompts are compared as tokens, because that is what the cache does. The cause of a miss is found by comparing digests
of the messages, tools and template arguments, so an explanation never quotes a prompt. A new conversation that only
shares the system prompt is not a near match, because the rest of its prompt is different.
"""

from __future__ import annotations

import json
import threading
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from meshinfer.api.dialect import GenerationInput, Tools
from meshinfer.base.ids import digest_hex

LEAST_LOST_TOKENS = 128
"""Minimum number of tokens that a prefix cache miss must cost in order to be reported."""
_NEAR_SHARE = 0.6
"""Share of the shorter prompt that must appear anywhere in the longer one for the two to be a near match."""
_MOST_PROMPTS = 16
"""Number of recent prompts that are retained for comparison. A prompt of 100,000 tokens takes 400 KB."""
_SAMPLES, _SAMPLE_TOKENS, _TOKEN_BYTES = 32, 16, 4
_ROLES = ("system", "developer", "user", "assistant", "tool")


def digest_of(value: object) -> str:
    """Return the digest of messages, tools or template arguments.

    Key order affects the digest, because it also affects the rendered prompt.
    """
    return digest_hex(json.dumps(value, default=_attachment).encode())


def _attachment(part: object) -> str:
    return str(getattr(part, "data", type(part).__name__))


@dataclass(frozen=True, slots=True)
class _Prompt:
    owner: tuple[str, str]
    """The model id and the client key id. Only prompts with the same owner are compared."""
    tokens: bytes
    tools: str
    definitions: Tools | None = field(compare=False)
    arguments: str
    messages: tuple[str, ...]
    dropped_messages: int

    @property
    def length(self) -> int:
        return len(self.tokens) // _TOKEN_BYTES

    def common_tokens(self, other: _Prompt) -> int:
        view = memoryview(self.tokens)
        ends = range(_TOKEN_BYTES, len(view) + 1, _TOKEN_BYTES)
        return bisect_left(ends, True, key=lambda end: not other.tokens.startswith(view[:end]))

    def recurring_tokens(self, other: _Prompt, common: int) -> int:
        """Estimate, by sampling, how many of this prompt's tokens also appear in `other`, at any position."""
        rest = self.length - common
        firsts = (common + (rest - _SAMPLE_TOKENS) * number // (_SAMPLES - 1) for number in range(_SAMPLES))
        samples = (self.tokens[first * _TOKEN_BYTES : (first + _SAMPLE_TOKENS) * _TOKEN_BYTES] for first in firsts)
        return common + rest * sum(other.tokens.find(each, common * _TOKEN_BYTES) >= 0 for each in samples) // _SAMPLES


class RecentPrompts:
    """The latest prompt of each recent conversation that had this node as its origin. Thread-safe."""

    def __init__(self) -> None:
        self._prompts: list[_Prompt] = []
        self._lock = threading.Lock()

    def withdrawn_tools(self, request: GenerationInput, salt: str) -> Tools | None:
        """Return the previous turn's tools, with calls forbidden, if `request` has tool calls but omits the tools.

        Codex omits the tools when it requests a summary of the conversation. Restoring the tools preserves the cache
        hit, because the cached prefix begins with them. Tools that the messages define stay callable. Call this in a
        thread.
        """
        own = request.tools or Tools(())
        if own.listed or not any(message.get("tool_calls") for message in request.messages):
            return None
        owner, messages = (request.model_id, salt), tuple(map(digest_of, request.messages))
        with self._lock:
            prompts = [each for each in self._prompts if each.owner == owner]
        continued = (each for each in reversed(prompts) if each.messages == messages[: len(each.messages)])
        tools = next((each.definitions for each in continued if each.definitions), None)
        if tools is None or not tools.listed:
            return None
        named = {tool["function"]["name"]: tool for tool in (*tools.listed, *own.definitions)}
        allowed = tuple(tool["function"]["name"] for tool in own.usable)
        return replace(own, definitions=tuple(named.values()), allowed=allowed, initial=tools.listed)

    def explain(
        self,
        request: GenerationInput,
        token_ids: Sequence[int],
        dropped_messages: int,
        salt: str,
        *,
        stores: bool = True,
    ) -> str:
        """Explain where and why the prompt diverges from a similar recent prompt. Empty if there is none.

        Only prompts with the same `salt` are compared. With `stores`, the prompt is retained for later comparisons.
        Call this in a thread.
        """
        if len(token_ids) < LEAST_LOST_TOKENS:
            return ""
        tools, arguments = (
            digest_of(request.tools.listed if request.tools else ()),
            digest_of(dict(request.template_arguments)),
        )
        tokens, messages = array("I", token_ids).tobytes(), tuple(map(digest_of, request.messages))
        new = _Prompt((request.model_id, salt), tokens, tools, request.tools, arguments, messages, dropped_messages)
        with self._lock:
            earlier = [(each, each.common_tokens(new)) for each in self._prompts if each.owner == new.owner]
            if stores:
                continued = [each for each, common in earlier if each.length - common < LEAST_LOST_TOKENS]
                self._prompts = [*(each for each in self._prompts if each not in continued), new][-_MOST_PROMPTS:]
        cached = max((common for _, common in earlier), default=0)
        needed, explanation = cached + LEAST_LOST_TOKENS, ""
        for each, common in earlier:  # on a tie, the most recent prompt wins
            short, long = (each, new) if each.length <= new.length else (new, each)
            recurring = short.recurring_tokens(long, common) if short.length >= needed else 0
            if recurring >= max(needed, _NEAR_SHARE * short.length):
                needed, causes = recurring, ", ".join(_causes(each, new, request))
                explanation = f"prefix cache miss after {cached} of {new.length} tokens: {causes}"
        return explanation


def _causes(old: _Prompt, new: _Prompt, request: GenerationInput) -> Iterator[str]:
    pairs = enumerate(zip(old.messages, new.messages, strict=False))
    changed = next((index for index, (one, other) in pairs if one != other), None)
    causes = {
        "tools changed": old.tools != new.tools,
        "thinking or another argument of the chat template changed": old.arguments != new.arguments,
        "truncation dropped other messages": old.dropped_messages != new.dropped_messages,
    }
    yield from filter(causes.__getitem__, causes)
    if changed is not None:
        role = request.messages[changed].get("role")
        yield f"message {changed + 1}{f' ({role})' if role in _ROLES else ''} changed"
    elif not any(causes.values()):
        yield "the chat template renders earlier messages differently" if new.messages else "the prompt changed"
