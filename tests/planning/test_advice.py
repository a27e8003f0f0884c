from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.changes import with_changes
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports.advice import WORKING_TOKENS, smaller_file, to_fit
from meshinfer.planning.workload import Constraints, Workload
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import gguf_model

MODEL = gguf_model(32, 4096, 14_336, engines=("mlx",))
"""4.2 GiB, and 4 GiB for 32,768 tokens."""


def query(free_gib: int, ram_gib: int = 16, kind: str = "q4_k") -> PlanQuery:
    node = node_card("ada", free_gib * GIB, memory_total_bytes=ram_gib * GIB)
    return PlanQuery(mesh(node), replace(MODEL, weight_kind=kind), Workload(1024, 1), Constraints())


@pytest.mark.parametrize(
    ("ram_gib", "has_context", "is_roomy"), [(16, False, True), (16, True, False), (8, False, False)]
)
def test_advised_memory_holds_a_working_context(ram_gib: int, has_context: bool, is_roomy: bool) -> None:
    asked = query(3, ram_gib)
    changes = next(to_fit(asked, (), has_context=has_context))
    tokens = longest_context(MODEL, with_changes(asked.topology, changes).nodes, 512)
    assert changes[0].spec.startswith("memory=ada+")
    assert tokens >= 1024
    assert (tokens >= WORKING_TOKENS) == is_roomy


@pytest.mark.parametrize(
    ("free_gib", "kind", "fits"), [(2, "bfloat16", True), (3, "q8_0", True), (2, "q8_0", False), (3, "q4_k", False)]
)
def test_a_4_bit_file_is_advised_only_if_it_would_fit(free_gib: int, kind: str, fits: bool) -> None:
    assert smaller_file(query(free_gib, kind=kind)).startswith("A 4-bit file") == fits
