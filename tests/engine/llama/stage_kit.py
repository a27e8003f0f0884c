"""Stored tiny GGUF models, and their greedy tokens from llama.cpp alone."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshinfer.engine.llama.library import lc
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.llama.tiny_recipes import VOCABULARY

LLAMA_VOCABULARY = VOCABULARY


def write_gguf_model(recipe: str, directory: Path, **options: Any) -> Path:
    tiny_model(recipe, directory, **options).rename(directory / "model.gguf")
    (directory / "config.json").write_text("{}")
    return directory


def write_predicting_gguf(directory: Path, recipe: str = "qwen35+mtp", layers: int = 5, **options: Any) -> Path:
    """A model whose MTP head is mostly right: its layers change little, and the head passes on the token's embedding."""
    write_gguf_model(recipe, directory, layers=layers, **options)
    tensors = {each.name: each.data for each in gguf.GGUFReader(directory / "model.gguf", "r+").tensors}
    for name, values in tensors.items():
        if re.search(r"\.(attn_output|ssm_out|ffn_down\w*)\.weight", name):
            values[:] = 0.03 * values
        elif name.endswith("nextn.eh_proj.weight"):
            values[:] = 0.5 * np.eye(*values.shape)
        elif name.endswith("nextn.enorm.weight"):
            values[:] = 1
        elif name.endswith("nextn.shared_head_norm.weight"):
            values[:] = tensors["output_norm.weight"]
    return directory


def llama_greedy(directory: Path, prompt: Sequence[int], count: int) -> list[int]:
    """One sequence, the whole file, a KV cache in float32, and none of the engine's code."""
    model = lc.llama_model_load_from_file(bytes(directory / "model.gguf"), lc.llama_model_default_params())
    parameters = lc.llama_context_default_params()
    parameters.n_ctx, parameters.n_threads, parameters.n_threads_batch = len(prompt) + count, 1, 1
    parameters.type_k = parameters.type_v = lc.GGML_TYPE_F32
    parameters.flash_attn_type = lc.LLAMA_FLASH_ATTN_TYPE_DISABLED
    context, tokens, new = lc.llama_init_from_model(model, parameters), [], list(prompt)
    size = lc.llama_vocab_n_tokens(lc.llama_model_get_vocab(model))
    for _ in range(count):
        ids = (ctypes.c_int32 * len(new))(*new)
        assert lc.llama_decode(context, lc.llama_batch_get_one(ids, len(new))) == 0
        new = [int(np.ctypeslib.as_array(lc.llama_get_logits_ith(context, -1), (size,)).argmax())]
        tokens += new
    lc.llama_free(context)
    lc.llama_model_free(model)
    return tokens
