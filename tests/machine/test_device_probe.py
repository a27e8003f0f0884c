"""When MLX and the devices of llama.cpp are measured on a node that holds a model. The probe process is fake."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import GIB, MIB
from meshinfer.machine import node_probes, speed_probe
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.machine.node_probes import device_probe, node_probe
from meshinfer.machine.speed_book import FAILED_AGAIN_SECONDS
from meshinfer.machine.speed_probe import GAVE_WAY_SECONDS, QUIET_SECONDS
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import DeviceLayers, Offload, Seat
from meshinfer.wire.speed_probe import LayerShape
from tests.machine.test_speed_probe import (
    CARD,
    KEY,
    Node,
    at_once,
    heartbeat,
    placement,
    published_slowness,
    step_for,
)
from tests.tools.machine_cards import gaming_pc, speeds


class Pc(Node):
    """A gaming PC with an idle runner, whose devices are not measured yet."""

    def __init__(self, home: Path) -> None:
        super().__init__(home)
        card = gaming_pc()
        unmeasured = tuple(replace(each, speeds=()) for each in card.devices_of("llama"))
        self.own = replace(card, memory_promised_bytes=GIB).with_devices("llama", unmeasured)
        self.wanted, self.sessions = {"q4_k": LayerShape()}, 0
        self.steps, self.available_bytes = 1, GIB
        self.memory_limit_bytes, self.memory_reserve = 0, 0.1
        self.kernels: Path | None = None

    def announce(self, **changes: Any) -> None:
        self.own = replace(self.own, **changes)
        self.card = self.own.devices_of("llama")[0].speeds

    def start(self, nursery: trio.Nursery, device_id: str = "Vulkan0") -> None:
        """Start the probe of a device of llama.cpp, or MLX's if `device_id` is empty."""
        node: Any = SimpleNamespace(
            own_card=lambda: self.own, announce=self.announce, update_card=self.announce, settings=self
        )
        runners = SimpleNamespace(
            probe_gate=self.probe_gate, heartbeats=lambda: {KEY: heartbeat(self.steps, 0.1, self.sessions)}, pids=dict
        )
        seats: Any = SimpleNamespace(runners=runners, loads_standby=False)
        device = self.own.device("llama", device_id)
        probe = device_probe(node, seats, node, None, device, "build") if device else node_probe(node, seats, node)
        fakes = {"wanted": self.wants, "running": lambda: self.running, "in_thread": at_once}
        ports = replace(probe._ports, **fakes)  # pyright: ignore[reportPrivateUsage]
        nursery.start_soon(speed_probe.SpeedProbe(ports, self.probe_gate).run)

    @property
    def measured(self) -> list[str]:
        return [each.device_id for each in self.own.devices_of("llama") if each.speeds]


@pytest.fixture
def pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pc:
    found = Pc(tmp_path)
    monkeypatch.setattr(node_probes, "machine_fingerprint", lambda _device, kernels: kernels)
    monkeypatch.setitem(INSTALLED, "llama", replace(INSTALLED["llama"], built_kernels=lambda: found.kernels))
    monkeypatch.setattr(node_probes, "ask_process", found.ask)
    monkeypatch.setattr(node_probes, "available_bytes", lambda: found.available_bytes)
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


async def test_the_cpu_is_measured_again_with_other_kernels(
    pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pc.available_bytes = 16 * GIB
    pc.start(nursery, CPU_DEVICE)
    for count, kernels in enumerate((Path("old"), Path("new"), None), 1):
        pc.kernels = kernels
        await trio.sleep(2 * speed_probe.FINGERPRINT_SECONDS)
        assert pc.ended == ["answered"] * count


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
    pc.announce(memory_promised_bytes=0, devices=pc.own.with_devices("llama", pc.own.devices_of("llama")[:1]).devices)
    pc.start(nursery, CPU_DEVICE)
    await trio.sleep(11)
    await step_for(pc, 10, 30)
    assert published_slowness(pc) > 10


both_engines = pytest.mark.parametrize("device_id", ["", CPU_DEVICE], ids=["mlx", "llama"])


@both_engines
async def test_the_cpu_is_measured_beside_an_idle_model_if_memory_allows(
    pc: Pc, device_id: str, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pc.available_bytes = 500 * MIB
    pc.start(nursery, device_id)
    await trio.sleep(100)
    assert pc.asked == []
    pc.available_bytes = GIB
    await trio.sleep(100)
    assert pc.ended == ["answered"]
    assert pc.asked[0].memory_bytes == 0, "a memory trial would push out the model"


@both_engines
@pytest.mark.parametrize(
    "change", [("sessions", 1), ("steps", 2), ("available_bytes", MIB)], ids=["session", "shared prefill", "memory"]
)
async def test_a_probe_beside_a_model_gives_way_at_once(
    pc: Pc, device_id: str, change: tuple[str, int], nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pc.start(nursery, device_id)
    await trio.sleep(1)
    setattr(pc, *change)
    await trio.sleep(0.5)
    assert pc.ended == ["killed"]


async def test_no_probe_starts_in_short_pauses(pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    pc.sessions = 1
    pc.start(nursery, CPU_DEVICE)
    await trio.sleep(1)
    pc.sessions = 0
    for _ in range(20):
        pc.steps += 1
        await trio.sleep(QUIET_SECONDS - 5)
    assert pc.asked == []


async def test_probes_that_never_finish_become_rare(pc: Pc, nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    pc.start(nursery, CPU_DEVICE)
    for _ in range(3600):
        await trio.sleep(1)
        pc.steps += len(pc.asked) > len(pc.ended)
    assert pc.ended == ["killed"] * 7
