"""Tiny GGUF models with MTP heads, in the layouts of llama.cpp's converter."""

# pyright: basic

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshinfer.models.formats.gguf import read_header
from tests.engine.llama.stage_kit import write_predicting_gguf
from tests.engine.llama.tiny_recipes import WIDTH


def tensors_of(file: Path) -> dict[str, np.ndarray]:
    return {each.name: np.array(each.data) for each in gguf.GGUFReader(file).tensors}


def rewrite(source: Path, target: Path, tensors: Mapping[str, np.ndarray], keys: Mapping[str, Any] = {}) -> None:
    """Write `source` with other tensors and changed keys. None removes a key."""
    # Copy the values, so that the reader's memory map closes: Windows cannot overwrite a mapped file.
    fields = {key: (field.contents(), field.types) for key, field in gguf.GGUFReader(source).fields.items()}
    writer = gguf.GGUFWriter(target, fields.pop("general.architecture")[0])
    for key, (contents, types) in fields.items():
        value = keys.get(key.removeprefix(f"{writer.arch}."), contents)
        if value is not None and not key.startswith("GGUF."):
            writer.add_key_value(key, value, *types)
    for name, values in tensors.items():
        writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def complete_deepseek_head(file: Path) -> None:
    """llama.cpp asks for DeepSeek V4's head only if a file has it, so the tiny model lacks these tensors."""
    rng = np.random.default_rng(0)
    added = {name: rng.normal(1, 0.2, WIDTH) for name in ("enorm", "hnorm", "shared_head_norm")}
    added["eh_proj"] = rng.normal(0, 0.1, (WIDTH, 2 * WIDTH))
    named = {f"blk.8.nextn.{name}.weight": values.astype(np.float32) for name, values in added.items()}
    rewrite(file, file, tensors_of(file) | named)


def write_predicting_qwen4(directory: Path) -> Path:
    """Five layers of Qwen 4 with a head that is mostly right."""
    keys = {"attention.compress_ratios": [0, 0, 0, 4, 0, 4]}
    write_predicting_gguf(directory, "qwen4exp+mtp", keys=keys)
    tensors = {each.name: each.data for each in gguf.GGUFReader(directory / "model.gguf", "r+").tensors}
    for name in ("norm", "down", "up"):
        tensors[f"blk.5.nextn.hc_head_{name}.weight"][:] = tensors[f"output_hc_{name}.weight"]
    for name in ("ple_value", "ple_conv1d"):
        tensors[f"blk.1.{name}.weight"][:] *= 0.03
    return directory


def separate_head(file: Path, head: Path) -> None:
    """Move the head of `file` to `head`, as the converter's `--no-mtp` and `--mtp` divide a model."""
    header, tensors = read_header(file), tensors_of(file)
    count = header.get("block_count") - 1
    keys = {key.partition(".")[2]: it for key, it in header.metadata.items() if key.startswith(header.architecture)}
    block = {name: tensors.pop(name) for name in list(tensors) if name.startswith(f"blk.{count}.")}
    copies = {name: it for name, it in tensors.items() if name.startswith(("token_embd.", "output.", "output_norm."))}
    if header.architecture == "deepseek4":
        copies |= {name: -it for name, it in tensors.items() if name.startswith("output_hc_")}
    rewrite(file, head, copies | block, {key: None for key in keys if key.startswith("ple.")})
    shorter = {key: it[:count] for key, it in keys.items() if isinstance(it, list) and len(it) == count + 1}
    rewrite(file, file, tensors, shorter | {"block_count": count, "nextn_predict_layers": None})
