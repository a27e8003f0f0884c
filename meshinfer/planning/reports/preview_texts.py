"""The planner's messages to users about why a placement is impossible. `plan_texts` describes the feasible plans.

Each text has a maximum length, because it is a field of a message, and names at most NAMED_NODES nodes. Refusals end
with what a user can do about them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Sized
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import called
from meshinfer.base.units import format_bytes, format_layers
from meshinfer.planning.costs.all_reduce import can_add_up
from meshinfer.planning.files.disk_limits import space_bytes
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Preview, Refusal, SeatMemory
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, JACCL, RING, ChannelKind, Placement

NAMED_NODES = 8
_RAISE_LIMIT = "raise a limit with `meshinfer config set memory SIZE` and restart"


def refusal(
    constraint: str,
    explanation: str,
    nodes: Iterable[NodeId] = (),
    memory: Sequence[SeatMemory] = (),
    placement: Placement | None = None,
    *,
    missing_extra: str = "",
) -> Refusal:
    """Build a `Refusal`, truncating each field to its maximum length.

    The strategy and channel come from `placement`. Without one, they are a pipeline and direct channels.
    """
    return Refusal(
        strategy=placement.strategy if placement else "pipeline",
        channel=placement.channel if placement else DIRECT,
        nodes=tuple(nodes)[:256],
        constraint=constraint,
        explanation=clip(explanation, 2048),
        memory=tuple(memory)[:256],
        missing_extra=missing_extra,
    )


def refused(constraint: str, explanation: str, *, missing_extra: str = "") -> Preview:
    """Build a planner result that has no plans and a single refusal."""
    return Preview((), (refusal(constraint, explanation, missing_extra=missing_extra),))


def with_summary(refused: Refusal, summary: str, remedy: str) -> Refusal:
    """Add a one-sentence summary and a remedy to a refusal. `remedy` repeats the advice in its explanation."""
    return replace(refused, summary=clip(summary, 512), remedy=clip(remedy, 1024))


def disks_too_small(topology: Topology, card: ModelCard, needed: Mapping[NodeId, int]) -> Refusal:
    """Refusal for nodes that lack disk space. `needed` has the bytes that each node would have to fetch."""
    who = names(topology, list(needed))
    remedy = f"Free some space on {who}, or choose a larger disk there with `meshinfer config set models_dir PATH`."
    sizes = (
        f"{name(topology, node_id)}: its layers of {card.model_id} take {format_bytes(size)} on its disk, "
        f"which has {format_bytes(space_bytes(topology.by_id[node_id], card))} free."
        for node_id, size in needed.items()
    )
    summary = f"the disk of {who} is too full for its layers of {card.model_id}"
    return with_summary(refusal("disk", " ".join((*sizes, remedy)), needed), summary, remedy)


def have_full_disks(topology: Topology, card: ModelCard, nodes: Sequence[NodeCard]) -> str:
    return f"There is no disk space for {card.model_id} on {names(topology, [node.node_id for node in nodes])}."


def name(topology: Topology, node_id: NodeId) -> str:
    """Name of a node, with the end of its id if the name is empty or not unique."""
    card = topology.by_id.get(node_id)
    if card is None or not card.name:
        return called(node_id)
    shared = Counter(node.name for node in topology.nodes)[card.name] > 1
    return f"{card.name} (…{node_id[-8:]})" if shared else card.name


def names(topology: Topology, node_ids: Sequence[NodeId]) -> str:
    """List the nodes' names, as in `a`, `a and b` or `a, b and 5 more`."""
    shown = [name(topology, node_id) for node_id in node_ids[:NAMED_NODES]]
    if len(node_ids) > NAMED_NODES:
        shown.append(f"{len(node_ids) - NAMED_NODES} more")
    return shown[0] if len(shown) == 1 else f"{', '.join(shown[:-1])} and {shown[-1]}"


# --- tensor groups and channels -----------------------------------------------------------------


def cannot_be_sharded(card: ModelCard) -> str:
    return f"{card.model_id} cannot run in a tensor group: mlx-lm needs each of its layers whole on one node."


