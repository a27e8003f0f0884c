"""The vocabularies of real models in the pinned llama.cpp's source, with the tokens that their original tokenizers give."""

from __future__ import annotations

import json
import tarfile
from dataclasses import replace
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any, cast

import pytest
from filelock import FileLock
from llguidance import LLTokenizer

from meshinfer.models.formats.filenames import GGUF_VOCABULARY
from meshinfer.models.formats.gguf import GgufHeader, GgufValueType, joined_headers, read_header
from meshinfer.text.gguf.files import write_text_files
from meshinfer.text.gguf.llama_tokenizer import LlamaTokenizer
from meshinfer.text.gguf.pre_tokenizers import PRE_TOKENIZERS
from meshinfer.text.gguf.tokenizer import is_convertible, tokenizer_of
from meshinfer.text.model import TextModel
from tests import slow_except
from tests.tools.real_templates import source_archive

VOCABULARIES = [
    "bert-bge",
    "command-r",
    "deepseek-coder",
    "deepseek-llm",
    "falcon",
    "gemma-4",
    "gpt-2",
    "llama-bpe",
    "llama-spm",
    "mpt",
    "phi-3",
    "qwen2",
    "qwen35",
    "refact",
    "starcoder",
]
SEPARATOR = "\n__ggml_vocab_test__\n"
SECRET = "0123456789abcdef"


@cache
def folder() -> Path:
    archive = source_archive()
    directory = archive.with_name("vocabularies")
    with FileLock(archive.with_name("vocabularies.lock")):
        if not (directory / "unpacked").exists():
            directory.mkdir(exist_ok=True)
            with tarfile.open(archive) as source:
                for member in source:
                    path = PurePosixPath(member.name)
                    if path.match("llama.cpp/models/ggml-vocab-*") and (file := source.extractfile(member)):
                        (directory / path.name.removeprefix("ggml-vocab-")).write_bytes(file.read())
            (directory / "unpacked").touch()
    return directory


def cases(name: str) -> list[tuple[str, list[int]]]:
    texts = (folder() / f"{name}.gguf.inp").read_bytes().decode().removesuffix(SEPARATOR).split(SEPARATOR)
    lines = (folder() / f"{name}.gguf.out").read_text(encoding="utf-8").splitlines()
    return [(text, [*map(int, line.split())]) for text, line in zip(texts, lines, strict=True)]


def changed(header: GgufHeader, **keys: Any) -> GgufHeader:
    """`header` with other values for keys of its tokenizer. None removes one."""
    new = {f"tokenizer.ggml.{key}": value for key, value in keys.items()}
    metadata = {key: value for key, value in {**header.metadata, **new}.items() if value is not None}
    return replace(
        header, metadata=metadata, value_types=dict.fromkeys(new, (GgufValueType.STRING,)) | {**header.value_types}
    )


def test_every_vocabulary_with_cases_is_listed() -> None:
    assert sorted(path.name.removesuffix(".gguf.inp") for path in folder().glob("*.inp")) == VOCABULARIES


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(VOCABULARIES, ("qwen35", "llama-spm", "deepseek-coder", "falcon")))
def test_the_conversion_gives_the_original_tokens(name: str) -> None:
    tokenizer = tokenizer_of(read_header(folder() / f"{name}.gguf").metadata)
    for text, expected in cases(name):
        assert tokenizer.encode(text, add_special_tokens=False).ids == expected, text


