"""A GPU that fails gives way to the CPU, on a real agent that has no other node to turn to."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from meshinfer.system.agent_process import RunningAgent
from tests.e2e.command import meshinfer
from tests.e2e.machine.test_several_gpus import ENGINE
from tests.e2e.mesh import FRANCE, HTTP, MODEL, PLACE_SECONDS, ask, client, get, instances, local_mesh, wait_until
from tests.engine.llama.faulty_gpu import GPU, linux_only, plug_in
from tests.tools.gpus import fake_gpus, gpu_line
from tests.tools.real_agents.agent_group import agent_group
from tests.tools.real_agents.wifi import WifiLaptops

pytestmark = [pytest.mark.ci, linux_only]

TOKENS = 64
FAILING_MLX = """
    from dataclasses import replace

    prepare, is_gpu = platform._prepare, platform.use_cuda()
    if not is_gpu:
        platform._load_libraries = platform.use_kernels
    elif "accelerator" in sys.orig_argv:
        platform._prepare = lambda *arguments: replace(prepare(*arguments), computes_float32=False)
    else:
        from meshinfer.pipeline.stage import PipelineStage

        compute, steps = PipelineStage._compute, iter(range(50))
        PipelineStage._compute = lambda *step: compute(*step) if next(steps, None) is not None else compute(*step) * {fault}
"""
"""Continues `ENGINE`: the GPU computes 50 steps."""
WATCHDOG = """
        def interrupt_long_steps(self, control, *more, step=PipelineStage.step):
            if not control.recalls and any(count > 16 for _, _, count in control.rows):
                raise RuntimeError("[METAL] Command buffer execution failed: Impacting Interactivity")
            return step(self, control, *more)

        PipelineStage._compute, PipelineStage.step = compute, interrupt_long_steps
"""
"""Continues `FAILING_MLX`."""
PAGING = """
import os, time
from meshinfer.pipeline.connections import counters
from meshinfer.pipeline.scheduling import step_timeout

step_timeout.COLD_SECONDS = step_timeout.SMALL_WEIGHT_BYTES = 0
step_timeout.PAGING_BYTES_PER_SECOND = 6e6

def begin_late(self, *step, begin=counters.RunnerCounters.begin_step):
    begin(self, *step)
    if self.tokens and os.path.exists(file := os.environ["DELAY_FILE"]):
        seconds = float(open(file).read())
        os.remove(file)
        time.sleep(seconds)

