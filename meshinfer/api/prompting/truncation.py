"""Drops the oldest turns of a conversation that has outgrown its context. Pure.

System messages and the last user message are always kept. A coding agent's task is also kept, if it fits. The task
consists of the user messages that started the current series of tool calls. It is not always the last user message,
because clients insert others, such as a tool's screenshot.

The terminal and the page also keep a chat's documents. If those do not fit, the prompt stays too long and is refused.

The cut, where the retained history begins, normally falls before a user message. After the task it may also fall before
an assistant message, so that a long series of tool calls can continue. A tool call is never separated from its results.

Moving the cut changes the start of the prompt, which costs a full prefill. The cut therefore moves in large steps. Each
step's position depends only on the messages before it, so later turns choose the same cut and hit the prefix cache.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from typing import Any

from meshinfer.text.quoting import holds_document
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.text.tool_calls.pairing import calls_of_results

Messages = Sequence[Mapping[str, Any]]

MAX_ANSWER_ROOM_TOKENS = 4096
"""Cap on the tokens reserved for the response, normally an eighth of the context. Raising it drops turns sooner."""

_SYSTEM_ROLES = ("system", "developer")
_MESSAGE_BYTES = 16
"""Estimated overhead of a message: the four or five tokens that a chat template writes around it."""
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")
_KEPT_REMARKS = 4
_REMARK_BYTES = 2000
"""Limits on how many of the user's corrections during a series of tool calls survive truncation.

The latest `_KEPT_REMARKS` corrections of up to `_REMARK_BYTES` each are kept, and so is the latest longer correction.
Keeping more would displace recent tool results.
"""
_REPLY_BYTES = 100
_KEPT_REPLIES = 3
"""Maximum number of consecutive short user replies to look past when searching for a coding agent's task.

A reply of up to `_REPLY_BYTES` between two series of tool calls may be a mere "yes". The earlier task then still
applies, and must survive truncation.
"""


@dataclass(frozen=True, slots=True)
class Truncation:
    """How far a conversation is shortened."""

    budget_tokens: int
    """The prompt length that leaves room for the response."""
    limit_tokens: int
    """The longest possible prompt. A long message stays up to this length, although the response then has less room."""
    keeps_documents: bool = False


def prompt_budget(usable_tokens: int, window_tokens: int, max_new_tokens: int | None) -> int:
    """Return the prompt length above which old turns are dropped.

    The response may extend beyond `window_tokens`, up to `usable_tokens`.
    """
    room = min(max_new_tokens or usable_tokens, usable_tokens // 8, MAX_ANSWER_ROOM_TOKENS)
    return min(window_tokens - 1, usable_tokens - room)


def without_oldest(messages: Messages, count: int) -> Messages:
    """Return `messages` without the first `count` messages in truncation order."""
    return _without(messages, _plan(messages)[0][:count])


def dropping_order(messages: Messages, *, keeps_documents: bool) -> list[int]:
    """The indices of the messages that truncation may drop, in its order."""
    return _plan(messages, keeps_documents)[0]


def earlier_documents(messages: Messages) -> list[int]:
    """The indices of the user's messages with a document or an image, before the last user message."""
    users = [index for index, message in enumerate(messages) if message["role"] == "user"]
    return [index for index in users[:-1] if holds_document(messages[index]["content"])]


