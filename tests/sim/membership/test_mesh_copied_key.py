"""Two agents with the same identity key: this is detected and reported, and they stop outbidding each other."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.mesh.announcement import sign
from meshinfer.mesh.gossip import PULL_PERIOD_SECONDS
from meshinfer.mesh.key_copies import GONE_SECONDS
from meshinfer.mesh.own_card import MAX_OUTBIDS
from meshinfer.wire.codec import encode
from tests.sim.simulated_mesh import SimulatedMesh, simulated_mesh

COPY_AT = "10.9.9.9:7000"


class Copy:
    """Another agent with the key of `node`. It announces itself with a higher incarnation than it hears."""

    def __init__(self, sim: SimulatedMesh, node: NodeId) -> None:
        self._stage, self._node = sim, node
        self.announced = 0

    async def announce(self, incarnation: int) -> None:
        self.announced += 1
        card = replace(self._stage.cards[self._node].card, incarnation=incarnation, addresses=(COPY_AT,))
        network = self._stage.network
        signed = sign(card, (), lambda payload: network.seal(self._node, payload)).signed
        network.flood(self._node, encode(signed))

    async def outbid(self, seconds: float) -> None:
        highest = 0
        with trio.move_on_after(seconds):
            while True:
                held = [mesh._view.get(self._node) for node, mesh in self._stage.meshes.items() if node != self._node]
                seen = max(heard.card.incarnation for heard in held if heard)
                if seen > highest:
                    highest = seen + 1
                await self.announce(highest)
                await trio.sleep(2)


async def test_copied_key_is_detected_and_reported(
    autojump_clock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)
    async with simulated_mesh(tmp_path) as sim:
        first, second, _ = sorted(await sim.gather(3))
        sim.network.copy_key(first, COPY_AT)
        await Copy(sim, first).outbid(2 * PULL_PERIOD_SECONDS)
        warning = sim.cards[first].card.warning
        assert COPY_AT in warning
        assert "rm " in warning
        assert "identity.key" in warning
        assert sum(COPY_AT in record.getMessage() for record in caplog.records) == 1, "it is logged once"
        assert sim.cards[second].card.warning == ""


@pytest.mark.ci
async def test_the_warning_goes_when_the_copy_is_gone(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, *others = sorted(await sim.gather(3))
        sim.network.copy_key(first, COPY_AT)
        await Copy(sim, first).outbid(6 * PULL_PERIOD_SECONDS)
        await trio.sleep(2 * GONE_SECONDS)
        assert COPY_AT in sim.cards[first].card.warning, "it is silent, but still answers there"
        sim.network.copy_key(NodeId("nobody"), COPY_AT)
        await sim.wait(lambda: sim.cards[first].card.warning == "", 2 * GONE_SECONDS)
        own = sim.transports[first].addresses()
        held = [sim.meshes[node].topology for node in others]
        await sim.wait(lambda: all(first in of().by_id and of().by_id[first].addresses == own for of in held), 60)


@pytest.mark.ci
async def test_outbidding_is_bounded_even_if_the_copy_is_unreachable(autojump_clock, tmp_path: Path) -> None:
    async with simulated_mesh(tmp_path) as sim:
        first, *others = sorted(await sim.gather(3))
        before = sim.cards[first].card.incarnation
        await Copy(sim, first).outbid(20 * PULL_PERIOD_SECONDS)
        assert sim.cards[first].card.incarnation <= before + 2 * MAX_OUTBIDS
        assert COPY_AT in sim.cards[first].card.warning
        settled = sim.cards[first].card.incarnation
        await Copy(sim, first).outbid(10 * PULL_PERIOD_SECONDS)
        assert sim.cards[first].card.incarnation == settled
        assert all(set(others) <= sim.sees()[node] for node in others), "the other nodes are not affected"


async def test_old_card_of_a_restored_home_is_not_taken_for_a_copy(autojump_clock, tmp_path: Path) -> None:
    """After a restore from a backup, the node outbids its old card once, and no copy answers."""
    async with simulated_mesh(tmp_path) as sim:
        first, *_ = sorted(await sim.gather(3))
        await Copy(sim, first).announce(sim.cards[first].card.incarnation + 5)
        await trio.sleep(3 * PULL_PERIOD_SECONDS)
        assert sim.cards[first].card.warning == ""
        assert sim.cards[first].outbids == 1
