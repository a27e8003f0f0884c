"""Checks and predicts a given placement, and describes it as a `Plan`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import compress, pairwise, permutations

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.fallbacks import memory_with_encoder, trimmed
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.capacity.snapshots import with_snapshots
from meshinfer.planning.companions import vision
from meshinfer.planning.companions.mtp import with_head
from meshinfer.planning.costs.all_reduce import sum_seconds
from meshinfer.planning.costs.chunk_rule import mean_chunk_tokens
from meshinfer.planning.costs.chunks import expected_chunk_tokens, holds_scores, reserved_scores, with_best_chunk
from meshinfer.planning.costs.cost import ModelWork
from meshinfer.planning.costs.measured import link_rates, node_rates
from meshinfer.planning.costs.stage_speeds import cached_expert_runs, offload_stage
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.devices.disk_experts import as_if_resident, lacking_memory, with_experts_on_disk
from meshinfer.planning.devices.engines import (
    Engines,
    engines_of,
    extra_of,
    is_faulty,
    lacking_extra,
    offers,
    offloading,
)
from meshinfer.planning.devices.expert_cache import cache_settings, cache_sizes, with_cache_sizes, with_expert_caches
from meshinfer.planning.files.disk_limits import lacking_space
from meshinfer.planning.files.stored_layers import holds, missing_layers
from meshinfer.planning.model_card import ModelCard, reads_experts_from_disk, with_kv_format, with_vision, without_mtp
from meshinfer.planning.plan import Plan, Refusal, SeatMemory
from meshinfer.planning.prediction import HopAt, Prediction, StageAt, predict
from meshinfer.planning.problem import Problem, memory_in_turn, slowest_link, strategy_of
from meshinfer.planning.reports import engine_texts, plan_texts, preview_texts
from meshinfer.planning.search.cut_points import boundaries
from meshinfer.planning.search.groups import same_floats
from meshinfer.planning.search.objective import ObjectiveTerms, slowest_link_pair
from meshinfer.planning.search.stage_hosts import StageHost
from meshinfer.planning.workload import Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES, engine_title
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, Offload, Placement


def validate_placement(
    placement: Placement,
    topology: Topology,
    card: ModelCard,
    *,
    may_fetch: bool = False,
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
    workload: Workload | None = None,
    follows_settings: bool = False,
) -> Plan | Refusal:
    """Check a given placement as `plan` does, and predict its times. Several seats may be on one node.

    The prediction is for `workload`, with the context and concurrency of the placement. A seat's expert cache is
    dropped if it does not fit. With `follows_settings`, the cache size comes from the node's setting instead of from
    the placement.
    """

    def refuse(constraint: str, explanation: str, memory: Sequence[SeatMemory] = ()) -> Refusal:
        return preview_texts.refusal(constraint, explanation, placement.node_ids, memory, placement)

    if (placement.model_id, placement.model_digest) != (card.model_id, card.digest):
        return refuse("model", preview_texts.other_model(placement, card))
    if card.is_separate_head:
        return refuse("model", preview_texts.only_a_head(card))
    if placement.layer_count != card.layer_count:
        return refuse("cut", f"{card.model_id} has {card.layer_count} layers, not {placement.layer_count}.")
    try:
        placement.validate()
    except BadInput as error:
        return refuse("cut", str(error))
    if (impossible := context_too_long(card, placement.context_tokens)) is not None:
        return refuse("context", impossible)
    absent = [node_id for node_id in placement.node_ids if node_id not in topology.by_id]
    if absent:
        return refuse("nodes", preview_texts.not_alive(topology, absent))
    nodes = [topology.by_id[node_id] for node_id in placement.node_ids]
    leaving = [node for node in nodes if node.takes_nothing]
    if leaving:
        return refuse("nodes", preview_texts.are_leaving(topology, leaving))
    caches = cache_sizes(placement)
    # Validate without the GPU expert caches first, because they get only the memory that everything else leaves.
    placement = with_cache_sizes(placement, [0] * len(caches))
    if refused := _engine_refusal(placement, topology, card, prefill_chunk_tokens):
        return replace(refuse(refused.constraint, refused.explanation), missing_extra=refused.missing_extra)
    without = [node for node in nodes if not holds(node, card)]
    if without and (not may_fetch or missing_layers(topology.nodes, card)):
        return refuse("model", preview_texts.without_files(topology, card, without))
    if lacking := lacking_space(card, placement, topology):
        return preview_texts.disks_too_small(topology, card, lacking)
    placement = replace(placement, embedder=card.embedder is not None)
    if placement.embedder:
        return _validate_embedder(placement, topology, card)
    if why := _illegal_cut(card, placement):
        return refuse("cut", why)
    degrees = {seat.ranks for seat in placement.seats if seat.ranks > 1}
    if degrees and not degrees <= set(card.tensor_degrees):
        return refuse("tensor", preview_texts.illegal_degrees(card, sorted(degrees)))
    for stage in placement.stages:
        ranks = [topology.by_id[placement.seats[index].node_id] for index in stage]
        if len(ranks) > 1 and not same_floats(ranks):
            return refuse("tensor", preview_texts.cannot_add_up(topology, ranks))
    needs_images = workload is not None and workload.images
    if placement.vision or needs_images:
        why = _why_no_encoder(placement, topology, card)
        if why and needs_images:
            return replace(refuse(*why), missing_extra=vision.missing_extra(card, nodes[:1], placement.engines))
        placement = replace(placement, vision=not why)
    placement = trimmed(card, placement, nodes, prefill_chunk_tokens)
    if needs_images and not placement.vision:
        memory = memory_with_encoder(card, placement, nodes, prefill_chunk_tokens)
        return refuse("memory", preview_texts.seats_too_large(topology, placement, memory))
    wanted = cache_settings(placement, topology) if follows_settings else caches
    placement = with_expert_caches(card, with_cache_sizes(placement, caches), topology, prefill_chunk_tokens, wanted)
    memory = memory_in_turn(card, placement, nodes, prefill_chunk_tokens)
    if any(seat.shortfall_bytes for seat in memory):
        return refuse("memory", preview_texts.seats_too_large(topology, placement, memory), memory)
    workload = replace(
        workload or Workload(), context_tokens=placement.context_tokens, concurrency=placement.concurrency
    )
    prediction = predict_placement(placement, topology, card, workload, prefill_chunk_tokens)
    if placement.strategy != (actual := strategy_of(placement.stages)):
        return refuse("tensor", preview_texts.other_strategy(placement.strategy, actual), memory)
    if why := preview_texts.no_channel(topology, placement):
        return replace(refuse("build", why, memory), prediction=prediction)
    found = plan_from(topology, placement, memory, prediction, "requested placement")
    return _with_disk_cost(found, topology, card, workload, prefill_chunk_tokens)


def _validate_embedder(placement: Placement, topology: Topology, card: ModelCard) -> Plan | Refusal:
    seat = placement.seats[0]
    is_on_one_device = seat.offload in {Offload(), Offload(seat.offload.gpus[:1])}
    is_whole = len(placement.seats) == 1 and is_on_one_device and seat.offload.gpu_layers in {0, seat.layers}
    if not is_whole or (placement.strategy, placement.channel, placement.draft) != ("pipeline", DIRECT, ""):
        why = f"{card.model_id} runs whole on one device, without a draft model. Use a placement from a new preview."
        return preview_texts.refusal("cut", why, placement.node_ids)
    memory = seat_memory(card, placement, 0, topology.by_id[seat.node_id], PREFILL_CHUNK_TOKENS)
    if memory.shortfall_bytes:
        return preview_texts.embedder_too_large(topology, card, [memory])
    return embedder_plan(topology, card, replace(placement, mtp=False, vision=False), memory)


def embedder_plan(topology: Topology, card: ModelCard, placement: Placement, memory: SeatMemory) -> Plan:
    """Build the plan for an embedding model or reranker that fits. It is ranked by a typical input's prefill time."""
    tokens = min(Workload().prompt_tokens, placement.context_tokens)
    prediction = predict_placement(placement, topology, card, Workload(tokens + 1, 1, tokens, 1))
    prediction = replace(prediction, objective_seconds=prediction.ttft_seconds)
    return replace(plan_from(topology, placement, (memory,), prediction, "requested placement"), binds="")


