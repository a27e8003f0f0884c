"""Draws a script from a seed, plays it, and shrinks a failing one."""

from __future__ import annotations

import logging
import math
import random
import secrets
import traceback
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib import import_module
from itertools import combinations
from typing import NamedTuple
from unittest import mock

import trio

from meshinfer.extras.simulator.clocks import NodeClocks, later_clock, separate_clocks, shared_time
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.transport.mesh_key import JoinCode, MeshKey, key_of
from tests.tools.product import promises
from tests.tools.product.faults import limited_disks
from tests.tools.product.history import ACTIONS, ActionSpan, RunHistory, Topic
from tests.tools.product.laptops import MODELS, SimHousehold, shared_text

for _module in ("clients", "owner"):  # they register their actions
    import_module(f"{__package__}.{_module}")

_LASTING = ("batch",) * 4 + ("long_request",) * 3 + ("background_response", "file", "stored_response")
_ACTION_SECONDS = 1200.0
"""Time limit for all actions. A request that waits for a pinned model or a laptop ends long before."""
_MEETING_SECONDS = 90.0


class ScriptStep(NamedTuple):
    at_seconds: float
    action: str
    seed: int
    """The seed of the action's own choices, so that leaving other steps out does not change them."""


@dataclass(frozen=True, slots=True)
class RunScript:
    """A household and what happens in it. Its `repr` can be pasted into a test."""

    seed: int
    steps: tuple[tuple[float, str, int], ...]

    @classmethod
    def drawn(cls, seed: int) -> RunScript:
        """Begin with lasting work, and let a few other actions meet it. Leaving most out makes them meet more often."""
        rng = random.Random(f"script {seed}")
        clients = sorted(name for name, each in ACTIONS.items() if each.actor == "client")
        others = rng.sample(sorted(ACTIONS.keys() - clients), rng.choice((0, 1, 1, 2, 2, 3, 4)))
        chosen = [*rng.sample(clients, 2), *others]
        later = chosen + rng.choices(chosen, k=rng.randint(0, 2))
        rng.shuffle(later)
        at, steps = 0.0, list[tuple[float, str, int]]()
        for name in rng.choices(_LASTING, k=rng.choice((1, 1, 2))) + later:
            steps.append((at, name, rng.getrandbits(16)))
            at += rng.choice((0, 0.25, 1, 3, 3, 7))
        return cls(seed, tuple(steps))


@dataclass
class RunResult:
    script: RunScript
    violations: list[tuple[Topic, str]] = field(default_factory=list[tuple[Topic, str]])
    log: list[str] = field(default_factory=list[str])
    outcomes: list[str] = field(default_factory=list[str])
    spans: list[ActionSpan] = field(default_factory=list[ActionSpan])
    """When each action ran, until the work that it had started ended."""

    @property
    def pairs(self) -> set[tuple[str, str]]:
        """The pairs of actions that ran at the same time."""
        met = (
            sorted((one.name, other.name))
            for one, other in combinations(self.spans, 2)
            if one.overlaps(other.start, other.end)
        )
        return {(one, other) for one, other in met}

    def __str__(self) -> str:
        return "\n".join([repr(self.script), *self.log])


def play(script: RunScript) -> RunResult:
    """Play a script. The same script always gives the same result, with the same PYTHONHASHSEED."""
    result = RunResult(script)
    shared_text()  # loading it draws a random id, which must not come from the first run's seed
    with separate_clocks(), _without_entropy(script.seed):
        try:
            run_repeatably(lambda: _play(result), script.seed, later_clock())
        except Exception as error:  # noqa: BLE001 - a crash of an agent is a result too
            result.violations.append(("rest", "an agent has crashed"))
            result.log += "".join(traceback.format_exception(error)).splitlines()[-40:]
    return result


def shrunk(failed: RunResult) -> RunResult:
    """Leave out steps for as long as the same promise breaks."""
    topic, index = failed.violations[0][0], 0
    while index < len(steps := failed.script.steps):
        tried = play(replace(failed.script, steps=steps[:index] + steps[index + 1 :]))
        if any(each == topic for each, _ in tried.violations):
            failed = tried
        else:
            index += 1
    return failed


