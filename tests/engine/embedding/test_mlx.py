"""Embedding models and rerankers on MLX give the results of sentence-transformers and transformers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from tokenizers import Tokenizer

from meshinfer.base.errors import BadInput, CorruptModel, PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.engine.interface.encoders import Embedder
from meshinfer.engine.mlx.embedding import encoder
from meshinfer.engine.mlx.embedding.batch import EmbedderBatch
from meshinfer.engine.mlx.embedding.embedder import load_embedder
from meshinfer.engine.mlx.engine import MlxEngine
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.config import read_json
from meshinfer.models.pieces import FIRST, UNUSED
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.embeddings import EmbedderInput
from tests.engine.embedding.references import (
    EMBEDDER,
    RERANKER,
    TINY_INPUTS,
    recorded,
    second_start,
    unpacked,
    write_json,
    write_tiny,
)

INPUTS = [EmbedderInput(tuple(ids), second_start(ids)) for ids in TINY_INPUTS]
CPU = prepare_process()
GPU = replace(CPU, computes_float32=False)
"""Takes the GPU's path, with padded batches."""


def stored(source: Path | str, tmp_path: Path, name: str) -> tuple[Path, ModelCard]:
    def describe(directory: Path, model_id: ModelId, _watch: Any) -> ModelCard:
        return MlxEngine().describe(directory, model_id)[0]

    store = ModelStore(tmp_path / "models")
    as_id = name if isinstance(source, Path) else None
    info = pull(str(source), store, lambda _: None, as_id, describe=describe, check_for_update=False)
    return store.path(info.card.model_id), info.card


def results(embedder: Embedder, inputs: list[EmbedderInput]) -> Any:
    return np.frombuffer(embedder.embed(inputs), "<f4").reshape(len(inputs), embedder.dimensions)


def expected(name: str) -> Any:
    return unpacked(recorded()["tiny"][name]["results"], len(INPUTS))


def cosines(a: Any, b: Any) -> Any:
    return (a * b).sum(axis=1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)


def assert_recorded(found: Any, name: str) -> None:
    np.testing.assert_allclose(found, expected(name), rtol=1e-3, atol=2e-4)  # recorded in 16 bits


@pytest.mark.parametrize("pads", [False, True])
def test_pooling_can_leave_the_prompt_out(pads: bool) -> None:
    inputs = [EmbedderInput((0,) * 5, prompt_tokens=2), EmbedderInput((0,) * 3)]
    batch, states = EmbedderBatch(inputs, pads=pads, pools_prompt=False), -mx.arange(10.0 if pads else 8.0)[:, None]
    wanted = {
        "cls": [-2, -5],
        "max": [-2, -5],
        "mean": [-3, -6],
        "mean_sqrt_len_tokens": [-9 / 3**0.5, -18 / 3**0.5],
        "weightedmean": [-(2 * 3 + 3 * 4 + 4 * 5) / 12, -(5 + 6 * 2 + 7 * 3) / 6],
        "lasttoken": [-4, -7],
    }
    for mode, values in wanted.items():
        assert batch.pooled(states, mode).flatten().tolist() == pytest.approx(values), mode


@pytest.mark.parametrize("includes", [False, True])
def test_the_model_decides_whether_its_prompt_is_pooled(includes: bool, tmp_path: Path) -> None:
    source = write_tiny(tmp_path / "source", "bert-every-pooling")
    write_json(source / "1_Pooling/config.json", {"pooling_mode": "mean", "include_prompt": includes})
    directory, card = stored(source, tmp_path, "tiny/bert")
    whole, after_prompt = results(
        load_embedder(directory, card.model_id, CPU), [INPUTS[0], replace(INPUTS[0], prompt_tokens=1)]
    )
    assert np.allclose(whole, after_prompt, atol=1e-5) == includes


@pytest.mark.ci
@pytest.mark.parametrize("name", recorded()["tiny"])
def test_tiny_models_agree_with_transformers(name: str, tmp_path: Path) -> None:
    directory, card = stored(write_tiny(tmp_path / "source", name), tmp_path, f"tiny/{name}")
    embedder = load_embedder(directory, card.model_id, CPU)
    assert card.embedder is not None
    assert card.embedder.task == ("rerank" if embedder.dimensions == 1 else "embed")
    assert card.embedder.is_normalised == np.allclose(np.linalg.norm(expected(name), axis=1), 1, atol=2e-3)
    assert (card.embedder.dimensions, card.max_context_tokens) == (embedder.dimensions, embedder.max_tokens)
    assert_recorded(results(embedder, INPUTS), name)
    assert_recorded(np.concatenate([results(embedder, [each]) for each in INPUTS]), name)
    assert_recorded(results(load_embedder(directory, card.model_id, GPU), INPUTS), name)


@pytest.mark.parametrize("name", ["mpnet", "modernbert"])
def test_long_inputs_attend_in_blocks(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoder, "_QUERY_TOKENS", 7)
    directory, _ = stored(write_tiny(tmp_path / "source", name), tmp_path, "tiny/model")
    assert_recorded(results(load_embedder(directory, "tiny/model", CPU), INPUTS), name)


