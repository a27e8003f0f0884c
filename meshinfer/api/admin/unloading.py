"""Unloads a model from all nodes, unless requests or a batch need it."""

from __future__ import annotations

from collections.abc import Callable

import trio

from meshinfer.api.backend import Backend
from meshinfer.api.batch_needs import NeedingBatch
from meshinfer.base.errors import Refused, UnknownInstance
from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.base.units import format_list
from meshinfer.node.instances import Instance
from meshinfer.wire.records import BATCH_PRIORITY, priority_class

IDLE_SECONDS = 10.0
"""How long an unload waits for running responses to finish.

Nodes report their session counts up to 4 s late, so a model looks busy for that long after its last request.
"""
_QUIET_SECONDS = 1.0
"""How long a busy model must have no session to count as idle. A running response has none while its KV cache grows."""
_REPORT_SECONDS = 4.0
"""The longest delay of another node's session count."""
_POLL_SECONDS = 0.25


async def batches_needing(backend: Backend, model_id: str) -> list[NeedingBatch]:
    """The running batches that would load the model again, or wait for it."""
    return await backend.batch_needs.find(lambda models: model_id in models.values())


def waiting_requests(backend: Backend, model_id: str) -> Refused | None:
    """Return a refusal if requests wait for memory to load the model, or None.

    Such requests have no session yet. The requests of batches are not counted.
    """
    claims = [(card.name, each) for card in backend.topology().nodes for each in card.claims if each.holders]
    own = [(name, each) for name, each in claims if each.model_id == model_id]
    if names := sorted({name for name, each in own if each.urgency < priority_class(BATCH_PRIORITY)}):
        what = f"requests at {format_list(names)} wait for memory, and will load {model_id}"
    elif any(model_id in each.holders for _, each in claims) and not _instances(backend, ModelId(model_id)):
        # A preempted request does not claim memory again until the other model has loaded. Until then, its model
        # appears only in the `holders` of the other model's claim.
        what = f"{model_id} has just made room for another model, and interrupted requests may load it again"
    else:
        return None
    do = "wait for them, or cancel them in their clients"
    return Refused(what, do=do, reason="needed_by_request")


async def require_unneeded(backend: Backend, model_id: str) -> None:
    """Raises Refused if a running batch or a waiting request needs the model."""
    _refuse_for(await batches_needing(backend, model_id), model_id)
    if refusal := waiting_requests(backend, model_id):
        raise refusal


async def require_unneeded_name(backend: Backend, name: str, is_lost: Callable[[str], bool]) -> None:
    """Raises Refused if deleting `name` would break a running batch. `is_lost` tells which model names would break."""
    _refuse_for(await backend.batch_needs.find(lambda models: any(map(is_lost, models))), name)


def _refuse_for(batches: list[NeedingBatch], model: str) -> None:
    if batches:
        names, commands = (format_list(map(each.format_map, batches)) for each in ("{name}", "`{command}`"))
        raise Refused(
            f"{model} is needed by the batch {names}",
            do=f"wait for the end, or run {commands}",
            reason="needed_by_batch",
        )


async def unload_idle(backend: Backend, model_id: ModelId) -> None:
    """Delete the model's instances. Does nothing if there are none.

    Raises:
        Refused: a batch or a waiting request needs the model, or it is still serving requests after IDLE_SECONDS.
    """
    await require_unneeded(backend, model_id)
    backend.drop_idle_prefills(model_id)
    if running := await _sessions_after_waiting(backend, model_id):
        raise Refused(
            f"{model_id} is serving {running} request{'s' * (running > 1)}",
            expected="none",
            do=f"wait for them, or end them with `meshinfer unload {model_id}`",
        )
    # Check again: the sessions may have ended because they were preempted, and their requests now wait.
    if refusal := waiting_requests(backend, model_id):
        raise refusal
    for instance in _instances(backend, model_id):
        try:
            await backend.delete(instance.instance_id)
        except UnknownInstance:  # another client deleted it first
            continue


async def unload_everywhere(backend: Backend, model_id: ModelId) -> None:
    """Like `unload_idle`, but also if only an absent node runs the model, or will load it at its next start."""
    if _instances(backend, model_id):
        await unload_idle(backend, model_id)
    else:
        await require_unneeded(backend, model_id)
        await backend.forget(model_id)


async def _sessions_after_waiting(backend: Backend, model_id: ModelId) -> int:
    """Wait up to IDLE_SECONDS until the model is idle, and return 0. If it stays busy, return its session count."""

    def epochs() -> set[tuple[InstanceId, int]]:
        return {(each.instance_id, each.epoch) for each in _instances(backend, model_id)}

    running, known, idle_at = _sessions(backend, model_id), epochs(), trio.current_time() + _QUIET_SECONDS
    with trio.move_on_after(IDLE_SECONDS):
        while running:
            await trio.sleep(_POLL_SECONDS)
            now = trio.current_time()
            if epochs() - known:  # the KV cache may have grown, and the new epoch's sessions are reported late
                known, idle_at = epochs(), now + _REPORT_SECONDS
            if sessions := _sessions(backend, model_id):
                running, idle_at = sessions, max(idle_at, now + _QUIET_SECONDS)
            elif now >= idle_at:
                running = 0
    return running


def _sessions(backend: Backend, model_id: ModelId) -> int:
    found = {each.instance_id: each for each in _instances(backend, model_id)}
    announced = (each.sessions for each in found.values())
    # The cards show a new session seconds late, so also ask this node's own runners.
    own = (each.sessions for each in backend.runners() if each.instance_id in found)
    return max((*announced, *own), default=0)


def _instances(backend: Backend, model_id: ModelId) -> list[Instance]:
    return [found for found in backend.instances() if found.placement.model_id == model_id]
