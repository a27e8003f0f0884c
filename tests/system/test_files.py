"""Atomic writes, offsets, locks, holes and links behave alike on all systems; Windows waits for open files."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import shutil
import stat
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from meshinfer.base.units import MIB
from meshinfer.system import files
from meshinfer.system.files import sizes_below, write_atomically
from meshinfer.system.privacy import private_temporary
from tests.system.files_kit import held_briefly, held_for_good

EVERY_BYTE = b"\r\n" + bytes(range(256))
"""Text mode would change line feeds, and end at byte 26."""


def test_state_that_is_missing_unreadable_or_damaged_is_none(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    assert files.read_state(path, list[str]) is None
    assert files.read_state(tmp_path, list[str]) is None
    for damaged in (b"", b'["a', b"[1]", b'["\xff"]'):
        path.write_bytes(damaged)
        assert files.read_state(path, list[str]) is None
    path.write_bytes(b'["a"]')
    assert files.read_state(path, list[str]) == ["a"]


def test_only_damaged_state_gets_the_fallback(tmp_path: Path) -> None:
    path = tmp_path / "state"

    def read() -> list[str] | None:
        return files.read_state(path, list[str], is_msgpack=True, on_damage=lambda _: ["fallback"])

    assert read() is None
    path.write_bytes(b"\x91\xa1a")
    assert read() == ["a"]
    path.write_bytes(b"\x91\xa1")
    assert read() == ["fallback"]


@pytest.mark.posix("modes; test_privacy.py has the access control lists")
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


def test_a_reader_never_sees_a_file_that_is_half_replaced(tmp_path: Path) -> None:
    path, versions = tmp_path / "file", (b"a" * 5000, b"b" * 3000)
    write_atomically(path, versions[0])
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(lambda: [write_atomically(path, versions[turn % 2]) for turn in range(10)])
        while not writing.done():
            assert files.read_file(path) in versions
            threading.Event().wait(0.002)
        assert all(writing.result())


def test_threads_share_a_descriptor_and_bytes_stay_as_they_are(tmp_path: Path) -> None:
    path, length, count = tmp_path / "file", len(EVERY_BYTE) + 1, 200
    path.touch()
    descriptor = files.open_descriptor(path, writable=True)

    def write_and_read(number: int) -> bytes:
        files.write_at(descriptor, number * length, memoryview(bytes([number]) + EVERY_BYTE))
        return files.read_at(descriptor, number * length, length)

    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(write_and_read, range(count)))
    assert found == [bytes([number]) + EVERY_BYTE for number in range(count)]
    assert files.read_at(descriptor, count * length - 1, 10) == b"\xff"
    assert not files.read_into_at(descriptor, count * length + 1, memoryview(bytearray(1)))
    os.close(descriptor)
    assert path.read_bytes() == files.read_file(path) == b"".join(found)


def test_a_lock_excludes_other_lockers_but_no_reader(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"0")
    one, other = (files.open_descriptor(path, writable=True) for _ in range(2))

    def read_locked() -> bytes:
        with files.locked(other):
            return files.read_at(other, 0, 1)

    with ThreadPoolExecutor() as pool:
        with files.locked(one):
            waiting = pool.submit(read_locked)
            with suppress(TimeoutError):
                waiting.result(0.05)
            assert path.read_bytes() == b"0"
            files.write_at(one, 0, memoryview(b"1"))
        assert waiting.result() == b"1"
    os.close(one)
    os.close(other)


def test_a_hole_takes_no_space_also_beyond_4_gib(tmp_path: Path) -> None:
    path, size = tmp_path / "file", 4100 * MIB
    files.resize(path, size)
    descriptor = files.open_descriptor(path, writable=True)
    files.write_at(descriptor, size - 2 * MIB, memoryview(os.urandom(MIB - 1) + b"x"))
    assert files.read_at(descriptor, size - MIB - 1, 2) == b"x\0"
    os.close(descriptor)
    files.sync(path)
    assert path.stat().st_size == size
    assert MIB <= files.allocated_bytes(path) < 40 * MIB
    files.resize(path, 3)
    assert path.read_bytes() == bytes(3)


def test_a_mapped_file_can_be_given_its_size_again_and_filled(tmp_path: Path) -> None:
    path = tmp_path / "file"
    files.resize(path, MIB)
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        files.resize(path, MIB)
        descriptor = files.open_descriptor(path, writable=True)
        files.write_at(descriptor, 5, memoryview(b"layer"))
        os.close(descriptor)
        files.sync(path)
        assert mapped[5:10] == b"layer"


def test_read_only_files_are_synced_replaced_and_deleted(tmp_path: Path) -> None:
    directory = tmp_path / "directory"
    directory.mkdir()
    for name in "abcd":
        (directory / name).write_bytes(name.encode())
        (directory / name).chmod(stat.S_IREAD)
    files.sync(directory / "a")
    files.move(directory / "a", directory / "b")
    for _ in range(2):
        files.remove(directory / "c")
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {"b": b"a", "d": b"d"}
    for _ in range(2):
        files.remove_tree(directory)
    assert list(tmp_path.iterdir()) == []


def test_a_directory_replaces_only_an_empty_one(tmp_path: Path) -> None:
    for name in ("new/inner", "empty", "full/kept"):
        (tmp_path / name).mkdir(parents=True)
    with pytest.raises(OSError, match="full"):
        files.move(tmp_path / "new", tmp_path / "full")
    files.move(tmp_path / "new", tmp_path / "empty")
    assert sorted(path.relative_to(tmp_path).as_posix() for path in tmp_path.glob("*/*")) == [
        "empty/inner",
        "full/kept",
    ]


@pytest.mark.parametrize("refused", [(), ("symlink",), ("symlink", "link")])
def test_an_alias_needs_no_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: tuple[str, ...]) -> None:
    for name in refused:
        monkeypatch.setattr(files, name, lambda _source, _target: False)
    file = tmp_path / "source" / "file"
    write_atomically(file, EVERY_BYTE)
    with files.temporary_directory(parent=tmp_path) as temporary:
        files.alias(file.parent, temporary / "alias")
        assert (temporary / "alias" / "file").read_bytes() == EVERY_BYTE
        assert (temporary / "alias" / "file").samefile(file) == ("link" not in refused)
    assert list(tmp_path.iterdir()) == [file.parent]
    assert file.read_bytes() == EVERY_BYTE


HOLDER = """import sys
from meshinfer.system.files import temporary_directory
with temporary_directory("meshinfer-speed-") as directory:
    (directory / "model").write_bytes(b"weights")
    print(flush=True)
    sys.stdin.read()"""


def test_a_temporary_directory_is_removed_only_after_its_process_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout
        assert child.stdout.readline()
        (theirs,) = tmp_path.iterdir()
        os.utime(theirs, (0, 0))
        with files.temporary_directory() as ours:
            with files.without_leftovers(tmp_path / "home"):
                assert (theirs / "model").read_bytes() == b"weights"
                kill_with_children(child)
            assert list(tmp_path.iterdir()) == [ours]
    assert not list(tmp_path.iterdir())


def kill_with_children(child: subprocess.Popen[bytes]) -> None:
    """On Windows, an environment's Python is a launcher of the real one."""
    for process in (*psutil.Process(child.pid).children(), psutil.Process(child.pid)):
        with suppress(psutil.NoSuchProcess):
            process.kill()
            process.wait(30)


