"""Finding llama.cpp's devices, and where a seat's tensors go."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.llama.machine.devices import model_parameters
from meshinfer.machine.devices import find_devices
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import DeviceLayers, Offload
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.vulkan import vulkan_environment

LOAD = """
import json, pathlib, sys
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import logged_lines
from meshinfer.topology.placement import DeviceLayers, Offload
offload = Offload((DeviceLayers("Vulkan1", 1), DeviceLayers("Vulkan0", 3)), cpu_expert_layers=3)
with logged_lines() as lines:
    load_range(pathlib.Path(sys.argv[1]), 0, 6, offload)
print(json.dumps(lines))
"""
RUN = """
import json, pathlib, sys
import numpy as np
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.engine.llama.library import lc
from meshinfer.topology.placement import DeviceLayers, Offload
def logits(*stages):
    contexts, rows = [], []
    for stage in stages:
        parameters = lc.llama_context_default_params()
        parameters.n_ctx, parameters.n_threads, parameters.n_threads_batch = 256, 1, 1
        contexts.append(RangeContext(load_range(pathlib.Path(sys.argv[1]), *stage), parameters))
    for position, length in ((0, 16), (16, 1), (17, 1)):
        tokens, carried = np.arange(position, position + length, dtype=np.int32)[None], None
        for context in contexts:
            carried = context.run([0], [position], tokens, carried)
        rows.append(carried[0].tolist())
    return rows
gpu = (DeviceLayers("Vulkan0", 3),)
offloads = Offload(gpu), Offload(gpu, cpu_expert_layers=3), Offload(gpu, disk_expert_layers=3)
print(json.dumps([logits((0, 6)), *(logits((0, 3, each), (3, 6)) for each in offloads)]))
"""
CACHED = """
import json, pathlib, sys
from contextlib import ExitStack
import numpy as np
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.graphs.graph_window import GraphWindow
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import logged_lines
from meshinfer.topology.placement import DeviceLayers, Offload
def run(cuts, cache_bytes):
    contexts, rows = [], []
    for start, end in zip(cuts, cuts[1:]):
        offload = Offload((DeviceLayers("Vulkan0", end - start),), (end - start) * bool(cache_bytes))
        size = ContextSize(256, 2, 64, 2, "f16", expert_cache_bytes=cache_bytes * (end - start))
        contexts.append(Context(load_range(pathlib.Path(sys.argv[1]), start, end, offload), size))
    for position, length in ((0, 4), (4, 40), *((at, 1) for at in range(44, 56))):
        tokens, carried = np.arange(position, position + length, dtype=np.int32)[None], None
        for context in contexts:
            carried = context.run([0], [position], tokens, carried, "last")
        rows.append(carried[0].tolist())
    first = contexts[0]
    with ExitStack() as resources, logged_lines() as lines:
        window = GraphWindow(first.layers.header, first.layers.slice, range(1, 2), 64, resources)
        inputs = np.random.default_rng(0).normal(size=(2, window.input_width)).astype(np.float32)
        hidden = first.run_window(window, 1, 0, [1, 2], inputs).tolist()
        for context in contexts:
            context.close()
    return {"logits": rows, "hidden": hidden, "bytes": first.buffer_bytes, "log": " ".join(lines)}
size = int(sys.argv[2])
print(json.dumps([run((0, 6), 0), run((0, 6), size), run((0, 6), 2 * size), run((0, 3, 6), size)]))
"""

DECODE = """
import json, pathlib, sys
from dataclasses import replace
import numpy as np
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import logged_lines
from meshinfer.topology.placement import DeviceLayers, Offload
layers, logs = load_range(pathlib.Path(sys.argv[1]), 0, 2, Offload((DeviceLayers("Vulkan0", 2),), 2)), []
for each in (layers, replace(layers, max_decode_rows=0)):
    context = Context(each, ContextSize(256, 32, 64, 32, "f16"))
    with logged_lines() as lines:
        context.run(range(32), [0] * 32, np.arange(32, dtype=np.int32)[:, None], None, "last")
    logs.append("".join(lines))
    context.close()
