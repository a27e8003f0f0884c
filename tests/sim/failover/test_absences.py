"""The record of absent nodes."""

from __future__ import annotations

from trio.testing import MockClock

from meshinfer.failover.absences import Absences
from tests.sim.whole_agents import three_of


async def test_a_second_loss_has_its_own_time(autojump_clock: MockClock) -> None:
    async with three_of(4) as cluster:
        whole, lost = cluster.nodes[0].mesh.topology(), cluster.nodes[1].node_id
    absences, rest = Absences(600), whole.without({lost})
    for now, view in ((0, whole), (10, rest), (50, whole), (55, rest)):
        absences.update(view, (), set(), set(), now, f"12:00:{now:02}")
    absence = absences.absent[lost]
    assert (absence.follows_brief_return, absence.time_of_day) == (True, "12:00:55")
