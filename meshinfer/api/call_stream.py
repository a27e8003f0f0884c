"""Prepares the deltas of tool calls for the protocols that stream them. Pure.

Sent arguments cannot be withdrawn, and clients repair partial JSON. They take a call for complete when anything follows it.
So a broken call ends its completion, and each protocol reports that completion as cut off or failed.
"""

from __future__ import annotations

from dataclasses import replace

from meshinfer.text.completion import TextDelta
from meshinfer.text.tool_calls.parser import CallDelta


def until_broken_call(delta: TextDelta) -> tuple[TextDelta, bool]:
    """The part of `delta` that may be sent, and whether it ends with a broken call."""
    ends = [call.end for call in delta.call_deltas]
    if "broken" not in ends:
        return delta, False
    calls = delta.call_deltas[: ends.index("broken") + 1]
    if not any(call.name for call in calls):  # the text follows it
        return TextDelta("", call_deltas=calls), True
    complete = delta.tool_calls[: sum(call.end == "complete" for call in calls)]
    return replace(delta, tool_calls=complete, call_deltas=calls), True


def calls_around_text(delta: TextDelta) -> tuple[tuple[CallDelta, ...], tuple[CallDelta, ...]]:
    """Split the call deltas: the open call continues before the reasoning and text, and new calls begin after them."""
    calls = delta.call_deltas or tuple(CallDelta(call.name, call.arguments, "complete") for call in delta.tool_calls)
    first_new = next((index for index, call in enumerate(calls) if call.name), len(calls))
    return calls[:first_new], calls[first_new:]