def test_a_start_removes_leftovers_and_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    left = [tmp_path / "cache/kernels/tmp1.meshinfer-tmp"]
    kept = [tmp_path / name for name in ("home/records", "meshinfer-agents-abcd1234", "meshinfer-check-abcd1234")]
    for directory in (*left, *kept):
        write_atomically(directory / "file", b"")
    for paths in (left, kept):
        descriptor, unfinished = private_temporary(kept[0] / "file")
        os.close(descriptor)
        paths.append(unfinished)
    for old in (*left[1:], *kept[:2]):
        os.utime(old, (10**9, 10**9))
    if files.symlink(kept[0], link := tmp_path / "link.meshinfer-tmp"):
        kept += link, link / "file"
    with files.without_leftovers(tmp_path / "home"):
        assert [path for path in (*left, *kept) if path.exists()] == kept


@pytest.mark.posix("each user of Windows has a temporary directory")
def test_another_users_leftovers_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (theirs := tmp_path / "a.meshinfer-tmp").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
        files.remove_leftovers(tmp_path)
    assert theirs.exists()
    with files.temporary_directory(parent=tmp_path):
        assert not theirs.exists()


def test_a_directory_that_is_removed_before_it_is_held_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make, sweeps = tempfile.mkdtemp, [files.remove_leftovers]

    def make_during_a_start(prefix: str, suffix: str, dir: Path) -> str:  # noqa: A002
        made = make(suffix, prefix, dir)
        if sweeps:
            sweeps.pop()(tmp_path)
        return made

    monkeypatch.setattr(tempfile, "mkdtemp", make_during_a_start)
    with files.temporary_directory(parent=tmp_path) as directory:
        assert list(tmp_path.iterdir()) == [directory]


