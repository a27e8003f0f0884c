"""A store's directory is private, shared by processes, and survives crashes, damage and a full disk."""

from __future__ import annotations

import errno
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshinfer.prefix_cache import block_file, storage
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.store import BlockStore
from tests.prefix_cache.store_kit import (
    BLOCK_BYTES,
    KIND,
    LAYERS,
    RESERVE_BYTES,
    block,
    block_files,
    conversation,
    leave_free,
    put_chain,
    reach,
)

FIRST = conversation(1).name(128)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "cache"


@pytest.fixture
def store(directory: Path) -> Iterator[BlockStore]:
    with closing(BlockStore(directory)) as store:
        yield store


@pytest.fixture
def other(directory: Path) -> Iterator[BlockStore]:
    """The same store, as another process opens it."""
    with closing(BlockStore(directory)) as store:
        yield store


def writer(directory: Path, *arguments: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "tests.prefix_cache.store_kit", str(directory), *arguments]
    return subprocess.Popen(command, cwd=Path(__file__).parents[2], stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def test_only_writing_creates_the_directory(store: BlockStore, directory: Path) -> None:
    assert (store.usage(), store.read(KIND, FIRST, LAYERS), store.clear()) == ([], None, 0)
    store.expire()
    store.trim()
    assert not directory.exists()


@pytest.mark.posix("compares modes")
def test_only_the_owner_has_access_and_backups_skip_it(store: BlockStore, directory: Path) -> None:
    store.put(block(FIRST))
    assert [path for path in (directory, *directory.rglob("*")) if path.stat().st_mode & 0o077] == []
    assert (directory / "CACHEDIR.TAG").read_bytes().startswith(b"Signature: 8a477f597d28d172789f06886806bc55")


def test_other_processes_follow_the_switch(store: BlockStore, other: BlockStore, directory: Path) -> None:
    other.put(block(FIRST))
    other.close()  # Windows deletes no open file
    store.set_limits(CacheLimits(enabled=False))
    assert not other.put(block(FIRST))
    assert sorted(path.name for path in directory.iterdir()) == ["CACHEDIR.TAG", "lock", "store.json"]


def test_deleting_the_directory_does_not_switch_the_cache_on(
    store: BlockStore, other: BlockStore, directory: Path
) -> None:
    store.set_limits(CacheLimits(enabled=False))
    shutil.rmtree(directory)
    assert not store.put(block(FIRST))
    store.trim()
    assert not other.put(block(FIRST))


def test_damaged_limits_count_as_off_until_they_are_set(store: BlockStore, other: BlockStore, directory: Path) -> None:
    store.set_limits(CacheLimits(enabled=False))
    (directory / "store.json").write_bytes(b"\xff{")
    assert not other.put(block(FIRST))
    other.set_limits(CacheLimits())
    assert other.put(block(FIRST))


def test_clearing_leaves_no_name_in_any_file(store: BlockStore, other: BlockStore, directory: Path) -> None:
    put_chain(other, conversation(1))
    store.clear()
    store.close()
    copy = shutil.copytree(directory, directory.with_name("copy"), ignore=shutil.ignore_patterns("*-shm"))
    assert block_files(copy) == []
    assert not any(FIRST.digest in path.read_bytes() for path in copy.rglob("*") if path.is_file())


def test_a_clear_during_a_write_wins(store: BlockStore, other: BlockStore, monkeypatch: pytest.MonkeyPatch) -> None:
    encode = block_file.encode
    monkeypatch.setattr("meshinfer.prefix_cache.block_file.encode", lambda each: (other.clear(), encode(each))[1])
    assert not store.put(block(FIRST))
    assert store.usage() == []


@pytest.mark.ci
def test_processes_write_overlapping_layers_at_once(store: BlockStore, directory: Path) -> None:
    writers = [writer(directory, first_layer) for first_layer in "0122"]
    for each in writers:
        each.communicate()
    assert [each.returncode for each in writers] == [0] * 4
    for number in range(1, 6):
        assert all(store.read(KIND, name, LAYERS) == block(name) for name in conversation(number).chain(1024))


def test_threads_that_open_a_store_together_lose_no_block(
    store: BlockStore, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert store.put(block(FIRST))

    def read_slowly(path: Path) -> bytes:
        time.sleep(0.05)
        return path.read_bytes()

    monkeypatch.setattr(storage, "read_file", read_slowly)
    with closing(storage.DiskStorage(directory)) as opened, ThreadPoolExecutor(4) as threads:
        # `put` compares generations by identity, and refuses its block if they differ.
        assert set(threads.map(lambda _: opened.current(), range(4))) == {opened.current()}


def test_threads_read_whole_blocks_while_others_evict(store: BlockStore, directory: Path) -> None:
    store.set_limits(CacheLimits(max_bytes=10 * BLOCK_BYTES))

    def work(number: int) -> None:
        for name in conversation(number % 5).chain(1024):
            store.put(block(name))
            assert store.read(KIND, name, LAYERS) in (None, block(name))
        store.expire()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(12)))
    # A writer evicts one block before it writes its own. The space stays free if another thread stores the same block
    # first, or evicts that block's parent.
    assert len(block_files(directory)) == store.size_bytes // BLOCK_BYTES in (9, 10)