counters.RunnerCounters.begin_step = begin_late
"""
"""Every step is cold, and half of the small model may page for about 10 s. The last stage waits once."""
NO_PROBES = (Path(__file__).parent.with_name("without_probes") / "sitecustomize.py").read_text()


@contextmanager
def laptop(directory: Path, model_store: Path, engine: str = "llama") -> Iterator[RunningAgent]:
    options = ("--engine", engine, "--no-discovery", "--set", f"spare_runner={str(engine == 'mlx').lower()}")
    # The layer check would meet these faults before a response does.
    with local_mesh(directory, model_store, ("laptop",), *options, "--set", "check_gpus=false") as mesh:
        yield mesh.agents["laptop"]


def card(agent: RunningAgent) -> Any:
    return get(agent.url, "/topology")["nodes"][agent.node_id]


def offers_gpu(agent: RunningAgent) -> bool:
    return any(device["id"] == GPU for device in card(agent)["devices"])


def survives_a_failover(agent: RunningAgent) -> None:
    numbers = [f"{number}," for number in range(1, 40)]
    prompt = " ".join(numbers[:9])
    chunks = client(agent.url).completions.create(
        model=MODEL, prompt=prompt, temperature=0, max_tokens=TOKENS, stream=True
    )
    words = "".join(chunk.choices[0].text for chunk in chunks).split()
    assert words == numbers[9 : 9 + TOKENS // 4]
    assert instances(agent.url)[0]["epoch"] > 1


def test_a_gpu_that_aborts_is_avoided_until_it_is_tried_again(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch
):
    fault, home = plug_in(tmp_path, monkeypatch), tmp_path / "laptop"
    fault.write_text("abort 0")
    with laptop(tmp_path, model_store) as agent:
        assert "Paris" in ask(agent.url, FRANCE)
        wait_until(lambda: bool(card(agent)["device_faults"]), PLACE_SECONDS, "the trial has ended")
    fault.write_text("abort 50")
    with laptop(tmp_path, model_store) as agent:
        assert not offers_gpu(agent), "it would pass its trial now"
        assert "Test GPU is tried again" in meshinfer("engine", "retry", home=home).stdout
        wait_until(lambda: offers_gpu(agent), PLACE_SECONDS, "the GPU is offered")
        survives_a_failover(agent)
    with laptop(tmp_path, model_store) as agent:
        assert not offers_gpu(agent)
        status = " ".join(meshinfer("status", home=home).stdout.split())
        assert f"invalid device function (with {MODEL})" in status
        assert "engine retry" in status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "reason"),
    [("nan", "NaN"), ("error", "failed to compute"), ("logged", "command buffer"), ("hang", "a step took")],
)
def test_other_faults_in_a_response(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch, kind: str, reason: str
):
    plug_in(tmp_path, monkeypatch).write_text(f"{kind} 30")
    with laptop(tmp_path, model_store) as agent:
        wait_until(lambda: offers_gpu(agent), PLACE_SECONDS, "the GPU is offered")
        survives_a_failover(agent)
        findings = json.loads(meshinfer("doctor", "--json", home=tmp_path / "laptop", seconds=PLACE_SECONDS).stdout)
        (finding,) = (each for each in findings if "Test GPU" in each["text"])
        assert reason in finding["text"]
        assert "engine retry" in finding["do"]


def with_runner_patch(directory: Path, monkeypatch: pytest.MonkeyPatch, patch: str) -> None:
    for name, value in fake_gpus(directory / "fakes", [gpu_line(0, 4000)]).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    (directory / "fakes" / "sitecustomize.py").write_text(NO_PROBES + ENGINE + patch)


@pytest.mark.slow
def test_an_interrupted_gpu_continues_with_smaller_chunks(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch
):
    with_runner_patch(tmp_path, monkeypatch, FAILING_MLX.format(fault=1) + WATCHDOG)
    monkeypatch.setenv("MESHINFER_PREFILL_CHUNK_TOKENS", "32")
    with laptop(tmp_path, model_store, "mlx") as agent:
        survives_a_failover(agent)
        assert not card(agent)["device_faults"]
        assert card(agent)["accelerator"] == agent.started["accelerator"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["float('nan')", "os.abort()"])
def test_mlx_continues_on_the_cpu(tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch, fault: str):
    with_runner_patch(tmp_path, monkeypatch, FAILING_MLX.format(fault=fault))
    with laptop(tmp_path, model_store, "mlx") as agent:
        on_gpu = card(agent)["accelerator"]
        survives_a_failover(agent)
        assert card(agent)["accelerator"] != on_gpu
        assert "MLX does not use NVIDIA GeForce RTX 4090" in card(agent)["device_faults"][0]
        meshinfer("engine", "retry", home=tmp_path / "laptop")
        wait_until(lambda: card(agent)["accelerator"] == on_gpu, PLACE_SECONDS, "MLX is back on the GPU")


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.timeout(600)
@pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not())
def test_both_gpus_of_a_split_model_fail_on_wifi_behind_a_firewall(
    tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch
):
    plug_in(tmp_path, monkeypatch).write_text("nan 30")
    monkeypatch.setenv("MESHINFER_CHECK_GPUS", "off")
    with agent_group(WifiLaptops, model_store, 2) as group:
        agents = list(group.agents.values())
        group.machines.block_inbound("n1")
        wait_until(
            lambda: str(get(agents[0].url, "/topology")).count("Test GPU") == 2, PLACE_SECONDS, "both have a GPU"
        )
        split = {"model_id": MODEL, "engine": "llama", "layers": [f"{agent.node_id}=15" for agent in agents]}
        placed = HTTP.post(f"{agents[0].url}/instance", json=split, timeout=PLACE_SECONDS)
        assert placed.status_code == 201, placed.text
        survives_a_failover(agents[0])
        assert not any(map(offers_gpu, agents))


@pytest.mark.slow
def test_a_cold_stage_may_be_slow_but_may_not_hang(tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "sitecustomize.py").write_text(NO_PROBES + PAGING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("DELAY_FILE", str(delay := tmp_path / "delay"))
    with local_mesh(tmp_path, model_store, ("a", "b"), "--engine", "mlx") as mesh:
        url = mesh.agents["a"].url
        split = {"model_id": MODEL, "layers": [f"{agent.node_id}=15" for agent in mesh.agents.values()]}
        assert HTTP.post(f"{url}/instance", json=split, timeout=PLACE_SECONDS).status_code == 201
        ask(url, FRANCE)
        for seconds, is_repaired in ((7, False), (3600, True)):
            delay.write_text(str(seconds))
            assert "Paris" in ask(url, FRANCE)
            assert (delay.exists(), instances(url)[0]["epoch"] > 1) == (False, is_repaired)
