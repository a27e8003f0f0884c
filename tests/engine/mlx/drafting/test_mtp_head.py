"""The arithmetic of MTP heads, what they are fed with, and heads that cannot be used."""

from __future__ import annotations

import importlib
import json
import random
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.drafting import mtp_head
from meshinfer.engine.mlx.drafting.mtp_layers import ModelParts, open_head
from meshinfer.engine.mlx.loading.loader import open_model
from meshinfer.pipeline.speculation import mtp
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.mtp_kit import CONFIGS, WIDTH, Tensors, write_checkpoint
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.engine.test_conformance import SUBJECTS, Model, Pipeline
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import wanted

PROMPT = random.Random(0).choices(range(VOCABULARY), k=40)


def outputs_of(directory: Path, embedded: mx.array, hidden: mx.array) -> mx.array:
    layers = open_head(directory)
    assert layers is not None
    cache = layers.make_cache()
    return mx.concatenate([layers(embedded[:, a:b], hidden[:, a:b], cache) for a, b in ((0, 9), (9, 10), (10, 12))], 1)


def random_inputs() -> tuple[mx.array, mx.array]:
    embedded, hidden = mx.random.normal((2, 1, 12, WIDTH), key=mx.random.key(1))
    return embedded, hidden


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_5", "qwen3_5_moe", "qwen3_next", "glm_moe_dsa", "nemotron_h"])
def test_a_head_computes_as_that_of_mlx_vlm(name: str, tmp_path: Path):
    pytest.importorskip("mlx_vlm")
    source = write_checkpoint(tmp_path / "model", name)
    splitter = importlib.import_module("mlx_vlm.speculative.drafters.mtp_split").get_mtp_splitter(name)
    splitter.split(str(source), str(tmp_path / "head"))
    theirs = importlib.import_module("mlx_vlm.utils").load_model(tmp_path / "head")
    embedded, hidden = random_inputs()
    theirs._input_embed, theirs._cache = lambda _: embedded, theirs.make_cache()
    expected = theirs._forward_tokens(mx.zeros((1, 12), mx.int32), hidden, mx.int32)
    expected = expected[0] if isinstance(expected, tuple) else expected
    assert mx.allclose(outputs_of(source, embedded, hidden), expected, atol=1e-4)
    if name != "glm_moe_dsa":
        assert mx.allclose(outputs_of(tmp_path / "head", embedded, hidden), expected, atol=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize("name", CONFIGS)
def test_original_and_converted_files_give_the_same_head(name: str, tmp_path: Path):
    original, converted = (write_checkpoint(tmp_path / str(bits), name, bits=bits) for bits in (0, 8))
    differences = mx.abs(outputs_of(original, *random_inputs()) - outputs_of(converted, *random_inputs()))
    assert differences.mean().item() < 0.02


@pytest.mark.parametrize("unshifted", [r"mtp\..*norm", r"mtp\.(pre_fc_)?norm"], ids=["all", "outside the layer"])
def test_norms_that_a_converter_has_not_shifted_are_recognised(unshifted: str, tmp_path: Path):
    file = write_checkpoint(tmp_path, "qwen3_5", bits=8) / "model.safetensors"
    tensors: Any = mx.load(str(file))
    tensors["language_model.mtp.pre_fc_norm_embedding.weight"] *= 0.56  # as in real heads
    mx.eval(tensors)
    outputs: list[mx.array] = []
    for shift in (0, 1):
        changed = {name: array - shift for name, array in tensors.items() if re.search(unshifted, name)}
        mx.save_safetensors(str(file), tensors | changed, {"format": "mlx"})
        outputs.append(outputs_of(tmp_path, *random_inputs()))
        mx.eval(outputs)
    assert mx.allclose(outputs[0], outputs[1], atol=1e-4)


def test_the_experts_of_a_head_may_be_fused(tmp_path: Path):
    file = write_checkpoint(tmp_path, "qwen3_5_moe") / "model.safetensors"
    tensors: Any = mx.load(str(file))
    expected, experts = outputs_of(tmp_path, *random_inputs()), "mtp.layers.0.mlp.experts"
    mx.eval(tensors, expected)
    gate, up, down = (
        mx.stack([tensors.pop(f"{experts}.{n}.{name}_proj.weight") for n in range(4)])
        for name in ("gate", "up", "down")
    )
    tensors |= {f"{experts}.gate_up_proj": mx.concatenate([gate, up], axis=-2), f"{experts}.down_proj": down}
    mx.save_safetensors(str(file), tensors, {"format": "pt"})
    assert mx.allclose(outputs_of(tmp_path, *random_inputs()), expected, atol=1e-5)


def drafts_as_trained(directory: Path, tokens: Sequence[int], start: int, count: int) -> list[int]:
    """Greedy draft tokens from one pass over all pairs of a hidden state from `start` on and the next token."""
    model, layers = ModelParts.of(open_model(directory)[0]), open_head(directory)
    assert layers is not None
    hidden, ids, cache = model.body(mx.array([tokens[:-1]]))[:, start:], list(tokens[start + 1 :]), layers.make_cache()
    drafted: list[int] = []
    for _ in range(count):
        hidden = layers(model.embedding(mx.array([ids])), hidden, cache)[:, -1:]
        ids = [int(mx.argmax(model.logits(hidden)).item())]
        drafted += ids
    return drafted


@pytest.mark.ci
@pytest.mark.parametrize("window", [pytest.param(2048, marks=pytest.mark.slow), 32])
@pytest.mark.parametrize("name", ["qwen3_5", pytest.param("glm_moe_dsa", marks=pytest.mark.slow)])
def test_a_head_is_fed_as_in_training(name: str, window: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Over prefill chunks, plain and captured decode steps, rejections, and a second turn."""
    for module in (mtp, mtp_head):
        monkeypatch.setattr(module, "MTP_WINDOW_TOKENS", window)
    monkeypatch.setattr(mtp_head, "_CHUNK_TOKENS", 8)
    monkeypatch.setattr(PromptLookup, "guess", lambda *_: [])
    fix_draft_length(monkeypatch, lambda position: 3 if position % 8 > 5 else 0)
    directory = write_checkpoint(tmp_path, name)
    pipeline = Pipeline(Model(SUBJECTS["mlx"], directory, 5), (2, 4), mtp=True)
    head: Any = pipeline.stages[-1].mtp
    propose, starts = head.propose, list[int]()

    def checked(tokens: Sequence[int], most: int, how: Callable[[Sequence[int]], SampleInput], *ends: Any) -> list[int]:
        starts.append(head._start)
        assert min(window // 2, len(tokens) - 1) <= len(tokens) - 1 - head._start + most <= window + most
        drafted = propose(tokens, most, how, *ends)
        assert drafted == drafts_as_trained(directory, tokens, head._start, most)
        return drafted

    monkeypatch.setattr(head, "propose", checked)
    (answer,) = pipeline.run(wanted(1, PROMPT, 26, GREEDY))
    pipeline.run(wanted(2, [*PROMPT, *answer, 1, 2, 3], 12, GREEDY))
    assert len(starts) >= 6
    assert len(set(starts)) > 1 if window == 32 else set(starts) == {0}


DAMAGES: dict[str, Callable[[Tensors], Any]] = {
    "a tensor is missing": lambda tensors: tensors.pop("mtp.fc.weight"),
    "an expert is missing": lambda tensors: tensors.pop("mtp.layers.0.mlp.experts.1.up_proj.weight"),
    "a shape is wrong": lambda tensors: tensors.update({"mtp.norm.weight": mx.zeros(3)}),
    "a tensor is unknown": lambda tensors: tensors.update({"mtp.gate.weight": mx.zeros(3)}),
    "no head": lambda tensors: [tensors.pop(name) for name in list(tensors) if name.startswith("mtp.")],
    "not numbers": lambda tensors: tensors.update({"mtp.norm.weight": mx.full((WIDTH,), float("nan"))}),
}


@pytest.mark.parametrize(
    "damage",
    [name if name == "an expert is missing" else pytest.param(name, marks=pytest.mark.slow) for name in DAMAGES],
)
def test_a_model_runs_without_a_broken_head(damage: str, tmp_path: Path):
    model = Model(SUBJECTS["mlx"], write_checkpoint(tmp_path / "intact", "qwen3_next"), 5)
    tensors: Any = mx.load(str(model.directory / "model.safetensors"))
    DAMAGES[damage](tensors)
    mx.save_safetensors(str(tmp_path / "model.safetensors"), tensors)
    (tmp_path / "config.json").write_text(json.dumps(CONFIGS["qwen3_next"]))
    record = wanted(1, PROMPT[:8], 8, GREEDY)
    pipeline = Pipeline(Model(model.subject, tmp_path, 5), (), mtp=True)
    assert pipeline.run(record) == Pipeline(model, ()).run(record)
    assert not any(step.has_draft_tokens for step in pipeline.steps)
    assert (describe_model(tmp_path, ModelId("tiny")).mtp is None) == (damage != "not numbers")
