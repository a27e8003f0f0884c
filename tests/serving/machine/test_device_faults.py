"""Which device gets the blame for a runner's fault, and which one MLX takes at the next start."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import EngineFault
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.serving.machine import gpu_nodes
from meshinfer.serving.machine.device_faults import MLX_GPU, PROVEN_STEPS, DeviceBlame, RunnerFault
from meshinfer.system import nvidia
from meshinfer.testing.cards import node_card
from meshinfer.topology.placement import DeviceLayers, Offload, Placement, Seat

PC = replace(node_card("pc", 1), computes_float32=True)
MAC = replace(PC, computes_float32=False)


def fault(*layers: int, engine: str = "llama", model: str = "a", what: str = "it aborted", **more: Any) -> RunnerFault:
    offload = Offload(tuple(DeviceLayers(f"CUDA{index}", count) for index, count in enumerate(layers)))
    seat = Seat(PC.node_id, 0, 4, engine=engine, offload=offload)
    return RunnerFault(Placement(ModelId(model), model, 4, "pipeline", "libp2p", 256, 1, (seat,)), seat, what, **more)


@pytest.mark.parametrize(
    ("happened", "guilty"),
    [
        (fault(4), "CUDA0"),
        (fault(3, 1), "CUDA1"),
        (fault(3, 1, what="CUDA0 is lost"), "CUDA0"),
        (fault(4, has_slept=True), None),
        (fault(4, steps=PROVEN_STEPS), None),
        (fault(4, is_illegal_instruction=True), "CPU"),
        (fault(), None),
        (fault(engine="mlx"), MLX_GPU),
    ],
)
def test_the_device_to_give_up(happened: RunnerFault, guilty: str | None):
    assert DeviceBlame().judge(happened, MAC) == (guilty, [])


def test_a_model_that_also_fails_on_the_cpu_costs_no_gpu():
    blame = DeviceBlame()
    assert blame.judge(fault(4), PC) == ("CUDA0", [])
    assert blame.judge(fault(engine="mlx"), PC) == (None, ["CUDA0"])
    assert blame.judge(fault(4), PC) == (None, [])
    assert blame.judge(fault(4, model="b"), PC) == ("CUDA0", [])


@pytest.mark.parametrize(("api", "asked"), [("cuda", ["GPU-0", "GPU-1", "GPU-1"]), ("metal", ["", "none", "none"])])
async def test_mlx_tries_a_faulty_gpu_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, api: str, asked: list[str]
):
    gpus = tuple(nvidia.Gpu(index, f"GPU-{index}", "GeForce") for index in range(2) if api == "cuda")
    monkeypatch.setattr(nvidia, "choose_gpus", lambda _: nvidia.GpuChoice(gpus))
    monkeypatch.setattr(gpu_nodes, "gpu_api", lambda: api)
    monkeypatch.setenv(nvidia.DEVICE_VARIABLE, "")
    devices, unused = list[str](), list[nvidia.UnusedGpu]()

    async def ask_engine(_: Settings) -> None:
        devices.append(os.environ[nvidia.DEVICE_VARIABLE])
        if len(devices) == 1:
            raise EngineFault("it computed NaN")

    for _ in range(2):
        await gpu_nodes.take_device(Settings(home=tmp_path), ask_engine, unused.append)
    assert devices == asked
    assert ["it computed NaN" in each.text and "engine retry" in each.do for each in unused] == [True, True]
