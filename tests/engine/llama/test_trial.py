"""The trial of a GPU, in real processes of llama.cpp."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import EngineFault, MeshinferError, OutOfMemory
from meshinfer.cli.engine import wheels
from meshinfer.machine import device_trials
from meshinfer.machine.device_trials import HANGS, run_trial
from meshinfer.machine.speed_process import ProbeQuestion, ask_process
from meshinfer.wire.speed_probe import LayerShape
from tests.engine.layer_errors import FAULTS
from tests.engine.llama.faulty_gpu import GPU, linux_only, plug_in

pytestmark = linux_only


@pytest.fixture
def fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    return plug_in(tmp_path, monkeypatch)


@pytest.mark.ci
@pytest.mark.usefixtures("fault")
def test_a_sound_gpu_passes_with_a_vocabulary_that_ends_within_a_block():
    assert not trio.run(run_trial, "llama", GPU)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "reason"), [("wrong 0", "differ from the CPU's"), ("nan 1", "NaN"), ("logged 1", "command buffer")]
)
def test_a_faulty_gpu_fails(fault: Path, kind: str, reason: str):
    fault.write_text(kind)
    assert reason in trio.run(run_trial, "llama", GPU)


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAULTS)
def test_the_faults_that_need_the_layer_check_pass_the_trial(fault: Path, kind: str):
    fault.write_text(f"{kind} 0")
    assert not trio.run(run_trial, "llama", GPU)


@pytest.mark.ci
def test_a_gpu_that_hangs_fails(fault: Path, monkeypatch: pytest.MonkeyPatch):
    fault.write_text("hang 0")
    monkeypatch.setattr(device_trials, "TRIAL_SECONDS", 1.0)
    assert trio.run(run_trial, "llama", GPU) == HANGS


@pytest.mark.ci
def test_a_full_gpu_gets_no_verdict(fault: Path):
    fault.write_text("full 0")
    with pytest.raises(OutOfMemory):
        trio.run(run_trial, "llama", GPU)


@pytest.mark.ci
def test_a_probe_that_aborts_is_a_fault(fault: Path):
    fault.write_text("abort 0")
    with pytest.raises(EngineFault, match="invalid device function"):
        trio.run(ask_process, ProbeQuestion((("q4_k", LayerShape()),), 0, GPU, "llama", seconds=0.1))


@pytest.mark.ci
def test_the_installer_rejects_a_build_whose_listed_gpu_aborts(fault: Path):
    fault.write_text("abort 0")
    with pytest.raises(MeshinferError, match=r"it fails on Test GPU: .* invalid device function"):
        wheels.try_library(needs_gpu=True)