def fit_conversation(
    messages: Messages, render: Callable[[Messages], tuple[int, ...]], truncation: Truncation
) -> tuple[tuple[int, ...], int]:
    """Truncate a conversation to the budget, and return its token ids and the number of dropped messages.

    The result exceeds the limit only if dropping more would not make it fit.

    Raises:
        PromptTooLong: `render` raises it even for the messages that always stay.
    """
    order, cuts = _plan(messages, truncation.keeps_documents)

    @cache
    def rendered(count: int) -> tuple[int, ...]:
        return render(_without(messages, order[:count]))

    @cache
    def tokens(count: int) -> float:
        try:
            return len(rendered(count))
        except PromptTooLong:
            return math.inf

    if tokens(0) <= truncation.budget_tokens:
        return rendered(0), 0
    most, limit = cuts[-1], truncation.limit_tokens
    if tokens(most) > limit:  # drop the messages of the last resort too, if that helps
        counts = range(most, len(order) + 1)
        best = _first_fitting(counts, lambda count: tokens(count) <= limit) if tokens(len(order)) <= limit else most
        return rendered(best), best
    # If the messages that stay nearly fill the context, the history and the response share the rest.
    budget = max(truncation.budget_tokens, int(tokens(most) + limit) // 2)
    sizes = [0, *accumulate(_size_bytes(messages[index]) for index in order)]
    # Try coarse truncation steps first. At about four bytes per token, the first step size is a quarter of the budget.
    # Use finer steps if the result fills less than half of the space available for history. That happens with a long
    # system prompt or with short tokens.
    best = most
    for step_bytes in (budget, budget // 4 + 1, 1):
        best = _first_fitting([*_steps(cuts, sizes, step_bytes), most], lambda count: tokens(count) <= budget)
        if best == 0 or 2 * tokens(best) >= budget + tokens(most):
            return rendered(best), best
    # The last dropped turn took most of the space, so it is probably a document. It stays while it fits at all.
    before = cuts[cuts.index(best) - 1]
    best = before if tokens(before) <= limit else best
    return rendered(best), best


def _without(messages: Messages, indices: Sequence[int]) -> Messages:
    dropped = set(indices)
    return [message for index, message in enumerate(messages) if index not in dropped]


def _plan(messages: Messages, keeps_documents: bool = False) -> tuple[list[int], list[int]]:
    """Return the message indices in dropping order, and the valid cuts in ascending order.

    A cut is a number of messages to drop. The messages of a coding agent's task, and the responses to kept documents,
    come after the last cut, so they are dropped only as a last resort.
    """
    users = [index for index, message in enumerate(messages) if message["role"] == "user"]
    last_user = users[-1] if users else -1
    task = _task(messages)
    start = task[0] if task else last_user
    kept = (
        [*_remarks(messages, [index for index in users if index > start and index not in task]), *task] if task else []
    )
    documents = set(earlier_documents(messages) if keeps_documents else ())
    # Without its response, the model would answer a document's question again.
    responses = [at + 1 for at in sorted(documents) if messages[at + 1]["role"] == "assistant"]
    kept = [
        *(at for at in responses if not messages[at].get("tool_calls")),
        *(at for at in kept if at not in documents),
    ]
    staying = {last_user, *kept, *documents}
    others = [at for at, message in enumerate(messages) if message["role"] not in _SYSTEM_ROLES and at not in staying]
    # A difference array for the positions between a tool call and its result, where no cut may fall.
    spans = Counter[int]()
    for pair in calls_of_results(messages).items():
        spans[min(pair) + 1] += 1
        spans[max(pair) + 1] -= 1
    cuts = {0}
    for index, is_enclosed in enumerate(accumulate(spans[index] for index in range(len(messages)))):
        role = messages[index]["role"]
        if not is_enclosed and (role == "user" or (role == "assistant" and index > start)):
            cuts.add(bisect_left(others, index))
    return [*others[: max(cuts)], *(index for index in kept if index != last_user)], sorted(cuts)


def _task(messages: Messages) -> list[int]:
    """Return the indices of the user messages that state a coding agent's current task.

    In a plain chat, the task is the last user message. A user message does not start a new task in these cases:

    - the model is waiting for a tool result, or has not responded to one yet;
    - the message has no text;
    - the message contains an image and follows a series of tool calls.
    """
    task: list[int] = []
    earlier: list[list[int]] = []  # the tasks of the directly preceding runs of tool calls
    is_running = has_run = has_responded = False
    for index, message in enumerate(messages):
        if message["role"] in ("assistant", "tool"):
            is_running = message["role"] == "tool" or bool(message.get("tool_calls"))
            has_run, has_responded = has_run or is_running, True
        elif message["role"] == "user" and not (task and is_running) and _text_of(message):
            if has_run and not isinstance(message["content"], str):
                continue
            if has_responded:
                earlier = [*earlier[1 - _KEPT_REPLIES :], task] if has_run else []
                task, has_run, has_responded = [], False, False
            task.append(index)
    if not has_run:
        return task[-1:]
    latest = task
    while earlier and all(len(str(messages[index]["content"])) <= _REPLY_BYTES for index in latest):
        latest = earlier.pop()
        task = latest + task
    return task


def _remarks(messages: Messages, users: Sequence[int]) -> list[int]:
    """Return the indices of the latest messages in `users` that a person probably wrote.

    Messages that recur, apart from their digits, are assumed to be generated by the client.
    """
    texts = {index: text for index in users if (text := _text_of(messages[index]))}
    forms = {index: text[:_REMARK_BYTES].translate(_WITHOUT_DIGITS) for index, text in texts.items()}
    counts = Counter(forms.values())
    single = [index for index, form in forms.items() if counts[form] == 1]
    long = [index for index in single if len(texts[index]) > _REMARK_BYTES]
    return sorted([*[index for index in single if index not in long][-_KEPT_REMARKS:], *long[-1:]])


def _text_of(message: Mapping[str, Any]) -> str:
    content = message["content"]
    parts = (part.get("text") if isinstance(part, Mapping) else part for part in content)
    return content if isinstance(content, str) else "".join(part for part in parts if isinstance(part, str))


def _size_bytes(message: Mapping[str, Any]) -> int:
    content = message.get("content", "")
    image_tokens = sum(part.get("tokens", 0) for part in content) if isinstance(content, list) else 0
    return _MESSAGE_BYTES + 4 * image_tokens + len(f"{content}{message.get('tool_calls', '')}".encode())


def _steps(cuts: Sequence[int], sizes_bytes: Sequence[int], step_bytes: int) -> list[int]:
    """Thin out the truncation points `cuts`, keeping the first in each interval of `step_bytes` dropped bytes."""
    firsts: dict[int, int] = {}
    for count in cuts:
        firsts.setdefault(sizes_bytes[count] // step_bytes, count)
    return list(firsts.values())


def _first_fitting(counts: Sequence[int], fits: Callable[[int], bool]) -> int:
    """Return the fewest dropped messages in `counts` with which the prompt fits. The last count must fit.

    The search starts at the end, where the truncated conversations are short and fast to render.
    """
    span = 1
    while span < len(counts) and fits(counts[-1 - span]):
        span *= 2
    return counts[bisect_left(counts, True, max(0, len(counts) - span), len(counts) - 1, key=fits)]
