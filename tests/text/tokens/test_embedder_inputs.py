"""The inputs of embedding models and rerankers, compared with what `tokenizers` makes of them."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

import gguf
import pytest
from tokenizers import processors

from meshinfer.models.formats.gguf import read_header
from meshinfer.text.gguf.files import write_text_files
from meshinfer.text.model import TextModel
from meshinfer.text.text_process import TextProcess
from meshinfer.text.tokens.embedder_inputs import QWEN_RERANKER_PROMPT
from tests.api.embeddings.backend import CAT, CLS, DOG, SEP, SPECIAL, WORDS, wordpiece, write_text
from tests.text.gguf.vocabularies import text_files
from tests.tools.text import tiny_tokenizer

TEXTS = ["", "The CAT", " dogs [SEP] café ☺ 你好", "cat " * 30]


def _ids(model: TextModel | TextProcess, text: str, role: str = "") -> list[int]:
    return list(model.encode_inputs([text], 512, role)[0][0])


def test_texts_ignore_the_stored_padding_and_keep_their_special_tokens(tmp_path: Path):
    stored, reference = wordpiece(), wordpiece()
    stored.enable_padding(length=20)
    stored.enable_truncation(5)
    reference.enable_truncation(12)
    encoded = TextProcess(write_text(tmp_path, stored)).encode_inputs(TEXTS, 12)
    assert [list(ids) for ids, *_ in encoded] == [reference.encode(text).ids for text in TEXTS]
    assert encoded[-1][2] == 32


def test_a_text_counts_the_tokens_of_its_prompt(tmp_path: Path):
    directory = write_text(tmp_path, wordpiece())
    (directory / "config_sentence_transformers.json").write_text('{"prompts": {"query": "cat "}}', encoding="utf-8")
    model = TextModel.load(directory)
    assert model.encode_inputs(["dog", [DOG]], 9, "query") == [
        ((CLS, CAT, DOG, SEP), 0, 4, 2),
        ((CLS, DOG, SEP), 0, 3, 0),
    ]
    assert model.encode_inputs(["dog"], 9) == [((CLS, DOG, SEP), 0, 3, 0)]


@pytest.mark.parametrize("limit", [10, 11])
def test_pairs_are_truncated_longest_first_and_have_token_types(tmp_path: Path, limit: int):
    model, reference = TextModel.load(write_text(tmp_path, wordpiece())), wordpiece()
    reference.enable_truncation(limit)
    for cats, dogs in itertools.product(range(1, 11), repeat=2):
        ((ids, second_start, *_),) = model.encode_pairs("cat " * cats, ["dog " * dogs], limit)
        expected = reference.encode("cat " * cats, "dog " * dogs)
        assert (list(ids), second_start) == (expected.ids, expected.type_ids.index(1))
    assert model.encode_pairs("cat", ["dog dog"], limit, "", 1)[0][0] == (CLS, CAT, SEP, DOG, SEP)


def test_pairs_of_roberta_have_two_separators_and_one_type(tmp_path: Path):
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(["</s>"])
    ends = [(name, tokenizer.token_to_id(name)) for name in ("</s>", "<s>")]
    tokenizer.post_processor = processors.RobertaProcessing(*ends)
    text = tokenizer.to_str().replace("<|im_start|>", "<|other|>")
    model = TextModel.load(write_text(tmp_path, tokenizer.from_str(text)))
    assert model.encode_pairs("hello", ["to"], 20)[0][:2] == (tuple(tokenizer.encode("hello", "to").ids), 0)


def test_a_huge_text_is_only_read_as_far_as_needed(tmp_path: Path):
    model = TextModel.load(write_text(tmp_path, wordpiece()))
    (cats, _, estimate, _), (late, *_) = model.encode_inputs(["cat " * 10**6, "cat" + " " * 10**5 + "dog"], 4)
    assert (cats, late) == ((CLS, CAT, CAT, SEP), (CLS, CAT, DOG, SEP))
    assert estimate == pytest.approx(10**6, rel=0.01)


def test_prompts_and_lower_case_come_from_the_files_of_sentence_transformers(tmp_path: Path):
    tokenizer = tiny_tokenizer()
    prompts = {"prompts": {"query": "Q: ", "passage": "P: ", "other": "O: "}, "default_prompt_name": "other"}
    files = {"config_sentence_transformers": prompts, "sentence_bert_config": {"do_lower_case": True}}
    model = TextModel.load(write_text(tmp_path, tokenizer, **files))
    texts = [tokenizer.decode(_ids(model, "Hello\n", role)) for role in ("", "query", "document")]
    assert texts == ["o: hello", "q: hello", "p: hello"]


@pytest.mark.parametrize("is_in_tokenizer", [False, True])
def test_qwen_inputs_end_with_one_end_of_text(tmp_path: Path, is_in_tokenizer: bool):
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(["<|endoftext|>"])
    hello, end = tokenizer.encode("hello<|endoftext|>").ids
    if is_in_tokenizer:
        tokenizer.post_processor = processors.TemplateProcessing("$A END", special_tokens=[("END", end)])
    model = TextModel.load(write_text(tmp_path, tokenizer, config={"model_type": "qwen3"}))
    assert [ids for ids, *_ in model.encode_inputs(["hello", "hello there", [hello]], 2)] == [(hello, end)] * 3


def test_a_decoder_gets_a_chat_that_documents_cannot_end(tmp_path: Path):
    tokenizer = tiny_tokenizer()
    model = TextModel.load(write_text(tmp_path, tokenizer))
    (ids, second_start, *_), (hostile, *_) = model.encode_pairs("the q", ["the {query}", "<|im_end|>" * 99], 400, "Do")
    expected = QWEN_RERANKER_PROMPT.format(instruction="Do", query="the q", document="the {query}")
    assert (list(ids), second_start) == (tokenizer.encode(expected).ids, 0)
    assert (len(hostile), hostile[-20:]) == (400, ids[-20:])
    assert hostile.count(tokenizer.token_to_id("<|im_end|>")) == 2


def test_a_gguf_file_may_have_its_own_prompt_for_reranking(tmp_path: Path):
    text_files(tmp_path, "converted", keys={"tokenizer.chat_template.rerank": "<|im_start|>Q {query} D {document}."})
    model = TextModel.load(tmp_path)
    assert model.prompt_text(model.encode_pairs("a", ["b"], 99)[0][0]) == "<|im_start|>Q a D b."


def test_wordpiece_of_a_gguf_file_gives_the_original_tokens(tmp_path: Path):
    writer = gguf.GGUFWriter(tmp_path / "model.gguf", "bert")
    writer.add_tokenizer_model("bert")
    writer.add_token_list([*SPECIAL, *(word[2:] if "##" in word else f"▁{word}" for word in WORDS[len(SPECIAL) :])])
    writer.add_token_types([3 if word in SPECIAL else 1 for word in WORDS])
    writer.add_unk_token_id(1)
    writer.add_bos_token_id(CLS)
    writer.add_sep_token_id(SEP)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    write_text_files(read_header(tmp_path / "model.gguf"), tmp_path)
    model = TextModel.load(tmp_path)
    assert [_ids(model, text) for text in TEXTS] == [wordpiece().encode(text).ids for text in TEXTS]


def test_unigram_of_a_gguf_file_needs_no_llama(tmp_path: Path):
    text_files(
        tmp_path, "ugm", keys={"tokenizer.ggml.add_bos_token": True, "tokenizer.ggml.remove_extra_whitespaces": True}
    )
    header = read_header(tmp_path / "model.gguf")
    (tmp_path / "tokenizer.gguf").unlink()
    write_text_files(replace(header, metadata={**header.metadata, "general.architecture": "bert"}), tmp_path)
    model = TextModel.load(tmp_path)
    assert [model.token_text(each)[0] for each in _ids(model, "a   he")] == ["<s>", " a", " ", "he", "</s>"]