@pytest.mark.parametrize("name", ["xlm-roberta", "modernbert", "qwen3", "qwen3-reranker-untied"])
def test_quantised_conversions_run(name: str, tmp_path: Path) -> None:
    source = write_tiny(tmp_path / "source", name)
    tensors = {key: array.astype(mx.float16) for key, array in mx.load(str(source / "model.safetensors")).items()}
    for key in [key for key, array in tensors.items() if array.ndim == 2]:
        module = key.removesuffix("weight")
        tensors[key], tensors[f"{module}scales"], tensors[f"{module}biases"] = mx.quantize(tensors[key], 32, 8)
    mx.eval(tensors)
    mx.save_safetensors(str(source / "model-8bit.safetensors"), tensors)
    (source / "model.safetensors").unlink()
    write_json(
        source / "config.json", read_json(source / "config.json") | {"quantization": {"group_size": 32, "bits": 8}}
    )
    directory, card = stored(source, tmp_path, f"tiny/{name}")
    assert card.weight_kind == "q8g32"
    found = results(load_embedder(directory, card.model_id, CPU), INPUTS)
    assert np.linalg.norm(found - expected(name)) < 0.05 * np.linalg.norm(expected(name))


@pytest.mark.parametrize("order", [1, -1])
def test_an_unused_pooler_does_not_replace_robertas_head(order: int, tmp_path: Path) -> None:
    source = write_tiny(tmp_path, "xlm-roberta-classifier")
    tensors = mx.load(str(source / "model.safetensors"))
    tensors |= {f"roberta.pooler.dense.{kind}": -tensors[f"classifier.dense.{kind}"] for kind in ("weight", "bias")}
    network = encoder.TextEncoder(encoder.EncoderConfig.from_dict(read_json(source / "config.json")), has_head=True)
    found = network.sanitize(dict(list(tensors.items())[::order]))
    assert mx.array_equal(found["head.dense.weight"], tensors["classifier.dense.weight"])


def test_a_seat_fetches_no_tensors_of_other_heads(tmp_path: Path) -> None:
    _, uses = MlxEngine().describe(write_tiny(tmp_path, "bert-bare"), ModelId("tiny/model"))
    by_name = {name: use.layer for (_, name), use in uses.items()}
    assert by_name["bert.embeddings.word_embeddings.weight"] == FIRST
    assert by_name["bert.encoder.layer.1.attention.self.key.bias"] == 1
    assert {name for name, use in by_name.items() if use == UNUSED} == {name for name in by_name if name[:4] == "cls."}


@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ({"position_embedding_type": "alibi"}, BadInput, "position_embedding_type is not implemented"),
        ({"intermediate_size": 48}, CorruptModel, "cannot be built"),
        ({"num_hidden_layers": 3}, CorruptModel, "cannot be built"),
        ({"num_attention_heads": 5}, CorruptModel, "cannot be built"),
        ({"max_position_embeddings": 512}, CorruptModel, "cannot be built"),
    ],
)
def test_a_wrong_config_is_refused(change: dict[str, Any], error: type[Exception], text: str, tmp_path: Path) -> None:
    source = write_tiny(tmp_path / "source", "bert-dense")
    write_json(source / "config.json", read_json(source / "config.json") | change)
    with pytest.raises(error, match=text):
        stored(source, tmp_path, "tiny/model")


def real(name: str, tmp_path: Path, texts: list[Any]) -> tuple[Any, Any]:
    """The model's results in one batch, and alone."""
    try:
        directory, _ = stored(name, tmp_path, name)
    except PeerLost as error:
        pytest.skip(str(error))
    embedder, tokenizer = load_embedder(directory, name, CPU), Tokenizer.from_file(str(directory / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.enable_truncation(embedder.max_tokens)
    inputs = [EmbedderInput(tuple(each.ids), each.type_ids.count(0)) for each in tokenizer.encode_batch(texts)]
    return results(embedder, inputs), np.concatenate([results(embedder, [each]) for each in inputs])


@pytest.mark.slow
def test_minilm_agrees_with_sentence_transformers(tmp_path: Path) -> None:
    texts = recorded()["texts"]
    for vectors in real(EMBEDDER, tmp_path, texts):
        assert cosines(vectors, unpacked(recorded()["vectors"], len(texts))).min() > 0.99999
        np.testing.assert_allclose(np.linalg.norm(vectors, axis=1), 1, atol=1e-5)


@pytest.mark.slow
def test_the_cross_encoder_agrees_with_sentence_transformers(tmp_path: Path) -> None:
    for logits in real(RERANKER, tmp_path, [tuple(pair) for pair in recorded()["pairs"]]):
        np.testing.assert_allclose(logits[:, 0], recorded()["logits"], atol=1e-3)
        assert np.argsort(logits[:, 0]).tolist() == np.argsort(recorded()["logits"]).tolist()
