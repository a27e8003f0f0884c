"""Which of llama.cpp's devices a node offers, and how its card follows them. The devices are fake."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import node_card
from meshinfer.machine.device_choice import DeviceRules, KnownGpu, choose_devices
from meshinfer.machine.devices import FREED_SECONDS, GPU_SECONDS, DevicePorts, NodeDevices, device_rules
from meshinfer.machine.node_probes import only_device
from meshinfer.machine.usable_memory import OUT_OF_MEMORY_SECONDS
from meshinfer.machine.verdicts import Verdicts
from meshinfer.system.hardware import nvidia
from meshinfer.topology.devices import EngineDevice, MemoryPool
from meshinfer.topology.placement import DeviceLayers, Offload, Placement, Seat
from meshinfer.wire.found_devices import FoundDevice
from tests.planning.devices.test_engines import LARGE, best
from tests.tools.gpus import fake_nvidia_smi

RTX = "NVIDIA GeForce RTX 4070"
found_device = partial(FoundDevice, engine="llama")
CPU = found_device("CPU", "Ryzen 7", "CPU", 32 * GIB, 32 * GIB)
RADEON = found_device("Vulkan0", "Radeon RX 7800 XT (RADV NAVI32)", "Vulkan", 16 * GIB, 10 * GIB, bus_id="0000:03:00.0")
ROCM = found_device("ROCm0", "Radeon RX 7800 XT", "ROCm", 16 * GIB, 10 * GIB)
IRIS = found_device("Vulkan1", "Intel Iris Xe", "Vulkan", 16 * GIB, 16 * GIB, is_integrated=True)
METAL = found_device("MTL0", "Apple M3", "Metal", 24 * GIB, 24 * GIB, is_integrated=True)
LLVMPIPE = found_device("Vulkan0", "llvmpipe (LLVM 20.1.8, 256 bits)", "Vulkan", 32 * GIB, 32 * GIB)
CUDA = found_device("CUDA0", RTX, "CUDA", 12 * GIB, 11 * GIB, bus_id="0000:01:00.0")
FIRST = replace(CUDA, device_id="Vulkan2", backend="Vulkan")
SECOND = replace(FIRST, device_id="Vulkan3", bus_id="0000:02:00.0")
ON_FIRST = DeviceRules(KnownGpu(RTX, FIRST.bus_id), (KnownGpu(RTX, SECOND.bus_id),))
ON_SECOND = DeviceRules(KnownGpu(RTX, SECOND.bus_id), (KnownGpu(RTX, FIRST.bus_id),), is_further=True)


@pytest.mark.parametrize(
    ("found", "rules", "pools"),
    [
        pytest.param([RADEON, IRIS], DeviceRules(), {"CPU": "", "Vulkan0": "Vulkan0", "Vulkan1": ""}, id="gaming laptop"),
        pytest.param([METAL], DeviceRules(), {"CPU": "", "MTL0": ""}, id="Mac"),
        pytest.param([FIRST, SECOND, CUDA], DeviceRules(), {"CPU": "", "CUDA0": "CUDA0", "Vulkan3": "Vulkan3"}, id="two backends"),
        pytest.param([RADEON, ROCM], DeviceRules(), {"CPU": "", "ROCm0": "ROCm0"}, id="two backends without an address"),
        pytest.param([ROCM, replace(ROCM, device_id="ROCm1")], DeviceRules(), {"CPU": "", "ROCm0": "ROCm0", "ROCm1": "ROCm1"}, id="twins"),
        pytest.param([LLVMPIPE], DeviceRules(), {"CPU": ""}, id="software"),
        pytest.param([LLVMPIPE], DeviceRules(uses_software=True), {"CPU": "", "Vulkan0": ""}, id="software asked for"),
        pytest.param([RADEON], DeviceRules(uses_gpus=False), {"CPU": ""}, id="no GPUs wanted"),
        pytest.param([FIRST, SECOND], DeviceRules(other_gpus=ON_FIRST.other_gpus), {"CPU": "", "Vulkan2": "Vulkan2"}, id="one left out"),
        pytest.param([CUDA, IRIS], ON_FIRST, {"CPU": "RAM", "CUDA0": "", "Vulkan1": "RAM"}, id="MLX on CUDA"),
        pytest.param([RADEON, FIRST, SECOND], ON_FIRST, {"CPU": "RAM", "Vulkan0": "Vulkan0", "Vulkan2": ""}, id="main node"),
        pytest.param([RADEON, FIRST, SECOND], ON_SECOND, {"Vulkan3": ""}, id="further node"),
    ],
)  # fmt: skip
def test_all_memory_is_offered_once(found: list[FoundDevice], rules: DeviceRules, pools: dict[str, str]) -> None:
    assert [(each.device_id, each.pool) for each in choose_devices([*found, CPU], rules)] == list(pools.items())


@dataclass
class Machine:
    """A machine with a fake llama.cpp, and the card of its node."""

    found: tuple[FoundDevice, ...] = (RADEON, CPU)
    build: str = "Vulkan"
    gpu_error: str = ""
    cpu_error: str = ""
    rules: DeviceRules = DeviceRules()  # noqa: RUF009 - frozen
    measured: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    trials: Verdicts | None = None
    outcomes: list[str | MeshinferError] = field(default_factory=list[str | MeshinferError])
    """Of the next trials. Further ones hang."""
    card = replace(node_card("laptop", 8 * GIB), extras=("llama",), engines=("mlx", "llama"))

    def announce(self, **changes: Any) -> None:
        self.card = replace(self.card, **changes)

    async def ask(self, _engine: str, only_cpu: bool) -> tuple[FoundDevice, ...]:
        if error := self.cpu_error or ("" if only_cpu else self.gpu_error):
            raise MeshinferError(error)
        return (CPU,) if only_cpu else self.found

    async def run_trial(self, _engine: str, device_id: str) -> str:
        if not self.outcomes:
            await trio.sleep_forever()
        if isinstance(outcome := self.outcomes.pop(0), MeshinferError):
            raise outcome
        return outcome

    @property
    def offered(self) -> list[str]:
        return [each.device_id for each in self.card.devices_of("llama")]

    async def measure(self, device: EngineDevice, build: str) -> None:
        self.measured.append((device.device_id, build))
        await trio.sleep_forever()

    @asynccontextmanager
    async def running(self, **settings: Any) -> AsyncGenerator[NodeDevices]:
        ports = DevicePorts(
            lambda: self.card,
            self.announce,
            lambda: self.rules,
            self.measure,
            self.ask,
            lambda _: self.build,
            lambda: (32 * GIB, 20 * GIB),
            self.trials,
            self.run_trial,
        )
        devices = NodeDevices(Settings(home=Path("unused"), **settings), ports)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(devices.run)
            await devices.wait_until_listed()
            yield devices
            nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The virtual clock does not wait for threads."""

    async def run_sync(function: Any) -> Any:
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def test_the_card_follows_installations(autojump_clock: MockClock) -> None:
    machine = Machine(found=(CPU,), build="CPU")
    machine.announce(extras=(), engines=("mlx",))
    async with machine.running():
        assert (machine.card.engines, machine.card.devices_of("llama")) == (("mlx",), ())
        machine.announce(extras=("llama",))
        await trio.sleep(5)
        assert (machine.card.engines, len(machine.card.devices_of("llama"))) == (("mlx", "llama"), 1)
        machine.found, machine.build = (RADEON, CPU), "Vulkan"
        await trio.sleep(5)
        assert machine.card.pools == (MemoryPool("Vulkan0", 16 * GIB, 9 * GIB),)
        assert sorted(machine.measured) == [("CPU", "CPU"), ("CPU", "Vulkan"), ("Vulkan0", "Vulkan")]
        machine.announce(extras=())
        await trio.sleep(5)
        assert (machine.card.engines, machine.card.devices_of("llama"), machine.card.pools) == (("mlx",), (), ())


