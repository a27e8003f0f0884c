"""From a first stage's report to the text of `ps` and `status`."""

from dataclasses import replace
from typing import Any

import pytest

from meshinfer.api.admin.instance_json import instance_to_json
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.cli.output.speculation import drafts_text
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, node_card
from meshinfer.node.instances import instances
from meshinfer.topology.card import SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, AutoDraft, Placement, Seat
from meshinfer.topology.speculation import NO_ROLLBACK, NOT_FASTER, NOT_LOADED, SWITCHED_OFF, SpeculationReport

ALONE = Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", DIRECT, 512, 1, (Seat(NodeId("a"), 0, 8),))
DRAFT, MTP = {"draft": "small"}, {"mtp": True}


@pytest.mark.parametrize(
    ("placed", "report", "text"),
    [
        (DRAFT, None, ""),
        ({"auto_draft": AutoDraft(MODEL_ID)}, SpeculationReport(), f"{MODEL_ID}, prompt lookup"),
        ({}, SpeculationReport(4, 3), "prompt lookup only (75% accepted); no draft model is placed"),
        (DRAFT, SpeculationReport(4, 3, 10, 6), "small (60% accepted), prompt lookup (75% accepted)"),
        (DRAFT, SpeculationReport(obstacle=NOT_LOADED), "prompt lookup only; the draft model could not be loaded"),
        (
            MTP,
            SpeculationReport(obstacle=NOT_FASTER),
            "MTP head, prompt lookup; the MTP head is paused, since it saved no time",
        ),
        (MTP, SpeculationReport(obstacle=SWITCHED_OFF), "none; a node has the setting speculative_decoding off"),
        ({}, SpeculationReport(obstacle=NO_ROLLBACK), "none; a node cannot roll back rejected tokens of this model"),
        (MTP, SpeculationReport(obstacle="new_reason"), "MTP head, prompt lookup; new reason"),
    ],
)
def test_sources_and_obstacles_are_named(placed: dict[str, Any], report: SpeculationReport | None, text: str):
    placement = replace(ALONE, **placed)
    seat = SeatReport(InstanceId("1" * 16), 1, placement.placement_id, 0, "ready", 1.0, speculation=report)
    (instance,) = instances(Topology((node_card("a", 0, seats=(seat,), placements=(placement,)),), ()))

    assert drafts_text(instance_to_json(instance)) == text