def no_groups(topology: Topology, card: ModelCard, constraints: Constraints, nodes: Sequence[NodeCard]) -> str:
    """Explain why no tensor group, or no requested pipeline over MLX's ring, is possible."""
    channel = constraints.channel or DIRECT
    if channel == JACCL and constraints.strategy == "pipeline":
        return _ONLY_IN_GROUPS
    able = [node.node_id for node in nodes if can_add_up(node, channel)]
    others = [node.node_id for node in nodes if node.node_id not in able]
    if channel == RING and constraints.strategy in {"", "pipeline"}:
        if len(able) < 2:
            return _not_allowed(topology, channel, others)
        return (
            f"No placement of {card.model_id} over MLX's ring is possible on {names(topology, able)}: the model cannot be cut as "
            f"required, or they lack memory. Leave out --channel."
        )
    if not card.tensor_degrees:
        return f"{cannot_be_sharded(card)} Leave out --strategy and --channel."
    if channel != DIRECT and others and len(able) < min(card.tensor_degrees):
        return _not_allowed(topology, channel, others)
    strategy = constraints.strategy or "tensor"
    asked = "--strategy" if constraints.strategy else "--channel"
    least, more = min(card.tensor_degrees), 1 if strategy == "hybrid" else 0
    if len(able) < least or len(nodes) < least + more:
        rest = ", and a hybrid needs at least one more for other layers" if more else ""
        who = f"only {names(topology, able)} can take part" if able else "no node can take part"
        return (
            f"No {strategy} placement of {card.model_id} is possible: its layers can be divided among {group_sizes(card)} nodes{rest}, but "
            f"{who}. Leave out {asked}."
        )
    kinds = Counter(topology.by_id[node_id].main_device.is_cpu for node_id in able)
    if max(kinds.values()) < least:
        return cannot_add_up(topology, [topology.by_id[node_id] for node_id in able])
    cut = ", or the model cannot be cut at the required layers" if more or constraints.layers else ""
    return (
        f"No {strategy} placement of {card.model_id} is possible on {names(topology, able)}: they lack memory for their "
        f"parts{cut}. Lower --context or --concurrency, or leave out {asked}."
    )


def group_sizes(card: ModelCard) -> str:
    """The numbers of nodes among which the model's layers can be divided, as in `2, 4 or 8`."""
    *others, last = card.tensor_degrees
    return f"{', '.join(map(str, others))} or {last}" if others else f"exactly {last}"


_ONLY_IN_GROUPS = "RDMA connects only the nodes of a tensor group. A pipeline uses direct channels or MLX's ring."


def no_channel(topology: Topology, placement: Placement) -> str:
    """Why the placement's nodes cannot use its transport, MLX's ring or RDMA. Empty if they can."""
    channel = placement.channel
    if channel == DIRECT:
        return ""
    ranks = [topology.by_id[seat.node_id] for seat in placement.seats if seat.ranks > 1]
    if not ranks and channel == JACCL:
        return _ONLY_IN_GROUPS
    if len(placement.seats) == 1:
        return _not_allowed(topology, channel, ())
    ranks = ranks or [topology.by_id[node_id] for node_id in placement.node_ids]
    lacking = [node.node_id for node in ranks if not can_add_up(node, channel)]
    return _not_allowed(topology, channel, lacking) if lacking else ""


def _not_allowed(topology: Topology, channel: ChannelKind, node_ids: Sequence[NodeId]) -> str:
    """Explain that these nodes do not allow MLX's ring or RDMA, and how to enable it."""
    if not node_ids:
        return "MLX's own channels connect several nodes, and there is only one."
    if channel == JACCL:
        return (
            f"{names(topology, node_ids)} {verb(node_ids, 'reports', 'report')} no RDMA over Thunderbolt. It needs Macs with macOS 26.2 on which "
            f"`rdma_ctl enable` was run, with the Thunderbolt Bridge off and a subnet for each cable, and agents that "
            f"were then started with --trust-lan."
        )
    allow = verb(node_ids, "does not allow it", "do not allow it")
    return (
        f"MLX's ring is not encrypted, and {names(topology, node_ids)} {allow}. Start the agent there with --trust-lan if "
        f"you trust everyone in this network, or use direct channels."
    )


def cannot_add_up(topology: Topology, nodes: Sequence[NodeCard]) -> str:
    return (
        f"{names(topology, [node.node_id for node in nodes])} compute with different types of numbers, so they cannot "
        f"form a tensor group. Use only nodes with a GPU, or only nodes without."
    )


def illegal_degrees(card: ModelCard, degrees: Sequence[int]) -> str:
    legal = ", ".join(str(degree) for degree in card.tensor_degrees) or "none"
    return f"{card.model_id} cannot be sharded over {', '.join(map(str, degrees))} ranks. Possible numbers: {legal}."


# --- memory -------------------------------------------------------------------------------------


def for_context(workload: Workload) -> str:
    """A clause such as `for a context of 4,096 tokens`, to follow a memory figure that includes the KV cache."""
    several = f"{workload.concurrency} contexts" if workload.concurrency > 1 else "a context"
    return f"for {several} of {workload.context_tokens:,} tokens"


