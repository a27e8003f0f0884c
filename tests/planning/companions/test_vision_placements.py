"""Placements with a vision encoder: its memory and time on the first stage, and when a plan does without it."""

from dataclasses import replace

import pytest

from meshinfer.api.admin.placements import placement_from_json, placement_to_json
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, model_card, node_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, RangeNeeds, seat_memory
from meshinfer.planning.failover.repair import repairs
from meshinfer.planning.model_card import EngineCard, ModelCard, TensorBytes, VisionCard
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link

PLAIN = model_card((20 * MIB,) * 8)
ENCODER = VisionCard("mlx", TensorBytes(30 * MIB), 10 * MIB, 10**12, 1000, extra="vlm")
MODEL = replace(PLAIN, vision=ENCODER)
TEXT = Workload(context_tokens=256, concurrency=1)
IMAGES = replace(TEXT, images=True)


def node(number: int, free_mib: int, **changes: object) -> NodeCard:
    return card_with(node_card(f"node{number}", free_mib * MIB, extras=("vlm",)), **changes)


def linked(*cards: NodeCard) -> Topology:
    return Topology.of(cards, [Link(a.node_id, b.node_id, 0.001) for a in cards for b in cards if a is not b])


def mesh(*free_mib: int) -> Topology:
    return linked(*(node(number, free) for number, free in enumerate(free_mib)))


def best(nodes: Topology, workload: Workload = TEXT, card: ModelCard = MODEL) -> Plan:
    return plan(nodes, card, workload, Constraints()).plans[0]


def refused(nodes: Topology, card: ModelCard = MODEL) -> Refusal:
    preview = plan(nodes, card, IMAGES, Constraints())
    assert not preview.plans
    return preview.refusals[0]


@pytest.mark.parametrize("free_mib", [(300,), (130, 130)], ids=["whole", "split"])
def test_the_first_stage_is_counted_with_the_encoder(free_mib: tuple[int, ...]):
    nodes = mesh(*free_mib)
    chosen = best(nodes)
    placement = chosen.placement
    assert placement.vision
    assert f"vision encoder on {placement.seats[0].node_id}" in chosen.reason
    assert placement_from_json(placement_to_json(placement)).vision
    for index, (seat, memory) in enumerate(zip(placement.seats, chosen.memory, strict=True)):
        own = nodes.by_id[seat.node_id]
        plain = seat_memory(PLAIN, placement, index, own, PREFILL_CHUNK_TOKENS)
        assert memory.need_bytes - plain.need_bytes == (0 if index else 40 * MIB)
        counted = RangeNeeds.of(MODEL, 256, 1, own.main_device.arithmetic, PREFILL_CHUNK_TOKENS)
        assert counted.need(seat.start, seat.end) == memory.need_bytes


def test_every_stage_has_memory_for_a_bidirectional_run_in_one_step():
    card, workload = replace(PLAIN, vision=replace(ENCODER, longest_run=1120)), Workload(2048, 1, images=True)
    nodes = mesh(200, 200)
    placement = best(nodes, workload, card).placement
    last = nodes.by_id[placement.seats[1].node_id]
    with_run, without = (seat_memory(each, placement, 1, last, PREFILL_CHUNK_TOKENS) for each in (card, MODEL))
    assert with_run.activation_bytes > without.activation_bytes


def test_a_first_stage_of_llama_cpp_is_counted_with_the_encoder():
    text_only = replace(PLAIN, engines=(EngineCard("llama", PLAIN.cut_points),))
    card = replace(text_only, vision=replace(ENCODER, engine="llama", extra=""))
    nodes = linked(node(0, 1000, engines=("mlx", "llama")))
    seeing = best(nodes, card=card)
    assert seeing.placement.vision
    assert seeing.memory[0].need_bytes - best(nodes, card=text_only).memory[0].need_bytes == 40 * MIB


@pytest.mark.parametrize("fast", [0, 1])
def test_the_node_that_multiplies_faster_encodes(fast: int):
    # Without kernels, a CPU is assumed to multiply far slower.
    cards = [node(n, 130, computes_float32=n != fast, accelerator="metal" if n == fast else "cpu") for n in range(2)]
    chosen = best(linked(*cards), IMAGES)
    assert chosen.placement.seats[0].node_id == f"node{fast}"
    assert chosen.prediction is not None
    assert chosen.prediction.image_seconds > 0


def test_the_encoder_takes_a_further_node_only_for_images():
    nodes = mesh(170, 100)
    for_text, for_images = best(nodes), best(nodes, IMAGES)
    assert (for_text.placement.vision, len(for_text.placement.seats)) == (False, 1)
    assert "placed when an image arrives" in for_text.reason
    assert (for_images.placement.vision, len(for_images.placement.seats)) == (True, 2)
    # Text requests do not undo that.
    assert plan(nodes, MODEL, TEXT, Constraints(), running=for_images.placement).plans[0].placement.vision
    assert plan(nodes, MODEL, IMAGES, Constraints(), running=for_text.placement).plans[0].placement.vision


def test_an_encoder_that_does_not_fit_prevents_only_images():
    nodes = mesh(170)
    assert best(nodes).placement == best(nodes, card=PLAIN).placement
    assert not best(nodes).placement.vision
    assert refused(nodes).constraint == "memory"


@pytest.mark.parametrize("objective", ["latency", "fit"])
@pytest.mark.parametrize("able", [0, 1])
def test_only_the_first_node_needs_the_extra(able: int, objective: str):
    nodes = linked(*(node(n, 130, extras=("vlm",) * (n == able)) for n in range(2)))
    placement = best(nodes, replace(TEXT, objective=objective)).placement
    assert placement.vision
    assert placement.seats[0].node_id == f"node{able}"


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [({"extras": ()}, "meshinfer extras install vlm")],
)
def test_without_an_able_node_text_is_served_and_the_remedy_is_named(changes: dict[str, object], remedy: str):
    nodes = linked(node(0, 300, **changes))
    assert not best(nodes).placement.vision
    assert remedy in best(nodes).reason
    assert remedy in refused(nodes).explanation


def test_an_extra_is_offered_only_if_images_need_nothing_else():
    assert refused(linked(node(0, 300, extras=()))).missing_extra == "vlm"


def test_images_for_a_text_model_are_refused():
    assert "takes no images" in refused(mesh(300), PLAIN).explanation


def test_layers_that_take_features_stay_with_the_encoder():
    card = replace(PLAIN, vision=replace(ENCODER, first_layers=5))
    assert best(mesh(150, 150), IMAGES, card).placement.seats[0].end >= 5


def test_a_repair_keeps_the_encoder_if_a_node_can_take_it():
    old = best(mesh(130, 130)).placement
    kept = next(each for each in mesh(130, 130).nodes if each.node_id == old.seats[1].node_id)
    unable = node(2, 130, extras=())
    (repaired, *_) = repairs(old, [0], linked(kept, unable, node(3, 130)), MODEL)
    assert (repaired.placement.seats[0].node_id, repaired.placement.vision) == ("node3", True)
    (for_text, *_) = repairs(old, [0], linked(kept, unable), MODEL)
    assert not for_text.placement.vision
    verdict = validate_placement(for_text.placement, linked(kept, unable), MODEL, workload=IMAGES)
    assert isinstance(verdict, Refusal)