@pytest.mark.ci
@pytest.mark.parametrize("adds_bos", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_gemma_4_as_ollama_stores_it_gives_the_original_tokens(tmp_path: Path, adds_bos: bool) -> None:
    original = read_header(folder() / "gemma-4.gguf")
    kinds = [1 if kind == 6 else kind for kind in original.metadata["tokenizer.ggml.token_type"]]
    keys = {"model": "llama", "pre": "gemma4", "add_space_prefix": None, "add_bos_token": adds_bos}
    stored = changed(original, **keys, token_type=kinds, scores=[*map(float, range(len(kinds)))])
    write_text_files(joined_headers([stored], "gemma4"), tmp_path)
    assert (tmp_path / GGUF_VOCABULARY).exists() == adds_bos, "llama.cpp would add it anyway"
    model = TextModel.load(tmp_path)
    for text, expected in cases("gemma-4"):
        assert list(model.encode_text(text)) == [2] * adds_bos + expected, text
        assert b"".join(model.token_text(each)[1] for each in expected) == text.encode()


@pytest.mark.ci
@pytest.mark.parametrize(
    "name",
    slow_except([each for each in PRE_TOKENIZERS if each != "qwen4"], ("gpt-4o", "dbrx", "viking", "deepseek-llm")),
)
def test_each_pre_tokenizer_splits_like_llama_cpp(tmp_path: Path, name: str) -> None:
    # A vocabulary of code has tokens across digits, signs and spaces, so a wrong split shows.
    header = changed(read_header(folder() / "mpt.gguf"), pre=name, add_bos_token=None)
    write_text_files(header, tmp_path)
    theirs, ours = LlamaTokenizer(tmp_path / GGUF_VOCABULARY, (), SECRET), tokenizer_of(header.metadata)
    texts = [text for text, _ in cases("qwen2")] + [
        "HTTPServer'S x1234567/\n\nfooBar(a[0]);\r\n",
        "naïve “Ελλάδα” 12,5 €",
    ]
    for text in texts:
        assert ours.encode(text).ids == theirs.encode(text, add_special=True), text


@pytest.mark.parametrize("name", ["qwen36", "default", None])
def test_an_unknown_pre_tokenizer_is_not_converted(name: str | None) -> None:
    assert not is_convertible({"tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": name})


@pytest.mark.ci
@pytest.mark.parametrize("form", ["gguf", "saved as Qwen3.5's"])
def test_qwen_4_gives_the_tokens_of_tiktoken(tmp_path: Path, form: str) -> None:
    """Qwen 4's own tokenizer is tiktoken with Qwen3.5's pattern. Its vocabulary is not in llama.cpp's source."""
    from transformers.convert_slow_tokenizer import bytes_to_unicode
    from transformers.models.qwen3_5.tokenization_qwen3_5 import PRETOKENIZE_REGEX

    original = read_header(folder() / "mpt.gguf")
    byte_of = {letter: byte for byte, letter in bytes_to_unicode().items()}
    tokens, kinds = (original.metadata[f"tokenizer.ggml.{key}"] for key in ("tokens", "token_type"))
    tokens = [text for text, kind in zip(tokens, kinds, strict=True) if kind == 1]
    tokens += ["Ġmeshinfer", "Ġzqxzq"]  # no merge gives these
    ranks = {bytes(map(byte_of.__getitem__, text)): index for index, text in enumerate(tokens)}
    special = {"<|im_end|>": len(tokens), "<|endoftext|>": len(tokens) + 1}
    words = {"tokens": [*tokens, *special], "token_type": [1] * len(tokens) + [3, 3], "eos_token_id": len(tokens)}
    write_text_files(changed(original, pre="qwen4" if form == "gguf" else "qwen35", **words), tmp_path)
    if form != "gguf":
        (tmp_path / GGUF_VOCABULARY).unlink()
        (tmp_path / "config.json").write_text(json.dumps({"model_type": "qwen4_moe"}), encoding="utf-8")
    model = TextModel.load(tmp_path)
    reference = cast("Any", LLTokenizer).from_tiktoken(
        encoder=ranks, special_tokens=special, pattern=PRETOKENIZE_REGEX, eos_token=len(tokens)
    )
    for text in ("a meshinfer zqxzq meshinfers", *(text for text, _ in cases("qwen35"))):
        assert list(model.encode_answer(text)) == reference.tokenize_str(text), text
    assert form != "gguf" or model.stop_token_ids == tuple(special.values())