async def test_a_verdict_holds_until_the_driver_or_the_build_changes(tmp_path: Path, autojump_clock: MockClock) -> None:
    async def offered(driver: str, build: str, *outcomes: str) -> list[str]:
        machine = Machine(build=build, trials=Verdicts(tmp_path, lambda: driver), outcomes=list(outcomes))
        async with machine.running():
            return machine.offered

    assert await offered("25.1", "a") == ["CPU"], "its trial has not ended"
    assert await offered("25.1", "a", "it aborted") == await offered("25.1", "a", "") == ["CPU"]
    assert await offered("25.1", "b", "") == await offered("25.1", "b", "it aborted") == ["CPU", "Vulkan0"]
    assert await offered("25.2", "b", "it aborted") == ["CPU"]
    next((tmp_path / "device-trials").iterdir()).write_bytes(b"\xff{")
    assert await offered("25.2", "b", "") == ["CPU", "Vulkan0"]


async def test_a_gpu_that_is_full_is_tried_later(tmp_path: Path, autojump_clock: MockClock) -> None:
    machine = Machine(trials=Verdicts(tmp_path), outcomes=[MeshinferError("no memory"), ""])
    async with machine.running():
        assert "no memory" in machine.card.device_faults[0]
        await trio.sleep(GPU_SECONDS + 5)
        assert (machine.offered, machine.card.device_faults) == (["CPU", "Vulkan0"], ())


