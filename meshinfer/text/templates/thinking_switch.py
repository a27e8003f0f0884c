"""Sets thinking and its effort as a chat template expects, and recognises prompts that have closed the reasoning.

Pure.

Most templates read `enable_thinking` or `thinking`. For other templates, the switch is found by rendering a sample
question with each candidate switch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from meshinfer.base.errors import BadInput

Messages = list[dict[str, Any]]

TEXT_HEADERS = ("<|open|>response<|sep|>", "<|START_RESPONSE|>", "<|START_TEXT|>")
"""The markers with which Kimi K3 and Command begin the visible text."""


def ends_after_reasoning(prompt: str, markers: tuple[str, str], structural: Sequence[str]) -> bool:
    """Whether `prompt` has closed the reasoning, so visible text follows. `structural` lists the hidden markers."""
    start, end = markers
    # Solar ends every message with the reasoning's end marker, so match an empty reasoning plus the next header.
    return prompt.rstrip().endswith((end, *TEXT_HEADERS, *(start + end + header for header in structural)))


@dataclass(frozen=True, slots=True)
class ThinkingSwitch:
    """What a template needs, besides `enable_thinking`, to switch thinking off."""

    variables: tuple[tuple[str, object], ...] = ()
    command: str = ""
    """A command such as `/no_think` to append to the system message. The template removes it."""

    def applied(self, messages: Messages, arguments: Mapping[str, Any]) -> tuple[Messages, dict[str, Any]]:
        """The conversation and the template's variables, with thinking off."""
        if self.command:
            has_system = messages and messages[0].get("role") == "system"
            first, *rest = messages if has_system else [{"role": "system", "content": ""}, *messages]
            messages = [{**first, "content": first["content"] + self.command}, *rest]
        # Always set `disable_reasoning`, for Muse Spark. Probing misses it, as the prompt ends the same either way.
        return messages, {"disable_reasoning": True, **arguments, **dict(self.variables)}


NO_EFFORT = ThinkingSwitch((("reasoning_effort", "none"),))
_CANDIDATES = (
    ThinkingSwitch(),
    NO_EFFORT,  # Command
    ThinkingSwitch((("reasoning_effort", "no_think"),)),  # Hunyuan 3
    ThinkingSwitch((("reasoning_effort", "minimal"),)),  # Solar
    ThinkingSwitch((("thinking_mode", "disabled"),)),  # MiniMax M3
    ThinkingSwitch((("thinking_budget", 0),)),  # Seed
    ThinkingSwitch(command="/no_think"),  # Nemotron Nano 2
)
_NEAREST_EFFORT = {"minimal": "low", "max": "xhigh", "xhigh": "high"}
"""The fallback for each reasoning effort level that only some templates support."""
_QUESTION: Messages = [{"role": "user", "content": "probe"}]


def find_switch(render: Callable[..., str], markers: tuple[str, str], structural: Sequence[str]) -> ThinkingSwitch:
    """Return the first candidate switch that turns a template's thinking off at both low and high effort."""

    def closes(switch: ThinkingSwitch, effort: str) -> bool:
        given = {"enable_thinking": False, "thinking": False, "reasoning_effort": effort}
        messages, arguments = switch.applied(_QUESTION, given)
        with suppress(BadInput):
            return ends_after_reasoning(render(messages, template_arguments=arguments), markers, structural)
        return False

    return next((each for each in _CANDIDATES if closes(each, "low") and closes(each, "high")), ThinkingSwitch())


def known_effort(effort: str, source: str, render: Callable[..., str]) -> str:
    """Return `effort` if the template supports that reasoning level, otherwise the nearest supported level."""

    def prints(level: str) -> bool:
        with suppress(BadInput):
            given = {"enable_thinking": True, "thinking": True, "reasoning_effort": level}
            prompt = render(_QUESTION, template_arguments=given)
            # Ignore Harmony's header: it prints any effort level, but its models were trained with only three.
            return re.search(rf"(?<!Reasoning: )\b{level}\b", prompt) is not None
        return False

    while effort in _NEAREST_EFFORT and not (re.search(rf"""['"]{effort}['"]""", source) or prints(effort)):
        effort = _NEAREST_EFFORT[effort]
    return effort
