"""One `meshinfer up` on a machine with several GPUs. The GPUs are faked, and the CPU computes in their name."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import RunningAgent, ending, start
from meshinfer.transport.home_lock import pid_of
from tests.e2e.mesh import (
    FRANCE,
    HTTP,
    MODEL,
    PLACE_SECONDS,
    SETTLE_SECONDS,
    LocalMesh,
    ask,
    client,
    get,
    instances,
    wait_until,
)
from tests.tools.gpus import fake_gpus, gpu_line, gpu_uuid

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="MLX has CUDA only on Linux")

ENGINE = """
import os, sys

if "meshinfer.runner" in sys.orig_argv:
    from meshinfer.engine.mlx.machine import platform

    def load_libraries(*, build):
        assert platform.use_cuda()
        gpu = platform.nvidia.own_gpu()
        assert os.environ["CUDA_VISIBLE_DEVICES"] == gpu.uuid
        if gpu.uuid == os.environ.get("BROKEN_GPU"):
            sys.exit("cudaMalloc failed: uncorrectable ECC error")
        kernels = platform.use_kernels(build=build)
        import mlx.core as mx

        mx.device_info = lambda: {"device_name": gpu.uuid, "free_memory": gpu.free_bytes, "total_memory": gpu.total_bytes}
        return kernels

    platform._load_libraries = load_libraries
"""
"""A sitecustomize module with which MLX's CPU build reports the GPU that the process has chosen."""


@contextmanager
def machine(directory: Path, gpus: list[str], *options: str, **variables: str) -> Iterator[RunningAgent]:
    environment = {**os.environ, **fake_gpus(directory / "fakes", gpus), **variables}
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    (directory / "fakes" / "sitecustomize.py").write_text(ENGINE)
    options = ("--name", "box", "--no-discovery", "--set", "listen_host=127.0.0.1", *options)
    running = start(directory / "home", *options, environment=environment)
    with ending(running.process):  # fails if a further node outlives the main one
        yield running


def linked_nodes(running: RunningAgent, count: int) -> dict[str, Any]:
    """The nodes by name, as soon as there are `count` with links to each other."""
    nodes: dict[str, Any] = {}

    def are_linked() -> bool:
        found = get(running.url, "/topology")["nodes"]
        nodes.clear()
        nodes.update({node["name"]: {**node, "id": node_id} for node_id, node in found.items()})
        return len(nodes) == count and all(len(node["links"]) == count - 1 for node in nodes.values())

    wait_until(are_linked, SETTLE_SECONDS, f"{count} nodes see each other")
    return nodes


@pytest.mark.ci
def test_each_chosen_gpu_is_a_node_with_its_own_memory(tmp_path: Path) -> None:
    gpus = [gpu_line(0), gpu_line(1, 1000), gpu_line(2, 2000)]
    with machine(tmp_path, gpus, "--gpus", "2,1,2", "--set", "spare_runner=false") as running:
        assert len(get(running.url, "/topology")["nodes"]) == 2, "the first request finds all GPUs"
        nodes = linked_nodes(running, 2)

    assert gpu_uuid(2) in nodes["box"]["accelerator"]
    assert gpu_uuid(1) in nodes["box-gpu1"]["accelerator"]
    assert [nodes[name]["memory_bytes"] // MIB for name in ("box", "box-gpu1")] == [1800, 900]


@pytest.mark.slow
def test_a_broken_gpu_is_named_and_a_killed_node_returns(tmp_path: Path) -> None:
    with machine(tmp_path, [gpu_line(index) for index in range(3)], BROKEN_GPU=gpu_uuid(0)) as running:
        before = linked_nodes(running, 2)
        assert set(before) == {"box", "box-gpu2"}
        assert "GPU 0 (NVIDIA GeForce RTX 4090) is not used" in running.log()
        assert "uncorrectable ECC error" in running.log()
        home = running.home / "gpus" / gpu_uuid(2)
        killed = psutil.Process(pid_of(home))
        killed.kill()
        wait_until(lambda: pid_of(home) not in {None, killed.pid}, SETTLE_SECONDS, "the node starts again")
        assert linked_nodes(running, 2)["box-gpu2"]["id"] == before["box-gpu2"]["id"]
        further = psutil.Process(pid_of(home))
        running.process.kill()
        wait_until(lambda: pid_of(home) is None, SETTLE_SECONDS, "the node leaves without its main node")
        further.wait(SETTLE_SECONDS)


@pytest.mark.slow
def test_a_model_spans_two_gpus_and_two_models_take_one_each(tmp_path: Path, model_store: Path) -> None:
    models, weights = tmp_path / "home" / "models", ModelStore(model_store).path(ModelId(MODEL))
    for name in (MODEL, "second"):
        pull = ("-m", "meshinfer.cli", "models", "pull", str(weights), "--as", name, "--home", str(models.parent))
        subprocess.run([sys.executable, *pull], check=True, capture_output=True)
    options = ("--context", "512", "--concurrency", "1")
    with machine(tmp_path, [gpu_line(0, 1100), gpu_line(1, 1100)], *options) as running:
        ids = {node["id"] for node in linked_nodes(running, 2).values()}
        mesh = LocalMesh(tmp_path, model_store, (), {"box": running})

        halves = [f"{node_id}=15" for node_id in ids]
        previews = get(running.url, "/instance/previews", model_id=MODEL, context=512, concurrency=1, layers=halves)
        HTTP.post(f"{running.url}/instance", json=previews["previews"][0], timeout=PLACE_SECONDS).raise_for_status()
        assert "Paris" in ask(running.url, FRANCE)
        assert [{seat["node_id"] for seat in each["seats"]} for each in instances(running.url)] == [ids]
        mesh.delete_all("box")

        for name in (MODEL, "second"):
            client(running.url).chat.completions.create(
                model=name, messages=[{"role": "user", "content": "Hi"}], max_tokens=2
            )
        seats = [[seat["node_id"] for seat in each["seats"]] for each in instances(running.url)]
        assert sorted(seats) == [[node_id] for node_id in sorted(ids)]
        assert len(list(running.home.rglob("model.gguf"))) == 2

        further = next(each for each in instances(running.url) if each["seats"][0]["node_id"] != running.node_id)
        remove = ("-m", "meshinfer.cli", "rm", further["model_id"], "--home", str(running.home))
        subprocess.run([sys.executable, *remove], check=True, capture_output=True)
        wait_until(lambda: len(instances(running.url)) == 1, SETTLE_SECONDS, "the removed model is unloaded")
        mesh.free()
