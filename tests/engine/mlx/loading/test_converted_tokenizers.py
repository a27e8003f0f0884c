"""Tokenizers that are built from other files give the same tokens as the original ones."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
import sentencepiece
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoTokenizer

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.mlx.loading.slow_tokenizer import build_tokenizer
from meshinfer.models.manifest import text_files
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.text.gguf.tokenizer import tokenizer_of
from meshinfer.text.model import TextModel
from tests.tools.tiny_model import describe_tiny, write_tiny_model

SENTENCES = [
    "The cat sat on the mat, and the dog sat on the log.",
    "Hello world, how are you today? I'm fine, thanks!",
    "In 2024 we counted 12345 words in 67 books.",
] * 20
SAMPLES = [
    "the cat",
    "  two  spaces\n\n\tand a tab",
    " leading, trailing ",
    "naïve – 東京 🙂",
    "In 2024: 12345!",
    "I'M",
]
NAMED = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "add_bos_token": True}


@pytest.fixture(scope="module")
def sentencepiece_model() -> bytes:
    written = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(SENTENCES), model_writer=written, model_type="bpe", vocab_size=380, byte_fallback=True,
        split_digits=True, normalization_rule_name="identity", remove_extra_whitespaces=False, hard_vocab_limit=False,
        user_defined_symbols=["<think>"], minloglevel=2,
    )  # fmt: skip
    return written.getvalue()


@pytest.fixture(scope="module")
def byte_level() -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=340, initial_alphabet=alphabet, special_tokens=["<|endoftext|>"])
    tokenizer.train_from_iterator(SENTENCES, trainer)
    return tokenizer


def write(directory: Path, files: dict[str, Any]) -> Path:
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    return directory


def vocabulary_files(tokenizer: Tokenizer) -> dict[str, Any]:
    model = json.loads(tokenizer.to_str())["model"]
    merges = [merge if isinstance(merge, str) else " ".join(merge) for merge in model["merges"]]
    return {"vocab.json": model["vocab"], "merges.txt": "\n".join(["#version: 0.2", *merges]).encode()}


@pytest.mark.parametrize("settings", [{"legacy": False}, {"legacy": True}, {"add_prefix_space": False}])
def test_tokenizer_model_is_converted(sentencepiece_model: bytes, settings: dict[str, Any], tmp_path: Path) -> None:
    files = {
        "config.json": {"model_type": "llama"},
        "tokenizer.model": sentencepiece_model,
        "tokenizer_config.json": {"tokenizer_class": "LlamaTokenizer", **NAMED, **settings},
    }
    ours, original = write(tmp_path / "ours", files), write(tmp_path / "original", files)
    build_tokenizer(ours)
    expected, found = AutoTokenizer.from_pretrained(original), TextModel.load(ours)
    for sample in [*SAMPLES, "a</s>b", "x <think> y"]:
        assert list(found.encode_text(sample)) == expected.encode(sample), sample


def test_vocabulary_and_merges_are_converted(byte_level: Tokenizer, tmp_path: Path) -> None:
    files = {"config.json": {"model_type": "gpt2", "eos_token_id": 0}, **vocabulary_files(byte_level)}
    directory = write(tmp_path / "gpt2", files)
    build_tokenizer(directory)
    found = TextModel.load(directory)
    for sample in SAMPLES:
        assert list(found.encode_text(sample)) == byte_level.encode(sample).ids, sample
    assert found.stop_token_ids == (0,)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"tokenizer.model": b"rubbish"}, "tokenizer.model is not a sentencepiece model"),
        ({"tokenizer.model": b"IQ== 0\n"}, "`tiktoken` is required"),
        ({"vocab.json": {"a": 0}}, "cannot be converted"),
        ({"merges.txt": b"a b"}, "finds no vocabulary"),
        (
            {"x.tiktoken": b"IQ== 0\n", "tokenizer_config.json": {"auto_map": {"AutoTokenizer": ["t.T", None]}}},
            r"needs its own code \(t.py\), which is not trusted",
        ),
    ],
)
def test_what_cannot_be_converted_is_refused(files: dict[str, Any], reason: str, tmp_path: Path) -> None:
    directory = write(tmp_path / "model", {"config.json": {"model_type": "llama"}, **files})
    with pytest.raises(BadInput, match=reason):
        build_tokenizer(directory)
    assert not (directory / "tokenizer.json").exists()


@pytest.mark.ci
def test_a_converted_tokenizer_is_stored_with_the_model(sentencepiece_model: bytes, tmp_path: Path) -> None:
    directory = write_tiny_model(tmp_path / "tiny")
    (directory / "tokenizer.json").unlink()
    (directory / "config.json").write_text(json.dumps({"model_type": "llama"}))
    (directory / "tokenizer.model").write_bytes(sentencepiece_model)
    store = ModelStore(tmp_path / "models")
    info = pull(str(directory), store, lambda _: None, describe=describe_tiny)
    assert {"tokenizer.json", "tokenizer.model"} <= {file.name for file in text_files(info)}, "peers get both"
    assert not (directory / "tokenizer.json").exists(), "the user's directory stays as it is"
    original = sentencepiece.SentencePieceProcessor(model_proto=sentencepiece_model)
    assert list(TextModel.load(store.path(info.card.model_id)).encode_text("the cat")) == original.encode("the cat")


# --- GGUF -----------------------------------------------------------------------------------------


def gguf_of(model: bytes) -> dict[str, Any]:
    """What llama.cpp's converter writes about a sentencepiece model."""
    original = sentencepiece.SentencePieceProcessor(model_proto=model)
    ids = range(original.get_piece_size())
    kinds = [
        2 if original.is_unknown(i)
        else 3 if original.is_control(i)
        else 6 if original.is_byte(i)
        else 4 if original.id_to_piece(i) == "<think>"
        else 1
        for i in ids
    ]  # fmt: skip
    return {
        "tokenizer.ggml.model": "llama",
        "tokenizer.ggml.tokens": [original.id_to_piece(i) for i in ids],
        "tokenizer.ggml.scores": [original.get_score(i) for i in ids],
        "tokenizer.ggml.token_type": kinds,
        "tokenizer.ggml.bos_token_id": 1,
        "tokenizer.ggml.eos_token_id": 2,
    }


