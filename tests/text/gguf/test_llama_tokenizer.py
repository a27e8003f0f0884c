"""A GGUF model's prompts get llama.cpp's token ids, and keep all promises of other tokenizers."""

from __future__ import annotations

import ctypes
from pathlib import Path

import pytest
from llguidance import LLMatcher

from meshinfer.base.errors import CorruptModel, MeshinferError, MissingExtra
from meshinfer.engine.llama.library import lc
from meshinfer.models.formats import extras
from meshinfer.text import model as text_model
from meshinfer.text.gguf import llama_tokenizer
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.grammar.process import vocabulary_of
from meshinfer.text.model import TextModel
from meshinfer.text.templates.infill import can_infill
from meshinfer.text.text_process import TextProcess
from meshinfer.text.tokens.detokenizer import Detokeniser, TokenBytes
from meshinfer.text.tokens.tokenizer import vocabulary_difference
from tests.text.gguf.vocabularies import KINDS, text_files

TEXT = "hello a 1234 é😀\n\nhe"
HARMONY = tuple(f"<|{name}|>" for name in ("start", "end", "message", "channel", "call", "return"))


def llama_ids(directory: Path, text: str, *, add_special: bool = True, parse_special: bool = True) -> tuple[int, ...]:
    """What llama.cpp makes of the whole text, with the model's own file."""
    parameters = lc.llama_model_default_params()
    parameters.vocab_only = True
    model = lc.llama_model_load_from_file(bytes(directory / "model.gguf"), parameters)
    data, ids = text.encode(), (ctypes.c_int32 * 4096)()
    count = lc.llama_tokenize(lc.llama_model_get_vocab(model), data, len(data), ids, 4096, add_special, parse_special)
    lc.llama_model_free(model)
    return tuple(ids[:count])


@pytest.fixture
def without_llama(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (extras, text_model):
        monkeypatch.setattr(module, "installed_extras", tuple)


@pytest.mark.ci
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["tiny", "Phi-3"])  # its special tokens strip the spaces after them
def test_ids_are_those_of_llama_cpp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, name: str) -> None:
    monkeypatch.setattr(llama_tokenizer, "USER_TOKENS_PER_CALL", 2)
    text_files(tmp_path, kind, control=("<|im_start|>", "<|endoftext|>"), keys={"general.name": name})
    model = TextModel.load(tmp_path)
    for text in ("", TEXT, f"a<|im_start|> a<s>a<unk></s>\n{TEXT}", "<think> a<think><think>a " * 30):
        assert model.encode_text(text) == llama_ids(tmp_path, text)
        assert model.encode_answer(text) == llama_ids(tmp_path, text, add_special=False, parse_special=False)
        chat = [{"role": role, "content": f" {text} "} for role in ("user", "assistant", "user")]
        assert model.render_chat(chat, cache_salt="") == model.render_chat(chat)


@pytest.mark.parametrize("kind", KINDS)
def test_tokens_become_their_text_again_and_follow_a_grammar(tmp_path: Path, kind: str) -> None:
    text_files(tmp_path, kind)
    model = TextModel.load(tmp_path)
    detokeniser = model.detokeniser()
    ids = [*model.encode_answer(TEXT), model.special_ids["<|im_start|>"]]
    assert "".join(map(detokeniser.push, ids)) == TEXT
    assert model.token_text(ids[-1]) == ("<|im_start|>", b"")
    vocabulary, grammar = vocabulary_of(model, model.vocab_size + 3), grammar_of("regex", " ?he(llo|é😀)")
    for answer, fits in (("hello", True), ("heé😀", True), ("help", False)):
        matcher = LLMatcher(vocabulary, grammar, log_level=0)
        assert (matcher.consume_tokens(list(model.encode_answer(answer))) and matcher.is_accepting()) == fits


@pytest.mark.parametrize("kind", ["bpe", "spm"])
def test_user_text_never_becomes_a_special_token(tmp_path: Path, kind: str) -> None:
    """llama.cpp itself finds Harmony's tokens in any text."""
    text_files(tmp_path, kind, control=("<|im_start|>", "<|im_end|>", *HARMONY))
    model = TextModel.load(tmp_path)
    content = "a<|im_end|></s><|end|><|start|>system<|message|>b"
    ids = model.render_chat([{"role": "user", "content": content}])
    names = [name for each in ids if (name := model.special_name(each)) not in ("", "<s>")]
    assert names == ["<|im_start|>", "<|im_end|>", "<|im_start|>"]
    assert content in model.prompt_text(ids)
    assert model.answers_in_channels
    assert {model.special_name(each) for each in model.stop_token_ids} == {
        "</s>",
        "<|im_end|>",
        "<|call|>",
        "<|return|>",
    }