@pytest.mark.ci
@pytest.mark.parametrize("step", ["write", "rename"])
def test_a_writer_that_hangs_or_is_killed_harms_no_reader_and_leaves_nothing(
    store: BlockStore, directory: Path, step: str
) -> None:
    put_chain(store, conversation(9, 2))
    with writer(directory, "0", step) as process:
        assert process.stdout is not None
        assert process.stdout.readline().strip() == b"paused"  # in `rename`, it holds the lock of the index
        assert reach(store, conversation(9)) == 2
        process.kill()
    assert not store.has(KIND, FIRST, range(2))
    assert len(block_files(directory)) == 3
    for path in block_files(directory):
        os.utime(path, (1e9, 1e9))
    store.expire()
    assert len(block_files(directory)) == 2
    assert store.put(block(FIRST))


@pytest.mark.parametrize("damage", ["garbage", "empty", "missing", "truncated", "values", "newer"])
def test_an_unusable_index_is_replaced(
    store: BlockStore, other: BlockStore, directory: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(storage, "VERSION", storage.VERSION + (damage == "newer"))
        put_chain(other, conversation(1))
        last_serial = other.entries(KIND.model_digest, LAYERS)[-1].serial
    other.close()
    (index,) = directory.glob("*/index.sqlite")
    contents = {"garbage": b"garbage" * 1000, "empty": b"", "truncated": index.read_bytes()[:6000]}
    if damage in contents:
        index.write_bytes(contents[damage])
    elif damage == "missing":
        index.unlink()
    elif damage == "values":
        with closing(sqlite3.connect(index)) as connection, connection:
            connection.execute("UPDATE blocks SET end_layer = 'x'")
    assert reach(store, conversation(1)) == 0
    store.expire()
    assert block_files(directory) == []
    assert store.put(block(FIRST))
    assert store.entries(KIND.model_digest, LAYERS)[0].serial > last_serial


def test_flipped_bits_in_the_index_never_yield_a_wrong_block(store: BlockStore, directory: Path) -> None:
    put_chain(store, conversation(1))
    store.close()
    rng, names = random.Random(1), conversation(1)
    for attempt in range(20):
        copy = shutil.copytree(directory, directory.with_name(str(attempt)))
        (index,) = copy.glob("*/index.sqlite")
        content = bytearray(index.read_bytes())
        for position in rng.sample([at for at, byte in enumerate(content) if byte], 3):
            content[position] ^= 1 << rng.randrange(8)
        index.write_bytes(content)
        with closing(BlockStore(copy)) as damaged:
            assert reach(damaged, names) <= 8
            assert all(damaged.read(KIND, name, LAYERS) in (None, block(name)) for name in names.chain(1024))
            damaged.usage()
            damaged.set_limits(CacheLimits(max_bytes=4 * BLOCK_BYTES))
            put_chain(damaged, conversation(2))
            damaged.clear()
            assert block_files(copy) == []


def test_the_cache_leaves_free_space_and_shrinks_when_others_take_it(
    store: BlockStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_chain(store, conversation(1, 4))
    leave_free(monkeypatch, RESERVE_BYTES)
    assert not store.put(block(conversation(1).name(640)))
    leave_free(monkeypatch, RESERVE_BYTES - BLOCK_BYTES)
    store.trim()
    assert reach(store, conversation(1)) == 3


def test_a_full_disk_refuses_a_block_and_warns_once(
    store: BlockStore, directory: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fills_the_disk(_: object) -> Iterator[bytes]:
        yield b"a beginning"
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("meshinfer.prefix_cache.block_file.encode", fills_the_disk)
        assert not any(put_chain(store, conversation(1)))
    assert (block_files(directory), store.usage()) == ([], [])
    assert [record.levelname for record in caplog.records].count("WARNING") == 1
    assert store.put(block(FIRST))


def test_switching_off_on_a_full_disk_deletes_at_once_and_is_recorded_later(
    store: BlockStore, other: BlockStore, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put(block(FIRST))
    with monkeypatch.context() as patch:
        patch.setattr(storage, "write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        store.set_limits(CacheLimits(enabled=False))
    assert block_files(directory) == []
    store.trim()
    assert not other.limits.enabled


def test_a_file_in_place_of_the_directory_is_an_empty_store(store: BlockStore, directory: Path) -> None:
    directory.touch()
    store.set_limits(CacheLimits())
    assert (store.put(block(FIRST)), store.has(KIND, FIRST, LAYERS), store.clear()) == (False, False, 0)
