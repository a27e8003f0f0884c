"""What 8-bit activations cost in the CPU kernels, against llama.cpp on the same Q4_K_M file with real weights.

    python -m scripts.bench.prefill_activations [--tokens 2048] [--models smollm2 granite] [--prompts 6]

The text is that of `kv_formats`. Its first half is prefilled, and its second half runs in steps of 16 tokens, which round as
decode steps do. The loss varies by chance with any rounding, so the Kullback-Leibler divergence from `int16` is given too.

A failover without a replica prefills the prompt and the tokens so far. It counts as the same if greedy decoding then gives the
same tokens as without it. Drafts count as the same if their verification accepts the whole greedy text.
The first run converts the models with llama.cpp's converter, which installs torch.
"""

# ruff: noqa: PLC0415 - the CPU kernels are loaded before MLX

from __future__ import annotations

import argparse
import ctypes
import json
import multiprocessing
import re
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics
from typing import TYPE_CHECKING, Any

import gguf
import numpy as np
from numpy.typing import NDArray

from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.system.hardware.cpu import thread_count
from scripts.bench import assets
from scripts.bench.tables import header, row
from tests.real_ollama import run_with_torch

if TYPE_CHECKING:
    from mlx import nn

MODELS = {"smollm2": "HuggingFaceTB/SmolLM2-1.7B-Instruct", "granite": "ibm-granite/granite-3.1-1b-a400m-instruct"}
SETTINGS = {"`int16`": (16, False), "8 bits only in prefill": (0, False), "`auto`": (0, True)}
"""The arguments of `meshinfer_use_prefill_bits` and `meshinfer_use_narrow_decode` for each row."""
SHORT_STEP_TOKENS, VERIFIED_TOKENS = 16, 6
HALF_TOKENS, PROMPT_TOKENS = 24, 64
"""Generated before a failover and after it; of its prompt."""
NAMES = {
    "token_embd": "embed_tokens", "output_norm": "norm", "attn_norm": "input_layernorm", "ffn_norm": "post_attention_layernorm",
    "attn_q": "self_attn.q_proj", "attn_k": "self_attn.k_proj", "attn_v": "self_attn.v_proj", "attn_output": "self_attn.o_proj",
    "ffn_gate_inp": "block_sparse_moe.router.layer",
    **{f"ffn_{each}": f"mlp.{each}_proj" for each in ("gate", "up", "down")},
    **{f"ffn_{each}_exps": f"block_sparse_moe.switch_mlp.{each}_proj" for each in ("gate", "up", "down")},
}  # fmt: skip
"""mlx-lm's names for GGUF's. An agent would give Granite's file to llama.cpp."""
Logits = NDArray[np.float32]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=2048)
    parser.add_argument("--models", nargs="+", default=list(MODELS), choices=MODELS)
    parser.add_argument("--prompts", type=int, default=6, help="for failovers")
    given = parser.parse_args()
    library = ctypes.CDLL(str(prepare_process(build=True).kernels.path))
    from tokenizers import Tokenizer

    from meshinfer.engine.mlx.cpu.precision import is_batch_invariant

    header("Q4_K_M", "", "loss", "divergence from `int16`", "same text after a failover", "with drafts")
    for name in given.models:
        source = downloaded(name)
        text = " ".join(topics["specialnames"].split())
        tokens = Tokenizer.from_file(str(source / "tokenizer.json")).encode(text).ids[: given.tokens]
        file = quantised(source, name)
        model, exact = loaded(source, file), None
        prompts = [tokens[index * PROMPT_TOKENS :][:PROMPT_TOKENS] for index in range(given.prompts)]
        for setting, (bits, is_narrow) in SETTINGS.items():
            library.meshinfer_use_prefill_bits(bits)
            library.meshinfer_use_narrow_decode(is_narrow and is_batch_invariant(model))
            found = log_probabilities(our_logits(model, tokens, len(tokens) // 2, SHORT_STEP_TOKENS))
            same = [f"{count} of {len(prompts)}" for count in np.sum([keeps_text(model, each) for each in prompts], 0)]
            title, exact = (MODELS[name].partition("/")[2], found) if exact is None else ("", exact)
            row(title, setting, *errors(found, exact, tokens), *same)
        assert exact is not None
        row("", "llama.cpp", *errors(log_probabilities(apart(llama_logits, file, tokens)), exact, tokens), "", "")


def downloaded(name: str) -> Path:
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(MODELS[name], allow_patterns=["*.json", "*.txt", "model.safetensors"]))


def apart(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call it in a process of its own: llama.cpp crashes in one that has loaded MLX."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def quantised(source: Path, name: str, type_: str = "") -> Path:
    """A GGUF file of the model: Q4_K_M, or with matrices of one type.

    Quantising to an IQ1, IQ2 or IQ3 type is slow. So only every third layer gets those types, and the others get Q6_K.
    """
    file, halves = (assets.ASSETS / f"{name}.{each}.gguf" for each in (type_ or "Q4_K_M", "BF16"))
    if file.exists():
        return file
    programs, part = assets.llama_cpp("llama-quantize", "llama-imatrix"), file.with_suffix(".part")
    if not halves.exists():
        converter = assets.llama_cpp_source() / "vendor" / "llama.cpp" / "convert_hf_to_gguf.py"
        run_with_torch(converter, source, "--outtype", "bf16", "--outfile", part)
        part.rename(halves)
    options, layers = list[str | Path](), r"\d+"
    if type_.startswith(("IQ1", "IQ2", "IQ3")):
        if not (importance := halves.with_suffix(".imatrix.gguf")).exists():
            text = assets.ROOT / "docs" / "internals" / "architecture.md"
            assets.run(
                programs / "llama-imatrix",
                "-m",
                quantised(source, name, "Q8_0"),
                "-f",
                text,
                "--chunks",
                "8",
                "-o",
                importance,
            )
        options, layers = ["--imatrix", importance], "|".join(map(str, range(1, 100, 3)))
    if type_:
        options += (
            "--tensor-type",
            rf"blk\.({layers})\.(attn_(q|k|v|output)|ffn_(gate|up|down)(_exps)?)\.weight={type_}",
        )
    assets.run(programs / "llama-quantize", *options, halves, part, "Q6_K" if type_ else "Q4_K_M")
    return part.rename(file)


def loaded(source: Path, file: Path) -> nn.Module:
    import mlx.core as mx

    from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
    from meshinfer.engine.mlx.cpu.weight_layout import interleave_weights
    from meshinfer.engine.mlx.gguf.layers import use_blocks
    from meshinfer.engine.mlx.loading.loader import model_classes, parameters_of

    def path(tensor: Any) -> str:
        layer, name = re.fullmatch(r"(?:blk(\.\d+)\.)?(\w+)\.weight", tensor.name).groups()  # type: ignore[union-attr]
        return f"model{f'.layers{layer}' if layer else ''}.{NAMES[name]}"

    config, tensors = json.loads((source / "config.json").read_bytes()), gguf.GGUFReader(file).tensors
    build, arguments = model_classes(config)
    model = build(arguments.from_dict(config))
    use_blocks(model, {path(each): each.tensor_type.name.lower() for each in tensors if each.data.dtype == np.uint8})
    model.load_weights([(f"{path(each)}.weight", mx.array(each.data)) for each in tensors])
    for layer in model.layers:
        layer.self_attn.rope.traditional = True  # the converter reorders queries and keys
    compute_in_float32(model)
    mx.eval(model.parameters())
    interleave_weights(model, parameters_of(model).values())
    return model


def our_logits(model: nn.Module, tokens: list[int], prefilled: int, step_tokens: int) -> Logits:
    import mlx.core as mx
    from mlx_lm.models.cache import make_prompt_cache

    cache = make_prompt_cache(model)
    edges = [*range(0, prefilled, PREFILL_CHUNK_TOKENS), *range(prefilled, len(tokens), step_tokens), len(tokens)]
    chunks = (mx.array([tokens[start:end]]) for start, end in pairwise(edges))
    return np.concatenate([np.array(model(chunk, cache=cache)[0]) for chunk in chunks])


def llama_logits(file: Path, tokens: list[int]) -> Logits:
    from llama_cpp import Llama

    threads = dict.fromkeys(("n_threads", "n_threads_batch"), thread_count())
    model = Llama(str(file), n_ctx=len(tokens), logits_all=True, verbose=False, **threads)
    model.eval(tokens)
    return model.scores[: len(tokens)]


def log_probabilities(logits: Logits) -> Logits:
    shifted = logits - logits.max(axis=-1, keepdims=True)
    return shifted - np.log(np.exp(shifted).sum(axis=-1, keepdims=True))


def errors(found: Logits, exact: Logits, tokens: list[int]) -> tuple[str, str]:
    """The mean negative log-probability of each token after the first, and the mean divergence."""
    loss = -found[np.arange(len(tokens) - 1), tokens[1:]].mean()
    return f"{loss:.4f}", f"{(np.exp(exact) * (exact - found)).sum(axis=-1).mean():.4f}"


def keeps_text(model: nn.Module, prompt: list[int]) -> tuple[bool, bool]:
    """Whether the greedy text is the same after a failover, and with drafts."""
    whole = greedy(model, prompt, 2 * HALF_TOKENS)
    resumed = greedy(model, prompt + whole[:HALF_TOKENS], HALF_TOKENS)
    verified = our_logits(model, prompt + whole, len(prompt), VERIFIED_TOKENS)[len(prompt) - 1 : -1].argmax(axis=-1)
    return resumed == whole[HALF_TOKENS:], verified.tolist() == whole


def greedy(model: nn.Module, prompt: list[int], count: int) -> list[int]:
    import mlx.core as mx
    from mlx_lm.models.cache import make_prompt_cache

    cache, found = make_prompt_cache(model), list[int]()
    for _ in range(count):
        logits: Any = model(mx.array([found[-1:] or prompt]), cache=cache)
        found.append(logits[0, -1].argmax().item())
    return found


if __name__ == "__main__":
    main()
