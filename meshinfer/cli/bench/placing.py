"""Finds the placement that `--placement` or `--compare` names, loads it, and restores the previous placements
afterwards.

The mesh sends a request to any instance of its model with enough context. The measured instance must therefore be the
model's only one, and it replaces the others during the benchmark. The benchmark fails if they are serving requests.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.base.units import format_bytes
from meshinfer.cli.agent_client import delete, get, instances_of
from meshinfer.cli.agents.instances import has_engine, is_same_placement, load_model, wait_ready
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.report import Report, from_json, read_json
from meshinfer.cli.output.terminal import err, printable

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer
    from meshinfer.api.admin.schemas import InstanceAnswer

REPORT_SECONDS = 7.0
"""Time to wait for a model to appear idle. Other nodes' counts of running requests can be this stale."""
_POLL_SECONDS = 0.2
_ID = re.compile(r"[0-9a-f]{6,32}")
"""Matches a placement id or a prefix of one."""


@dataclass(frozen=True, slots=True)
class Need:
    """Context and concurrency that a sweep requires of a placement."""

    context_tokens: int
    concurrency: int

    @classmethod
    def of(cls, points: tuple[Point, ...]) -> Need:
        return cls(max(each.context_tokens for each in points), max(each.concurrency for each in points))

    def check(self, placement: PlacementAnswer) -> None:
        """Raise BadInput if `placement` has less context or concurrency than required."""
        if not self.is_met_by(placement):
            raise BadInput(
                f"placement {placement.get('placement_id', '')} reserves {placement['context_tokens']} tokens for each of "
                f"{placement['concurrency']} requests",
                expected=f"at least {self.context_tokens} tokens for each of {self.concurrency}",
                do=f"plan it with --context {self.context_tokens} --concurrency {self.concurrency}",
            )

    def is_met_by(self, placement: PlacementAnswer) -> bool:
        return placement["context_tokens"] >= self.context_tokens and placement["concurrency"] >= self.concurrency


@dataclass
class Workbench:
    """Loads the placements of one model for a benchmark, and restores the previous placements afterwards."""

    agent: Agent
    model: str
    tell: Callable[[str], None]
    _before: list[InstanceAnswer] = field(default_factory=list)
    """The instances of all models before the first placement, which may replace or evict them."""
    _placed: bool = False
    """Whether the running instance was placed for the measurement."""
    engines: dict[str, Any] = field(default_factory=dict[str, Any], kw_only=True)
    """The user's engine options, as the request fields that `engine_fields` returns."""

    def ready(self, need: Need, placement: PlacementAnswer | None) -> InstanceAnswer:
        """Return a loaded instance with `placement`, or any instance that meets `need` if `placement` is None.

        The returned instance replaces the model's other instances. Extra instances on idle nodes are ignored.

        Raises:
            Refused: another instance has to be replaced, and is serving requests.
            MeshinferError: the model cannot be loaded, or cannot be placed (running instances then remain).
        """
        extras = get(self.agent.url, self.agent.api_key, "/instance").get("extra_ids", ())
        running = [
            each
            for each in instances_of(self.agent.url, self.agent.api_key, self.model)
            if each["instance_id"] not in extras
        ]
        if len(running) == 1 and _suits(running[0]["placement"], need, placement, self.engines):
            return wait_ready(self.agent.url, self.agent.api_key, running[0], self.tell)
        if not self._placed:
            self._wait_unused()
            loaded = get(self.agent.url, self.agent.api_key, "/instance")["instances"]
            self._before = [each for each in loaded if each["instance_id"] not in extras and each["state"] != "broken"]
            self._placed = True
        body: dict[str, Any] = {"placement": placement} if placement else {
            "model_id": self.model,
            "context": need.context_tokens,
            "concurrency": need.concurrency,
            **self.engines,
        }  # fmt: skip
        if self._instances():
            body["replace"] = True
        return load_model(self.agent.url, self.agent.api_key, self.model, body, self.tell)

    def without_and_with_cache(
        self, need: Need, placement: PlacementAnswer | None, size_bytes: int
    ) -> list[PlacementAnswer]:
        """Two variants of a placement: without an expert cache, and with a cache of `size_bytes`.

        The agent redistributes the experts for each variant.

        Raises:
            BadInput: no node can have that cache. The errors of `ready` can also occur.
        """
        plain = self.ready(need, placement)["placement"]
        # A size of one byte disables the cache, so the agent uses that VRAM for whole layers.
        if _has_expert_cache(plain):
            plain = self.ready(need, _with_expert_cache(plain, 1))["placement"]
        wanted = _with_expert_cache(plain, size_bytes)
        if not _has_expert_cache(wanted):
            raise BadInput(
                f"an expert cache needs llama.cpp on one GPU with experts in the RAM, and {self.model} does not run that way",
                do="measure it without --expert-cache",
            )
        cached = self.ready(need, wanted)["placement"]
        if not _has_expert_cache(cached):
            raise BadInput(
                f"{self.model} cannot have an expert cache of {format_bytes(size_bytes)}",
                expected="a size that holds one token's experts and fits the VRAM, with as much RAM free",
                do="try another size",
            )
        return [plain, cached]

    def restore(self) -> None:
        """Restore the model's previous placements, and the models that were evicted. Prints what fails."""
        if not self._placed or self.agent.is_own:  # a temporary agent is about to exit anyway
            return
        self.tell("restoring the mesh …")
        agent, own = (self.agent.url, self.agent.api_key), [it for it in self._before if it["model_id"] == self.model]
        with _printing_failure(self.model):
            for instance in () if own else self._instances():
                delete(*agent, f"/instance/{instance['instance_id']}")
            for index, instance in enumerate(own):
                self._place_again(instance, replaces=index == 0)
        for instance in (each for each in self._before if each not in own):
            with _printing_failure(instance["model_id"]):
                if all(
                    each["instance_id"] != instance["instance_id"] for each in get(*agent, "/instance")["instances"]
                ):
                    self._place_again(instance, replaces=False)

    def _place_again(self, instance: InstanceAnswer, *, replaces: bool) -> None:
        body = {"placement": instance["placement"], "replace": replaces, "chosen_by_user": "chosen_by_user" in instance}
        load_model(self.agent.url, self.agent.api_key, instance["model_id"], body, self.tell)

    def _instances(self) -> list[InstanceAnswer]:
        found = get(self.agent.url, self.agent.api_key, "/instance")["instances"]
        return [each for each in found if each["model_id"] == self.model]

    def _wait_unused(self) -> None:
        """Wait for the model to become idle. Raises Refused if it is still busy after the nodes' reporting delay."""
        deadline = time.monotonic() + REPORT_SECONDS
        while answers := sum(each["seats"][0].get("sessions", 0) for each in self._instances()):
            if time.monotonic() > deadline:
                raise Refused(
                    f"{self.model} has to be placed differently for this measurement, but is serving {answers} requests",
                    do="try again when they have ended",
                )
            time.sleep(_POLL_SECONDS)


