"""Which device gets the blame for a runner's fault, and which one MLX takes at the next start."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from meshinfer.base.errors import EngineFault
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.machine import gpu_nodes
from meshinfer.machine.device_trials import run_trial
from meshinfer.machine.verdicts import BAN_SECONDS, Verdicts
from meshinfer.models import engine_jobs
from meshinfer.models.engine_crashes import START_TRIES, crash_error, unexpected_error
from meshinfer.seats.device_faults import PROVEN_STEPS, DeviceBlame, RunnerFault
from meshinfer.system.hardware import nvidia
from meshinfer.topology.devices import MAIN_GPU
from meshinfer.topology.placement import DeviceLayers, Offload, Placement, Seat

PC = card_with(node_card("pc", 1), computes_float32=True)
MAC = card_with(PC, computes_float32=False)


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
        (fault(engine="mlx"), MAIN_GPU),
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


@pytest.mark.parametrize(
    ("reason", "is_banned"),
    [
        ("Impacting Interactivity (0000000e:kIOGPUCommandBufferCallbackErrorImpactingInteractivity)", False),
        ("Discarded (victim of GPU error/recovery) (00000005:kIOGPUCommandBufferCallbackErrorInnocentVictim)", False),
        ("Caused GPU Timeout Error (00000002:kIOGPUCommandBufferCallbackErrorTimeout)", False),
        ("Caused GPU Address Fault Error (0000000b:kIOGPUCommandBufferCallbackErrorPageFault)", True),
    ],
)
def test_an_interruption_by_macos_bans_no_gpu(tmp_path: Path, reason: str, is_banned: bool):
    text, gpu = f"[METAL] Command buffer execution failed: {reason}", gpu_nodes.main_gpu_key(None)
    for error in (
        unexpected_error(RuntimeError(text)),
        crash_error(-6, [f"libc++abi: terminating due to uncaught exception of type std::runtime_error: {text}"]),
        crash_error(-6, [f"error: {reason}", "ggml-metal-context.m:235: fatal error"]),
    ):
        assert isinstance(error, EngineFault)
        assert DeviceBlame().judge(fault(engine="mlx", what=error.what), MAC)[0] == (MAIN_GPU if is_banned else None)
    Verdicts(tmp_path).record(gpu, text)  # as earlier releases did
    assert bool(Verdicts(tmp_path).failure(gpu)) == is_banned


CUDA_START = [
    "CUDA error: shared object initialization failed",
    "  current device: 0, in function ggml_cuda_compute_forward at ggml-cuda.cu:2962",
    "  err",
    "ggml-cuda.cu:97: CUDA error",
]


def test_crashes_at_the_start_of_cuda_ban_a_gpu_only_if_no_start_works():
    error, blame = crash_error(3, CUDA_START), DeviceBlame()
    assert isinstance(error, EngineFault)
    for steps in [0, 0, 5] * START_TRIES + [0] * (START_TRIES - 2):
        assert blame.judge(fault(4, what=error.what, steps=steps), PC) == (None, [])
    assert blame.judge(fault(4, what=error.what), PC) == ("CUDA0", [])


async def test_a_trial_outlasts_crashes_at_the_start_of_cuda(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for crash in range(3):
        (tmp_path / str(crash)).write_text("\n".join(CUDA_START), encoding="utf-8")
    program = (
        "import pathlib, sys\n"
        "for file in pathlib.Path(sys.argv[1]).iterdir():\n"
        "    text = file.read_text(); file.unlink(); sys.exit(text)"
    )
    monkeypatch.setattr(engine_jobs, "engine_command", lambda *_: [sys.executable, "-c", program, str(tmp_path)])
    assert await run_trial("llama", "CUDA0") == ""
    assert not any(await trio.Path(tmp_path).iterdir())


def test_a_trial_that_crashed_at_the_start_of_cuda_expires(tmp_path: Path):
    now, gpu = 0.0, gpu_nodes.main_gpu_key(None)
    trials = Verdicts(tmp_path, clock=lambda: now)
    trials.record(gpu, CUDA_START[0])
    assert trials.failure(gpu)
    now = BAN_SECONDS[0]
    assert trials.verdict(gpu) is None
    trials.record(gpu, "FAILURE")
    (file,) = tmp_path.glob("*/*.json")
    file.write_bytes(file.read_bytes().replace(b"FAILURE", CUDA_START[-1].encode()))  # as earlier releases stored it
    assert trials.verdict(gpu) is None


async def test_the_node_of_a_further_gpu_returns_after_its_ban(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
):
    gpu, starts = nvidia.Gpu(1, "GPU-1", "GeForce"), list[float]()
    trials = Verdicts(tmp_path, clock=trio.current_time)

    async def run(*_: object) -> int:
        await trio.lowlevel.checkpoint()
        if not starts:
            trials.ban(gpu_nodes.main_gpu_key(gpu), "it aborted")
        starts.append(trio.current_time())
        return 0

    monkeypatch.setattr(gpu_nodes, "_run", run)
    monkeypatch.setattr(gpu_nodes, "Verdicts", lambda _: trials)
    further = gpu_nodes.FurtherNode(gpu=gpu, main_home=tmp_path, main_node_id=MAC.node_id)
    await gpu_nodes.keep_running(Settings(home=tmp_path), further, None, trio.Event())
    assert [at // BAN_SECONDS[0] for at in starts] == [0, 1]


def test_only_a_failed_trial_bans_permanently(tmp_path: Path):
    now, gpu = 0.0, gpu_nodes.main_gpu_key(None)
    trials = Verdicts(tmp_path, clock=lambda: now)
    for seconds in (*BAN_SECONDS, BAN_SECONDS[-1]):
        trials.ban(gpu, "it aborted")
        now += seconds - 1
        assert trials.failure(gpu)
        now += 1
        assert (trials.trials(), trials.verdict(gpu)) == ([], None)
    trials.record(gpu, "it aborted")
    now *= 100
    assert trials.failure(gpu)