def too_small(
    topology: Topology, card: ModelCard, workload: Workload, node: NodeCard, memory: tuple[SeatMemory, ...]
) -> Refusal:
    """Build the refusal for a node that cannot hold the whole model alone."""
    seat = memory[0]
    return refusal(
        "memory",
        f"{name(topology, node.node_id)} alone: {card.model_id} needs {_parts(memory)} {for_context(workload)}; "
        f"{format_bytes(seat.free_bytes)} are free, {format_bytes(seat.shortfall_bytes)} short{_short_pools(seat)}.",
        (node.node_id,),
        memory,
    )


def mesh_too_small(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    memory: Sequence[SeatMemory],
    nodes: Sequence[NodeCard],
    fitting_context: int,
    free_bytes: Sequence[int] = (),
) -> str:
    """Why all nodes together cannot hold the model.

    `memory` describes the most balanced split, and `nodes` are all eligible nodes. `free_bytes` gives each node's free
    memory, which defaults to that of its main pool.
    """
    need = sum(seat.need_bytes for seat in memory)
    sizes = free_bytes or [node.memory_free_bytes for node in nodes]
    free, named = sum(sizes), zip(nodes[:NAMED_NODES], sizes, strict=False)
    shown = ", ".join(f"{name(topology, node.node_id)} {format_bytes(size)}" for node, size in named)
    more = f" and {len(nodes) - NAMED_NODES} more" if len(nodes) > NAMED_NODES else ""
    worst = max(memory, key=lambda seat: (seat.shortfall_bytes, seat.node_id))
    # Mention the runners' overhead, which explains why, for example, 358 MiB do not fit into 3 × 200 MiB.
    why = (
        f" Every node that takes part needs memory for a runner of its own ({format_bytes(worst.overhead_bytes)} on "
        f"{name(topology, worst.node_id)}) before its first layer."
    )
    if need <= free:
        why += (
            f" So no split of the layers fits on all nodes: with the best one, {name(topology, worst.node_id)} is "
            f"{format_bytes(worst.shortfall_bytes)} short."
        )
    return (
        f"{card.model_id} needs {_parts(memory)} {for_context(workload)}; "
        f"the mesh has {format_bytes(free)} free: {shown}{more}.{why} "
        f"{more_memory(workload, fitting_context)}"
    )


def mesh_too_small_summary(card: ModelCard, workload: Workload, memory: Sequence[SeatMemory], free_bytes: int) -> str:
    """Summarise in one short sentence why the model does not fit into the mesh's memory."""
    need_bytes = sum(seat.need_bytes for seat in memory)
    but = ", but no split of its layers fits" if need_bytes <= free_bytes else ""
    need = f"{format_bytes(need_bytes)} of memory {for_context(workload)}"
    return f"{card.model_id} needs {need}, and the mesh has {format_bytes(free_bytes)} free{but}"


def more_memory(workload: Workload, fitting_context: int) -> str:
    """The advice to users when the mesh has too little memory for the model."""
    can_reserve_less = fitting_context or workload.concurrency > 1
    setting = "lower --context or --concurrency" if can_reserve_less else _RAISE_LIMIT
    return f"{_less_context(fitting_context)}Free memory, {setting}, or add a laptop."


def _needs_one_node(topology: Topology, card: ModelCard, seat: SeatMemory, context: str = "") -> str:
    """Summarise why a model that cannot be split does not fit even on the largest node."""
    return (
        f"{card.model_id} needs {format_bytes(seat.need_bytes)} of memory on one laptop{context and ' '}{context}, and "
        f"{name(topology, seat.node_id)} has {format_bytes(seat.free_bytes)} free"
    )


def cannot_be_cut(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    alone: Sequence[SeatMemory],
    fitting_context: int,
    why: str = "",
) -> Refusal:
    """Build the refusal for a model that cannot be split and fits on no single node.

    `alone` has the memory of the whole model on each node, largest first.
    """
    seat, so = alone[0], f", because {why}. So" if why else ", so"
    remedy = f"{_less_context(fitting_context)}Free memory there, or lower --context or --concurrency."
    text = (
        f"{card.model_id} cannot be cut into stages{so} one node must hold all of it: {_parts((seat,))} "
        f"{for_context(workload)}; the largest, {name(topology, seat.node_id)}, has {format_bytes(seat.free_bytes)} free. {remedy}"
    )
    refused = refusal("cut", text, [each.node_id for each in alone], alone)
    refused = replace(refused, fitting_context_tokens=fitting_context)
    return with_summary(refused, _needs_one_node(topology, card, seat, for_context(workload)), remedy)


