"""Which NVIDIA GPUs compute, why others do not, and what the node of each gets."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.cli.configuration.settings import with_values
from meshinfer.cli.doctor.machine import devices
from meshinfer.config import Settings
from meshinfer.machine import facts, installed_engines
from meshinfer.machine.facts import EngineFacts, engine_facts
from meshinfer.machine.gpu_nodes import FurtherNode, GpuShare, further_settings, gpu_shares, take_device
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.nvidia import DEVICE_VARIABLE, Gpu, UnusedGpu, choose_gpus
from tests.tools.gpus import fake_gpus, gpu_line, gpu_uuid

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="MLX has CUDA only on Linux")

THREE = [gpu_line(index) for index in range(3)]
NO_DRIVER = "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver."
Install = Callable[..., None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Fakes GPUs in this process, with the arguments of `fake_gpus`."""

    def fake(lines: list[str], **options: Any) -> None:
        monkeypatch.setenv("PATH", fake_gpus(tmp_path / "fakes", lines, **options)["PATH"])
        monkeypatch.syspath_prepend(tmp_path / "fakes")

    monkeypatch.setenv(DEVICE_VARIABLE, "")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("meshinfer.system.host._PCI_DEVICES", tmp_path / "pci")
    return fake


@pytest.mark.parametrize(
    ("wanted", "visible", "used"),
    [
        ((), None, [0, 1, 2]),
        ((), "2, 0", [2, 0]),
        ((), gpu_uuid(1)[:12], [1]),
        ((), "", []),
        ((), "-1", []),
        (("1", gpu_uuid(1), "1"), "0", [1]),
        (("all",), "0", [0, 1, 2]),
        (("none",), None, []),
    ],
)
def test_all_gpus_are_used_unless_some_are_chosen(
    install: Install, monkeypatch: pytest.MonkeyPatch, wanted: tuple[str, ...], visible: str | None, used: list[int]
) -> None:
    install(THREE)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    choice = choose_gpus(wanted)
    assert [gpu.index for gpu in choice.used] == used
    assert [unused.do for unused in choice.unused] == [""] * (3 - len(used))


@pytest.mark.parametrize(
    ("lines", "options", "cause", "remedy"),
    [
        ([gpu_line(0, driver="550.54.14")], {}, "driver has version 550.54", "driver 580 or newer"),
        ([gpu_line(0, capability="6.1")], {}, "compute capability is 6.1", "config set gpus"),
        (
            [gpu_line(0)],
            {"library_bytes": 145_673_817},
            "CPU build is installed",
            "-m meshinfer.engine.mlx.machine.cuda",
        ),
        ([NO_DRIVER], {"exit_code": 9}, "couldn't communicate", "driver 580 or newer"),
    ],
)
def test_doctor_names_a_gpu_that_is_present_but_unused(
    install: Install,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    lines: list[str],
    options: dict[str, int],
    cause: str,
    remedy: str,
) -> None:
    async def ask_engine() -> EngineFacts:
        assert os.environ[DEVICE_VARIABLE] == ("none" if nvidia.cuda_build() else "")
        return EngineFacts("CPU", True, None)

    install(lines, **options)
    monkeypatch.setattr(facts, "_ask_engine", ask_engine)
    engine, gpu = devices(tmp_path)
    assert (engine.text, gpu.state) == ("computes on CPU", "notice")
    assert cause in gpu.text
    assert remedy in gpu.do


def test_a_card_without_a_driver_is_found_on_the_bus(install: Install, tmp_path: Path) -> None:
    install([], exit_code=9, library_bytes=1)
    assert choose_gpus().unused == ()
    (card := tmp_path / "pci" / "0000:01:00.0").mkdir(parents=True)
    (card / "vendor").write_text("0x10de\n")
    (card / "class").write_text("0x030200\n")
    assert "no NVIDIA GPU can be used" in choose_gpus().unused[0].text
    assert choose_gpus(["none"]).unused == ()


