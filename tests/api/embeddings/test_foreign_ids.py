"""Ids of another tokenizer are recognised although a multilingual vocabulary has all of them."""

from __future__ import annotations

from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from meshinfer.api.embeddings.foreign_ids import are_foreign
from meshinfer.text.model import TextModel
from tests.api.embeddings.backend import write_text


def test_mixed_scripts_count_only_inside_words(tmp_path: Path):
    pieces = [
        "<unk>",
        "▁եւ",
        "▁gì",
        "uksen",
        "เข้าไป",
        "вел",
        "th",
        "▁Melayu",
        "ከ",
        "▁Русский",
        "▁中文",
        "▁ไทย",
        "▁",
        "a",
    ]
    tokenizer = Tokenizer(models.Unigram([(piece, -1.0) for piece in pieces], 0, False))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    model = TextModel.load(write_text(tmp_path, tokenizer))
    assert are_foreign([range(1, 9)], model), "as XLM-R reads cl100k's 'The quick brown fox …'"
    assert not are_foreign([model.encode_answer("եւ Melayu Русский 中文th ไทยth")], model)
