"""Prompts and answers have exactly the token ids and texts that transformers gives, whatever the kind of tokenizer."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

from meshinfer.text.model import TextModel
from tests.tools.text import sentencepiece_tokenizer, tiny_tokenizer

TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }} {{ eos_token }}\n{% endfor %}"
    "{{ image_token }}<think> <|im_start|>assistant"
)
NAMES = {"bos_token": "<s>", "eos_token": "<|im_end|>", "image_token": "<image>"}
CONVERSATIONS = [
    [{"role": "user", "content": text}]
    for text in ("hello the", " a  b ", "", "é😀 \u200d", "a\n\n\tb", "<b>ab</b> hello")
]
CONVERSATIONS.append(
    [
        {"role": "system", "content": "hello"},
        {"role": "user", "content": "b"},
        {"role": "assistant", "content": None, "reasoning_content": "a"},
        {"role": "user", "content": "a b"},
    ]
)


def _unigram() -> Tokenizer:
    pieces = ["<unk>", "▁", "a", "b", "e", "h", "l", "o", "t", "▁a", "▁hello", "▁the", "<", ">"]
    tokenizer = Tokenizer(models.Unigram([(piece, -float(index)) for index, piece in enumerate(pieces)], unk_id=0))
    tokenizer.normalizer = normalizers.NFKC()
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Metaspace()
    return tokenizer


def _word_pieces() -> Tokenizer:
    pieces = ["[UNK]", "a", "b", "##b", "hello", "the", "<", ">", "user", "system", "assistant"]
    words = {piece: index for index, piece in enumerate(pieces)}
    tokenizer = Tokenizer(models.WordPiece(words, unk_token="[UNK]"))
    tokenizer.normalizer = normalizers.BertNormalizer()
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.decoder = decoders.WordPiece(cleanup=False)
    return tokenizer


def _cut_for_training() -> Tokenizer:
    tokenizer = tiny_tokenizer()
    tokenizer.enable_truncation(4)
    tokenizer.enable_padding(length=64)
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 263)])
    return tokenizer


KINDS = {
    "byte level": (tiny_tokenizer, "PreTrainedTokenizerFast", "qwen3"),
    "sentencepiece": (sentencepiece_tokenizer, "PreTrainedTokenizerFast", "mistral"),
    "llama": (sentencepiece_tokenizer, "LlamaTokenizer", "llama"),
    "no class": (sentencepiece_tokenizer, None, "llama"),
    "byte level called llama": (tiny_tokenizer, "LlamaTokenizerFast", "llama"),
    "unigram": (_unigram, "PreTrainedTokenizerFast", "llama"),
    "word pieces": (_word_pieces, "PreTrainedTokenizerFast", "llama"),
    "cut for training": (_cut_for_training, "PreTrainedTokenizerFast", "llama"),
}
FLAGS = ["lstrip", "rstrip", "single_word", "normalized"]
"""Where special tokens stand, and with which flags."""
PLACES: dict[str, Callable[[], dict[str, dict[str, Any]]]] = {
    "named only": lambda: {"tokenizer_config.json": {}},
    "added_tokens_decoder": lambda: {
        "tokenizer_config.json": {
            "added_tokens_decoder": {
                "900": {"content": "<|im_start|>", "special": True, "lstrip": True},
                "901": {"content": "<think>", "special": False, "normalized": False},
                "902": {"content": "<image>", "special": False, "rstrip": True},
            }
        }
    },
    "additional_special_tokens": lambda: {
        "tokenizer_config.json": {"additional_special_tokens": ["<|im_start|>", "<think>"]}
    },
    "special_tokens_map.json": lambda: {
        "tokenizer_config.json": {},
        "special_tokens_map.json": {
            "eos_token": {"content": "<|im_start|>", "lstrip": True, "rstrip": False, "normalized": False},
            "additional_special_tokens": ["<think>"],
        },
    },
    "added_tokens.json": lambda: {"tokenizer_config.json": {}, "added_tokens.json": {"<think>": 900}},
}


def _write(directory: Path, kind: str, place: str) -> None:
    make, tokenizer_class, model_type = KINDS[kind]
    make().save(str(directory / "tokenizer.json"))
    files = {"config.json": {"model_type": model_type}, **PLACES[place]()}
    given = {"tokenizer_class": tokenizer_class} if tokenizer_class else {}
    files["tokenizer_config.json"] = {**NAMES, **given, "chat_template": TEMPLATE, **files["tokenizer_config.json"]}
    for name, content in files.items():
        (directory / name).write_text(json.dumps(content))


@pytest.mark.ci
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", KINDS)
def test_ids_and_texts_are_those_of_transformers(tmp_path: Path, kind: str, place: str):
    from transformers import AutoTokenizer

    _write(tmp_path, kind, place)
    ours, theirs = TextModel.load(tmp_path), AutoTokenizer.from_pretrained(tmp_path)
    for messages in CONVERSATIONS:
        expected = theirs.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        assert list(ours.render_chat(messages)) == expected
        detokeniser = ours.detokeniser()
        text = "".join(map(detokeniser.push, expected)) + detokeniser.flush()
        assert text == theirs.decode(expected, skip_special_tokens=True)


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("kind", ["byte level", "llama", "unigram"])
def test_flags_of_added_tokens_work_as_in_transformers(tmp_path: Path, kind: str, flag: str):
    from transformers import AutoTokenizer

    _write(tmp_path, kind, "named only")
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens([AddedToken("<think>", special=False, **{flag: True})])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    ours, theirs = TextModel.load(tmp_path), AutoTokenizer.from_pretrained(tmp_path)
    # Users may write tokens that are not special.
    for messages in [*CONVERSATIONS, [{"role": "user", "content": "ab <think>a <think> b"}]]:
        expected = theirs.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        assert list(ours.render_chat(messages)) == expected