def test_gpus_that_are_asked_for_and_absent_are_named(
    install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert choose_gpus().unused == choose_gpus(["all"]).unused == ()
    assert "no NVIDIA GPU can be used" in choose_gpus(["0", "1"]).unused[0].text


def test_a_failed_gpu_and_unknown_figures_do_not_hide_others(install: Install) -> None:
    failed = "Unable to determine the device handle for GPU0: 0000:01:00.0: Unknown Error"
    install([failed, f"1, {gpu_uuid(1)}, [N/A], [N/A], 580.95.05, 12.1, NVIDIA GB10"], exit_code=255)
    assert choose_gpus().used == (Gpu(1, gpu_uuid(1), "NVIDIA GB10", 0, 0, 580.95, 12.1),)
    assert choose_gpus(["7", "1"]).unused == (UnusedGpu("there is no GPU '7'", "let the setting gpus choose among 1"),)


def test_the_setting_takes_numbers_uuids_and_the_cpu() -> None:
    assert with_values(Settings(), [f"gpus=0,{gpu_uuid(1)}"]).gpus == ("0", gpu_uuid(1))
    assert with_values(Settings(), ["gpus=CPU"]).gpus == ("none",)
    with pytest.raises(BadInput, match="such as 0,1"):
        with_values(Settings(), ["gpus=rtx"])


async def test_the_stored_answer_holds_only_for_the_library_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library = tmp_path / "libmlx.so"

    async def ask_engine() -> EngineFacts:
        return EngineFacts(library.read_text(), True, None)

    monkeypatch.setattr(installed_engines, "mlx_library", lambda: library)
    monkeypatch.setattr(facts, "_ask_engine", ask_engine)
    for build in ("CPU", "CUDA"):
        library.write_text(build)
        assert (await engine_facts(tmp_path)).accelerator == build


async def test_only_the_main_node_falls_back_to_the_cpu(install: Install, tmp_path: Path) -> None:
    async def ask_engine(_: Settings) -> str:
        if (device := os.environ[DEVICE_VARIABLE]) != "none":
            raise MeshinferError("Traceback:\nRuntimeError: cudaMalloc failed")
        return device

    install(THREE)
    told: list[UnusedGpu] = []
    assert (await take_device(Settings(), ask_engine, told.append))[1:] == ("none", [])
    assert [unused.text.partition(" is not used: ")[2] for unused in told] == ["RuntimeError: cudaMalloc failed"] * 3
    with pytest.raises(MeshinferError):
        await take_device(
            Settings(), ask_engine, told.append, FurtherNode(choose_gpus().used[1], NodeId("a"), tmp_path)
        )


@pytest.mark.parametrize(
    ("free_gib", "limit_mib", "shares_mib"),
    [
        ((8, 8), 0, {0: 0, 1: 0}),
        ((8, 8), 300, {0: 300}),
        ((8, 8), 8300, {0: 8192}),
        ((8, 8, 8), 12288, {0: 8192, 1: 4096}),
        ((0, 8), 4096, {1: 4096}),
    ],
)
def test_a_fixed_size_is_promised_once_over_all_gpus(
    free_gib: tuple[int, ...], limit_mib: int, shares_mib: dict[int, int]
) -> None:
    gpus = [Gpu(index, gpu_uuid(index), "", 8 * GIB, free * GIB) for index, free in enumerate(free_gib)]
    shares = gpu_shares(gpus, Settings(memory_limit_bytes=limit_mib * MIB, memory_reserve=0))
    assert {share.gpu.index: share.memory_limit_bytes // MIB for share in shares} == shares_mib


def test_a_further_node_shares_the_models_but_no_home_or_port(tmp_path: Path) -> None:
    main = Settings(home=tmp_path, listen_port=4001, api_host="0.0.0.0", api_without_key=True, peers=("ben:1",))
    share = GpuShare(Gpu(3, gpu_uuid(3), ""), GIB)
    further = further_settings(main, "box", 4001, share, 1)
    assert (further.name, further.models_path, further.memory_limit_bytes) == ("box-gpu3", main.models_path, GIB)
    assert (further.listen_port, further.peers) == (4002, ("127.0.0.1:4001", "ben:1"))
    assert (further.api_host, further.api_port, further.api_without_key) == ("127.0.0.1", 0, False)
    assert further.api_key
    assert further.home != main.home
    assert further_settings(replace(main, listen_port=0), "box", 4001, share, 1).listen_port == 0
