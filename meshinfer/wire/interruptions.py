"""Describes how the loss of nodes affects a model, as structured fields and as the message shown to users. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Literal

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import format_list, format_wait

FailoverStep = Literal["wait", "repair", "switch", "on_disk", "return", "displaced", "restore"]
"""The next step of a model's failover (`failover.interruptions`).

`displaced` means that the model cannot currently use the placement that a user chose. `restore` moves it back there.
"""

_STATES = {"lost": "was lost at {}", "left": "left at {}", "paused": "is paused", "back": "is back"}


@dataclass(frozen=True, slots=True)
class AbsentNode:
    """A node whose absence has interrupted a model that ran on it."""

    node_id: NodeId
    name: str
    state: Literal["lost", "left", "paused", "back"]
    time_of_day: str = ""
    """When the node's absence began, on the reporting node's clock."""


@dataclass(frozen=True, slots=True)
class Interruption:
    """The failover status of a model: which nodes are absent, what happens next, and the estimated wait."""

    model_id: ModelId
    nodes: tuple[AbsentNode, ...]
    """The nodes whose absence caused the interruption. Empty if they are no longer known."""
    next_step: FailoverStep
    seconds: float | None = None
    """Estimated time from now until `next_step` is complete, or None if unknown."""
    needs_request: bool = False
    """Whether the failover's next step is ready to run, but will start only when a request for the model arrives."""
    taken_by: tuple[str, ...] = ()
    """The names of the nodes that load or run the model instead."""
    context_tokens: int = 0
    """The longest context that fits without the absent nodes. 0 if it is not reduced, or does not matter."""
    conversation_tokens: int = 0
    """The conversation's length, if it must wait because it exceeds the reduced `context_tokens`. Otherwise 0."""
    not_from_disk: str = ""
    """Why the waiting model cannot fall back to running from disk, as a clause that follows "because"."""
    delayed_by: str = ""
    """Why the estimate in `seconds` has increased, as a clause that follows "because"."""

    @property
    def key(self) -> tuple[object, ...]:
        """A key that identifies this state of the interruption. It stays equal when only the times change."""
        return self.model_id, self.next_step, self.conversation_tokens > 0, *((it.name, it.state) for it in self.nodes)

    @property
    def text(self) -> str:
        causes = [f"{each.name} {_STATES[each.state].format(each.time_of_day)}" for each in self.nodes]
        sentences = (
            format_list(causes),
            self._outlook,
            self.delayed_by and f"{self._delay}, because {self.delayed_by}",
        )
        return " ".join(f"{each}." for each in sentences if each)

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "seconds": self.seconds and round(self.seconds), "text": self.text}

    @property
    def _outlook(self) -> str:
        model, seconds = self.model_id, format_wait(self.seconds or 0.0)
        when = f" in about {seconds}" if self.seconds else ""
        if self.needs_request:
            when = f" with the next request, after about {seconds}"
        match self.next_step:
            case "wait" if self.conversation_tokens:
                return (
                    f"The context of {model} is now {self.context_tokens:,} tokens, so this conversation of "
                    f"{self.conversation_tokens:,} waits until {self._end}"
                )
            case "wait":
                remedy = f". Run `meshinfer resume` on {self._names}" if self._are_paused else ""
                why = f", and cannot go on from disk because {self.not_from_disk}" if self.not_from_disk else ""
                return f"{model} is waiting for {self._names}{why}. Running responses wait for up to {seconds}{remedy}"
            case "repair":
                return f"{model} continues on {format_list(self.taken_by) or 'the remaining laptops'}{when}"
            case "switch":
                return f"{model} continues from disk{when}"
            case "on_disk":
                context = f" and with a context of {self.context_tokens:,} tokens" if self.context_tokens else ""
                return f"{model} runs from disk, more slowly{context}, until {self._end}"
            case _:
                where = "from disk to memory" if self.next_step == "return" else "to the placement that you chose"
                if self.next_step == "displaced":
                    when = f" when {self._end if self.nodes else 'its laptops are back'}"
                return f"{model} returns {where}{when or ' shortly, if the laptops have room for it'}"

    @property
    def _delay(self) -> str:
        return "That limit has started again" if self.next_step == "wait" else "That is later than predicted"

    @property
    def _end(self) -> str:
        """What will end the interruption, as a clause that follows "until" or "when" in a message to users."""
        if not self.nodes:
            return "the laptops have the memory for it"
        if self._are_paused:
            return f"you run `meshinfer resume` on {self._names}"
        return f"{self._names} {'are' if self.nodes[1:] else 'is'} back"

    @property
    def _names(self) -> str:
        return format_list(each.name for each in self.nodes)

    @property
    def _are_paused(self) -> bool:
        return all(each.state == "paused" for each in self.nodes)
