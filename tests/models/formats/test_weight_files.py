"""Which files of a directory are the model's weights never depends on the order in which a disk lists them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.formats.runnable import model_files
from meshinfer.models.formats.weight_files import find_weight_files, weight_files_by_name
from tests.system.files_kit import symlink_or_skip
from tests.tools.tiny_model import safetensors_bytes, write_tiny_model

A, B = {"a": (4,)}, {"b": (4,)}
BOTH = A | B
FIRST, SECOND = "model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"
WHOLE = "model.safetensors"


def write(directory: Path, files: Mapping[str, tuple[Mapping[str, tuple[int, ...]], bytes]], **index: str) -> None:
    for name, (shapes, fill) in files.items():
        (directory / name).write_bytes(safetensors_bytes(shapes, fill))
    if index:
        (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": index}))


SHARDS = {FIRST: (A, b"\1"), SECOND: (B, b"\1")}


def test_all_shards_belong_to_a_model_without_an_index(tmp_path: Path) -> None:
    write(tmp_path, SHARDS)
    assert find_weight_files(tmp_path).all == (FIRST, SECOND)


def test_files_of_a_complete_index_go_before_a_leftover(tmp_path: Path) -> None:
    write(tmp_path, SHARDS | {WHOLE: (BOTH, b"\0"), "model-00001-of-00003.safetensors": (A, b"\0")}, a=FIRST, b=SECOND)
    assert find_weight_files(tmp_path).all == (FIRST, SECOND)


def test_an_index_of_other_files_is_ignored(tmp_path: Path) -> None:
    write(tmp_path, {WHOLE: (BOTH, b"\1")}, a=FIRST, b=SECOND, gone=SECOND)
    assert find_weight_files(tmp_path).all == (WHOLE,)


def test_an_index_that_names_some_shards_stands_for_all(tmp_path: Path) -> None:
    write(tmp_path, SHARDS, a=FIRST)
    assert find_weight_files(tmp_path).files == (FIRST, SECOND)


def test_tensors_may_be_in_other_shards_than_the_index_says(tmp_path: Path) -> None:
    write(tmp_path, SHARDS, a=SECOND, b=FIRST)
    assert find_weight_files(tmp_path).all == (FIRST, SECOND)


@pytest.mark.parametrize("leftover", ["model-00001-of-00003.safetensors", "model.fp16.safetensors"])
def test_names_tell_a_leftover_without_an_index(tmp_path: Path, leftover: str) -> None:
    write(tmp_path, {WHOLE: (BOTH, b"\1"), leftover: (A, b"\0")})
    assert find_weight_files(tmp_path).all == (WHOLE,)


def test_two_different_sets_of_weights_are_refused(tmp_path: Path) -> None:
    write(tmp_path, SHARDS | {WHOLE: (BOTH, b"\0")})
    with pytest.raises(BadInput, match=r"different weights .*model-0000\d-of-00002.* model\.safetensors"):
        find_weight_files(tmp_path)


def test_two_equal_sets_of_weights_are_one_model(tmp_path: Path) -> None:
    write(tmp_path, SHARDS | {WHOLE: (BOTH, b"\1")})
    assert len(find_weight_files(tmp_path).all) in (1, 2)


def test_a_tensor_in_two_shards_must_be_equal(tmp_path: Path) -> None:
    write(tmp_path, {FIRST: (A, b"\1"), SECOND: (BOTH, b"\1")}, a=FIRST, b=SECOND)
    assert find_weight_files(tmp_path).all == (FIRST, SECOND)
    write(tmp_path, {FIRST: (A, b"\2")})
    with pytest.raises(BadInput, match="different weights"):
        find_weight_files(tmp_path)


def test_a_damaged_leftover_does_no_harm(tmp_path: Path) -> None:
    write(tmp_path, SHARDS, a=FIRST, b=SECOND)
    (tmp_path / WHOLE).write_bytes(b"half")
    assert find_weight_files(tmp_path).all == (FIRST, SECOND)


def test_a_broken_link_is_named(tmp_path: Path) -> None:
    write(tmp_path, {FIRST: (A, b"\1")})
    symlink_or_skip(tmp_path / "blobs" / "gone", tmp_path / SECOND)
    with pytest.raises(CorruptModel, match=f"{SECOND} is a link to a file that does not exist"):
        find_weight_files(tmp_path)


def test_names_alone_tell_what_to_fetch() -> None:
    names = ["config.json", FIRST, SECOND, WHOLE, "consolidated.safetensors"]
    assert weight_files_by_name(names, {"a": FIRST, "b": SECOND}) == (FIRST, SECOND)
    assert weight_files_by_name(names, {"a": "model-00001-of-00009.safetensors"}) == (FIRST, SECOND, WHOLE)


def test_only_the_templates_of_a_subdirectory_belong_to_a_model(tmp_path: Path) -> None:
    directory = write_tiny_model(tmp_path / "tiny")
    before = model_files(directory)
    for name in ("additional_chat_templates/tool_use.jinja", "original/config.json", "onnx/model.safetensors"):
        (directory / name).parent.mkdir()
        (directory / name).write_text("{}")
    assert set(model_files(directory)) - set(before) == {directory / "additional_chat_templates/tool_use.jinja"}