@pytest.mark.parametrize(("device", "left"), [("Vulkan0", ["CPU"]), ("CPU", [])])
async def test_a_failed_device_leaves_the_card_at_once_also_if_that_cannot_be_stored(
    tmp_path: Path, autojump_clock: MockClock, device: str, left: list[str]
) -> None:
    (tmp_path / "device-trials").touch()
    machine = Machine(trials=Verdicts(tmp_path), outcomes=["", ""])
    async with machine.running() as devices:
        devices.give_up(device, "it aborted")
        for _ in range(2):
            assert (machine.offered, machine.card.pools, "llama" in machine.card.engines) == (left, (), bool(left))
            await trio.sleep(10)


@pytest.mark.parametrize(
    ("ram", "reserved", "pool"), [(32, 0, 80), (64, 0, 48), (32, 96, 96), (64, 64, 64), (124, 4, 0)]
)
async def test_memory_that_the_firmware_reserves_is_offered(ram: int, reserved: int, pool: int) -> None:
    """A Ryzen AI Max with 128 GB. Not every system reports the reservation."""
    gpu = found_device("Vulkan0", "Radeon 8060S", "Vulkan", 112 * GIB, 112 * GIB, True, reserved_bytes=reserved * GIB)
    machine = Machine(found=(gpu, replace(CPU, total_bytes=ram * GIB)))
    machine.announce(memory_usable_bytes=(ram - 5) * GIB)
    async with machine.running():
        assert machine.card.usable_bytes("Vulkan0") == int(0.9 * (pool * GIB))
    (seat,) = best(LARGE, machine.card, engine="llama").placement.seats
    assert seat.offload.gpu_layers == LARGE.layer_count


