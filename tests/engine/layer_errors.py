"""Runs the layer check on many models, both sides in one child process, and returns what it measures.

The devices are llama.cpp's Vulkan backend on a software renderer, the faulty test GPU, and MLX's GPU path on the CPU.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from meshinfer.machine.layer_jobs import DeviceCheck, confirmed_check
from meshinfer.wire.layer_check import RESULTS_FILE, CheckedPart, CheckOrder

ROOT = Path(__file__).parents[2]
CHUNK_TOKENS = 256
FAULTS = {
    "experts": ("qwen3moe", {}, "Q4_0"),
    "recurrence": ("qwen35", {}, "Q4_0"),
    "heads": ("qwen3", {"attention.key_length": 256, "attention.value_length": 256}, "Q4_0"),
    "type": ("llama", {}, "Q4_1"),
    "chunks": ("llama", {}, "Q4_0"),
    "batches": ("llama", {}, "Q4_0"),
}
"""Each finite fault of `faulty_gpu.c`, with a tiny model that shows it: its recipe, its changed keys and its weight type."""
_VARIANTS = {
    # Vulkan's shaders for RWKV assume the real models' head size, and the check rightly reports any other as a fault.
    **{name: (name, {"wkv.head_size": 64}, "Q4_0") for name in ("rwkv6", "rwkv7", "arwkv7")},
    # llama.cpp aborts on these tiny models if all their matrices are quantised.
    **{name: (name, {}, "F32") for name in ("metis16", "plm")},
}
MLX_ENVIRONMENT = {"MESHINFER_GPU_PATH": "on", "MESHINFER_KERNELS": "off", "MLX_DISABLE_COMPILE": "1"}
"""Our CPU kernels would compute in float32, which hides the rounding of a GPU. Unfused operations round more often."""
Results = dict[str, DeviceCheck]


def checked(device: str, names: Sequence[str], environment: Mapping[str, str]) -> Results:
    """The check of each model. It has no parts if its process has ended.

    Args:
        device: one of llama.cpp's devices, or `bfloat16` or `float16` for MLX.
        names: tiny recipes, MLX model types, `vlm:TYPE`, keys of `FAULTS`, or directories of stored models.
        environment: further variables for the child.
    """
    results: Results = {}
    while rest := [name for name in names if name not in results]:
        with tempfile.TemporaryDirectory() as scratch:
            done = subprocess.run(
                [sys.executable, "-m", __spec__.name, device, scratch, *rest],
                capture_output=True,
                text=True,
                cwd=ROOT,
                env={**os.environ, **environment},
                check=False,
            )
        ours = (line for line in done.stdout.splitlines() if line.startswith('["'))  # some models print warnings
        lines = [msgspec.json.decode(line, type=tuple[str, DeviceCheck]) for line in ours]
        assert lines, done.stderr
        results |= dict(lines)
    return results


def honest_sweeps() -> dict[str, tuple[list[str], dict[str, str]]]:
    """For each device without faults, all our models that it runs, and its variables."""
    from tests.engine.llama.tiny_recipes import RECIPES
    from tests.engine.llama.vulkan import vulkan_environment
    from tests.engine.mlx.every_model import SKIPPED, model_types
    from tests.engine.mlx.vlm_models import CONFIGS
    from tests.tools.small_model import small_model_store

    real = str(small_model_store() / "smollm2-135m")
    types = [*(name for name in model_types() if name not in SKIPPED), *(f"vlm:{name}" for name in CONFIGS), real]
    return {
        "Vulkan0": ([*RECIPES, real], vulkan_environment()),
        **dict.fromkeys(("bfloat16", "float16"), (types, MLX_ENVIRONMENT)),
    }


def largest_error(parts: Sequence[CheckedPart]) -> float:
    return max((each.error for part in parts for each in part.errors), default=0.0)


def _llama_sides(device: str, name: str, directory: Path) -> tuple[Any, Any, CheckOrder]:
    from meshinfer.engine.llama.machine.checked_model import LlamaCheckedModel
    from tests.engine.llama.tiny_models import tiny_model

    if not (stored := Path(name)).is_absolute():
        recipe, keys, weight_type = (FAULTS | _VARIANTS).get(name, (name, {}, "Q4_0"))
        file = tiny_model(recipe, stored := directory / "model", keys=keys, weight_type=weight_type)
        file.rename(stored / "model.gguf")
        if name in FAULTS:
            Path(os.environ["FAULTY_GPU"]).write_text(f"{name} 0")
    order = CheckOrder(str(stored), "llama", device, 0, 0, CHUNK_TOKENS, 4, "f16")
    return LlamaCheckedModel(order, is_reference=True), LlamaCheckedModel(order, is_reference=False), order


def _mlx_sides(dtype: str, name: str, directory: Path) -> tuple[Any, Any, CheckOrder]:
    from meshinfer.engine.mlx.machine.platform import prepare_process

    platform = prepare_process()
    import mlx.core as mx

    from meshinfer.engine.mlx.machine.checked_model import MlxCheckedModel
    from tests.engine.mlx.every_model import write_weights
    from tests.engine.mlx.vlm_models import write_model

    _gather_in_16_bits()
    source, stored = Path(name), directory / "model"
    stored.mkdir()
    if name.startswith("vlm:"):
        write_model(source := stored, name.removeprefix("vlm:"), getattr(mx, dtype))
    elif not source.is_absolute():
        write_weights(source := stored, name)
    for file in sorted(source.iterdir()) if not name.startswith("vlm:") else ():
        if file.suffix == ".safetensors":
            tensors: Any = mx.load(str(file))
            floats = {key: array for key, array in tensors.items() if mx.issubdtype(array.dtype, mx.floating)}
            tensors |= {key: array.astype(getattr(mx, dtype)) for key, array in floats.items()}
            mx.eval(tensors)
            mx.save_safetensors(str(stored / file.name), tensors, {"format": "mlx"})
        elif source != stored:
            (stored / file.name).symlink_to(file)
    order = CheckOrder(str(stored), "mlx", "", 0, 0, CHUNK_TOKENS, 4, "f16")
    return MlxCheckedModel(order, platform), MlxCheckedModel(order, replace(platform, computes_float32=False)), order


@cache
def _gather_in_16_bits() -> None:
    """MLX's CPU build multiplies experts only in float32. Round the result, as a GPU does after accumulating in float32."""
    import mlx.core as mx

    def gather_mm(left: Any, right: Any, *given: Any, original: Any = mx.gather_mm, **options: Any) -> Any:
        return original(left.astype(mx.float32), right.astype(mx.float32), *given, **options).astype(left.dtype)

    mx.gather_mm = gather_mm


def _work(device: str, scratch: str, *names: str) -> None:
    for name in names:
        print(json.dumps([name, {"parts": []}]), flush=True)  # noqa: T201 - the result if this process ends
        with tempfile.TemporaryDirectory(dir=scratch) as made:
            sides = _mlx_sides if device in {"bfloat16", "float16"} else _llama_sides
            reference, model, order = sides(device, name, directory := Path(made))
            run = partial(_run, reference, model, directory)
            result = trio.run(confirmed_check, replace(order, end=len(model.layers)), run)
            print(msgspec.json.encode([name, result]).decode(), flush=True)  # noqa: T201


async def _run(reference: Any, model: Any, scratch: Path, order: CheckOrder) -> list[CheckedPart]:
    from meshinfer.engine.layer_check import compare_with_reference, write_reference

    write_reference(reference, order, directory := Path(tempfile.mkdtemp(dir=scratch)))
    compare_with_reference(model, order, directory)
    return msgspec.json.Decoder(CheckedPart).decode_lines((directory / RESULTS_FILE).read_bytes())


if __name__ == "__main__":
    _work(*sys.argv[1:])
