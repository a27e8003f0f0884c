"""Connects the function calls of a conversation with their results, in the way that all chat templates read. Pure.

Clients connect them by ids of their own form, and send the results of parallel calls in any order, or without ids. Most
templates show neither ids nor names, so the order decides which result belongs to which call. Mistral's refuse ids that
do not consist of nine letters and digits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

from meshinfer.text.conversation import Message


@dataclass(slots=True)
class _Call:
    given_id: str
    name: str
    new_id: str
    is_answered: bool = False


def link_calls(messages: Sequence[Message]) -> list[Message]:
    """The conversation with numbered calls. Their results follow in the same order, each with the name of its function.

    The numbers are the same when the conversation goes on, so that what was computed for its beginning stays valid.
    """
    out: list[Message] = []
    numbers = count(1)
    calls: list[_Call] = []
    """Those of the last message that is not a result."""
    results: list[tuple[int, Message]] = []
    for message in messages:
        if message.get("role") == "tool":
            place = _place(message, calls)
            call = calls[place] if place < len(calls) else _Call("", "", _new_id(next(numbers)))
            call.is_answered = True
            name = {"name": call.name} if call.name and "name" not in message else {}
            results.append((place, {**message, "tool_call_id": call.new_id, **name}))
            continue
        out += _in_order(results)
        results = []
        given = message.get("tool_calls") or ()
        calls = [_Call(str(call.get("id") or ""), _name(call), _new_id(next(numbers))) for call in given]
        numbered = [{**call, "id": known.new_id} for call, known in zip(given, calls, strict=True)]
        out.append({**message, "tool_calls": numbered} if numbered else message)
    return [*out, *_in_order(results)]


def _place(result: Message, calls: Sequence[_Call]) -> int:
    """The index of the call that `result` answers; the number of calls if there is none."""
    given_id, name = result.get("tool_call_id"), result.get("name")
    for index, call in enumerate(calls):
        is_same = call.given_id == given_id if given_id else name in (None, call.name)
        if is_same and not call.is_answered:
            return index
    return len(calls)


def _in_order(results: Sequence[tuple[int, Message]]) -> list[Message]:
    return [message for _, message in sorted(results, key=lambda result: result[0])]


def _name(call: Mapping[str, Any]) -> str:
    return str(call.get("function", call).get("name") or "")


def _new_id(number: int) -> str:
    return f"call{number:05}"
