"""Prefill and decode of a model with linear attention, compared with llama.cpp and with the planner's prediction.

    python -m scripts.bench.linear_attention [--threads 2] [--context 512] [--types Q4_K_M]

The model has 12 of the 24 layers of Qwen3.5-2B, of which three in four use the gated delta rule, and random 4-bit weights.
The engines are measured as in `scripts.bench.cpu`. Each round also runs a speed probe, and plans one session on this machine
with its result. The prediction includes sampling and the runner's own work. An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import trio

from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.machine.speed_book import wanted_kinds
from meshinfer.machine.speed_process import ProbeQuestion, ask_process
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.graph import Topology
from meshinfer.topology.speed import KindSpeed
from scripts.bench import assets
from scripts.bench.cpu import ANSWER_TOKENS, measure_in_process
from scripts.bench.gguf_shapes import HIDDEN, INTERVAL, LINEAR_HEADS, LINEAR_WIDTH, SHAPES, TAPS, TYPES, shaped_gguf
from scripts.bench.tables import header, row, spread

MODEL = ModelId("bench/qwen3.5-shape")
HYBRID, VOCABULARY = SHAPES["hybrid"], 49152
LAYERS, INNER, HEADS, KV_HEADS, HEAD_WIDTH = (
    HYBRID.layers,
    HYBRID.inner,
    HYBRID.heads,
    HYBRID.kv_heads,
    HYBRID.head_width,
)
SHAPE: dict[str, Any] = {
    "model_type": "qwen3_5",
    "text_config": {
        "model_type": "qwen3_5_text", "num_hidden_layers": LAYERS, "hidden_size": HIDDEN, "intermediate_size": INNER,
        "vocab_size": VOCABULARY, "num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS, "head_dim": HEAD_WIDTH,
        "linear_num_key_heads": LINEAR_HEADS, "linear_num_value_heads": LINEAR_HEADS, "linear_key_head_dim": LINEAR_WIDTH,
        "linear_value_head_dim": LINEAR_WIDTH, "linear_conv_kernel_dim": TAPS, "full_attention_interval": INTERVAL,
        "max_position_embeddings": 32768, "tie_word_embeddings": False,
    },
}  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--types", nargs="+", default=["Q4_K_M", "Q4_0"], choices=TYPES, help="for llama.cpp")
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--context", type=int, default=256, help="tokens of the prompt")
    options = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = options.threads
    llama, (folder, card) = assets.llama_cpp("llama-bench"), stored_model()
    cases = {f"llama.cpp, {kind}": ("llama.cpp", shaped_gguf("hybrid", kind)) for kind in options.types}
    cases["meshinfer"] = "meshinfer", folder
    rates: dict[str, list[dict[str, float]]] = {}
    for _ in range(options.rounds):
        for name, (engine, model) in cases.items():
            rates.setdefault(name, []).append(
                measure_in_process(engine, model, llama, options.threads, options.context)
            )
        rates.setdefault("meshinfer, predicted", []).append(predicted_rates(card, options.context))
    title = f"{LAYERS} layers of Qwen3.5-2B, random weights, {options.threads} threads"
    header(title, f"prefill of {options.context} tokens, tokens/s", "decode, tokens/s")
    for name, runs in rates.items():
        row(name, *(spread(run[phase] for run in runs) for phase in ("prefill", "decode")))


def predicted_rates(card: ModelCard, context: int) -> dict[str, float]:
    kinds = wanted_kinds([card], (), arithmetic=Arithmetic.FLOAT32_OVER_STORED)
    report = trio.run(ask_process, ProbeQuestion(tuple(kinds.items()), 0))
    speeds = tuple(KindSpeed(each.kind, each.speed) for each in report.kinds)
    node = node_card("here", holds=[(MODEL, card.digest)], computes_float32=True, keeps_weights=True, speeds=speeds)
    workload = Workload(2 * context + ANSWER_TOKENS, 1, context, ANSWER_TOKENS)
    prediction = plan(Topology.of([node], []), card, workload, Constraints()).plans[0].prediction
    return {"prefill": context / prediction.ttft_seconds, "decode": prediction.tokens_per_second_alone}


def stored_model() -> tuple[Path, ModelCard]:
    """The model's directory and card. The first call makes it, with the tokenizer of the small model."""
    store = ModelStore(assets.STORE)
    if not store.info(MODEL):
        small = assets.pulled()
        with tempfile.TemporaryDirectory(dir=assets.ASSETS) as made:
            make = f"from scripts.bench import cpu; cpu.make_folder({made!r}, {SHAPE!r})"
            assets.run(sys.executable, "-c", make)  # in a process of its own, which loads MLX
            for name in ("tokenizer.json", "tokenizer_config.json"):
                shutil.copy(small / name, made)
            pull(made, store, lambda _: None, MODEL)
    info = store.info(MODEL)
    assert info is not None
    return store.path(MODEL), info.card


if __name__ == "__main__":
    main()
