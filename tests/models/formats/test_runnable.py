"""Invalid models are recognised from file names and headers, and the error names the problem."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from gguf import GGUFWriter
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.gguf_model import derive_files
from meshinfer.models.formats.runnable import check_model, is_supported
from meshinfer.models.formats.safetensors import read_tensor_headers
from tests.tools.tiny_model import SHAPES, safetensors_bytes, write_tiny_model

WHOLE = safetensors_bytes()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return write_tiny_model(tmp_path / "tiny")


def written(tmp_path: Path, data: bytes) -> Path:
    path = tmp_path / "model.safetensors"
    path.write_bytes(data)
    return path


def with_header(header: object, data: bytes = b"") -> bytes:
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


def test_a_valid_file_gives_its_tensors(tmp_path: Path) -> None:
    tensors = read_tensor_headers(written(tmp_path, WHOLE))
    assert {tensor.name: tensor.shape for tensor in tensors} == SHAPES


@given(st.integers(0, len(WHOLE) - 1))
def test_a_truncated_file_is_corrupt(tmp_path_factory: pytest.TempPathFactory, length: int) -> None:
    path = written(tmp_path_factory.getbasetemp(), WHOLE[:length])
    with pytest.raises(CorruptModel, match=r"model\.safetensors"):
        read_tensor_headers(path)


@given(st.binary(max_size=200))
def test_garbage_is_corrupt(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    path = written(tmp_path_factory.getbasetemp(), data)
    with pytest.raises(CorruptModel):
        read_tensor_headers(path)


@pytest.mark.parametrize(
    "data",
    [
        WHOLE + b"\0",
        with_header([]),
        with_header({"a": 1}),
        with_header({"a": {"dtype": "F32", "shape": [1], "data_offsets": [0]}}),
        with_header({"a": {"dtype": "F99", "shape": [1], "data_offsets": [0, 4]}}, b"1234"),
        with_header({"a": {"dtype": "F64", "shape": [1], "data_offsets": [0, 8]}}, b"12345678"),
        with_header({"a": {"dtype": "U8", "shape": [1] * 33, "data_offsets": [0, 1]}}, b"1"),
        with_header({"a": {"dtype": "U8", "shape": [1], "data_offsets": [False, True]}}, b"1"),
        with_header({"a": {"dtype": "F32", "shape": [-1], "data_offsets": [0, 4]}}, b"1234"),
        with_header({"a": {"dtype": "F32", "shape": [True], "data_offsets": [0, 4]}}, b"1234"),
        with_header({"a": {"dtype": "F32", "shape": [2], "data_offsets": [0, 4]}}, b"1234"),
        with_header({"a": {"dtype": "F32", "shape": [1], "data_offsets": [4, 8]}}, b"12345678"),
        with_header({n: {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]} for n in "ab"}, b"1234"),
        (8).to_bytes(8, "little") + b"[" * 8,
        (2**63).to_bytes(8, "little"),
    ],
    ids=range(15),
)
def test_invalid_headers_are_corrupt(tmp_path: Path, data: bytes) -> None:
    with pytest.raises(CorruptModel):
        read_tensor_headers(written(tmp_path, data))


def test_a_valid_directory_is_accepted(directory: Path) -> None:
    check_model(directory)


def test_pickled_weights_are_refused_by_name(directory: Path) -> None:
    (directory / "model.safetensors").rename(directory / "pytorch_model.bin")
    with pytest.raises(BadInput, match=r"pytorch_model\.bin.*can run code"):
        check_model(directory)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"model_type": "martian", "auto_map": {"AutoModel": "m.M"}}, "auto_map"),
        ({"model_type": "martian"}, "(?si)does not implement.*update meshinfer, or try its GGUF form"),
        ({"model_type": "small_thinker"}, "its GGUF form, which llama.cpp runs"),
        ({"model_type": "llama", "model_file": "mine.py"}, "mine.py"),
        ({"model_type": "../utils"}, "does not implement"),
        ({"model_type": ["llama"]}, "names no model_type"),
        ({}, "names no model_type"),
    ],
)
def test_a_model_that_needs_its_own_code_is_refused(directory: Path, config: dict[str, object], message: str) -> None:
    (directory / "config.json").write_text(json.dumps(config))
    with pytest.raises(BadInput, match=message):
        check_model(directory)


def test_a_model_type_that_mlx_lm_knows_needs_no_remote_code(directory: Path) -> None:
    (directory / "config.json").write_text(json.dumps({"model_type": "llama", "auto_map": {"AutoModel": "m.M"}}))
    check_model(directory)


def test_model_types_are_looked_up_without_importing_the_engine() -> None:
    assert is_supported("llama")
    assert is_supported("qwen3")
    assert is_supported("mistral"), "by mlx-lm's table of types that another one's code serves"
    assert is_supported("lfm2-vl"), "a name that is no identifier"
    assert not is_supported("martian")
    assert not is_supported("cache"), "a file of mlx-lm's, but no architecture"


@pytest.mark.parametrize("name", ["config.json", "tokenizer.json", "model.safetensors"])
def test_a_missing_file_is_named(directory: Path, name: str) -> None:
    (directory / name).unlink()
    with pytest.raises(BadInput, match=name.partition(".")[0]):
        check_model(directory)


@pytest.mark.parametrize("text", ["", "{", "[]", "\xff", "[" * 100_000])
def test_a_broken_config_is_corrupt(directory: Path, text: str) -> None:
    (directory / "config.json").write_text(text, encoding="latin-1")
    with pytest.raises(CorruptModel, match=r"config\.json"):
        check_model(directory)


def test_a_missing_shard_is_corrupt(directory: Path) -> None:
    shutil.copy(directory / "model.safetensors", directory / "model-00001-of-00002.safetensors")
    index = {"weight_map": {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(CorruptModel, match="model-00002-of-00002"):
        check_model(directory)


def test_an_index_of_another_version_does_no_harm(directory: Path) -> None:
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"a": "model.safetensors"}}))
    check_model(directory)


@pytest.mark.parametrize(("architecture", "remedy"), [("llama9", "update meshinfer"), ("t5", "choose another model")])
def test_only_a_new_gguf_architecture_suggests_an_update(tmp_path: Path, architecture: str, remedy: str) -> None:
    writer = GGUFWriter(tmp_path / "model.gguf", architecture)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    with pytest.raises(BadInput) as refused:
        derive_files([tmp_path / "model.gguf"], tmp_path)
    assert refused.value.do.startswith(remedy)
