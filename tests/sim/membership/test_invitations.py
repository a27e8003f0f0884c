"""A node dials the addresses of an invitation until one of them answers."""

from __future__ import annotations

import pytest
import trio

from meshinfer.extras.simulator.network import SimNetwork
from tests.sim.simulated_mesh import SimulatedMesh, run_simulation

STALE, TAKEN, VPN = "192.168.1.20:7000", "192.168.2.20:7000", "100.64.0.7:7000"


@pytest.mark.parametrize(
    ("later_seconds", "within_seconds"), [(0, 1), (60, 5), pytest.param(700, 80, marks=pytest.mark.slow)]
)
def test_an_inviter_is_found_behind_stale_addresses_whenever_it_starts(
    later_seconds: float, within_seconds: float, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(sim.network.add("stranger", (TAKEN,), mesh="other").run)
            guest = await sim.start("guest")
            guest.invite((STALE, TAKEN, VPN))
            await trio.sleep(later_seconds)
            await sim.start("inviter", seeds=(), address=VPN)
            await sim.wait(lambda: sim.all_see(set(sim.meshes)), within_seconds)
            dials = guest.statistics().connector.dials
            await trio.sleep(80)
            assert guest.statistics().connector.dials == dials
            nursery.cancel_scope.cancel()

    run_simulation(SimNetwork(), scenario)
    assert caplog.text.count("no laptop of this mesh answers") == bool(later_seconds)


def test_the_inviter_ignores_its_own_invitation() -> None:
    async def scenario(sim: SimulatedMesh) -> None:
        inviter = await sim.start("inviter", address=VPN)
        inviter.invite((VPN,))
        await trio.sleep(5)
        assert inviter.statistics().connector.dials == 0

    run_simulation(SimNetwork(), scenario)
