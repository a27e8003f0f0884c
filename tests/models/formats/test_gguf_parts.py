"""A split GGUF model is taken whole, whichever of its parts is named."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.gguf import gguf_parts, name_of_whole


def test_any_part_stands_for_all(tmp_path: Path) -> None:
    parts = tuple(tmp_path / f"small-0000{number}-of-00003.gguf" for number in (1, 2, 3))
    for path in (*parts, tmp_path / "small-00001-of-00002.gguf", tmp_path / "other.gguf"):
        path.touch()
    assert {gguf_parts(part) for part in parts} == {parts}
    assert {name_of_whole(part) for part in parts} == {"small"}
    assert gguf_parts(tmp_path / "other.gguf") == (tmp_path / "other.gguf",)


def test_a_missing_part_is_named(tmp_path: Path) -> None:
    (tmp_path / "small-00002-of-00002.gguf").touch()
    with pytest.raises(CorruptModel, match=r"one of 2 parts, and .*small-00001-of-00002\.gguf is missing"):
        gguf_parts(tmp_path / "small-00002-of-00002.gguf")
