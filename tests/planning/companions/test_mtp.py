"""Placements with an MTP head: the memory of the last stage, and when a plan does without the head."""

from dataclasses import replace

import pytest

from meshinfer.api.admin.placements import placement_from_json, placement_to_json
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, RangeNeeds, seat_memory
from meshinfer.planning.failover.repair import taken_over
from meshinfer.planning.model_card import ModelCard, MtpCard, TensorBytes, with_draft
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import Seat
from tests.planning.devices.test_engines import preview, with_metal
from tests.tools.machine_cards import as_gguf, gguf_model, with_llama

PLAIN = replace(model_card((20 * MIB,) * 8), embedding=TensorBytes(4 * MIB), tied_embeddings=False)
HEAD = MtpCard(TensorBytes(20 * MIB), 64)
MODEL = replace(PLAIN, mtp=HEAD)
SMALL = model_card((2 * MIB,) * 2, model_id=ModelId("phantom/small"), digest="5a11")
SEPARATE = replace(SMALL, mtp=replace(HEAD, separate_for=(PLAIN.model_type,)))
WORKLOAD = Workload(context_tokens=256, concurrency=1)


def mesh(*free_mib: int, without: int | None = None) -> Topology:
    cards = [node_card(f"node{n}", free * MIB, uses_mtp=n != without) for n, free in enumerate(free_mib)]
    return Topology.of(cards, [Link(a.node_id, b.node_id, 0.001) for a in cards for b in cards if a is not b])


def best(nodes: Topology, card: ModelCard = MODEL) -> Plan:
    return plan(nodes, card, WORKLOAD, Constraints()).plans[0]


@pytest.mark.parametrize("card", [MODEL, with_draft(PLAIN, SEPARATE)], ids=["own", "separate"])
@pytest.mark.parametrize("free_mib", [(300,), (120, 120)], ids=["whole", "split"])
def test_the_last_stage_is_counted_with_the_head_and_the_embedding(card: ModelCard, free_mib: tuple[int, ...]):
    nodes = mesh(*free_mib)
    chosen = best(nodes, card)
    placement = chosen.placement
    assert placement.mtp
    assert f"MTP head on {placement.seats[-1].node_id}" in chosen.reason
    for index, (seat, memory) in enumerate(zip(placement.seats, chosen.memory, strict=True)):
        node = nodes.by_id[seat.node_id]
        plain = seat_memory(PLAIN, placement, index, node, PREFILL_CHUNK_TOKENS)
        is_last = seat.end == card.layer_count
        assert memory.weight_bytes - plain.weight_bytes == is_last * (24 if index else 20) * MIB
        assert (memory.cache_bytes > plain.cache_bytes) == is_last
        counted = RangeNeeds.of(card, 256, 1, node.main_device.arithmetic, PREFILL_CHUNK_TOKENS)
        assert counted.need(seat.start, seat.end) == memory.need_bytes


@pytest.mark.parametrize("free_mib", [(170,), (170, 100), (90, 90)], ids=["alone", "beside another node", "split"])
def test_a_head_takes_no_further_node_and_never_prevents_a_plan(free_mib: tuple[int, ...]):
    chosen = best(mesh(*free_mib))
    assert chosen == best(mesh(*free_mib), PLAIN)
    assert not chosen.placement.mtp


@pytest.mark.parametrize("without", [0, 1])
def test_every_node_of_a_placement_must_use_heads(without: int):
    assert not best(mesh(120, 120, without=without)).placement.mtp


def test_a_posted_placement_keeps_its_head_if_the_memory_allows():
    posted = placement_from_json(placement_to_json(best(mesh(300)).placement))
    verdicts = [validate_placement(posted, mesh(free), MODEL) for free in (300, 170)]
    assert [each.placement.mtp for each in verdicts if isinstance(each, Plan)] == [True, False]
    assert "mtp" not in placement_to_json(best(mesh(170)).placement)


GGUF = as_gguf(PLAIN)
GGUF_WITH_HEAD = replace(GGUF, engines=(GGUF.engines[0], replace(GGUF.engines[1], mtp=HEAD)))