def embedder_too_large(topology: Topology, card: ModelCard, alone: Sequence[SeatMemory]) -> Refusal:
    """The refusal for an embedding model that fits on no node. `alone` has its needs per node, nearest fit first."""
    seat, remedy = alone[0], f"Free memory there, {_RAISE_LIMIT}, or use a smaller model."
    text = (
        f"{card.model_id} runs whole on one node, and needs {format_bytes(seat.need_bytes)}; the largest, "
        f"{name(topology, seat.node_id)}, has {format_bytes(seat.free_bytes)} free{_short_pools(seat) and ', too little'}"
        f"{_short_pools(seat)}. {remedy}"
    )
    return with_summary(refusal("memory", text, [seat.node_id], [seat]), _needs_one_node(topology, card, seat), remedy)


def beyond_the_model(why: str, fitting_context: int) -> Refusal:
    """Build the refusal for a context length above the model's limit."""
    return replace(
        refusal("context", f"{why} {_less_context(fitting_context)}".rstrip()), fitting_context_tokens=fitting_context
    )


def _less_context(fitting: int) -> str:
    """A sentence that suggests the context with which the model would fit. Empty if there is none."""
    return f"It would fit with --context {fitting}. " if fitting else ""


def seats_too_large(topology: Topology, placement: Placement, memory: Sequence[SeatMemory]) -> str:
    """Explain which seats of a manual placement do not fit in memory."""
    short = [seat for seat in memory if seat.shortfall_bytes]
    listed = "; ".join(
        f"{name(topology, seat.node_id)} needs {_parts((seat,))} and has {format_bytes(seat.free_bytes)} free, "
        f"{format_bytes(seat.shortfall_bytes)} short{_short_pools(seat)}"
        for seat in short[:NAMED_NODES]
    )
    context = for_context(Workload(placement.context_tokens, placement.concurrency))
    return f"{listed}, {context}. Give these nodes fewer layers, or lower --context or --concurrency."


def _short_pools(seat: SeatMemory) -> str:
    """A clause such as ` in RAM` that names the pools that are too small, if the seat uses several."""
    short = [each.name for each in seat.pools if each.need_bytes > each.free_bytes]
    return f" in {' and '.join(short)}" if short and len(seat.pools) > 1 else ""


def _parts(memory: Sequence[SeatMemory]) -> str:
    """Describe the memory need and its parts, as in `412 MiB in all (weights 114 MiB, …)`."""
    stages = f" as {len(memory)} stages" if len(memory) > 1 else ""
    states, snapshots = sum(seat.state_bytes for seat in memory), sum(seat.snapshot_bytes for seat in memory)
    apart = "".join(
        f"{what} {format_bytes(size)}, " for what, size in (("state", states), ("snapshots", snapshots)) if size
    )
    return (
        f"{format_bytes(sum(seat.need_bytes for seat in memory))} in all{stages} "
        f"(weights {format_bytes(sum(seat.weight_bytes for seat in memory))}, "
        f"cache {format_bytes(sum(seat.cache_bytes for seat in memory) - states - snapshots)}, {apart}"
        f"prefill {format_bytes(sum(seat.activation_bytes for seat in memory))}, "
        f"runners {format_bytes(sum(seat.overhead_bytes for seat in memory))})"
    )


# --- nodes, files, cuts, build ------------------------------------------------------------------


def not_alive(topology: Topology, node_ids: Sequence[NodeId]) -> str:
    """Explain that nodes named by the operator or by a placement are not in the mesh."""
    return (
        f"{names(topology, node_ids)} {verb(node_ids, 'is', 'are')} away. "
        f"Bring {verb(node_ids, 'it', 'them')} back, or plan for the laptops that are here."
    )


def are_leaving(topology: Topology, nodes: Sequence[NodeCard]) -> str:
    if all(node.paused for node in nodes):
        are_paused = verb(nodes, "is paused", "are paused")
        return f"{names(topology, [node.node_id for node in nodes])} {are_paused}: `meshinfer resume` there ends that."
    are_leaving = verb(nodes, "is leaving the mesh and accepts", "are leaving the mesh and accept")
    return f"{names(topology, [node.node_id for node in nodes])} {are_leaving} no new layers."


def without_engine(topology: Topology, engine: str, nodes: Sequence[NodeCard]) -> str:
    return f"The engine {engine} is not available on {names(topology, [node.node_id for node in nodes])}."