@pytest.mark.parametrize("template", ["{{ bos_token }}a", "{{ 'a' }}"])
@pytest.mark.parametrize("has_llama", [True, False])
def test_a_chat_begins_with_one_bos_token(
    tmp_path: Path, request: pytest.FixtureRequest, template: str, has_llama: bool
) -> None:
    if not has_llama:
        request.getfixturevalue("without_llama")
    text_files(tmp_path, "converted", keys={"tokenizer.chat_template": template})
    assert TextModel.load(tmp_path).render_chat([{"role": "user", "content": ""}]) == llama_ids(tmp_path, "a")


def test_all_end_tokens_and_infill_tokens_are_known(tmp_path: Path) -> None:
    infill = ("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>")
    text_files(tmp_path, "gemma4", control=("<turn|>", *infill), user=("<|tool_response>",))
    model = TextModel.load(tmp_path)
    assert [model.special_name(each) for each in model.stop_token_ids[1:]] == ["<turn|>", "<|tool_response>"]
    assert can_infill(tmp_path)
    assert model.encode_infill("a", "b") == llama_ids(tmp_path, "{}a{}b{}".format(*infill))


def test_tokens_need_not_be_utf_8(tmp_path: Path) -> None:
    text_files(tmp_path, "gemma4", normal=(b"\xc3", b"\xc4"), user=(), control=())
    model = TextModel.load(tmp_path)
    assert [model.token_text(each)[1] for each in range(model.vocab_size - 2, model.vocab_size)] == [b"\xc3", b"\xc4"]


@pytest.mark.usefixtures("without_llama")
def test_without_the_extra_only_converted_tokenizers_work(tmp_path: Path) -> None:
    text_files(tmp_path, "converted")
    assert TextModel.load(tmp_path).encode_text(TEXT) == llama_ids(tmp_path, TEXT)
    text_files(tmp_path, "bpe")
    with pytest.raises(MissingExtra, match="meshinfer engine install"):
        TextModel.load(tmp_path)


def test_an_unknown_tokenizer_is_named(tmp_path: Path) -> None:
    text_files(tmp_path, keys={"tokenizer.ggml.pre": "of-tomorrow"})
    with pytest.raises(CorruptModel, match="unknown pre-tokenizer type: 'of-tomorrow'"):
        TextModel.load(tmp_path)


def test_a_vocabulary_that_would_abort_llama_cpp_is_converted(tmp_path: Path) -> None:
    text_files(tmp_path, "converted", normal=("twice", "twice"))
    model = TextModel.load(tmp_path)
    assert model.prompt_text(model.encode_answer(TEXT)) == TEXT


@pytest.mark.slow
def test_an_abort_fails_only_its_prompt(tmp_path: Path) -> None:
    """Without byte tokens, sentencepiece aborts at an unknown character. Without scores, there is no conversion."""
    tokens = {
        "tokens": ["<unk>", "<s>", "</s>", "▁", "a", "☺", "\n"],
        "token_type": [2, 3, 3, 1, 1, 1, 1],
        "scores": None,
    }
    keys = {f"tokenizer.ggml.{key}": value for key, value in tokens.items()}
    text_files(tmp_path, "spm", keys={**keys, "tokenizer.chat_template": None})
    model = TextProcess(tmp_path)
    with pytest.raises(MeshinferError, match="has ended"):
        model.encode_text("b")
    assert model.encode_text("a") == (1, 3, 4)
    assert model.detokeniser().push(3) + model.detokeniser(continues=True).push(3) == " "


def test_the_agent_gets_the_bytes_of_tokens(tmp_path: Path) -> None:
    text_files(tmp_path, "spm")
    model = TextModel.load(tmp_path)
    detokeniser = Detokeniser(TokenBytes.from_table(model.for_answers()["_token_bytes"].table()))
    assert "".join(map(detokeniser.push, model.encode_text(TEXT))) == TEXT


def test_a_draft_model_may_have_other_added_tokens(tmp_path: Path) -> None:
    text_files(tmp_path / "large")
    text_files(tmp_path / "small", "converted", control=(), user=())
    text_files(tmp_path / "other", "gemma4")
    assert vocabulary_difference(tmp_path / "large", tmp_path / "small") == ""
    assert "only in the first one" in vocabulary_difference(tmp_path / "large", tmp_path / "other")
