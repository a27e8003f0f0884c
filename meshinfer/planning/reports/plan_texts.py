"""The planner's messages to users about feasible plans: each plan's bottleneck, and why it was or was not chosen.

The texts are truncated to the maximum length of their message fields.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshinfer.base.units import format_bytes, format_rate, format_seconds
from meshinfer.planning.files.stored_layers import stores_seat
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Declined, Plan, Refusal, SeatMemory
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.reports.preview_texts import clip, name, names, verb
from meshinfer.planning.workload import Constraints
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, JACCL


def binds(topology: Topology, memory: Sequence[SeatMemory], prediction: Prediction) -> str:
    """What limits a plan: the stage or link that takes most of a token's time, and the node with the fullest memory."""
    fullest = max(memory, key=lambda seat: seat.need_bytes / max(1, seat.free_bytes))
    share = fullest.need_bytes / max(1, fullest.free_bytes)
    # Above 80 % the memory is reported as almost full, because no more layers or sessions would fit.
    memory_use = (
        f"memory {'almost full' if share > 0.8 else 'fullest'} on {name(topology, fullest.node_id)}: "
        f"{format_bytes(fullest.need_bytes)} of {format_bytes(fullest.free_bytes)} free ({share:.0%})"
    )
    stage = max(prediction.stages, key=lambda each: each.seconds)
    slowest, assumed = stage.seconds, stage.assumed
    what = f"compute on {names(topology, stage.nodes)}"
    if prediction.hops:
        hop = max(prediction.hops, key=lambda each: each.seconds)
        if hop.seconds > slowest:
            slowest, assumed = hop.seconds, hop.assumed
            what = f"link {name(topology, hop.source)} → {name(topology, hop.target)}"
    assumption = f" (assumed: {assumed})" if assumed else ""
    total = format_seconds(prediction.tpot_seconds)
    return clip(f"{what}: {format_seconds(slowest)} of {total} per token{assumption}; {memory_use}", 512)


def reasons(
    topology: Topology,
    card: ModelCard,
    plans: Sequence[Plan],
    too_small: Sequence[Refusal],
    constraints: Constraints,
    *,
    is_running: bool = False,
    besides_speed: tuple[str, str] | None = None,
) -> list[str]:
    """Why the first of `plans` was chosen, and why each of the others was not.

    `too_small` are the refusals of nodes that cannot hold the model alone, largest first. If speed did not decide,
    `besides_speed` holds the argument for the first plan and the argument against a faster plan.
    """
    choice = plans[0]
    if is_running:
        why = _why_kept(topology, plans, too_small)
    else:
        why = _why_chosen(topology, plans, too_small, _restricting_options(constraints))
    verdicts = [f"{besides_speed[0]}: {_figures(choice)}" if besides_speed else why]
    for each in plans[1:]:
        if besides_speed and each.objective_seconds <= choice.objective_seconds:
            verdicts.append(f"{besides_speed[1]}; {takes(each.prediction, choice.prediction)}")
        else:
            verdicts.append(_why_not(topology, choice, each))
    return [
        clip(
            verdict
            + _encoding(each)
            + _mtp(topology, each)
            + _vision(topology, each)
            + _unencrypted(each)
            + _fetching(topology, card, each),
            512,
        )
        for verdict, each in zip(verdicts, plans, strict=True)
    ]


def _mtp(topology: Topology, plan: Plan) -> str:
    node = topology.called(plan.placement.leads[-1].node_id)
    gain = plan.prediction.draft_gain if plan.prediction else 1.0
    faster = f", for about {gain:.1f} times the decode rate" if gain >= 1.05 else ""
    return f"; an MTP head on {node} proposes draft tokens{faster}" if plan.placement.mtp else ""


def _vision(topology: Topology, plan: Plan) -> str:
    if not (plan.placement.vision and plan.prediction):
        return ""
    node = topology.called(plan.placement.seats[0].node_id)
    return f"; the vision encoder on {node} takes {format_seconds(plan.prediction.image_seconds)} for a screenshot"


def _unencrypted(each: Plan) -> str:
    """A warning that the plan sends activations unencrypted, over MLX's ring or RDMA. Otherwise empty."""
    if each.placement.channel == DIRECT:
        return ""
    how = "RDMA" if each.placement.channel == JACCL else "MLX's ring"
    who = "its nodes" if each.placement.strategy == "pipeline" else "its tensor groups"
    return f"; NOT ENCRYPTED: {who} exchange activations over {how}"


def _fetching(topology: Topology, card: ModelCard, each: Plan) -> str:
    """A clause that names the plan's nodes that must fetch files first. Empty if there are none."""
    fetching = {
        seat.node_id: None for seat in each.placement.seats if not stores_seat(topology.by_id[seat.node_id], card, seat)
    }
    fetch = verb(fetching, "fetches", "fetch")
    return f"; {names(topology, list(fetching))} {fetch} the files first" if fetching else ""


def _figures(plan: Plan) -> str:
    """Format a plan's predicted decode rate and time to first token."""
    prediction = plan.prediction
    assert prediction is not None
    ttft = format_seconds(prediction.ttft_seconds)
    speed = f"{format_rate(prediction.tokens_per_second_alone)} tokens/s alone, first token after {ttft}"
    if prediction.objective != "throughput":
        return speed
    return f"{speed}, {format_rate(prediction.served_tokens_per_second)} tokens/s for {prediction.concurrency} at once"


def _none_alone(topology: Topology, too_small: Sequence[Refusal]) -> str:
    seat = too_small[0].memory[0]
    return (
        f"no node holds it alone (the largest, {name(topology, seat.node_id)}, lacks "
        f"{format_bytes(seat.shortfall_bytes)} for this KV cache); "
    )


