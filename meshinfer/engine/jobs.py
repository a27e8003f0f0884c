"""The runner's short jobs that belong to one engine. Each returns a line of JSON; `runner.main` describes them.

Engines are imported inside the functions: `prepare_process` has to run before MLX is imported, and llama.cpp is optional.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from meshinfer.base.ids import parse_model_id
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.mlx.machine.cuda import spare_the_gpu
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.filenames import TENSOR_USES
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.topology.devices import CPU_DEVICE


def describe(directory: Path, model_id: str, digest: str) -> str:
    spare_the_gpu()
    from meshinfer.engine import gguf_model

    read = gguf_model.describe if stored_gguf(directory) else find_engine().describe
    card, uses = read(directory, parse_model_id(model_id), digest)
    listed = [(file, tensor, *use) for (file, tensor), use in uses.items()]
    (directory / TENSOR_USES).write_text(json.dumps(listed), encoding="utf-8")
    return msgspec.json.encode(card).decode()


def check(directory: Path) -> str:
    spare_the_gpu()
    find_engine().check(directory)
    return json.dumps({"runs": True})


def tokenizer(directory: Path) -> str:
    # Keep transformers from querying the hub: all the files that it needs are in the directory.
    os.environ["HF_HUB_OFFLINE"] = "1"
    from meshinfer.engine.mlx.loading.slow_tokenizer import build_tokenizer

    build_tokenizer(directory)
    return json.dumps({"built": True})


def params(directory: Path) -> str:
    prepare_process(only_models=True)
    from meshinfer.engine.mlx.vlm.consolidated import write_small_files

    write_small_files(directory)
    return json.dumps({"built": True})


def accelerator() -> str:
    platform = prepare_process(build=True, only_models=True)
    return json.dumps(
        {
            "computes_float32": platform.computes_float32,
            "accelerator": platform.accelerator,
            "device_memory_bytes": platform.device_memory_bytes or None,
            "blas": platform.blas,
            "keeps_weights": platform.keeps_weights,
            "kernels": str(platform.kernels.path or ""),
            "slow_because": platform.kernels.slow_because,
        }
    )


def devices(engine_name: str, *, only_cpu: bool) -> str:
    (engine := find_engine(engine_name)).choose_gpus(only_cpu=only_cpu)
    found = engine.find_devices()
    with suppress(OSError):  # Skip the trial if its test models cannot be written, as on a full disk.
        engine.try_device(CPU_DEVICE)
    return msgspec.json.encode(found).decode()


def trial(engine_name: str, device_id: str) -> str:
    (engine := find_engine(engine_name)).choose_gpus(only_cpu=False)
    engine.try_device(device_id)
    return json.dumps({"works": True})


def reference(directory: Path, question: Path) -> str:
    platform = prepare_process(only_models=True)
    from meshinfer.engine.mlx.reference import answer_reference

    return json.dumps(answer_reference(directory, json.loads(question.read_bytes()), platform))


def buffers() -> str:
    platform = prepare_process(only_models=True)
    from meshinfer.engine.mlx.machine.buffer_trial import compare_buffer_limits

    return json.dumps(compare_buffer_limits(on_cpu=platform.is_cpu))
