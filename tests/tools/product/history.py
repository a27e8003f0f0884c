"""What has happened in one run, as its clients and its owner know it, and the form of an action."""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import trio

from meshinfer.base.ids import handle_of
from meshinfer.extras.simulator.clocks import shared_time
from tests.tools.product.laptops import HouseholdLaptop, SimHousehold

Topic = Literal[
    "text",
    "rows",
    "priority",
    "report",
    "share",
    "privacy",
    "mesh",
    "durability",
    "named",
    "deletion",
    "progress",
    "rest",
    "restored",
]
"""The promises. `promises.py` states each."""
RECOVERY_SECONDS = 25.0
"""How long after a fault or a command its effects may last: detection, reconnection and a reload."""


@dataclass(eq=False, slots=True)
class ActionSpan:
    """The time during which an action ran, or a fault lasted."""

    name: str
    start: float = field(default_factory=shared_time)
    end: float = math.inf

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@dataclass(eq=False, slots=True)
class ModelDemand:
    """Work that wants a model: a request, a batch or a load."""

    models: frozenset[str]
    priority: float
    key: str
    span: ActionSpan
    batch_id: str = ""

    def is_named_in(self, report: bytes) -> bool:
        """Whether a report names its batch: by the id for its sender, and by the handle for others."""
        return any(each.encode() in report for each in (self.batch_id, handle_of(self.batch_id[-32:])))


@dataclass(eq=False, slots=True)
class StoredObject:
    """A file, a batch or a response, which a laptop has acknowledged."""

    kind: Literal["file", "batch", "response"]
    path: str
    key: str
    canary: bytes
    """A text that only this object contains."""
    expected: object
    """A file's content, a response's text, or the text of each row by its id. A row that cannot succeed has None."""
    created: ActionSpan
    laptop: HouseholdLaptop
    demand: ModelDemand | None = None
    deleted_at: float = math.inf
    """When its deletion was acknowledged."""
    may_be_gone: bool = False
    """Whether its owner has tried to delete it."""
    may_be_cancelled: bool = False

    @property
    def object_id(self) -> str:
        return self.path.rpartition("/")[2]

    @property
    def secret(self) -> str:
        """The part of its id that others must not learn."""
        return self.path[-32:]

    def belongs_to(self, key: str, laptop: HouseholdLaptop) -> bool:
        """Whether a caller with this key at this laptop is its owner."""
        return key == self.key and (bool(key) or laptop is self.laptop)


class BulkDeletion(NamedTuple):
    """The removal of a key, a caller's deletion of all that it has stored, or its flood of responses."""

    key: str
    laptop: HouseholdLaptop
    span: ActionSpan


@dataclass
class RunHistory:
    """The shared state of a run's actions."""

    household: SimHousehold
    keys: list[str] = field(default_factory=lambda: [""])
    """The valid keys. The owner's is empty."""
    key_names: dict[str, str] = field(default_factory=dict[str, str])
    removed_keys: list[str] = field(default_factory=list[str])
    revoked_keys: list[str] = field(default_factory=list[str])
    """Those of `removed_keys` whose removal was acknowledged."""
    deletions: list[BulkDeletion] = field(default_factory=list[BulkDeletion])
    """Those that were tried."""
    logged: list[str] = field(default_factory=list[str])
    """All that the agents have logged, at any level."""
    context_tokens: dict[str, int] = field(default_factory=dict[str, int])
    """Each model's context in the healthy mesh."""
    disturbances: list[ActionSpan] = field(default_factory=list[ActionSpan])
    demands: list[ModelDemand] = field(default_factory=list[ModelDemand])
    objects: list[StoredObject] = field(default_factory=list[StoredObject])
    dropped_canaries: list[bytes] = field(default_factory=list[bytes])
    """The texts of the page's chats, and of uploads that were refused or broken off."""
    lost_disks: int = 0
    """How often a laptop's copies have gone for good."""
    has_shrunk: bool = False
    """Whether a laptop has left the mesh for good, at least for a while."""
    has_new_code: bool = False
    log: list[str] = field(default_factory=list[str])
    violations: list[tuple[Topic, str]] = field(default_factory=list[tuple[Topic, str]])
    outcomes: list[str] = field(default_factory=list[str])
    """What was really exercised, since a run in which everything fails keeps most promises."""
    running: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The first violation ends the run."""
    started_at: float = field(default_factory=shared_time)

    def note(self, text: str) -> None:
        self.log.append(f"{shared_time() - self.started_at:6.1f} s  {text}")

    def require(self, holds: object, topic: Topic, what: str) -> None:
        if not (holds or self.running.cancel_called):
            self.running.cancel()
            self.violations.append((topic, what))
            self.note(f"BROKEN ({topic}): {what}")

    @contextmanager
    def disturbing(self, name: str) -> Generator[None]:
        self.disturbances.append(span := ActionSpan(name))
        try:
            yield
        finally:
            span.end = shared_time()

    @contextmanager
    def demanding(self, model: str, priority: float, key: str) -> Generator[ModelDemand]:
        self.demands.append(demand := ModelDemand(frozenset([model]), priority, key, ActionSpan("request")))
        try:
            yield demand
        finally:
            demand.span.end = shared_time()

    def is_calm(self, start: float, end: float = math.inf, *, but: tuple[str, ...] = ()) -> bool:
        """Whether no fault or command, except those named, can have had an effect in this time."""
        return not any(
            each.overlaps(start - RECOVERY_SECONDS, end) for each in self.disturbances if each.name not in but
        )

    def entry(self, rng: random.Random) -> HouseholdLaptop:
        """A laptop for a client to ask."""
        members = self.household.members
        return rng.choice([each for each in members if each.is_up] or members)

    @contextmanager
    def taking(self, rng: random.Random, name: str) -> Generator[HouseholdLaptop | None]:
        """Choose a running laptop on which nothing else acts, and disturb the mesh meanwhile."""
        if laptop := one_of(rng, [each for each in self.household.members if each.is_up and not each.is_taken]):
            self.note(f"{name}: {laptop.name}")
            laptop.is_taken = True
            try:
                with self.disturbing(name):
                    yield laptop
            finally:
                laptop.is_taken = False
        else:
            yield None


def one_of[Item](rng: random.Random, items: list[Item]) -> Item | None:
    return rng.choice(items) if items else None


Play = Callable[[RunHistory, random.Random], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class SimAction:
    name: str
    actor: Literal["client", "owner", "world"]
    play: Play
    routes: tuple[str, ...]
    """The routes that change state, as in `api.security.access`."""


ACTIONS: dict[str, SimAction] = {}


def action(actor: Literal["client", "owner", "world"], *routes: str) -> Callable[[Play], Play]:
    """Register a function as an action of this name. It draws all its choices from its own `rng`."""

    def register(play: Play) -> Play:
        name = play.__name__.strip("_")
        ACTIONS[name] = SimAction(name, actor, play, routes)
        return play

    return register