def _why_kept(topology: Topology, plans: Sequence[Plan], too_small: Sequence[Refusal]) -> str:
    why = ""
    if len(plans[0].memory) == 1:
        why = f"{name(topology, plans[0].memory[0].node_id)} holds it alone, so no link is needed; "
    elif too_small and all(len(each.memory) > 1 for each in plans):
        why = _none_alone(topology, too_small)
    better = min((each.objective_seconds for each in plans[1:]), default=None)
    if better is None or better >= plans[0].objective_seconds:
        return f"{why}it is already running, and no other plan is faster: {_figures(plans[0])}"
    gain = 1 - better / plans[0].objective_seconds
    return f"{why}it is already running, and the fastest other plan is only {gain:.0%} faster: {_figures(plans[0])}"


def _restricting_options(constraints: Constraints) -> str:
    """A clause with the options that restrict the search, such as ` with --strategy tensor`. May be empty."""
    options = (
        ("strategy", constraints.strategy),
        ("channel", "direct" if constraints.channel == DIRECT else constraints.channel),
        ("engine", constraints.engine),
        ("layers", "…" if constraints.layers else ""),
    )
    given = [f"--{option} {value}" for option, value in options if value]
    return f" with {' and '.join(given)}" if given else ""


def _why_chosen(topology: Topology, plans: Sequence[Plan], too_small: Sequence[Refusal], options: str) -> str:
    choice = plans[0]
    assert choice.prediction is not None
    objective = choice.prediction.objective
    if len(choice.memory) == 1:
        seat = choice.memory[0]
        return (
            f"{name(topology, seat.node_id)} holds all {choice.placement.layer_count} layers alone, in "
            f"{format_bytes(seat.need_bytes)} of {format_bytes(seat.free_bytes)} free, so no link is needed: "
            f"{_figures(choice)}"
        )
    alone = next((each for each in plans[1:] if len(each.memory) == 1), None)
    why_several = ""
    if alone is not None and objective != "fit":
        why_several = (
            f"faster than {name(topology, alone.memory[0].node_id)} alone "
            f"({format_seconds(choice.objective_seconds)} instead of {format_seconds(alone.objective_seconds)}); "
        )
    elif too_small:
        why_several = _none_alone(topology, too_small)
    links = f"{format_seconds(choice.predicted_hop_seconds)} of links per token"
    if objective == "fit":
        return f"{why_several}{len(choice.memory)} nodes are the minimum, in the order with the lowest latency: {links}"
    return f"{why_several}these {len(choice.memory)} nodes are the fastest{options}: {_figures(choice)}, {links}"


def _why_not(topology: Topology, choice: Plan, other: Plan) -> str:
    more = len(other.memory) - len(choice.memory)
    links = f"{format_seconds(other.predicted_hop_seconds)} of links per token"
    prediction = other.prediction
    assert prediction is not None
    if prediction.objective == "fit" and more:
        return f"needs {abs(more)} {'more' if more > 0 else 'fewer'} node{'s' if abs(more) > 1 else ''}: {links}"
    if prediction.objective != "fit" and other.objective_seconds > choice.objective_seconds * (1 + 1e-9):
        nodes = f"{more:+d} node{'s' if abs(more) > 1 else ''}, " if more else ""
        return f"slower: {takes(other.prediction, choice.prediction)}; {nodes}{format_rate(prediction.tokens_per_second_alone)} tokens/s alone, {links}"
    assert choice.prediction is not None
    if other.objective_seconds < choice.objective_seconds and prediction.tpot_seconds > choice.prediction.tpot_seconds:
        return f"decodes more slowly: {format_rate(prediction.tokens_per_second_alone)} tokens/s alone, {links}"
    if len(other.memory) == len(choice.memory) == 1:
        here, there = other.memory[0], choice.memory[0]
        if format_bytes(here.free_bytes) == format_bytes(there.free_bytes):
            return f"{name(topology, here.node_id)} also holds all layers, and is as fast"
        return (
            f"{name(topology, here.node_id)} also holds all layers, but has "
            f"{format_bytes(here.free_bytes)} free instead of {format_bytes(there.free_bytes)}"
        )
    return f"as fast as the chosen plan: {links} instead of {format_seconds(choice.predicted_hop_seconds)}"


def _encoding(each: Plan) -> str:
    encoding = each.placement.activations
    return "" if encoding == "exact" else f"; activations are sent as {encoding}, which can change tokens"


def other_encoding(choice: Plan, other: Plan) -> str:
    """Why the best plan with another encoding of activations was not chosen."""
    encoding = other.placement.activations
    how = "exact activations" if encoding == "exact" else f"activations as {encoding}"
    verdict = "; the gain is too small" if other.objective_seconds < choice.objective_seconds else ""
    return clip(f"with {how} {takes(other.prediction, choice.prediction)}{verdict}", 512)


def takes(other: Prediction | None, chosen: Prediction | None) -> str:
    """Compare two predicted times, as in `a request takes 5 s instead of 4 s`."""
    assert other is not None
    assert chosen is not None
    is_batch = other.objective == "throughput" and other.concurrency > 1
    what = f"a batch of {other.concurrency} requests" if is_batch else "a request"
    return (
        f"{what} takes {format_seconds(other.objective_seconds)} instead of {format_seconds(chosen.objective_seconds)}"
    )


def declined(topology: Topology, node: NodeCard, without: Prediction, with_it: Prediction) -> Declined:
    """Build the explanation for a node that would slow down the chosen plan."""
    is_alike = format_seconds(with_it.objective_seconds) == format_seconds(without.objective_seconds)
    effect = "a request takes as long" if is_alike else takes(with_it, without)
    text = f"{name(topology, node.node_id)} would not help: with it, {effect}."
    return Declined(node.node_id, with_it.objective_seconds, without.objective_seconds, clip(text, 512))
