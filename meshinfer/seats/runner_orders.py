"""Builds the messages that assign a seat to a runner, including its predicted memory and scheduling limits."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.extra_slots import with_all_slots
from meshinfer.planning.capacity.memory import activation_bytes, seat_memory
from meshinfer.planning.costs.chunks import chunk_cost, holds_scores, prompt_padding
from meshinfer.planning.model_card import with_kv_format, with_vision
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.runner_progress import offload_first_use_seconds, offload_seconds
from meshinfer.seats.seat_states import ROLES
from meshinfer.topology.compile_times import shape_compile_seconds, step_compile_seconds
from meshinfer.topology.placement import Placement
from meshinfer.topology.speed import ChunkCost
from meshinfer.wire.runner_control import LoadSeat, Rebind, StepsInFlight


def load_order(this_node: ThisNode, held: HeldRunner, path: Path, draft_path: Path | None) -> LoadSeat:
    """Build the `LoadSeat` message that gives a new runner its seat."""
    key, placement, card = held.key, held.placement, held.card
    settings, own = this_node.settings, this_node.own_card()
    chunk_tokens = placement.chunk_tokens or settings.prefill_chunk_tokens
    working = partial(
        activation_bytes,
        lacks_fused_prefill=own.main_device.lacks_fused_prefill,
        shrinks_chunks=placement.shrinks_chunks,
    )
    return LoadSeat(
        model_path=str(path),
        instance_id=key.instance_id,
        epoch=key.wire_epoch,
        placement=_as_run(held),
        seat_index=key.seat_index,
        bind_host=settings.channel_host,
        prefill_chunk_tokens=settings.prefill_chunk_tokens,
        memory_limit_bytes=own.memory_usable_bytes,
        prefill_bytes=working(
            with_kv_format(with_vision(card, wanted=placement.vision), placement.kv_format),
            placement.context_tokens,
            placement.concurrency,
            own.main_device.arithmetic,
            chunk_tokens,
        )
        if card
        else 0,
        in_flight=_in_flight(this_node, held),
        draft_path=str(draft_path or ""),
        working_bytes=_working_bytes(this_node, held),
        cache_path=str(this_node.block_store.directory or ""),
        is_standby=ROLES[key.first_role].is_expendable,
        weight_bytes=card.weight_bytes(held.seat.start, held.seat.end, own.main_device.arithmetic) if card else 0,
        holds_scores=card is None or holds_scores(card, placement, {own.node_id: own}),
    )


def rebind_order(this_node: ThisNode, held: HeldRunner) -> Rebind:
    """Build the `Rebind` message that moves a running runner to the current seat of `held`."""
    key = held.key
    return Rebind(
        key.wire_epoch,
        _as_run(held),
        key.seat_index,
        _in_flight(this_node, held),
        _working_bytes(this_node, held),
        ROLES[key.first_role].is_expendable,
        key.instance_id,
    )


def _as_run(held: HeldRunner) -> Placement:
    """The placement to send to the seat's runner. A standby gets no extra batch slots, as it has no memory for them."""
    placement = held.placement.as_run
    return replace(placement, extra_slots=0) if ROLES[held.key.first_role].is_expendable else placement


def _working_bytes(this_node: ThisNode, held: HeldRunner) -> int:
    if held.card is None:
        return 0
    own, chunk_tokens = this_node.own_card(), this_node.settings.prefill_chunk_tokens
    need = seat_memory(held.card, with_all_slots(_as_run(held)), held.key.seat_index, own, chunk_tokens)
    return need.cache_bytes + need.activation_bytes


def _in_flight(this_node: ThisNode, held: HeldRunner) -> StepsInFlight | None:
    """Compute the first stage's scheduling limits, such as the micro-batches in flight, from the planner's prediction.

    Returns None for other seats and embedders. If a node or the model card is unknown, it returns None too, unless
    speculative decoding is off.
    """
    placement, topology = held.placement, this_node.mesh.topology()
    if placement.embedder or held.key.seat_index:
        return None
    speculates, stages = this_node.speculates(placement), len(placement.stages)
    if held.card is None or not topology.by_id.keys() >= set(placement.node_ids):
        return None if speculates else StepsInFlight(stages, stages, speculates=False)
    workload = Workload(placement.slot_tokens, placement.slots)
    chunk_tokens = this_node.settings.prefill_chunk_tokens
    predicted = predict_placement(placement, topology, held.card, workload, chunk_tokens)
    micro_batches = predicted.micro_batches
    # Use at most one micro-batch per stage if a link is unmeasured. The prediction assumes that such a link is slow,
    # and would choose too many.
    if any(hop.assumed for hop in predicted.hops):
        micro_batches = min(micro_batches, stages)
    compile_seconds = max(step_compile_seconds(topology.by_id[node]) for node in placement.node_ids)
    compile_seconds = max(compile_seconds, *(offload_seconds(seat.offload) for seat in placement.seats))
    nodes = [topology.by_id[node] for node in placement.node_ids]
    first_use = [offload_first_use_seconds(seat.offload) for seat in placement.seats]
    is_measured = not any(stage.assumed for stage in predicted.stages)
    cost = chunk_cost(held.card, placement, topology.nodes) if is_measured else ChunkCost()
    return StepsInFlight(
        micro_batches,
        predicted.chunks_in_flight,
        not holds_scores(held.card, placement, topology.by_id),
        compile_seconds,
        speculates=speculates,
        weight_bytes=held.card.weight_bytes(0, placement.layer_count, this_node.own_card().main_device.arithmetic),
        chunk_cost=cost,
        prompt_padding=prompt_padding(held.card, placement, cost),
        chunk_halvings=max(topology.by_id[node].gpu_interruptions for node in placement.node_ids),
        first_use_seconds=max(*first_use, *(shape_compile_seconds(node) for node in nodes)),
    )
