"""Each architecture of GGUF files gives the answers that llama.cpp gives, with tiny models of random weights.

Needs llama.cpp's `llama-completion` on the PATH: `micromamba create -y -p DIR -c conda-forge llama.cpp`.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import gguf
import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.mlx.gguf.convert import convert_gguf
from meshinfer.engine.mlx.loader import load_seat
from meshinfer.engine.mlx.platform import prepare_process

PROGRAM = shutil.which("llama-completion")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="needs llama-completion")]

HIDDEN, INNER, HEADS, KEPT_HEADS, WIDTH = 64, 96, 4, 2, 16
TOKENS = [*(chr(code) for code in range(33, 127)), "!!"]
END = len(TOKENS)
PROMPT, ANSWER_TOKENS = "Tell{me}all:about#this+or-that" * 3, 40

EXPERTS = {"expert_count": 8, "expert_used_count": 2}
MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("llama", {}),
    "llama, linear scaling": ("llama", {"rope.scaling.type": "linear", "rope.scaling.factor": 4.0}),
    "llama, yarn": (
        "llama",
        {"rope.scaling.type": "yarn", "rope.scaling.factor": 4.0, "rope.scaling.original_context_length": 64},
    ),
    "gpt-oss": (
        "gpt-oss",
        EXPERTS
        | {"expert_feed_forward_length": 64, "attention.sliding_window": 32, "rope.scaling.type": "yarn"}
        | {"rope.scaling.factor": 32.0, "rope.scaling.original_context_length": 64},
    ),
    "mixtral": ("llama", EXPERTS),
    "qwen2": ("qwen2", {}),
    "qwen3": ("qwen3", {}),
    "qwen3moe": ("qwen3moe", EXPERTS | {"expert_feed_forward_length": 32}),
    "phi3": ("phi3", {}),
    "gemma2": (
        "gemma2",
        {"attn_logit_softcapping": 50.0, "final_logit_softcapping": 30.0, "attention.sliding_window": 4096},
    ),
    "gemma3": ("gemma3", {"attention.sliding_window": 32, "rope.freq_base": 1e6}),
    "gemma3, linear scaling": (
        "gemma3",
        {
            "attention.sliding_window": 512,
            "rope.scaling.type": "linear",
            "rope.scaling.factor": 8.0,
            "rope.freq_base": 1e6,
        },
    ),
}


def shapes_of(kind: str, settings: dict[str, Any], layers: int) -> dict[str, tuple[int, ...]]:
    kept = KEPT_HEADS * WIDTH
    layer: dict[str, tuple[int, ...]] = {"attn_norm": (HIDDEN,), "ffn_norm": (HIDDEN,), "attn_output": (HIDDEN, HIDDEN)}
    if kind == "phi3":
        layer |= {"attn_qkv": (HIDDEN + 2 * kept, HIDDEN), "ffn_up": (2 * INNER, HIDDEN), "ffn_down": (HIDDEN, INNER)}
    else:
        layer |= {"attn_q": (HIDDEN, HIDDEN), "attn_k": (kept, HIDDEN), "attn_v": (kept, HIDDEN)}
        if count := settings.get("expert_count"):
            inner = settings.get("expert_feed_forward_length", INNER)
            layer |= {"ffn_gate_inp": (count, HIDDEN), "ffn_down_exps": (count, HIDDEN, inner)}
            layer |= {"ffn_gate_exps": (count, inner, HIDDEN), "ffn_up_exps": (count, inner, HIDDEN)}
        else:
            layer |= {"ffn_gate": (INNER, HIDDEN), "ffn_up": (INNER, HIDDEN), "ffn_down": (HIDDEN, INNER)}
    if kind in ("qwen3", "qwen3moe", "gemma3"):
        layer |= {"attn_q_norm": (WIDTH,), "attn_k_norm": (WIDTH,)}
    if kind == "gpt-oss":
        del layer["ffn_norm"]
        layer |= {"post_attention_norm": (HIDDEN,), "attn_sinks": (HEADS,)}
    if kind.startswith("gemma"):
        layer |= {"post_attention_norm": (HIDDEN,), "post_ffw_norm": (HIDDEN,)}
    shapes = {"token_embd.weight": (END + 1, HIDDEN), "output_norm.weight": (HIDDEN,)}
    if not kind.startswith("gemma"):
        shapes["output.weight"] = shapes["token_embd.weight"]
    for index in range(layers):
        shapes |= {f"blk.{index}.{name}.weight": shape for name, shape in layer.items()}
        if kind == "qwen2":
            shapes |= {f"blk.{index}.attn_{name}.bias": layer[f"attn_{name}"][:1] for name in "qkv"}
        if kind == "gpt-oss":
            shapes |= {f"blk.{index}.{name}.bias": shape[:-1] for name, shape in layer.items() if len(shape) > 1}
    return shapes


def write_model(path: Path, kind: str, settings: dict[str, Any]) -> None:
    layers = 7 if kind == "gemma3" else 2  # every sixth layer of Gemma 3 sees the whole context
    writer = gguf.GGUFWriter(str(path), kind)
    writer.add_context_length(1024)
    writer.add_embedding_length(HIDDEN)
    writer.add_block_count(layers)
    writer.add_feed_forward_length(INNER)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KEPT_HEADS)
    writer.add_key_length(WIDTH)
    writer.add_value_length(WIDTH)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_dimension_count(WIDTH)
    for name, value in settings.items():
        add = {int: writer.add_uint32, float: writer.add_float32, str: writer.add_string}[type(value)]
        add(f"{kind}.{name}", value)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list([*TOKENS, "<|end|>"])
    writer.add_token_types([1] * END + [3])
    writer.add_token_merges(["! !"])
    writer.add_bos_token_id(END)
    writer.add_eos_token_id(END)
    writer.add_add_bos_token(False)
    random = np.random.default_rng(6)
    for name, shape in shapes_of(kind, settings, layers).items():
        values = random.standard_normal(shape, dtype=np.float32)
        if name.endswith("norm.weight"):
            values = 1 + 0.3 * values
            if (
                kind.startswith("gemma") and ".post_" in name
            ):  # its tied embedding would repeat the last token otherwise
                values *= 0.3 if "attention" in name else 3
        elif len(shape) > 1 and name.endswith(".weight"):
            values *= 0.1 if name == "token_embd.weight" else 2 / np.sqrt(shape[-1])
        writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def answer_of_llama_cpp(model: Path) -> str:
    exact = ["--temp", "0", "-fa", "off", "-ctk", "f32", "-ctv", "f32", "-t", "1", "-ngl", "0"]
    plain = ["-no-cnv", "--no-display-prompt", "--ignore-eos", "--no-warmup"]
    command = [str(PROGRAM), "-m", str(model), "-p", PROMPT, "-n", str(ANSWER_TOKENS), *exact, *plain]
    done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL, timeout=120)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.strip()


def our_answer(directory: Path) -> str:
    seat = load_seat(directory, 0, None, computes_float32=True, keeps_weights=prepare_process().keeps_weights)
    cache, tokens, told = seat.stage.make_cache(), [TOKENS.index(letter) for letter in PROMPT], ""
    for _ in range(ANSWER_TOKENS):
        logits = seat.stage(mx.array([tokens]), None, cache)
        tokens = [int(mx.argmax(logits[0, -1, :END]).item())]
        told += TOKENS[tokens[0]]
    return told


@pytest.mark.parametrize("name", MODELS)
def test_an_architecture_answers_as_in_llama_cpp(name: str, tmp_path: Path) -> None:
    write_model(tmp_path / "model.gguf", *MODELS[name])
    (tmp_path / "model").mkdir()
    convert_gguf(tmp_path / "model.gguf", tmp_path / "model", keep_blocks=True)
    ours = our_answer(tmp_path / "model")
    assert len(set(ours)) > 5, "an answer that does not depend on the prompt shows nothing"
    theirs = answer_of_llama_cpp(tmp_path / "model.gguf")  # it ends some answers early
    assert ours.startswith(theirs)
    assert len(theirs) > 20