async def test_a_broken_driver_leaves_the_cpu(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine(gpu_error="it ended with code -11")
    async with machine.running():
        assert [each.device_id for each in machine.card.devices_of("llama")] == ["CPU"]
    assert "only the CPU" in caplog.text
    assert "code -11" in caplog.text


async def test_a_library_that_does_not_load_is_not_offered(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine(cpu_error="libcuda.so.1 is missing")
    async with machine.running():
        assert machine.card.engines == ("mlx",)
    assert "libcuda.so.1" in caplog.text


@pytest.mark.parametrize("error", ["cpu_error", "gpu_error"])
async def test_a_failed_listing_is_repeated(error: str, autojump_clock: MockClock) -> None:
    machine = Machine()
    setattr(machine, error, "it did not respond within 60 s")
    async with machine.running():
        await trio.sleep(60)
        assert RADEON.device_id not in machine.offered
        setattr(machine, error, "")
        await trio.sleep(60)
        assert set(machine.offered) == {RADEON.device_id, "CPU"}
        assert not machine.card.device_faults


@pytest.mark.parametrize(("limit", "gpu", "ram"), [({}, 9, 18), ({"memory_limit_bytes": 12 * GIB}, 9, 12), ({"memory_limit_share": 0.25}, 4, 8)])  # fmt: skip
async def test_the_memory_limit_bounds_each_pool(limit: dict[str, float], gpu: int, ram: int) -> None:
    machine = Machine(found=(CUDA, RADEON, CPU), rules=ON_FIRST)
    async with machine.running(**limit):
        assert (machine.card.usable_bytes("Vulkan0"), machine.card.usable_bytes("RAM")) == (gpu * GIB, ram * GIB)


async def test_a_gpu_is_read_again_only_while_it_has_no_seat(autojump_clock: MockClock) -> None:
    machine = Machine()
    seat = Seat(machine.card.node_id, 0, 4, engine="llama", offload=Offload((DeviceLayers("Vulkan0", 4),)))
    async with machine.running():
        machine.announce(placements=(Placement(ModelId("tiny"), "d", 4, "pipeline", "libp2p", 256, 1, (seat,)),))
        machine.found = (replace(RADEON, free_bytes=5 * GIB), CPU)
        await trio.sleep(2 * GPU_SECONDS)
        assert machine.card.usable_bytes("Vulkan0") == 9 * GIB
        machine.build = "a newer one"
        await trio.sleep(2 * GPU_SECONDS)
        machine.announce(placements=())
        await trio.sleep(5)
        assert machine.card.usable_bytes("Vulkan0") == 9 * GIB, "its runner may still be ending"
        await trio.sleep(FREED_SECONDS)
        assert machine.card.usable_bytes("Vulkan0") == 4.5 * GIB


async def test_a_failed_allocation_lowers_its_pool_for_a_while(autojump_clock: MockClock) -> None:
    machine = Machine()
    async with machine.running() as devices:
        devices.ran_out("Vulkan0", 6 * GIB)
        assert machine.card.usable_bytes("Vulkan0") == 6 * GIB
        await trio.sleep(OUT_OF_MEMORY_SECONDS + 5)
        assert machine.card.usable_bytes("Vulkan0") == 9 * GIB


@pytest.mark.parametrize(
    ("engine", "offload", "device"),
    [
        ("", Offload(), ""),
        ("llama", Offload(), "CPU"),
        ("llama", Offload((DeviceLayers("Vulkan0", 4),)), "Vulkan0"),
        ("llama", Offload((DeviceLayers("Vulkan0", 3),)), None),
        ("llama", Offload((DeviceLayers("Vulkan0", 4),), cpu_expert_layers=1), None),
        ("llama", Offload(disk_expert_layers=1), None),
    ],
)
def test_real_steps_correct_only_the_device_that_ran_them(engine: str, offload: Offload, device: str | None) -> None:
    seat = Seat(Machine.card.node_id, 0, 4, engine=engine, offload=offload)
    assert only_device(Placement(ModelId("tiny"), "d", 4, "pipeline", "libp2p", 256, 1, (seat,)), 0) == device


def test_nvidia_gpus_are_told_apart_by_their_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [f"{index}, {uuid}, 12282, 12000, 580.65, 8.9, {RTX}" for index, uuid in enumerate(("GPU-aa", "GPU-bb"))]
    fake_nvidia_smi(tmp_path, lines, bus_lines=["GPU-aa, 00000000:01:00.0", "GPU-bb, 00000000:0A:00.0"])
    monkeypatch.setenv("PATH", str(tmp_path))
    first, second = KnownGpu(RTX, "0000:01:00.0"), KnownGpu(RTX, "0000:0a:00.0")
    monkeypatch.setenv(nvidia.DEVICE_VARIABLE, "GPU-bb")
    rules = device_rules(Settings(home=tmp_path))
    assert (rules.own_gpu, rules.other_gpus) == (second, (first,))
    monkeypatch.setenv(nvidia.DEVICE_VARIABLE, nvidia.CPU)
    rules = device_rules(Settings(home=tmp_path, gpus=("0",)))
    assert (rules.own_gpu, rules.other_gpus) == (None, (second,))