def test_a_change_is_noticed_although_the_time_of_modification_is_set_back(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"a")
    status, before = path.stat(), files.changed_at_ns(path)
    assert abs(before - status.st_mtime_ns) < 10**9
    while files.changed_at_ns(path) == before:  # until the file system's clock ticks
        path.write_bytes(b"b")
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert files.changed_at_ns(path) > before


def test_the_descriptor_of_a_library_is_redirected(tmp_path: Path) -> None:
    write_atomically(tmp_path / "stand-in", b"")
    write_atomically(tmp_path / "real", EVERY_BYTE)
    with (tmp_path / "stand-in").open("rb") as file:
        files.redirect_descriptor(tmp_path / "stand-in", tmp_path / "real")
        assert file.read() == EVERY_BYTE


def test_a_library_cannot_lower_the_limits() -> None:
    with files.fixed_resource_limits():
        import resource

        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    assert Path(__file__).read_bytes()


@pytest.mark.parametrize(
    ("windows_error", "number"),
    [(39, errno.ENOSPC), (1295, errno.ENOSPC), (21, errno.EIO), (32, errno.EBUSY), (5, errno.EACCES)],
)
def test_errors_of_windows_get_the_usual_numbers(windows_error: int, number: int) -> None:
    error = OSError(errno.EACCES, "as Python reports it")
    error.winerror = windows_error
    assert files.error_number(error) == number


CHANGES = {
    "replace": lambda path: write_atomically(path, b"new"),
    "move": lambda path: files.move(path, path.with_name("moved")),
    "remove": files.remove,
    "remove tree": lambda path: files.remove_tree(path.parent),
}


@pytest.mark.windows
@pytest.mark.parametrize("change", CHANGES)
def test_a_file_that_stays_open_is_named_and_kept_and_a_scanner_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    path = tmp_path / "directory" / "file"
    write_atomically(path, b"old")
    with held_for_good(path, monkeypatch), pytest.raises(OSError, match="open in another process") as caught:
        CHANGES[change](path)
    assert (caught.value.errno, Path(caught.value.filename)) == (errno.EBUSY, path)
    assert {each.name: each.read_bytes() for each in path.parent.iterdir()} == {"file": b"old"}
    with held_briefly(path, monkeypatch):
        CHANGES[change](path)
    assert not path.exists() or path.read_bytes() == b"new"


@pytest.mark.windows
def test_a_temporary_directory_that_is_denied_fails_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[object] = []

    def deny(path: object, _mode: int) -> None:
        attempts.append(path)
        assert len(attempts) <= 20
        raise PermissionError(errno.EACCES, "as an access control list does")

    monkeypatch.setattr(os, "mkdir", deny)
    with pytest.raises((PermissionError, FileExistsError)), files.temporary_directory(parent=tmp_path):
        pass


@pytest.mark.windows
def test_long_paths_need_no_setting(tmp_path: Path) -> None:
    path = tmp_path.joinpath(*["Zoë's long name" * 6] * 4, "file")
    write_atomically(path, EVERY_BYTE)
    assert files.read_file(path) == path.read_bytes() == EVERY_BYTE
    if are_enabled := getattr(ctypes.WinDLL("ntdll"), "RtlAreLongPathsEnabled", None):
        assert are_enabled() & 0xFF


@pytest.mark.windows
@pytest.mark.not_wine("Wine has no junctions")
def test_a_junction_is_a_link_and_is_not_followed_by_a_deletion(tmp_path: Path) -> None:
    from _winapi import CreateJunction

    write_atomically(tmp_path / "other" / "file", b"kept")
    (tmp_path / "tree").mkdir()
    CreateJunction(str(tmp_path / "other"), str(tmp_path / "tree" / "junction"))
    assert files.is_link(tmp_path / "tree" / "junction")
    files.remove_tree(tmp_path / "tree")
    assert (tmp_path / "other" / "file").read_bytes() == b"kept"
