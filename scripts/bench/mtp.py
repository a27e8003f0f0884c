"""What an MTP head gains at a given acceptance rate, and what a useless one costs. One stage, in this process.

    python -m scripts.bench.mtp [--model DIRECTORY | --experts 64] [--tokens 200] [--rounds 3] [--rates 0 0.6 0.8 0.9] [--links 0.05]

The model is a dense Qwen 3.5 in MLX's format without a head; by default that of `linear_attention`. It gets a head of
random 4-bit weights, which computes as a real one does. Each of its draft tokens is then replaced by the model's own, with
the probability of the row, or else by a wrong one. So all times are real, but the acceptance rate is assumed. Prompt lookup
is off. Rounds alternate; an idle machine is assumed. With `--links`, each step also waits that many seconds, as for the
links of a split model.

With `--experts`, the model has the shape and the vocabulary of Qwen3.6-35B-A3B, and even routing. The real one has 256 experts,
which take 19 GB. With 64, a step of three tokens reads a tenth fewer of them.
"""

# ruff: noqa: PLC0415 - MLX is imported after `prepare_process`

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import Sampling
from meshinfer.wire.steps import StepControl
from scripts.bench import assets, linear_attention
from scripts.bench.gguf_shapes import EXPERTS_PER_TOKEN, HYBRID_MOE
from scripts.bench.tables import header, row, spread

PROMPT = list(range(100, 132))


def write_mixture(directory: Path, experts: int) -> Path:
    """Centred 4-bit weights and a large embedding, so that the token decides the routing. Low ids are likelier, as in English."""
    import mlx.core as mx
    from mlx import nn
    from mlx.utils import tree_flatten, tree_map_with_path
    from mlx_lm.models import qwen3_5_moe

    from meshinfer.engine.mlx.drafting.draft_vocabulary import LOW_IDS

    text = linear_attention.SHAPE["text_config"] | {
        "num_hidden_layers": HYBRID_MOE.layers, "vocab_size": 248_320, "num_attention_heads": HYBRID_MOE.heads,
        "linear_num_value_heads": HYBRID_MOE.value_heads, "num_experts": experts, "num_experts_per_tok": EXPERTS_PER_TOKEN,
        "moe_intermediate_size": HYBRID_MOE.inner, "shared_expert_intermediate_size": HYBRID_MOE.inner,
    }  # fmt: skip
    config = {"model_type": "qwen3_5_moe", "text_config": text, "quantization": {"group_size": 64, "bits": 4}}
    model, rng = qwen3_5_moe.Model(qwen3_5_moe.ModelArgs.from_dict(config)), np.random.default_rng(0)
    nn.quantize(model, 64, 4)
    random_words = cache(lambda shape: mx.array(rng.integers(0, 2**32, shape, np.uint32)))

    def filled(path: str, array: mx.array) -> mx.array:
        if array.dtype == mx.uint32:
            return random_words(array.shape)
        size = (
            250
            if "embed_tokens" in path
            else 4 * (mx.arange(len(array)) < LOW_IDS)[:, None]
            if "lm_head" in path
            else 1
        )
        value = {"scales": 0.004 * size, "biases": -0.03 * size, "A_log": -2.3}.get(path.rpartition(".")[2], 1.0)
        return mx.full(array.shape, value, mx.bfloat16)

    weights: Any = tree_flatten(tree_map_with_path(filled, model.parameters()))
    directory.mkdir()
    mx.save_safetensors(str(directory / "model.safetensors"), dict(weights), metadata={"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config), encoding="utf-8")
    return directory


def add_head(source: Path, directory: Path) -> int:
    """Link the model into `directory`, and write a head beside it. Returns the model's number of layers."""
    import mlx.core as mx
    from mlx import nn
    from mlx.utils import tree_flatten
    from mlx_lm.models import qwen3_5

    for path in (source / "config.json", *source.glob("model*.safetensors")):
        (directory / path.name).symlink_to(path.resolve())
    arguments = qwen3_5.TextModelArgs.from_dict(json.loads((source / "config.json").read_text())["text_config"])
    head, width = nn.Module(), arguments.hidden_size
    head.fc = nn.Linear(2 * width, width, bias=False)
    head.layers = [qwen3_5.DecoderLayer(replace(arguments, full_attention_interval=1), 0)]
    head.norm, head.pre_fc_norm_embedding, head.pre_fc_norm_hidden = (nn.RMSNorm(width) for _ in range(3))
    head.set_dtype(mx.bfloat16)
    nn.quantize(head, 64, 4)
    tensors: Any = tree_flatten(head.parameters(), prefix=".mtp")
    mx.save_safetensors(str(directory / "model-mtp.safetensors"), dict(tensors))
    return arguments.num_hidden_layers


def measure(directory: Path, layers: int, count: int, rounds: int, rates: Sequence[float], links: float) -> None:
    from tests.engine.test_conformance import SUBJECTS, Model, Pipeline
    from tests.pipeline.resume_kit import wanted

    class Timed(Pipeline):
        def _clock(self) -> float:
            return time.perf_counter()

        def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
            time.sleep(links)
            super()._run_step(step, control, tokens)

    pipeline = Timed(Model(SUBJECTS["mlx"], directory, layers), (), context=1024, mtp=True)
    record = wanted(1, PROMPT, count, Sampling(seed=1, temperature=0.7))
    head: Any = pipeline.stages[0].mtp
    propose, text, chance = head.propose, list[int](), random.Random(0)

    def run(rate: float | None) -> tuple[float, float]:
        """Tokens per second and per step, after the first token."""

        def assumed(tokens: Sequence[int], *terms: Any) -> list[int]:
            own = text[len(tokens) :][: len(propose(tokens, *terms[:3]))]  # a random head's confidences mean nothing
            return [right if chance.random() < (rate or 0) else int(not right) for right in own]

        head.propose = assumed
        session = replace(record, guesses=rate is not None)
        pipeline.run(session, until=lambda: any(pipeline.origin.emitted.values()))
        steps, began = len(pipeline.steps), time.perf_counter()
        (answer,) = pipeline.finish()
        seconds = time.perf_counter() - began
        text[:] = *PROMPT, *answer
        return (count - 1) / seconds, (count - 1) / sum(step.samples for step in pipeline.steps[steps:])

    results: dict[float | None, list[tuple[float, float]]] = {rate: [] for rate in (None, *rates)}
    for _ in range(rounds):
        for rate, found in results.items():
            found.append(run(rate))
    plain = statistics.median(speed for speed, _ in results[None])
    header("acceptance rate", "tokens/s", "speedup", "tokens per step")
    for rate, found in results.items():
        speeds, per_step = zip(*found, strict=True)
        name = "no head" if rate is None else f"{rate:.0%}"
        row(name, spread(speeds), f"{statistics.median(speeds) / plain:.2f}", spread(per_step))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path)
    parser.add_argument("--experts", type=int, default=0)
    parser.add_argument("--tokens", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rates", type=float, nargs="+", default=[0, 0.6, 0.8, 0.9])
    parser.add_argument("--links", type=float, default=0.0)
    options = parser.parse_args()
    prepare_process(only_models=True)
    with tempfile.TemporaryDirectory(dir=assets.ASSETS) as made, patch.object(PromptLookup, "guess", lambda *_: []):
        source = options.model or (
            write_mixture(Path(made, "source"), options.experts)
            if options.experts
            else linear_attention.stored_model()[0]
        )
        measure(Path(made), add_head(source, Path(made)), options.tokens, options.rounds, options.rates, options.links)


if __name__ == "__main__":
    main()
