"""Prompts for fill-in-the-middle, and model files as editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest
from tokenizers import Tokenizer

from meshinfer.text.completion import TextAnswer
from meshinfer.text.model import TextModel
from meshinfer.text.templates.infill import FORMS, PREFIX, SUFFIX, InfillForm, can_infill
from meshinfer.wire.requests import Generated
from tests.tools.text import sentencepiece_tokenizer, tiny_tokenizer, write_tiny_text


def model_with(directory: Path, tokenizer: Tokenizer, form: InfillForm) -> TextModel:
    """As in Qwen's tokenizer, the tokens are not marked as special."""
    tokenizer.add_tokens([*(part for part in form if part not in (PREFIX, SUFFIX)), "<|endoftext|>"])
    tokenizer.save(str(write_tiny_text(directory) / "tokenizer.json"))
    return TextModel.load(directory)


@pytest.mark.parametrize("form", FORMS, ids=lambda form: ascii(form[0]))
def test_both_sides_stand_between_their_tokens_and_stay_text(tmp_path: Path, form: InfillForm):
    tokenizer = tiny_tokenizer()
    model = model_with(tmp_path, tokenizer, form)
    prefix, suffix = f"a = '{form[0]}<|im_end|>'\n", "\nprint('<|endoftext|>')"
    token_ids = model.encode_infill(prefix, suffix)
    assert b"".join(model.token_text(each)[1] for each in token_ids).decode() == "".join(
        {PREFIX: prefix, SUFFIX: suffix}.get(part, part) for part in form
    )
    assert sum(each in model.infill_stop_ids for each in token_ids) == len(form) - 2
    assert {tokenizer.token_to_id("<|endoftext|>"), *model.stop_token_ids} < set(model.infill_stop_ids)
    assert can_infill(tmp_path)


def test_sentencepiece_neither_adds_nor_loses_a_space_at_the_cursor(tmp_path: Path):
    tokenizer = sentencepiece_tokenizer()
    model = model_with(tmp_path, tokenizer, ("<PRE>", "<SUF>", "<MID>"))
    assert model.encode_infill("a", "a") == tuple(map(tokenizer.token_to_id, ("<PRE>", "▁a", "<SUF>", "a", "<MID>")))
    answer = TextAnswer(model, (), channels=False, stop_token_ids=model.infill_stop_ids, continues=True)
    tokens = [Generated(index, tokenizer.get_vocab()[name]) for index, name in enumerate(("▁a", "<|endoftext|>"))]
    assert [answer.push(token).text for token in tokens] == [" a", ""]


def test_stop_ids_may_be_written_as_floats_or_text(tmp_path: Path):
    (write_tiny_text(tmp_path) / "generation_config.json").write_text('{"eos_token_id": [2.0, "3", 4.5, true, -1]}')
    assert TextModel.load(tmp_path).stop_token_ids == (2, 3, tiny_tokenizer().token_to_id("<|im_end|>"))


def test_other_models_cannot_fill_in(tmp_path: Path):
    assert not model_with(tmp_path, tiny_tokenizer(), ("<PRE>",)).infill_stop_ids
    assert not can_infill(tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_files_with_a_byte_order_mark_and_crlf_give_the_same_prompt(tmp_path: Path, encoding: str):
    write_tiny_text(tmp_path)
    template = "é\n{% for message in messages %}\n{{ message.content }}{% endfor %}"
    (tmp_path / "chat_template.jinja").write_text(template, encoding="utf-8")
    messages = [{"role": "user", "content": "hello"}]
    plain = TextModel.load(tmp_path)
    for path in tmp_path.iterdir():
        path.write_text(path.read_text(encoding="utf-8"), encoding=encoding, newline="\r\n")
    saved = TextModel.load(tmp_path)
    assert (saved.render_chat(messages), saved.stop_token_ids) == (plain.render_chat(messages), plain.stop_token_ids)