print(json.dumps(logs))
"""


@pytest.mark.ci
async def test_a_backend_that_fails_leaves_the_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BACKEND_VARIABLE, str(tmp_path / "missing.so"))
    (cpu,), warning = await find_devices(LLAMA_ENGINE)
    assert cpu.is_cpu
    assert cpu.total_bytes
    assert "only the CPU" in str(warning)
    assert "missing.so" in str(warning)


def test_a_gpu_that_is_gone_is_named() -> None:
    with pytest.raises(MeshinferError, match="no GPU Vulkan7"):
        model_parameters(Offload((DeviceLayers("Vulkan7", 2),)), 4)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_each_layer_and_expert_is_where_the_seat_says(tmp_path: Path) -> None:
    command = [sys.executable, "-c", LOAD, write_gguf_model("qwen3moe", tmp_path, layers=6)]
    done = subprocess.run(command, env=os.environ | vulkan_environment(gpus=2), capture_output=True, check=True)
    log = "\n".join(json.loads(done.stdout))
    head_too = ["CPU", "CPU", "Vulkan1", "Vulkan0", "Vulkan0", "Vulkan0", "Vulkan0"]
    assert re.findall(r"layer +\d+ assigned to device (\w+)", log) == head_too
    moved = re.findall(r"tensor blk\.(\d+)\.ffn_(\w+)_exps\S* .* overridden", log)
    assert sorted(moved) == [(layer, matrix) for layer in "012" for matrix in ("down", "gate", "up")]


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_a_vulkan_stage_and_a_cpu_stage_give_the_logits_of_the_cpu(tmp_path: Path) -> None:
    """With the experts on the GPU, in RAM, and on the disk."""
    command = [sys.executable, "-c", RUN, write_gguf_model("qwen3moe", tmp_path, layers=6)]
    done = subprocess.run(command, env=os.environ | vulkan_environment(), stdout=subprocess.PIPE, check=True)
    on_cpu, *splits = np.array(json.loads(done.stdout))
    for split in splits:
        assert 0 < np.abs(split - on_cpu).max() < 0.02 * on_cpu.std()


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_an_expert_cache_gives_the_logits_of_resident_experts_within_its_size(tmp_path: Path) -> None:
    """Whole, split, and on some layers as in a shared prefill. It holds a quarter or half of the experts, so it evicts."""
    directory = write_gguf_model("qwen3moe", tmp_path, layers=6, keys={"expert_count": 16, "expert_used_count": 2})
    tensors = read_model_header(stored_gguf(directory)).tensors
    size = sum(each.size_bytes for name, each in tensors.items() if re.match(r"blk\.0\..*_exps", name)) // 4
    command = [sys.executable, "-c", CACHED, directory, str(size)]
    done = subprocess.run(command, env=os.environ | vulkan_environment(), stdout=subprocess.PIPE, check=True)
    resident, small, large, split = json.loads(done.stdout)
    for cached in (small, large, split):
        assert re.search(r"hits = [1-9]", cached["log"])
        for name in ("logits", "hidden"):
            assert np.abs(np.subtract(cached[name], resident[name])).max() < 0.02 * np.std(resident[name])
    assert large["bytes"] - small["bytes"] == pytest.approx(6 * size, rel=0.05)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_experts_in_ram_are_not_uploaded_to_decode_32_rows(tmp_path: Path) -> None:
    command = [sys.executable, "-c", DECODE, write_gguf_model("qwen3moe", tmp_path, layers=2)]
    variables = os.environ | vulkan_environment() | {"GGML_SCHED_DEBUG": "2"}
    logs = json.loads(subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True).stdout)
    limited, unlimited = ({*re.findall(r"MUL_MAT_ID\).*?\[ *(CPU|Vulk)", log)} for log in logs)
    assert (limited, unlimited) == ({"CPU"}, {"Vulk"})