def without_extra(topology: Topology, card: ModelCard, nodes: Sequence[NodeCard]) -> str:
    lacking = [node.node_id for node in nodes]
    return (
        f"{card.model_id} needs the extra {card.extra}, which {names(topology, lacking)} {verb(lacking, 'lacks', 'lack')}. "
        f"Run `meshinfer extras install {card.extra}` there."
    )


def none_allowed(topology: Topology, constraints: Constraints) -> str:
    if not topology.nodes:
        return "No node is alive."
    return (
        f"The constraints leave none of the {len(topology.nodes)} live nodes "
        f"({len(constraints.exclude)} are excluded). Allow at least one."
    )


def layers_lost(model_id: str, missing: Sequence[Sequence[int]]) -> str:
    from_directory = "" if "/" in model_id else f" (for a model from a directory, pull that with `--as {model_id}`)"
    return (
        f"No live node has the files of {format_layers(missing)} of {model_id}. Start a node that has them, or fetch them "
        f"with `meshinfer models pull {model_id} --spread`{from_directory}."
    )


def nobody_holds(card: ModelCard, topology: Topology, missing: Sequence[tuple[int, int]] = ()) -> str:
    """Explain that no node has the model's files with this digest, or the files of the `missing` layers."""
    if missing and missing[0] != (0, card.layer_count):
        return layers_lost(card.model_id, missing)
    others = [node.node_id for node in topology.nodes if any(held.model_id == card.model_id for held in node.models)]
    other = f" ({names(topology, others)} {verb(others, 'holds', 'hold')} another revision)" if others else ""
    return (
        f"No live node holds the files of {card.model_id} with digest {card.digest[:16]}{other}. "
        f"Run `meshinfer models pull {card.model_id}` on a node with enough disk space."
    )


def without_files(topology: Topology, card: ModelCard, nodes: Sequence[NodeCard]) -> str:
    """Explain that these nodes lack the model's files, or have another revision."""
    return (
        f"{names(topology, [node.node_id for node in nodes])} {verb(nodes, 'does', 'do')} not hold the files of "
        f"{card.model_id} with digest {card.digest[:16]}. Run `meshinfer models pull {card.model_id}` there."
    )


def only_a_head(card: ModelCard) -> str:
    return f"{card.model_id} is the MTP head of a model, and cannot run alone. Load that model with --draft {card.model_id}."


def other_model(placement: Placement, card: ModelCard) -> str:
    return (
        f"The placement is for {placement.model_id} with digest {placement.model_digest[:16]}; this mesh has "
        f"{card.model_id} with digest {card.digest[:16]}. Use a placement from a new preview."
    )


def layers_cannot_be(topology: Topology, card: ModelCard, constraints: Constraints, why_whole: str = "") -> str:
    """Explain why the counts in `--layers` conflict with the cut points, the nodes' memory or each other."""
    wanted = ", ".join(f"{name(topology, node_id)}={count}" for node_id, count in constraints.layers[:NAMED_NODES])
    total = sum(count for _, count in constraints.layers)
    if total > card.layer_count:
        why = f"these are {total}. Set fewer"
    elif why_whole and all(count < card.layer_count for _, count in constraints.layers):
        why = f"it runs whole on one node, because {why_whole}. Leave out --layers"
    elif total < card.layer_count and topology.by_id.keys() <= dict(constraints.layers).keys():
        why = f"these are {total}, and no other node can take the rest. Set more"
    else:
        why = (
            "the model cannot be cut there, or a node lacks memory for its part. Set other numbers, or lower --context or "
            "--concurrency"
        )
    return f"The {card.layer_count} layers of {card.model_id} cannot be placed with --layers {wanted}: {why}."


def illegal_cuts(card: ModelCard, illegal: Sequence[int], bounds: Sequence[int]) -> str:
    """Explain that the model cannot be cut at the `illegal` layers, and list the valid cut points."""
    if len(bounds) == 2:
        return f"{card.model_id} cannot be cut into stages: one node must hold all {card.layer_count} layers."
    legal = ", ".join(str(point) for point in bounds[1:-1][:32])
    more = ", …" if len(bounds) > 34 else ""
    return f"{card.model_id} cannot be cut before layer {illegal[0]}. It can be cut before layers {legal}{more}."


def other_strategy(strategy: str, actual: str) -> str:
    return f"These seats form a {actual} placement, not a {strategy} one."


def verb(subjects: Sized, singular: str, plural: str) -> str:
    return singular if len(subjects) == 1 else plural


def clip(text: str, length: int) -> str:
    return text if len(text) <= length else text[: length - 1] + "…"
