"""Renders a change of the tools or of the reasoning where it happened, so that the prompt before it stays cached. Pure.

Chat templates write both at the start. A change is therefore a system message with one or both of the fields below,
whose text becomes part of a neighbouring turn. It is not rendered as a system message, because many templates move
those to the start too. Truncation keeps it, as it keeps every system message.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from meshinfer.base.sequences import shared_length
from meshinfer.text.templates.conversation import Message

NEW_TOOLS = "meshinfer_tools"
"""The field with the definitions of the functions that the model has not seen before. Every change has it."""
EARLIER_REASONING = "meshinfer_reasoning"
"""The field with the template arguments for reasoning that applied up to this message, if they change here."""
LATE = "meshinfer_late"
"""Marks an ordinary system message that must stay in its place, although Ollama's templates would move it."""

Arguments = Mapping[str, Any]

_REASONING = ("reasoning_effort", "enable_thinking", "thinking")
_PROBE: list[Message] = [{"role": "system", "content": "probe_1"}, {"role": "user", "content": "probe_2"}]


def arguments_in_turn(messages: Sequence[Message], latest: Arguments) -> list[Arguments]:
    """The template arguments before each change of the reasoning, and then the `latest`."""
    others = {name: value for name, value in latest.items() if name not in _REASONING}
    return [*(others | each[EARLIER_REASONING] for each in messages if EARLIER_REASONING in each), latest]


def tools_introduction(
    render: Callable[[Sequence[Any] | None, list[Message]], str], tools: Sequence[Any], plain: Callable[[str], str]
) -> str:
    """The lines with which the template introduces `tools` at the start of a conversation."""
    old, new = (_opening(render(each, _PROBE), plain) for each in (None, tools))
    start = shared_length(old, new)
    return "\n".join(new[start : len(new) - shared_length(old[start:][::-1], new[start:][::-1])]).strip()


def reasoning_notes(
    render: Callable[[list[Message], Arguments], str], arguments: Sequence[Arguments], plain: Callable[[str], str]
) -> Iterator[str]:
    """Yield a text for each change of `arguments`: the lines that the template would now write at the start."""
    openings = _each_once(lambda given: _opening(render(_PROBE, given), plain), arguments)
    for (old, new), given in zip(pairwise(openings), arguments[1:], strict=True):
        added = "\n".join(line for line in new if line.strip() and line not in old)
        # Some templates express a lower effort only by leaving out their request for a higher one.
        level = given.get("reasoning_effort") if given.get("enable_thinking") else "none"
        yield added or (f"Reasoning effort: {level}" if old != new else "")


def with_changes_in_turns(
    messages: Sequence[Message],
    describe: Callable[[Sequence[Any]], str],
    notes: Iterator[str],
    cut: str,
    *,
    moves_system: bool,
) -> list[Message]:
    """Write each change at the end of the user's turn or result before it, or else at the start of the next turn.

    `describe` gives the text for new tools. Each change of the reasoning becomes `cut` and the next of the `notes`.
    With `moves_system`, a `LATE` message is treated as a change too.
    """
    out: list[Message] = []
    waiting = ""
    for message in messages:
        if NEW_TOOLS in message or (moves_system and LATE in message):
            text = _paragraphs(message["content"], describe(message[NEW_TOOLS]) if message.get(NEW_TOOLS) else "")
            start, text = (cut, _paragraphs(text, next(notes))) if EARLIER_REASONING in message else ("", text)
            if out and out[-1]["role"] in ("user", "tool"):  # a new user turn makes templates drop earlier reasoning
                out[-1] = {**out[-1], "content": _paragraphs(out[-1]["content"] + start, text)}
            else:
                waiting += start + (text and f"{text}\n\n")
        elif waiting and message["role"] == "user":
            out.append({**message, "content": waiting + message["content"]})
            waiting = ""
        elif waiting.replace(cut, "") and message["role"] == "assistant":
            out += {"role": "user", "content": waiting.rstrip()}, message
            waiting = ""
        else:
            out.append(message)
    return [*out, {"role": "user", "content": waiting.rstrip()}] if waiting.replace(cut, "") else out


def spliced(render: Callable[[Arguments], str], arguments: Sequence[Arguments], cut: str) -> str:
    """Join a prompt from the parts between its cuts, each rendered with the arguments that applied to it."""
    versions = _each_once(lambda given: render(given).split(cut), arguments)
    if any(len(parts) != len(versions) for parts in versions):  # the template has dropped or repeated a message
        return "".join(versions[-1])
    return "".join(parts[index] for index, parts in enumerate(versions))


def _opening(prompt: str, plain: Callable[[str], str]) -> list[str]:
    """The lines that the template wrote before the question of `_PROBE`. `plain` removes special tokens."""
    return plain(prompt.partition("probe_2")[0].replace("probe_1", "\n")).split("\n")


def _each_once(function: Callable[[Arguments], list[str]], arguments: Sequence[Arguments]) -> list[list[str]]:
    """Map `function` over `arguments`, with one call for equal ones: a client may change the effort in every turn."""
    keys = [json.dumps([each.get(name) for name in _REASONING]) for each in arguments]
    results = {key: function(each) for key, each in dict(zip(keys, arguments, strict=True)).items()}
    return [results[key] for key in keys]


def _paragraphs(*texts: str) -> str:
    return "\n\n".join(filter(None, texts))
