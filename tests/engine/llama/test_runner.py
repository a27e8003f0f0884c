"""Runner processes of llama.cpp seats: what they load, and what the agent learns when the library ends them."""

from __future__ import annotations

import signal
from pathlib import Path

import gguf
import psutil
import pytest
import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.seats.runner_process import RunnerProcess, crash_report
from meshinfer.system.host import is_linux
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.runner_control import Loaded, LoadSeat, PrepareEngine, RunnerFailed, RunnerMessage
from tests.engine.llama.stage_kit import write_gguf_model
from tests.pipeline.resume_kit import INSTANCE


async def load_in_runner(directory: Path) -> tuple[Loaded | RunnerFailed, list[str]]:
    """The result of loading a model of two layers in a spare runner, and the files that the process has mapped then."""
    seats = (Seat(NodeId("node"), 0, 2),)
    placement = Placement(ModelId("tiny"), "digest", 2, "pipeline", DIRECT, 64, 1, seats, engine=LLAMA_ENGINE)
    runner, results, files = await RunnerProcess.start(), list[Loaded | RunnerFailed](), list[str]()

    async def heard(message: RunnerMessage) -> None:
        if isinstance(message, Loaded) and is_linux():
            files.extend(each.path for each in psutil.Process(runner.pid).memory_maps())
        if isinstance(message, Loaded | RunnerFailed):
            results.append(message)
            nursery.start_soon(runner.stop)

    async with trio.open_nursery() as nursery:
        await runner.send(PrepareEngine(LLAMA_ENGINE))
        await runner.send(LoadSeat(str(directory), INSTANCE, 1, placement, 0, "127.0.0.1", 8, 0))
        await runner.listen(heard)
    (result,) = results
    return result, files


@pytest.mark.slow
@pytest.mark.skipif(not is_linux(), reason="lists the libraries of a process")
async def test_a_runner_of_llama_cpp_does_not_load_mlx(tmp_path: Path):
    result, files = await load_in_runner(write_gguf_model("llama", tmp_path, layers=2))
    assert isinstance(result, Loaded)
    assert any("libllama" in file for file in files)
    assert not any("libmlx" in file for file in files)


@pytest.mark.ci
async def test_an_abort_is_reported_with_the_message_of_llama_cpp(tmp_path: Path):
    file = gguf.GGUFReader(write_gguf_model("qwen3moe", tmp_path, layers=2) / "model.gguf", "r+")
    file.fields["qwen3moe.expert_used_count"].parts[-1][0] = 99
    file.data.flush()
    result, _ = await load_in_runner(tmp_path)
    assert isinstance(result, RunnerFailed)
    assert result.what.startswith("the engine aborted: llama-model.cpp:")
    assert "GGML_ASSERT(" in result.what


@pytest.mark.parametrize(
    ("lines", "code", "text"),
    [
        (["terminate called after throwing an instance of 'X'", "  what():  no device"], "engine_fault", ": no device"),
        (["libc++abi: terminating due to uncaught exception of type X: no device"], "engine_fault", "X: no device"),
        (["terminate called after throwing …", "  what():  std::bad_alloc"], "out_of_memory", "std::bad_alloc"),
        (["  what():  vk::Device::allocateMemory: ErrorOutOfDeviceMemory"], "out_of_memory", "OutOfDeviceMemory"),
        (["rocBLAS error: Cannot read TensileLibrary.dat for gfx1103"], "engine_fault", "SIGABRT"),
        (["CUDA error: out of memory", r"D:\a\ggml-cuda.cu:97: CUDA error"], "out_of_memory", "error: out of memory"),
    ],
)
def test_other_crashes_are_reported_with_their_reason(lines: list[str], code: str, text: str):
    report = crash_report(-signal.SIGABRT, lines)
    assert report is not None
    assert (report.code, report.what.endswith(text)) == (code, True)


def test_an_illegal_instruction_is_a_lasting_error_and_a_kill_is_no_crash():
    report = crash_report(-signal.SIGILL, [])
    assert report is not None
    assert (report.code, "meshinfer engine install" in report.do) == ("bad_input", True)
    assert crash_report(-signal.SIGTERM, ["seat 0 computes on llama.cpp"]) is None
