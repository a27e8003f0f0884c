"""A Mac in a dark wake stays out of the mesh. The system is faked; the transports are real."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import PeerLost
from meshinfer.mesh.membership import Membership
from meshinfer.mesh.membership_driver import MembershipDriver
from meshinfer.system.hardware.dark_wake import LONGEST_SECONDS, DarkWakes, lacks_graphics
from tests.transport.real_transports import Nodes, connect, until

REGISTRY = """+-o IOPMrootDomain  <class IOPMrootDomain, id 0x100000110, registered, matched, active, busy 0 (0 ms), retain 90>
    {{
      "AppleClamshellState" = Yes
      "System Capabilities" = {}
    }}
"""


@dataclass
class Mac:
    capabilities: int = 15
    slept_seconds: float = 0.0
    queries: int = 0

    async def is_dark(self) -> bool:
        await trio.sleep(0.05)
        self.queries += 1
        return lacks_graphics(REGISTRY.format(self.capabilities))

    def wake(self, capabilities: int) -> None:
        self.capabilities, self.slept_seconds = capabilities, self.slept_seconds + 27


def watch(mac: Mac, nursery: trio.Nursery) -> DarkWakes:
    wakes = DarkWakes(mac.is_dark, lambda: mac.slept_seconds)
    nursery.start_soon(wakes.run)
    return wakes


def test_a_registry_without_capabilities_is_no_dark_wake() -> None:
    assert not lacks_graphics("")


async def test_dark_wakes_count_as_sleep_until_the_lid_opens(autojump_clock: MockClock, nursery: trio.Nursery) -> None:
    wakes = watch(mac := Mac(), nursery)
    driver = MembershipDriver(Membership(), lambda _: None, wakes.is_asleep)
    for _ in range(5):
        mac.wake(9)
        assert wakes.is_asleep()
        await trio.sleep(45)
        assert (wakes.is_asleep(), driver.is_resuming()) == (True, True)
    mac.capabilities = 15
    await trio.sleep(2)
    assert (wakes.is_asleep(), driver.is_resuming()) == (False, False)


async def test_a_closed_mac_that_is_kept_awake_serves(autojump_clock: MockClock, nursery: trio.Nursery) -> None:
    wakes = watch(mac := Mac(capabilities=9), nursery)
    await trio.sleep(60)
    assert (wakes.is_asleep(), mac.queries) == (False, 0)
    mac.wake(9)
    await trio.sleep(LONGEST_SECONDS + 2)
    assert not wakes.is_asleep()


async def test_no_connection_opens_during_a_dark_wake(nursery: trio.Nursery, tmp_path: Path) -> None:
    wakes, nodes = watch(mac := Mac(), nursery), Nodes(nursery, tmp_path, {}, {})
    closed, other = await nodes.start("mac", is_asleep=wakes.is_asleep), await nodes.start("other")
    mac.wake(9)
    for dialler, acceptor in ((closed, other), (other, closed)):
        with pytest.raises(PeerLost):
            await connect(dialler, acceptor)
    mac.wake(15)
    await until(lambda: not wakes.is_asleep())
    await connect(other, closed)
