"""The model that `up` and the page suggest."""

from dataclasses import replace

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.cli.agents.up_output import FirstModel
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.models.forms import suggested_model
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.graph import Topology


def laptop(name: str, gib: float, cpu_cores: int = 0) -> NodeCard:
    """Without `cpu_cores`, it has a GPU."""
    card = replace(node_card(name, 1), memory_usable_bytes=int(gib * GIB), models=())
    return card_with(card, computes_float32=bool(cpu_cores), cpu_cores=cpu_cores or 8)


@pytest.mark.parametrize(
    ("gib", "cpu_cores", "alias"),
    [
        (17, 0, "gemma-4-26b-a4b"),
        (10, 0, "qwen3.5-9b"),
        (10, 8, "qwen3.5-4b"),
        (20, 2, "lfm2.5-8b-a1b"),
        (0.5, 2, "smollm2-135m"),
    ],
)
def test_the_suggestion_follows_memory_and_processor(gib: float, cpu_cores: int, alias: str):
    assert suggested_model([laptop("a", gib, cpu_cores)]) == alias


def test_up_follows_the_mesh_and_prefers_what_it_has():
    first, own, other = FirstModel(), laptop("a", 10), laptop("b", 8)

    def said(*nodes: NodeCard) -> str:
        return "".join(first.update(Topology.of(nodes, ()), own.node_id))

    assert "run qwen3.5-9b" in said(own)
    assert not said(laptop("a", 5))
    assert "run gemma-4-26b-a4b" in said(own, other)
    assert "run org/model" in said(own, replace(other, models=(HeldModel(ModelId("org/model"), "d", GIB),)))
