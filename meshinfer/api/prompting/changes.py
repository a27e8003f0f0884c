"""Follows the tools and the reasoning effort through a conversation, for protocols that change them on the way. Pure.

The template lists the tools that exist before the first turn. Later changes become messages (`late_changes`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from meshinfer.api.dialect import Tools
from meshinfer.base.errors import BadInput
from meshinfer.text.templates.late_changes import EARLIER_REASONING, LATE, NEW_TOOLS

Definition = Mapping[str, Any]

_MOST_CHANGES = 16 * 1024
"""Limit on how often tools are offered or removed. One reference can stand for hundreds, which the prompt then names."""


class ConversationChanges:
    """An adapter reports each turn and change in order, and inserts the `messages` after each item of its protocol."""

    def __init__(self, reasoning: Mapping[str, Any]) -> None:
        self.reasoning = reasoning
        """The template arguments for reasoning that apply now."""
        self.available: dict[str, Definition] = {}
        """The functions that the model may call now, by name."""
        self._shown: dict[str, Definition] = {}
        self._listed: tuple[Definition, ...] | None = None
        self._was_available: dict[str, bool] = {}
        """The tools that changed since the last call of `messages`."""
        self._earlier_reasoning = reasoning
        self._has_response = False
        self._count = 0

    def turn(self, message: dict[str, Any]) -> dict[str, Any]:
        """Note the conversation's next message, and return it. A system message after the first turn is marked."""
        self._has_response |= message["role"] == "assistant"
        if message["role"] in ("system", "developer"):
            return message if self._listed is None else {**message, LATE: True}
        if self._listed is None:
            self._listed, self._shown = tuple(self.available.values()), dict(self.available)
            self._was_available.clear()
        return message

    def offer(self, definition: Definition) -> None:
        self._touch(name := definition["function"]["name"])
        self.available[name] = definition

    def remove(self, name: str) -> None:
        self._touch(name)
        self.available.pop(name, None)

    def _touch(self, name: str) -> None:
        self._was_available.setdefault(name, name in self.available)
        self._count += 1
        if self._count > _MOST_CHANGES:
            raise BadInput(f"the conversation changes its tools over {_MOST_CHANGES} times", do="start a new one")

    def messages(self) -> list[dict[str, Any]]:
        """The message that tells the model of the changes since the last call, if it needs one."""
        earlier, self._earlier_reasoning = self._earlier_reasoning, self.reasoning
        if self._listed is None:
            return []
        touched, self._was_available = self._was_available, {}
        now = self.available
        new = {name: now[name] for name in touched if name in now and now[name] != self._shown.get(name)}
        self._shown |= new
        names = {
            "can no longer be called": [name for name, was in touched.items() if was and name not in now],
            "can be called again": [name for name in touched if name in now and not (touched[name] or name in new)],
        }
        text = "\n".join(f"These functions {what}: {', '.join(each)}" for what, each in names.items() if each)
        # An effort that precedes the first response goes to the start, where models were trained to read it.
        reasoning = {EARLIER_REASONING: earlier} if self._has_response and earlier != self.reasoning else {}
        message = {"role": "system", "content": text, NEW_TOOLS: [*new.values()], **reasoning}
        return [message] if text or new or reasoning else []

    def tools(self, chosen: Tools | None) -> Tools | None:
        """Complete `chosen`, the client's choice among the available tools, with the others that the prompt shows."""
        definitions = tuple(self._shown.values())
        if self._listed is None or self._listed == definitions == tuple(self.available.values()):
            return chosen
        allowed = tuple(self.available) if chosen is None or chosen.allowed is None else chosen.allowed
        return replace(chosen or Tools(()), definitions=definitions, allowed=allowed, initial=self._listed)