def unable_nodes(topology: Topology, card: ModelCard, engines: Engines, nodes: Sequence[NodeCard]) -> list[Refusal]:
    """Why some of `nodes` cannot run the model with any of `engines`."""
    offering = {node.node_id for node in nodes if any(offers(node, engine) for engine in engines)}
    refusals: list[Refusal] = []

    def refuse(constraint: str, why: str, unfit: Sequence[NodeCard], extra: str = "") -> None:
        refusals.append(preview_texts.refusal(constraint, why, [node.node_id for node in unfit], missing_extra=extra))

    if unfit := [node for node in nodes if node.node_id not in offering]:
        extra = extra_of(engines) if lacking_extra(unfit, engines) else ""
        refuse("engine", engine_texts.without_engines(topology, card, engines, unfit), unfit, extra)
    if unfit := [node for node in nodes if node.node_id in offering and not card.runs_with(node.extras)]:
        refuse("build", preview_texts.without_extra(topology, card, unfit), unfit, card.extra)
    usable = ([engine for engine in engines if offers(node, engine)] for node in nodes)
    faulty = (
        own and all(is_faulty(node, card.digest, each) for each in own) for node, own in zip(nodes, usable, strict=True)
    )
    if unfit := list(compress(nodes, faulty)):
        refuse("engine", engine_texts.compute_wrongly(topology, card, unfit), unfit)
    return refusals


