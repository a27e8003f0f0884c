"""When the devices of llama.cpp are measured on a node that holds a model. The probe process is fake."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import GIB
from meshinfer.serving.machine import node_probes, speed_probe
from meshinfer.serving.machine.node_probes import device_probe
from meshinfer.serving.machine.speed_book import FAILED_AGAIN_SECONDS
from meshinfer.serving.machine.speed_probe import GAVE_WAY_SECONDS
from meshinfer.topology.placement import DeviceLayers, Offload, Seat
from meshinfer.wire.speed_probe import LayerShape
from meshinfer_testing.machine_cards import gaming_pc, speeds
from tests.serving.machine.test_speed_probe import (
    CARD,
    KEY,
    Node,
    at_once,
    heartbeat,
    placement,
    published_slowness,
    step_for,
)


class Pc(Node):
    """A gaming PC with an idle runner, whose devices are not measured yet."""

    def __init__(self, home: Path) -> None:
        super().__init__(home)
        card = gaming_pc()
        unmeasured = tuple(replace(each, speeds=()) for each in card.devices)
        self.own = replace(card, devices=unmeasured, memory_promised_bytes=GIB)
        self.wanted, self.sessions = {"q4_k": LayerShape()}, 0

    def announce(self, **changes: Any) -> None:
        # With a known disk, the probe uses no thread, for which the virtual clock would not wait.
        self.own = replace(self.own, **changes | {"disk_bytes_per_second": 1e9})
        self.card = self.own.devices[0].speeds

    def start(self, nursery: trio.Nursery) -> None:
        node: Any = SimpleNamespace(own_card=lambda: self.own, announce=self.announce, settings=self)
        runners = SimpleNamespace(
            probe_gate=self.probe_gate, heartbeats=lambda: {KEY: heartbeat(1, 0.1, self.sessions)}, pids=dict
        )
        seats: Any = SimpleNamespace(runners=runners, loads_standby=False)
        for device in self.own.devices:
            ports = device_probe(node, seats, node, None, device, "build")._ports  # pyright: ignore[reportPrivateUsage]
            fakes = {"wanted": self.wants, "running": lambda: self.running, "fingerprint": str, "in_thread": at_once}
            nursery.start_soon(speed_probe.SpeedProbe(replace(ports, **fakes), self.probe_gate).run)

    @property
    def measured(self) -> list[str]:
        return [each.device_id for each in self.own.devices if each.speeds]


@pytest.fixture
def pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pc:
    found = Pc(tmp_path)
    monkeypatch.setattr(node_probes, "ask_process", found.ask)
    monkeypatch.setattr(node_probes, "available_bytes", lambda: GIB)
    return found


async def test_an_unused_gpu_is_measured_beside_an_idle_model(
    pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pc.speed, pc.error = speeds(1000, 80_000)[0].speed, MeshinferError("the driver is busy")
    pc.start(nursery)
    await trio.sleep(10)
    pc.error = None
    await trio.sleep(FAILED_AGAIN_SECONDS[0] + 10)
    assert (pc.measured, pc.ended) == (["Vulkan0"], ["answered", "answered"])


async def test_its_probe_gives_way_to_a_session(pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    pc.start(nursery)
    await trio.sleep(1)
    pc.sessions = 1
    await trio.sleep(1)
    pc.sessions = 0
    await trio.sleep(GAVE_WAY_SECONDS - 10)
    assert (len(pc.asked), pc.ended) == (1, ["killed"])
    await trio.sleep(30)
    assert pc.measured == ["Vulkan0"]


async def test_a_gpu_with_layers_is_not_measured(pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    seat = Seat(pc.own.node_id, 0, 8, engine="llama", offload=Offload((DeviceLayers("Vulkan0", 8),)))
    pc.announce(placements=(replace(placement(), seats=(seat,)),))
    pc.start(nursery)
    await trio.sleep(30)
    assert pc.asked == []


async def test_a_throttled_cpu_is_noticed(pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    pc.wanted = {CARD.weight_kind: LayerShape()}
    pc.announce(memory_promised_bytes=0, devices=pc.own.devices[:1])
    pc.start(nursery)
    await trio.sleep(11)
    await step_for(pc, 10, 30)
    assert published_slowness(pc) > 10