@contextmanager
def _printing_failure(model: str) -> Generator[None]:
    try:
        yield
    except MeshinferError as error:
        err.print(printable(f"Could not restore the placement of {model}: {error}"), style="yellow", soft_wrap=True)


def _has_expert_cache(placement: PlacementAnswer) -> bool:
    return any(seat.get("offload", {}).get("expert_cache_bytes") for seat in placement["seats"])


def _with_expert_cache(placement: PlacementAnswer, size_bytes: int) -> PlacementAnswer:
    changed: Any = deepcopy(placement)
    del changed["placement_id"]
    for seat in changed["seats"]:
        if (offload := seat.get("offload")) and len(offload["gpus"]) == 1 and offload["cpu_expert_layers"]:
            offload["expert_cache_bytes"] = size_bytes
    return changed


def _suits(running: PlacementAnswer, need: Need, wanted: PlacementAnswer | None, engines: dict[str, Any]) -> bool:
    if wanted is not None:
        return is_same_placement(running, wanted)
    return need.is_met_by(running) and has_engine(running, engines)


@contextmanager
def workbench(
    agent: Agent, model: str, tell: Callable[[str], None], engines: dict[str, Any] | None = None
) -> Generator[Workbench]:
    """Yield a `Workbench`, and restore the model's previous placements on exit, even after an error."""
    bench = Workbench(agent, model, tell, engines=engines or {})
    try:
        yield bench
    finally:
        bench.restore()


def is_placement_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def read_side(text: str) -> Report | PlacementAnswer | str:
    """The saved run or placement in the file `text`, or `text` itself if it is an id.

    Raises:
        BadInput: `text` is neither such a file nor a placement id.
    """
    path = Path(text)
    if text == "-" or (path.exists() and not path.is_dir()):  # unlike `is_file`, this accepts pipes
        value = read_json(None if text == "-" else path)
        if isinstance(value, dict) and "meshinfer_bench" in value:
            return from_json(value, text)
        return _placement_in(value, text)
    if is_placement_id(text):
        return text
    raise BadInput(
        f"{text!r} is neither a file nor a placement id",
        expected="a run saved with `--save`, a file from `meshinfer plan --json`, or an id from `meshinfer plan`",
    )


def _placement_in(value: Any, named: str) -> PlacementAnswer:
    """Extract a placement from JSON that holds a bare placement, a preview, or a saved plan (its best entry)."""
    if isinstance(value, dict):
        for preview in value.get("previews") or ():
            if preview.get("error") is None and preview.get("placement"):
                return preview["placement"]
        if refused := next((each for each in value.get("previews") or () if each.get("error")), None):
            raise BadInput(f"{named} is a plan without a placement. {refused['error']}")
        placement = value.get("placement", value)
        if isinstance(placement, dict) and {"model_id", "seats", "context_tokens", "concurrency"} <= placement.keys():
            return cast("PlacementAnswer", placement)  # the agent validates the placement
    raise BadInput(
        f"{named} contains neither a placement nor a saved run",
        expected="a run saved with `meshinfer bench --save`, or a file from `meshinfer plan --json`",
    )


def placement_named(agent: Agent, model: str, placement_id: str) -> PlacementAnswer:
    """Find a placement by id prefix, among running instances and those that `meshinfer plan` has shown.

    Raises:
        BadInput: there is none, or more than one.
    """
    instances = get(agent.url, agent.api_key, "/instance")["instances"]
    previews = get(agent.url, agent.api_key, "/instance/previews", {"model_id": model})["previews"]
    candidates = [each["placement"] for each in (*instances, *previews) if each["model_id"] == model]
    shown = get(agent.url, agent.api_key, "/instance/previews/latest")["placements"]
    candidates += [each for each in shown if each["model_id"] == model]
    found = {
        each["placement_id"]: each for each in candidates if each and each["placement_id"].startswith(placement_id)
    }
    if len(found) == 1:
        return next(iter(found.values()))
    raise BadInput(
        f"{len(found) or 'no'} placements of {model} have an id that begins with {placement_id}",
        do=f"`meshinfer plan {model} -v` shows the ids; the agent that was asked for them knows them until it ends",
    )
