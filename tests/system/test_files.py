"""Atomic writes: files are complete and private, and no temporary file is left."""

from __future__ import annotations

import shutil
import stat
from pathlib import Path

import pytest

from meshinfer.system.files import sizes_below, write_atomically


def test_file_and_directory_are_readable_by_the_owner_only(tmp_path: Path) -> None:
    path = tmp_path / "home" / "file"
    assert write_atomically(path, b"one")
    assert write_atomically(path, b"two")
    assert path.read_bytes() == b"two"
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path, path.parent)] == [0o600, 0o700]
    assert list(path.parent.iterdir()) == [path]


def test_without_replace_an_existing_file_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "file"
    assert write_atomically(path, b"one", replace=False)
    assert not write_atomically(path, b"two", replace=False)
    assert path.read_bytes() == b"one"
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    (path / "in the way").mkdir(parents=True)
    with pytest.raises(OSError, match="file"):
        write_atomically(path, b"one")
    assert list(tmp_path.iterdir()) == [path]


def test_a_file_where_the_directory_should_be_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "plain").write_bytes(b"")
    with pytest.raises(FileExistsError):
        write_atomically(tmp_path / "plain" / "file", b"", replace=False)


def test_sizes_skip_files_and_directories_that_vanish(tmp_path: Path) -> None:
    for name in ("a", "b", "c"):
        (tmp_path / name).mkdir()
        for file in ("one", "two"):
            (tmp_path / name / file).write_bytes(b"12345")
    sizes = sizes_below(tmp_path)
    assert next(sizes) == 5
    for name in ("a", "b", "c"):
        shutil.rmtree(tmp_path / name)
    assert list(sizes) == []
