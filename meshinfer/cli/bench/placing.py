"""Loads the placement to measure, and restores the previous placements afterwards.

The mesh sends a request to any instance of its model with enough context. So the measured placement has to be the only
one: it replaces the others for that time, unless they are serving requests.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.cli.agent_client import delete, get, instances_of, post
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.sides import Placement
from meshinfer.cli.load import is_same_placement, wait_ready
from meshinfer.cli.terminal import err

LOAD_SECONDS = 1800.0
"""Time limit for fetching a model from other nodes and loading it."""
REPORT_SECONDS = 7.0
"""Maximum age of the number of running requests that an agent shows for another node."""
_LOOK_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class Need:
    """Context and concurrency that a sweep requires of a placement."""

    context_tokens: int
    concurrency: int

    @classmethod
    def of(cls, points: tuple[Point, ...]) -> Need:
        return cls(max(each.context_tokens for each in points), max(each.concurrency for each in points))

    def check(self, placement: Placement) -> None:
        """Raises BadInput where `placement` reserves less than this."""
        if not self.is_met_by(placement):
            raise BadInput(
                f"placement {placement.get('placement_id', '')} reserves {placement['context_tokens']} tokens for each of "
                f"{placement['concurrency']} requests",
                expected=f"at least {self.context_tokens} tokens for each of {self.concurrency}",
                do=f"plan it with --context {self.context_tokens} --concurrency {self.concurrency}",
            )

    def is_met_by(self, placement: Placement) -> bool:
        return placement["context_tokens"] >= self.context_tokens and placement["concurrency"] >= self.concurrency


@dataclass
class Workbench:
    """The instances of one model during its measurement."""

    agent: Agent
    model: str
    tell: Callable[[str], None]
    _before: list[Placement] = field(default_factory=list[Placement])
    """Placements that were replaced for the measurement."""
    _placed: bool = False
    """Whether the running instance was placed for the measurement."""

    def ready(self, need: Need, placement: Placement | None) -> Any:
        """The only instance of the model, ready: as `placement` says, or any that meets `need`.

        Raises:
            Refused: another instance has to be replaced, and is serving requests.
            MeshinferError: it cannot be placed, and what runs stays; or it cannot be loaded.
        """
        running = instances_of(self.agent.url, self.agent.api_key, self.model)
        if len(running) == 1 and _suits(running[0]["placement"], need, placement):
            return wait_ready(self.agent.url, self.agent.api_key, running[0]["instance_id"], self.tell, LOAD_SECONDS)
        if not self._placed:
            self._wait_unused()
            self._placed, self._before = True, [each["placement"] for each in running]
        wish: dict[str, Any] = {"placement": placement} if placement else {
            "model_id": self.model,
            "context": need.context_tokens,
            "concurrency": need.concurrency,
        }  # fmt: skip
        if running:
            wish["replace"] = True
        placed = post(self.agent.url, self.agent.api_key, "/instance", wish)
        return wait_ready(self.agent.url, self.agent.api_key, placed["instance_id"], self.tell, LOAD_SECONDS)

    def restore(self) -> None:
        """Restore the previous placements. If that fails, print why instead of raising."""
        if not self._placed or self.agent.is_own:  # our own agent is about to end
            return
        self.tell("restoring the mesh …")
        try:
            for instance in self._instances() if not self._before else ():
                delete(self.agent.url, self.agent.api_key, f"/instance/{instance['instance_id']}")
            for index, placement in enumerate(self._before):
                wish = {"placement": placement, "replace": index == 0}
                post(self.agent.url, self.agent.api_key, "/instance", wish)
        except MeshinferError as error:
            err.print(f"Could not restore the previous placements: {error}", style="yellow", soft_wrap=True)

    def _instances(self) -> list[Any]:
        found = get(self.agent.url, self.agent.api_key, "/instance")["instances"]
        return [each for each in found if each["model_id"] == self.model]

    def _wait_unused(self) -> None:
        """Raise Refused if the model serves requests for longer than a node's report can be out of date."""
        deadline = time.monotonic() + REPORT_SECONDS
        while answers := sum(each["seats"][0].get("sessions", 0) for each in self._instances()):
            if time.monotonic() > deadline:
                raise Refused(
                    f"{self.model} has to be placed differently for this measurement, but is serving {answers} requests",
                    do="try again when they have ended",
                )
            time.sleep(_LOOK_SECONDS)


def _suits(running: Placement, need: Need, wanted: Placement | None) -> bool:
    return need.is_met_by(running) if wanted is None else is_same_placement(running, wanted)


@contextmanager
def workbench(agent: Agent, model: str, tell: Callable[[str], None]) -> Generator[Workbench]:
    """A workbench that restores the mesh at the end of the block, also after an error."""
    bench = Workbench(agent, model, tell)
    try:
        yield bench
    finally:
        bench.restore()
