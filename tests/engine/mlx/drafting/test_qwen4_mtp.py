"""Qwen 4's MTP head on MLX drafts as mlx-vlm does, and never changes the text."""

# pyright: basic

from __future__ import annotations

import importlib
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_flatten

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.drafting.mtp_layers import open_head
from meshinfer.engine.mlx.vlm.loading import import_for
from meshinfer.migrations.model_cards import renew_all
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.models.manifest import encode_manifest
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.planning.model_card import with_draft
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.mtp_kit import add_tokenizer
from tests.engine.mlx.vlm_models import write_model
from tests.engine.test_conformance import PROMPT, SUBJECTS, Model, Pipeline
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import wanted

pytest.importorskip("mlx_vlm")
PACKAGE = "mlx_vlm.speculative.drafters.qwen4_exp_mtp"


def write_with_head(model: Path, head: Path, bits: int = 0, dtype: mx.Dtype = mx.float32) -> None:
    """A model with an embedded head, and the separate head that mlx-vlm extracts from it."""
    write_model(model, "qwen4_moe", dtype, bits)
    package, text = importlib.import_module(PACKAGE), json.loads((model / "config.json").read_text())["text_config"]
    drafter = package.Model(package.ModelConfig.from_dict({"text_config": text | {"model_type": "qwen4_moe_text"}}))
    drafter.apply(lambda array: (array + 0.1 * mx.random.normal(array.shape)).astype(dtype))
    if bits:
        nn.quantize(drafter, 32, bits, class_predicate=lambda path, _: path.endswith(("fc_hidden", "up_proj")))
    tensors: Any = mx.load(str(model / "model.safetensors"))
    tensors |= {f"language_model.mtp.{name}": array for name, array in tree_flatten(drafter.parameters())}
    mx.eval(tensors)
    mx.save_safetensors(str(model / "model.safetensors"), tensors, {"format": "mlx"})
    importlib.import_module(f"{PACKAGE}.split").split_qwen4_exp_mtp(str(model), str(head))


def drafts_of_mlx_vlm(language: Any, drafter: Any, tokens: Sequence[int], count: int) -> list[int]:
    states, drafted, cache = [], [], drafter.make_cache()
    language.model(mx.array([tokens[:-1]]), cache=language.make_cache(), capture_layer_ids=[], hidden_sink=states)
    hidden, ids = states[0], mx.array([tokens[1:]])
    for _ in range(count):
        drafter._next_position = cache[0].offset
        mixed, hidden = drafter._forward_hidden(language.model.embed_tokens(ids), hidden, ids, cache)
        hidden, ids = hidden[:, -1:], language.lm_head(mixed[:, -1:]).argmax(-1)
        drafted.append(ids.item())
    return drafted


@pytest.mark.ci
@pytest.mark.parametrize(("cuts", "bits"), [((2,), 0), pytest.param((), 8, marks=pytest.mark.slow)])
def test_it_drafts_as_mlx_vlm_does(cuts: tuple[int, ...], bits: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(PromptLookup, "guess", lambda *_: [])  # Prompt lookup is off, so only the head drafts.
    fix_draft_length(monkeypatch, lambda position: 3 if position % 4 > 1 else 0)
    write_with_head(tmp_path / "model", tmp_path / "head", bits)
    whole, drafter = (import_for({"model_type": "qwen4_moe"}).load_model(tmp_path / it) for it in ("model", "head"))
    model = Model(SUBJECTS["mlx"], tmp_path / "model", len(whole.language_model.layers))
    pipeline, record, seen = Pipeline(model, cuts, mtp=True), wanted(1, PROMPT, 16, GREEDY), []
    head: Any = pipeline.stages[-1].mtp
    propose = head.propose

    def noted(tokens: Sequence[int], most: int, *rest: Any) -> list[int]:
        seen.append((list(tokens), most, propose(tokens, most, *rest)))
        return seen[-1][2]

    monkeypatch.setattr(head, "propose", noted)
    assert pipeline.run(record) == Pipeline(model, cuts).run(record)
    assert len(seen) >= 4
    for tokens, most, drafted in seen:
        assert drafted == drafts_of_mlx_vlm(whole.language_model, drafter, tokens, most)


@pytest.mark.ci
def test_a_separate_head_equals_the_embedded_one(tmp_path: Path):
    write_with_head(tmp_path / "model", tmp_path / "head", 4)
    model, head = (describe_model(tmp_path / name, ModelId(name)) for name in ("model", "head"))
    assert model.mtp is not None
    assert head.is_separate_head
    assert with_draft(model, head).mtp == head.mtp
    inputs = [mx.random.normal((1, 5, count * model.hidden_size)) for count in (1, model.mtp.streams)]
    heads: list[Any] = [open_head(tmp_path / name) for name in ("model", "head")]
    embedded, separate = (each(*inputs, each.make_cache()) for each in heads)
    assert mx.array_equal(embedded, separate)


@pytest.mark.ci
def test_a_model_that_0_6_0_stored_gets_its_head_once(tmp_path: Path):
    write_with_head(tmp_path / "model", tmp_path / "head", 4)
    store = ModelStore(tmp_path / "store")
    card = pull(str(add_tokenizer(tmp_path / "model")), store, lambda _: None).card
    manifest = store.manifest(card.model_id)
    assert manifest is not None
    assert card.mtp is not None
    info = replace(manifest.info, card=replace(card, mtp=None))
    old = replace(manifest, info=info, made_by="meshinfer 0.6.0")
    (store.path(card.model_id) / MANIFEST).write_bytes(encode_manifest(old))
    assert [renew_all(store, ProgressObserver()) for _ in range(2)] == [(card.model_id,), ()]
    assert store.manifest(card.model_id) == manifest
