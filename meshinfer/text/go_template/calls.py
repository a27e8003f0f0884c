"""Infers the format of tool calls from a Go template. Pure.

The text around a call's JSON object must be inferred, because Ollama allows any text there.
"""

from __future__ import annotations

import re
from dataclasses import replace

from meshinfer.base.errors import BadInput
from meshinfer.base.sequences import shared_length
from meshinfer.text.templates.chat_template import Template
from meshinfer.text.tool_calls.formats import CallFormat, json_list
from meshinfer.text.tool_calls.rendering import PROBE_TOOL

_CALL = re.compile(r'\{\s*"(\w+)":\s*"probe_a",\s*"(\w+)":\s*\{"probe":"probe_1"\}(?:\s*\})?')
"""Matches the probe's tool call in a rendered prompt.

The last brace is optional, because Phi-4-mini's template omits it.
"""


def learned_format(template: Template) -> CallFormat | None:
    """Infer the tool call format by rendering a probe call; None unless that gives JSON with a name and arguments."""
    question = {"role": "user", "content": "probe"}
    call = {"function": {"name": "probe_a", "arguments": {"probe": "probe_1"}}}
    try:
        said, called = (
            template.render([question, {"role": "assistant", **answer}, question], tools=[PROBE_TOOL])
            for answer in ({"content": "probe_0"}, {"tool_calls": [call]})
        )
    except BadInput:
        return None
    if not (found := _CALL.search(called)):
        return None
    head, _, tail = said.partition("probe_0")
    before, after = called[: found.start()], called[found.end() :]
    before = before[shared_length(before, head) :].lstrip()
    after = after[: len(after) - shared_length(after[::-1], tail[::-1])].rstrip()
    start, end = before.rstrip().removesuffix("[").rstrip(), after.strip().removeprefix("]").lstrip()
    form = json_list(start, end, found[1], found[2])
    if not start:
        return replace(
            form, parser="bare_json", start='{"', end="}", opening="", between="\n", closing="", is_first=True
        )
    if before.rstrip().endswith("["):
        return replace(form, opening=before, closing=after)
    return replace(form, opening=before, between="\n", closing=after)