def gguf_mesh(*engines: str, switched_off: int | None = None, free_mib: int = 2000) -> Topology:
    """A node for each of `engines`. That with the index `switched_off` has `mtp` off."""
    nodes = mesh(*[free_mib] * len(engines))
    cards = [
        replace(with_llama(node), engines=(engine,), uses_mtp=index != switched_off)
        for index, (node, engine) in enumerate(zip(nodes.nodes, engines, strict=True))
    ]
    return Topology.of(cards, nodes.links)


def halves(nodes: Topology) -> Plan:
    seats = (
        Seat(node.node_id, 4 * index, 4 * index + 4, engine=node.engines[0]) for index, node in enumerate(nodes.nodes)
    )
    posted = replace(best(mesh(300)).placement, seats=tuple(seats))
    verdict = validate_placement(posted, nodes, GGUF_WITH_HEAD, may_fetch=True)
    assert isinstance(verdict, Plan), verdict
    return verdict


@pytest.mark.parametrize(
    ("engines", "switched_off", "has_head"),
    [
        (("llama", "llama"), None, True),
        (("mlx", "llama"), None, True),
        (("llama", "mlx"), None, False),
        (("mlx", "mlx"), None, False),
        (("llama", "llama"), 0, False),
        (("llama", "llama"), 1, False),
    ],
)
def test_the_head_of_a_gguf_file_needs_a_last_stage_of_llama_cpp(
    engines: tuple[str, str], switched_off: int | None, has_head: bool
):
    assert halves(gguf_mesh(*engines, switched_off=switched_off)).placement.mtp == has_head


def test_a_last_stage_of_llama_cpp_is_counted_with_the_head_and_the_embedding():
    with_head, without = (halves(gguf_mesh("llama", "llama", switched_off=each)).memory for each in (None, 0))
    assert with_head[0] == without[0]
    assert with_head[1].weight_bytes - without[1].weight_bytes == 24 * MIB
    assert with_head[1].cache_bytes > without[1].cache_bytes


def test_the_head_of_a_gguf_file_never_prevents_a_plan_or_a_repair():
    assert best(gguf_mesh("llama"), GGUF_WITH_HEAD).placement.mtp
    assert not best(gguf_mesh("llama"), with_draft(GGUF_WITH_HEAD, as_gguf(SMALL))).placement.mtp
    tight = gguf_mesh("llama", free_mib=best(gguf_mesh("llama"), GGUF).memory[0].need_bytes // MIB + 2)
    assert best(tight, GGUF_WITH_HEAD) == best(tight, GGUF)
    old = best(gguf_mesh("llama"), GGUF_WITH_HEAD).placement
    old = replace(old, seats=(replace(old.seats[0], node_id=NodeId("lost")),))
    repaired = taken_over(old, 0, tight.nodes[0].node_id, tight, GGUF_WITH_HEAD, PREFILL_CHUNK_TOKENS)
    assert isinstance(repaired, Plan)
    assert not repaired.placement.mtp


def test_a_draft_model_takes_the_place_of_the_head():
    placement = best(mesh(300), with_draft(MODEL, SMALL)).placement
    assert (placement.draft, placement.mtp) == (SMALL.model_id, False)


def test_a_separate_head_needs_its_model():
    (refusal,) = plan(mesh(300), SEPARATE, WORKLOAD, Constraints()).refusals
    assert "--draft phantom/small" in refusal.explanation
    for other in (replace(PLAIN, model_type="other"), replace(PLAIN, hidden_size=8)):
        with pytest.raises(BadInput, match="head of another model"):
            with_draft(other, SEPARATE)


@pytest.mark.parametrize(("factor", "engine"), [(0.95, "llama"), (0.5, "llama"), (0.25, "mlx")])
def test_mlx_takes_a_gguf_file_with_a_head_only_if_it_is_clearly_faster(factor: float, engine: str):
    card = gguf_model(32, 4096, 14_336)
    card = replace(card, engines=(card.engines[0], replace(card.engines[1], mtp=HEAD)))
    placement = preview(card, replace(with_metal(factor), uses_mtp=True)).plans[0].placement
    assert (placement.engines, placement.mtp) == ((engine,), engine == "llama")
