"""Drops the oldest turns of a conversation that has outgrown its context. Pure.

System messages and the last user message always stay. A cut lies before a user message; within the last turn it may also
lie before an assistant message, so that an agent's long run of tool calls can continue. A tool call and its results stay or
go together.

Every new cut changes the start of the prompt, and so costs a whole prefill. Therefore the cut moves in steps. Their
positions depend only on the messages before them, so the next turns find the same cut and hit the prefix cache.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import accumulate
from typing import Any

from meshinfer.text.encoding import PromptTooLong

Messages = Sequence[Mapping[str, Any]]

MAX_ANSWER_ROOM_TOKENS = 4096
"""An eighth of the context is kept free for the response, but no more than this. With more, turns are dropped sooner."""

_SYSTEM_ROLES = ("system", "developer")
_MESSAGE_BYTES = 16
"""Stands for the four or five tokens that a template writes around a message."""


def prompt_budget(usable_tokens: int, window_tokens: int, max_new_tokens: int | None) -> int:
    """The longest prompt that keeps all its turns. The response may go beyond `window_tokens`, up to `usable_tokens`."""
    room = min(max_new_tokens or usable_tokens, usable_tokens // 8, MAX_ANSWER_ROOM_TOKENS)
    return min(window_tokens - 1, usable_tokens - room)


def without_oldest(messages: Messages, count: int) -> Messages:
    """`messages` without the first `count` of those that may be dropped."""
    dropped = set(_droppable(messages)[:count])
    return [message for index, message in enumerate(messages) if index not in dropped]


def can_drop_turns(messages: Messages) -> bool:
    """Whether the conversation has more than the messages that always stay."""
    return bool(_droppable(messages))


def fit_conversation(
    messages: Messages, render: Callable[[Messages], tuple[int, ...]], budget_tokens: int
) -> tuple[tuple[int, ...], int]:
    """The token ids of the end of a conversation, and the number of messages dropped before it.

    The result exceeds `budget_tokens` only if nothing more can be dropped.

    Raises:
        PromptTooLong: `render` raises it even for the messages that always stay.
    """

    @cache
    def rendered(count: int) -> tuple[int, ...]:
        return render(without_oldest(messages, count))

    @cache
    def tokens(count: int) -> float:
        try:
            return len(rendered(count))
        except PromptTooLong:
            return math.inf

    if tokens(0) <= budget_tokens:
        return rendered(0), 0
    cuts = _cuts(messages)
    best = most = max(cuts)
    if tokens(most) <= budget_tokens:
        # A token has about four bytes, so the first step is a quarter of the budget. Finer ones follow if it wastes more
        # than half of the space for earlier turns: with a long system prompt, or a text with short tokens.
        for step_bytes in (budget_tokens, budget_tokens // 4 + 1, 1):
            best = _first_fitting([*_steps(cuts, step_bytes), most], lambda count: tokens(count) <= budget_tokens)
            if 2 * tokens(best) >= budget_tokens + tokens(most):
                break
    return rendered(best), best


def _droppable(messages: Messages) -> list[int]:
    """The indices of the messages that need not stay."""
    last_user = _last_user(messages)
    return [
        index for index, message in enumerate(messages) if message["role"] not in _SYSTEM_ROLES and index != last_user
    ]


def _last_user(messages: Messages) -> int:
    return next((index for index in reversed(range(len(messages))) if messages[index]["role"] == "user"), -1)


def _cuts(messages: Messages) -> dict[int, int]:
    """The possible cuts in ascending order: {number of messages dropped: their size in bytes}."""
    droppable, last_user = _droppable(messages), _last_user(messages)
    sizes = [0, *accumulate(_size_bytes(messages[index]) for index in droppable)]
    counts = {0}
    result_follows = False
    for index in reversed(range(len(messages))):
        role = messages[index]["role"]
        if role in ("assistant", "tool"):
            result_follows = role == "tool"
        if (role == "user" and not result_follows) or (role == "assistant" and index > last_user):
            counts.add(bisect_left(droppable, index))
    return {count: sizes[count] for count in sorted(counts)}


def _size_bytes(message: Mapping[str, Any]) -> int:
    content = message.get("content", "")
    image_tokens = sum(part.get("tokens", 0) for part in content) if isinstance(content, list) else 0
    return _MESSAGE_BYTES + 4 * image_tokens + len(f"{content}{message.get('tool_calls', '')}".encode())


def _steps(cuts: Mapping[int, int], step_bytes: int) -> list[int]:
    """The first cut after each multiple of `step_bytes`."""
    firsts: dict[int, int] = {}
    for count, size_bytes in cuts.items():
        firsts.setdefault(size_bytes // step_bytes, count)
    return list(firsts.values())


def _first_fitting(counts: Sequence[int], fits: Callable[[int], bool]) -> int:
    """The first of `counts` that fits; the last one does. Searches from the end, where conversations are short to render."""
    span = 1
    while span < len(counts) and fits(counts[-1 - span]):
        span *= 2
    return counts[bisect_left(counts, True, max(0, len(counts) - span), len(counts) - 1, key=fits)]