def test_sentencepiece_scores_of_a_gguf_give_the_same_tokens(sentencepiece_model: bytes) -> None:
    original = sentencepiece.SentencePieceProcessor(model_proto=sentencepiece_model)
    found = tokenizer_of(gguf_of(sentencepiece_model))
    for sample in SAMPLES:
        ids = found.encode(sample).ids
        assert ids == [original.bos_id(), *original.encode(sample)], sample
        assert found.decode(ids) == sample
    without = tokenizer_of(gguf_of(sentencepiece_model) | {"tokenizer.ggml.add_bos_token": False})
    assert without.encode("the cat").ids == original.encode("the cat")


def test_llama_3_splits_numbers_into_groups_of_three(byte_level: Tokenizer) -> None:
    vocabulary = byte_level.get_vocab()
    words = [*sorted(vocabulary, key=vocabulary.__getitem__), "123", "45", "Ġzyx"]
    metadata = {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "llama-bpe",
        "tokenizer.ggml.tokens": words,
        "tokenizer.ggml.merges": [],
        "tokenizer.ggml.token_type": [3] + [1] * (len(words) - 1),
        "tokenizer.ggml.bos_token_id": 0,
    }
    # A whole word is one token, although no merge leads to it.
    assert tokenizer_of(metadata).encode("12345 zyx").tokens == ["<|endoftext|>", "123", "45", "Ġzyx"]


@pytest.mark.parametrize("missing", ["tokens", "scores"])
def test_a_gguf_without_its_vocabulary_is_corrupt(sentencepiece_model: bytes, missing: str) -> None:
    metadata = gguf_of(sentencepiece_model)
    del metadata[f"tokenizer.ggml.{missing}"]
    with pytest.raises(CorruptModel, match=missing):
        tokenizer_of(metadata)