async def _play(result: RunResult) -> None:
    household = SimHousehold(random.Random(result.script.seed))
    with NodeClocks().worn(), limited_disks(household):
        async with household.running(household.count):
            history = RunHistory(household, violations=result.violations, log=result.log, outcomes=result.outcomes)
            await _furnish(history)
            with _logged_bugs(history), history.running:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(promises.watch, history)
                    await _act_all(history, result)
                    await promises.check_work_ends(history)
                    await promises.check_privacy(history)
                    await promises.check_objects(history)
                    await promises.check_rest(history)
                    await promises.check_restored(history)
                    nursery.cancel_scope.cancel()


async def _act_all(history: RunHistory, result: RunResult) -> None:
    """Play all steps, and wait until the mesh has healed."""
    with trio.move_on_after(_ACTION_SECONDS) as limit:
        async with trio.open_nursery() as nursery:
            for step in result.script.steps:
                nursery.start_soon(_act, history, ScriptStep(*step), result.spans)
    history.require(not limit.cancelled_caught, "progress", "a request or a command has not ended")
    history.note("all actions have ended")
    with trio.move_on_after(_MEETING_SECONDS) as limit:
        await history.household.settle([each.node for each in history.household.members], math.inf)
    history.require(not limit.cancelled_caught, "rest", "the laptops do not find each other again")
    await trio.sleep(3 if history.disturbances else 0)  # tombstones and rules spread


async def _furnish(history: RunHistory) -> None:
    """Add two guests, and read each model's context in the healthy mesh."""
    first = history.household.laptops[0]
    for name in ("ann", "bob"):
        history.key_names[name] = (await first.call("POST", "/keys", {"name": name})).json["key"]
    history.keys += history.key_names.values()
    await trio.sleep(1)
    listed = {each["id"]: each for each in (await first.call("GET", "/v1/models")).json["data"]}
    history.context_tokens = {each.model_id: listed[each.model_id]["context_length"] for each in MODELS}
    history.started_at, card = shared_time(), first.node.services.this_node.own_card()
    history.note(f"{history.household.count} laptops of {card.memory_usable_bytes >> 20} MiB; {history.context_tokens}")


async def _act(history: RunHistory, step: ScriptStep, spans: list[ActionSpan]) -> None:
    await trio.sleep(step.at_seconds)
    spans.append(span := ActionSpan(step.action))
    await ACTIONS[step.action].play(history, random.Random(step.seed))
    span.end = shared_time() + (10 if "batch" in step.action or "background" in step.action else 0)


@contextmanager
def _without_entropy(seed: int) -> Generator[None]:
    """Draw ids and keys from the seed, and derive mesh keys without scrypt, which takes 0.1 s."""
    rng = random.Random(seed)

    def cheap_key(code: JoinCode) -> MeshKey:
        return MeshKey(code.reveal().encode())

    def drawn_uuid() -> uuid.UUID:
        return uuid.UUID(int=rng.getrandbits(128))

    key_of.cache_clear()
    with (
        mock.patch.object(secrets, "token_bytes", rng.randbytes),
        mock.patch.object(uuid, "uuid4", drawn_uuid),
        mock.patch.object(MeshKey, "from_join_code", cheap_key),
    ):
        try:
            yield
        finally:
            key_of.cache_clear()


@contextmanager
def _logged_bugs(history: RunHistory) -> Generator[None]:
    """Count a logged traceback as a violation, and add warnings to the run's log."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            history.logged.append(text := self.format(record))
            if record.levelno < logging.WARNING:
                return
            history.note(f"    {record.name}: {text}")
            history.require(not record.exc_info, "rest", f"an agent has logged an exception: {record.getMessage()}")

    logger, handler = logging.getLogger("meshinfer"), Handler()
    level = logger.level
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
