"""Finding llama.cpp's devices, and where a seat's tensors go."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.llama.devices import model_parameters
from meshinfer.serving.machine.devices import find_devices
from meshinfer.system.gpu_backends import BACKEND_VARIABLE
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


async def test_a_backend_that_fails_leaves_the_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BACKEND_VARIABLE, str(tmp_path / "missing.so"))
    (cpu,), warning = await find_devices()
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