def _engine_refusal(placement: Placement, topology: Topology, card: ModelCard, chunk_tokens: int) -> Refusal | None:
    """Why an engine or a device of the placement cannot run its seat."""
    refused = partial(preview_texts.refusal, "engine")
    for engine in placement.engines:
        nodes = [topology.by_id[seat.node_id] for seat in placement.seats if placement.engine_of(seat) == engine]
        if engine not in PROFILES:
            return preview_texts.refusal("build", preview_texts.without_engine(topology, engine, nodes))
        if engine not in engines_of(card):
            return refused(engine_texts.no_engine(card, engine, do="Use a placement from a new preview."))
        if unable := unable_nodes(topology, card, (engine,), nodes):
            return unable[0]
    if placement.forced_engine and placement.engines != (placement.forced_engine,):
        return refused(f"The placement forces the engine {placement.forced_engine}, but a seat has another.")
    if any(seat.offload.expert_slots for seat in placement.seats) and (why := _why_no_slots(placement, card)):
        return refused(why)
    asked = placement.concurrency, strategy_of(placement.stages), placement.channel
    if why := engine_texts.beyond_engines(card, placement.engines, *asked):
        return refused(why)
    plain = without_mtp(with_vision(card, wanted=False))
    pool = placement.context_tokens, placement.concurrency, chunk_tokens, placement.kv_format
    needs = {each: OffloadNeeds(each, plain, *pool) for each in offloading(placement.engines)}
    seats = ((seat, own) for seat in placement.seats if (own := needs.get(placement.engine_of(seat))))
    reasons = (engine_texts.unusable_devices(topology, topology.by_id[it.node_id], it, own) for it, own in seats)
    return next((refused(why) for why in reasons if why), None)


def _why_no_slots(placement: Placement, card: ModelCard) -> str:
    if not reads_experts_from_disk(card):
        return f"{engine_title(DEFAULT_ENGINE)} cannot read the experts of {card.model_id} from the disk."
    least = max(layer.experts_per_token for layer in card.layers)
    is_too_few = any(0 < seat.offload.expert_slots < least for seat in placement.seats)
    return f"A token of {card.model_id} needs {least} expert slots." if is_too_few else ""


def _why_no_encoder(placement: Placement, topology: Topology, card: ModelCard) -> tuple[str, str] | None:
    """Return (constraint, explanation) if something other than memory rules out the vision encoder, else None."""
    if why := vision.why_impossible(topology, card, [topology.by_id[placement.seats[0].node_id]], placement.engines):
        return "build", why
    if why := _illegal_cut(with_vision(card, wanted=True), placement):
        return "cut", why
    return None


def _illegal_cut(card: ModelCard, placement: Placement) -> str:
    if card.engines:
        return engine_texts.illegal_engine_cut(card, placement)
    bounds = boundaries(card)
    illegal = [seat.start for seat in placement.seats if seat.start not in bounds]
    return preview_texts.illegal_cuts(card, illegal, bounds) if illegal else ""


def _with_disk_cost(plan: Plan, topology: Topology, card: ModelCard, workload: Workload, chunk_tokens: int) -> Plan:
    """Fill in `plan.on_disk` by comparing the plan's speed with its speed if all experts were in RAM."""
    if not any(seat.disk_bytes for seat in plan.memory):
        return plan
    placement = as_if_resident(plan.placement)
    rate = predict_placement(placement, topology, card, workload, chunk_tokens).tokens_per_second_alone
    return replace(plan, on_disk=engine_texts.experts_on_disk(topology, plan, rate))


