"""Finds where a final assistant message stands, so that a completion can continue it. Pure.

| the message has                                          | it stands in  |
|----------------------------------------------------------|---------------|
| content that opens the reasoning, and does not close it  | its reasoning |
| only a field with reasoning, while thinking is on        | its reasoning |
| anything else                                            | its text      |

The prompt, the grammar and the parser all start from this result. The parser also reads the message itself, and so finds
a tool call or a marker that has begun.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.text.templates.conversation import for_template
from meshinfer.text.templates.thinking_switch import TEXT_HEADERS, ends_after_reasoning

_SPACED_ENDS = {"</think>": "\n</think>\n\n", "[BEGIN FINAL RESPONSE]": "\n[BEGIN FINAL RESPONSE]\n"}
"""The end markers of reasoning that models write with line breaks, unless their template shows otherwise."""


@dataclass(frozen=True, slots=True)
class BegunResponse:
    """The part of a response that the client has written."""

    text: str = ""
    call: str = ""
    """The tool calls after `text`, from their first marker on."""
    reasoning: str = ""
    in_reasoning: bool = False
    """Whether the completion continues the reasoning. There is no text then."""
    has_markers: bool = False
    """Whether the reasoning was part of the message's content. Few templates would find it there."""


def parse_message(message: Mapping[str, Any], markers: tuple[str, str] | None, *, thinks: bool) -> BegunResponse:
    """Split a message into reasoning and text. `thinks`: the model can reason, and the request has not forbidden it."""
    plain = for_template(message, knows_developer=False)
    text, given = plain["content"], plain.get("reasoning_content")
    thoughts = [given.lstrip()] if isinstance(given, str) and given.strip() else []
    has_markers, in_reasoning = False, bool(thoughts) and thinks and not text
    if markers:
        begin, end = markers
        # Most prompts end with the opening marker, so a raw response has only the closing one.
        if not thoughts and end in text and begin not in text.partition(end)[0]:
            text = begin + text
        while text.lstrip().startswith(begin):
            thought, is_closed, text = text.lstrip().removeprefix(begin).partition(end)
            thoughts.append(thought.lstrip())
            text, has_markers, in_reasoning = text.lstrip(), True, not is_closed
    reasoning = "\n".join(filter(None, thoughts))
    return BegunResponse(text, "", reasoning if in_reasoning else reasoning.rstrip(), in_reasoning, has_markers)


def learn_frame(render: Callable[..., str], markers: tuple[str, str]) -> tuple[str, str]:
    """The texts that a template writes before and after reasoning: its markers, with their line breaks and headers."""
    begin, end = markers
    question = {"role": "user", "content": "probe"}
    answer = for_template({"role": "assistant", "content": "probe_2", "reasoning": "probe_1"}, knows_developer=False)
    with suppress(BadInput):
        shown = render([question, answer], template_arguments={"enable_thinking": True, "thinking": True})
        before, _, after = shown.rpartition("probe_2")[0].partition("probe_1")
        if begin in before and end in after:
            return before[before.rindex(begin) :], after
    return f"{begin}\n", _SPACED_ENDS.get(end, end)


def before_reasoning(prompt: str, markers: tuple[str, str], structural: Sequence[str]) -> str:
    """`prompt` without the open or empty reasoning with which a template begins the assistant's turn."""
    begin, end = markers
    closing = (*TEXT_HEADERS, *structural, end) if ends_after_reasoning(prompt, markers, structural) else ()
    for marker in (*closing, begin):
        if prompt.rstrip().endswith(marker):
            prompt = prompt.rstrip().removesuffix(marker)
    return prompt
