"""What the mesh would lose with each node."""

from dataclasses import replace

from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.planning.failover.losses import PlacedModel, losses, lost_layers, only_copies
from meshinfer.planning.plan import ModelLayers
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, SeatReport, TransferReport
from meshinfer.topology.graph import Topology

CARD = model_card((GIB,) * 8)
SMALL = Workload(context_tokens=256, concurrency=1)
INSTANCE = InstanceId("i1")


def placed(topology: Topology, instance_id: InstanceId | None = None) -> PlacedModel:
    return PlacedModel(CARD, plan(topology, CARD, SMALL, Constraints()).plans[0].placement, instance_id)


def test_nodes_that_can_be_spared_are_not_listed():
    topology = Topology.of([node_card(name, 10 * GIB) for name in ("ada", "bob")], [])
    assert losses(topology, (placed(topology),)) == ()


def test_an_instance_that_fits_nowhere_else_is_lost_with_its_node():
    topology = Topology.of([node_card("ada", 10 * GIB), node_card("bob", 3 * GIB), node_card("carl", 4 * GIB)], [])
    (loss,) = losses(topology, (placed(topology, INSTANCE),))
    assert (loss.node_id, loss.models) == ("ada", ())
    (lost,) = loss.instances
    assert (lost.instance_id, lost.model_id, lost.free_bytes) == (INSTANCE, MODEL_ID, 7 * GIB)
    assert 8 * GIB < lost.need_bytes < 8 * GIB + 100 * MIB
    assert lost.explanation == "it needs 8.00 GiB even for a context of 256 tokens, and 7.00 GiB would be free"


def test_a_paused_node_is_no_substitute():
    paused = replace(node_card("bob", 10 * GIB), paused=True, draining=True)
    topology = Topology.of([node_card("ada", 10 * GIB), paused], [])
    (loss,) = losses(topology, (placed(topology),))
    assert [lost.explanation for lost in loss.instances] == ["no other node takes layers"]


def test_memory_of_the_instance_itself_counts_as_free():
    small = node_card("bob", 5 * GIB)
    topology = Topology.of([node_card("ada", 5 * GIB), small, node_card("carl", 5 * GIB)], [])
    running = placed(topology, INSTANCE)
    seats = {
        seat.node_id: SeatReport(
            INSTANCE, 1, running.placement.placement_id, index, "ready", promised_bytes=seat.layers * GIB + 10 * MIB
        )
        for index, seat in enumerate(running.placement.seats)
    }
    busy = [
        replace(node, memory_promised_bytes=seats[node.node_id].promised_bytes, seats=(seats[node.node_id],))
        if node.node_id in seats
        else node
        for node in topology.nodes
    ]
    assert losses(Topology.of(busy, []), (running,)) == ()


def test_a_node_with_files_that_no_other_has():
    other = replace(CARD, model_id=ModelId("owner/other"))
    whole, also = (MODEL_ID, MODEL_DIGEST), (other.model_id, MODEL_DIGEST)
    cards = [node_card("ada", 10 * GIB, holds=(whole, also)), node_card("bob", 10 * GIB, holds=(whole,))]
    both = {MODEL_ID: CARD, other.model_id: other}
    assert only_copies(Topology.of(cards, []), both) == {"ada": (ModelLayers(other.model_id, ((0, 8),)),)}

    alone = Topology.of([cards[0], node_card("bob", 10 * GIB, holds=())], [])
    (loss,) = losses(alone, (placed(alone),), (other,))
    assert loss.models == (other.model_id, MODEL_ID)
    assert [lost.explanation for lost in loss.instances] == ["no other node has all its files"]


def test_layers_that_other_nodes_store_are_copies():
    def part(start: int, end: int) -> HeldPart:
        return HeldPart(MODEL_ID, MODEL_DIGEST, ((start, end),), 1, 1)

    first, last = ModelLayers(MODEL_ID, ((0, 5),)), ModelLayers(MODEL_ID, ((5, 8),))
    ada = node_card("ada")
    some = [node_card(name, holds=(), parts=(part(*span),)) for name, span in {"bob": (0, 5), "carl": (5, 8)}.items()]
    assert only_copies(Topology.of([ada, *some], []), {MODEL_ID: CARD}) == {}
    assert only_copies(Topology.of([ada, some[0]], []), {MODEL_ID: CARD}) == {"ada": (last,)}
    assert only_copies(Topology.of(some, []), {MODEL_ID: CARD}) == {"bob": (first,), "carl": (last,)}
    assert lost_layers(Topology.of(some, []), {MODEL_ID: CARD}) == ()
    assert lost_layers(Topology.of(some[:1], []), {MODEL_ID: CARD}) == (last,)
    assert only_copies(Topology.of(some[:1], []), {MODEL_ID: CARD}) == {"bob": (first,)}
    fetching = replace(some[0], transfers=(TransferReport(MODEL_ID, "downloading", 1, 2, 1),))
    assert lost_layers(Topology.of([fetching], []), {MODEL_ID: CARD}) == ()


def test_an_instance_that_would_fit_with_fewer_sessions_is_not_lost():
    topology = Topology.of([node_card(name, 9 * GIB) for name in ("ada", "bob")], [])
    card = model_card((GIB,) * 8, kv_elements_per_token=1024)
    assert not plan(topology, card, replace(SMALL, concurrency=4096), Constraints(exclude=("ada",))).plans
    many = replace(placed(topology).placement, concurrency=4096)
    assert losses(topology, (PlacedModel(card, many),)) == ()


def test_the_gpus_of_a_machine_do_not_hide_its_only_copy():
    topology = Topology.of([node_card("box"), node_card("box-gpu1", main_node_id="box"), node_card("c", holds=())], [])
    assert only_copies(topology, {MODEL_ID: CARD}) == {"box": (ModelLayers(MODEL_ID, ((0, 8),)),)}