def predict_placement(
    placement: Placement,
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> Prediction:
    """Predict the times of a valid placement on live nodes."""

    @cache
    def work(arithmetic: Arithmetic, kv_format: KvFormat) -> ModelWork:
        return model_work(with_kv_format(card, kv_format), arithmetic, placement.activations)

    stages: list[StageAt] = []
    for stage in placement.stages:
        seats = [placement.seats[index] for index in stage]
        nodes = [topology.by_id[seat.node_id] for seat in seats]
        if placement.profile_of(seats[0]).offloads:
            stages.append(offload_stage(nodes[0], card, placement, seats[0]))
            continue
        ranks = [seat.node_id for seat in seats]
        inner, assumed = None, ""
        if len(ranks) > 1:
            inner, assumed = slowest_link([link_rates(topology, a, b) for a, b in permutations(ranks, 2)])
        kv_format = placement.kv_format
        rates = tuple(node_rates(node, card) for node in nodes)
        if seats[0].offload.expert_slots and not nodes[0].disk_read_bytes_per_second:
            rates = (replace(rates[0], assumed=rates[0].assumed or "speed of the disk not measured"),)
        stages.append(
            StageAt(
                start=seats[0].start,
                end=seats[0].end,
                nodes=tuple(ranks),
                rates=rates,
                inner=inner,
                inner_assumed=assumed,
                sum_seconds=sum_seconds(nodes, placement.channel),
                in_ring=placement.channel != DIRECT,
                work=work(max(node.main_device.arithmetic for node in nodes), kv_format),
                runs=cached_expert_runs(nodes[0], card, seats[0]),
            )
        )
    prefill_chunk_tokens = _priced_chunk_tokens(placement, topology, card, workload, prefill_chunk_tokens)
    workload = replace(workload, chunk_tokens=prefill_chunk_tokens)
    terms = ObjectiveTerms.of(workload, prefill_chunk_tokens)

    def forward(before: StageAt) -> Callable[[NodeId, NodeId], int]:
        return lambda a, b: terms.hop(link_rates(topology, a, b).speed, before.work)

    links = [slowest_link_pair(before.nodes[:1], after.nodes, forward(before)) for before, after in pairwise(stages)]
    if links:
        links.append((stages[-1].nodes[0], stages[0].nodes[0]))
    hops = [HopAt(source, target, link_rates(topology, source, target)) for source, target in links]
    speed = stages[0].runs[-1].speed if stages[0].runs else stages[0].rates[0].layers
    image_seconds = vision.image_seconds(card, speed) if placement.vision else 0.0
    return predict(stages, hops, workload, prefill_chunk_tokens, image_seconds, has_head=placement.mtp)


def _priced_chunk_tokens(
    placement: Placement, topology: Topology, card: ModelCard, workload: Workload, usual_tokens: int
) -> int:
    """The mean prefill chunk size that the prediction assumes for the workload's prompt."""
    tokens, prompt_tokens = placement.chunk_tokens or usual_tokens, workload.typical[0]
    if min(placement.chunk_tokens, prompt_tokens) > PREFILL_CHUNK_TOKENS:
        tokens = expected_chunk_tokens(card, placement, topology.nodes, tokens, prompt_tokens)
    tokens = min(tokens, workload.chunk_tokens or tokens, prompt_tokens)
    positions = range(workload.cached_tokens, workload.cached_tokens + prompt_tokens)
    shrunk = mean_chunk_tokens(tokens, positions, reserved_scores(placement, usual_tokens, positions.stop))
    return shrunk if shrunk < tokens and holds_scores(card, placement, topology.by_id) else tokens


def context_too_long(card: ModelCard, context_tokens: int) -> str | None:
    """Explain that the context exceeds the model's limit. None if it does not, or if the limit is unknown (0)."""
    if not card.max_context_tokens or context_tokens <= card.max_context_tokens:
        return None
    return (
        f"{card.model_id} supports a context of {card.max_context_tokens} tokens at most, not {context_tokens}. "
        f"Lower --context."
    )


def plan_of(problem: Problem, stages: Sequence[StageHost], positions: Sequence[int]) -> Plan:
    placement = problem.placement(stages, positions)
    if problem.expert_slots and (
        short := lacking_memory(problem.card, placement, problem.nodes, problem.prefill_chunk_tokens)
    ):
        placement = with_experts_on_disk(problem.card, placement, problem.nodes, problem.prefill_chunk_tokens, short)
    else:
        for with_part in (with_head, with_snapshots, with_best_chunk):
            placement = with_part(problem.card, placement, problem.nodes, problem.prefill_chunk_tokens)
        wanted = cache_settings(placement, problem.topology)
        placement = with_expert_caches(problem.card, placement, problem.topology, problem.prefill_chunk_tokens, wanted)
    memory = memory_in_turn(problem.card, placement, problem.nodes, problem.prefill_chunk_tokens)
    prediction = predict_placement(
        placement, problem.topology, problem.card, problem.workload, problem.prefill_chunk_tokens
    )
    found = plan_from(problem.topology, placement, memory, prediction, "")
    return _with_disk_cost(found, problem.topology, problem.card, problem.workload, problem.prefill_chunk_tokens)


def plan_from(
    topology: Topology, placement: Placement, memory: tuple[SeatMemory, ...], prediction: Prediction, reason: str
) -> Plan:
    return Plan(
        placement=placement,
        memory=memory,
        topology_digest=topology.digest,
        predicted_hop_seconds=sum(hop.seconds for hop in prediction.hops)
        + sum(stage.link_seconds for stage in prediction.stages),
        binds=plan_texts.binds(topology, memory, prediction),
        reason=reason,
        prediction=prediction,
    )
