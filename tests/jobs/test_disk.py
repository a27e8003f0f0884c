"""The file of files and batches loses nothing and keeps nothing deleted: with failures, crashes, damage and a full disk."""

from __future__ import annotations

import random
import shutil
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest

from meshinfer.base.errors import NoRoom, PeerLost, Refused
from meshinfer.base.ids import SessionId, handle_of
from meshinfer.jobs import database
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.ownership import OwnerKeys
from meshinfer.jobs.pages import ChangedPages, PageFile
from meshinfer.jobs.storage import DurableStorage
from meshinfer.jobs.store import RequestCopy
from meshinfer.transport.owner_identity import OwnerIdentity
from meshinfer.wire.detached import BATCH, JournalVersion, RequestHeader
from tests.tools.stored_copies import has_rows, is_committed

PAGE = 4096
ORIGIN_OF_0_8_0 = "12D3KooWDBJi117KCM45YrtVswSHohYLr1m1Vg3JySRxySaFmEKh"
Contents = dict[str, bytes]


@dataclass
class FaultyDisk:
    """Stands between the store and a build of SQLite that overwrites nothing by default."""

    before_statement: Callable[[], None] = lambda: None
    is_full: bool = False
    """Whether no file can grow, including a rollback journal."""
    syncs: bool = False


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> FaultyDisk:
    faults, connect = FaultyDisk(), sqlite3.connect

    class Connection(sqlite3.Connection):
        def execute(self, *arguments: Any) -> sqlite3.Cursor:
            faults.before_statement()
            if arguments[0].startswith("PRAGMA synchronous") and not faults.syncs:
                return self.cursor()
            if faults.is_full and arguments[0] == "BEGIN IMMEDIATE":
                pages = super().execute("PRAGMA page_count").fetchone()[0]
                super().execute(f"PRAGMA max_page_count = {max(1, pages)}")
                if super().execute("PRAGMA journal_mode").fetchone() != (b"memory",):
                    raise sqlite3.OperationalError("database or disk is full")
            return super().execute(*arguments)

        def executemany(self, *arguments: Any) -> sqlite3.Cursor:
            faults.before_statement()
            return super().executemany(*arguments)

    def connect_faulty(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*arguments, **options, factory=Connection)
        with suppress(sqlite3.Error, UnicodeDecodeError):  # with a small cache, a transaction writes before its commit
            connection.executescript("PRAGMA secure_delete = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = 2")
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_faulty)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return faults


@dataclass
class StoredHome:
    """A `DurableStorage` without an agent."""

    home: Path
    warnings: list[str] = field(default_factory=list[str])
    laptop: str = "own"
    traces: dict[str, set[bytes]] = field(default_factory=dict[str, set[bytes]])
    """Bytes by which the file's rows of a request or a value are recognised."""

    def __post_init__(self) -> None:
        async def in_thread(function: Callable[[], Any]) -> Any:
            return function()

        node = SimpleNamespace(
            settings=SimpleNamespace(home=self.home),
            mesh_ids=lambda: ("mesh",),
            in_thread=in_thread,
            mesh=SimpleNamespace(warn=lambda _topic, text: self.warnings.append(text)),
        )
        self.storage = DurableStorage(
            cast("Any", node), OwnerKeys(OwnerIdentity(self.laptop, f"secret of {self.laptop}"))
        )
        self.store, self.storage._is_deleted = self.storage.disk, lambda _: False
        self.lost = [*self.store.lost]
        self.storage.on_loss = self._lose

    def _lose(self, digests: set[bytes]) -> list[str]:
        lost = [each.request_id for each in self.store if not digests.isdisjoint(each.journal.parts)]
        self.delete(*lost)
        return lost

    def add(self, name: str, *, is_ended: bool = True) -> RequestCopy:
        header = self.storage.owners.received(
            RequestHeader(SessionId(name), "file" if is_ended else BATCH, "", "", 3600)
        )
        journal = self.store.new_journal(header)
        self.store.add(copy := RequestCopy(header, JournalVersion(1, cast("Any", "node")), journal, 0, is_origin=True))
        journal.put("content", [value_of(content_of(name))], is_kept=is_ended)
        journal.add_event(f"<head of {name}>".encode() * (400 if name.endswith("7") else 1))
        if is_ended:
            journal.end("complete")
        return copy

    async def save(self) -> None:
        for copy in self.store:
            self.storage.note_change(copy)
        await self.storage.save()
        self.note_traces()

    def note_traces(self) -> None:
        addresses = self.store.disk_pool.addresses
        for name in ("output", "errors", "second", *(copy.request_id for copy in self.store)):
            if name not in self.traces and (address := addresses.get(value_of(content_of(name))[0].digest)):
                encrypted = self.store.database.read([address.name]).get(address.name, address.name)
                self.traces[name] = {address.name, encrypted[:32], handle_of(name).encode()}

    def delete(self, *names: str) -> None:
        for copy in filter(None, map(self.store.get, names)):
            self.store.remove(copy)

    async def contents(self) -> Contents:
        found = Contents()
        for copy in self.store:
            with suppress(PeerLost):
                parts = [part for values in copy.journal.values.values() for value in values for part in value]
                found[copy.request_id] = b"".join(await self.storage.data_of(parts))
        return found

    def has_bytes_of(self, name: str) -> bool:
        files = [path.read_bytes() for path in self.home.rglob("*.*") if path.is_file()]
        return any(trace in data for trace in self.traces[name] for data in files)


def content_of(name: str) -> bytes:
    return f"<text of {name}>".encode() * (
        5000 if name.startswith("large") else random.Random(name).choice((3, 20, 90))
    )


async def history(stored: StoredHome) -> AsyncIterator[None]:
    """Each kind of change, with a pause at which it is to be saved."""
    stored.add("large file")
    stored.add("small file")
    yield
    batch = stored.add("batch", is_ended=False).journal
    yield
    batch.put("results", [value_of(content_of("output")), value_of(content_of("errors"))], is_kept=True)
    batch.add_event(b"progress")
    stored.delete("large file")
    yield
    batch.end("complete")
    yield
    batch.erase(0)
    yield
    stored.store.database.scan()
    yield
    stored.delete("small file", "batch")
    yield


async def test_a_crash_at_each_write_leaves_whole_copies_of_before_or_after_it(tmp_path: Path, disk: FaultyDisk):
    stored, before, numbers = StoredHome(tmp_path / "home"), Contents(), count()
    async for _ in history(stored):
        crashes: list[Path] = []
        disk.before_statement = lambda: crashes.append(shutil.copytree(stored.home, tmp_path / str(next(numbers))))  # noqa: B023
        await stored.save()
        disk.before_statement = lambda: None
        after = await stored.contents()
        for home in crashes:
            restarted = StoredHome(home)
            assert await restarted.contents() in (before, after)
            assert (restarted.store.lost, restarted.store.database.is_damaged) == ([], False)
        assert await StoredHome(stored.home).contents() == (before := after)


def test_a_commit_is_synced_as_a_power_cut_requires(tmp_path: Path, disk: FaultyDisk):
    disk.syncs = True
    with database._transaction(tmp_path / "batches" / "batches.sqlite") as connection:
        settings = [connection.execute(f"PRAGMA {each}").fetchone()[0] for each in ("fullfsync", "journal_mode")]
        assert (*settings, *connection.execute("SELECT * FROM pragma_synchronous").fetchone()) == (1, b"delete", 3)


async def test_the_bytes_of_a_first_write_are_no_copy_until_the_file_has_its_name(tmp_path: Path):
    (stored := StoredHome(tmp_path / "home")).add("file")
    crashed, move = tmp_path / "crashed", database.move
    with mock.patch.object(database, "move", lambda *paths: (shutil.copytree(stored.home, crashed), move(*paths))):
        await stored.save()
    assert (has_rows(crashed, "file"), is_committed(crashed, "file")) == (True, False)
    assert await StoredHome(crashed).contents() == {}
    assert is_committed(stored.home, "file")


@pytest.mark.ci
async def test_a_failure_at_each_write_is_made_up_by_the_next(tmp_path: Path, disk: FaultyDisk):
    for failing in count():
        stored, numbers = StoredHome(tmp_path / str(failing)), count()

        def fail_once() -> None:
            if next(numbers) == failing:  # noqa: B023
                raise sqlite3.OperationalError("disk I/O error")

        async for _ in history(stored):
            disk.before_statement = fail_once
            with suppress(NoRoom):
                await stored.save()
            disk.before_statement = lambda: None
            if stored.storage.failure:
                assert not StoredHome(stored.home).store.lost
                await stored.save()
                assert await StoredHome(stored.home).contents() == await stored.contents()
        assert not any(map(stored.has_bytes_of, ("large file", "batch", "output", "errors")))
        if next(numbers) <= failing:
            break


def pages_by_kind(data: bytes) -> dict[tuple[int, int], list[int]]:
    """The pages after the first pointer map, by their type in it, and by their first byte."""
    kinds: dict[tuple[int, int], list[int]] = {}
    for index in range(2, len(data) // PAGE):
        kinds.setdefault((data[PAGE + 5 * (index - 2)], data[index * PAGE]), []).append(index)
    return kinds


@pytest.mark.ci
@pytest.mark.parametrize("is_checked_at_start", [True, False])
async def test_damage_in_each_kind_of_page_costs_only_its_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_checked_at_start: bool
):
    monkeypatch.setattr(database, "_CHECKED_BYTES", 2**30 * is_checked_at_start)
    stored, names = StoredHome(tmp_path / "home"), ["large", *(f"file {each:027}" for each in range(200))]
    for name in (*names, "large secret", "secret"):
        stored.add(name)
    await stored.save()
    stored.delete("large secret", "secret")
    await stored.save()
    data = stored.store.database.path.read_bytes()
    kinds = pages_by_kind(data)
    assert {first for _, first in kinds} == {0, 2, 5, 10, 13}
    has_rows = {index for (_, first), each in kinds.items() if first in (0, 13) for index in each}
    rng, indexes = random.Random(1), (0, 1, *(index for each in kinds.values() for index in each[:2]))
    cases = [(index, rng.choice((bytes(PAGE), rng.randbytes(PAGE))), data[(index + 1) * PAGE :]) for index in indexes]
    for index, page, rest in (*cases, (len(data) // PAGE - 1, b"", b"")):
        stored.store.database.path.write_bytes(data[: index * PAGE] + page + rest)
        damaged = StoredHome(stored.home)
        found, damaged.traces = await damaged.contents(), stored.traces
        assert found == {name: content_of(name) for name in found.keys() & names}
        assert len(found) >= len(names) - 60 * (index in has_rows), index
        assert len(found) == len(names) or damaged.lost or damaged.warnings
        damaged.delete(first := next(name for name in found if name != "large"))
        await damaged.save()
        del found[first]
        assert await StoredHome(stored.home).contents() == found
        assert not damaged.has_bytes_of(first)


async def test_rows_on_free_pages_are_not_salvaged(tmp_path: Path):
    stored, kept = StoredHome(tmp_path), handle_of("kept")
    for name in ("kept", *(f"file {each}" for each in range(100))):
        stored.add(name)
    await stored.save()
    with closing(sqlite3.connect(stored.store.database.path)) as file:
        file.executescript(
            f"PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE old AS SELECT * FROM requests WHERE id != '{kept}';"
            f"DELETE FROM requests WHERE id != '{kept}'; DROP TABLE old"
        )
    assert stored.store.database.scan().states.keys() == {kept}


async def test_a_running_batch_goes_on_before_its_damaged_result(tmp_path: Path):
    stored = StoredHome(tmp_path)
    batch = stored.add("batch", is_ended=False).journal
    for name in ("first", "second"):
        batch.put(name, [value_of(content_of(name))], is_kept=True)
        batch.add_event(b"progress")
    await stored.save()
    path = stored.store.database.path
    path.write_bytes(path.read_bytes().replace(max(stored.traces["second"], key=len), bytes(32)))
    await StoredHome(tmp_path).storage.save()
    assert await StoredHome(tmp_path).contents() == {"batch": content_of("batch") + content_of("first")}


async def test_rows_that_sqlite_has_moved_leave_no_bytes(tmp_path: Path):
    """`secure_delete` alone leaves some in SQLite 3.40."""
    stored, rng, names = StoredHome(tmp_path), random.Random(4), [f"file {each}" for each in range(300)]
    for name in names:
        stored.add(name)
    await stored.save()
    rng.shuffle(names)
    while len(names) > 20:
        gone, names = names[:20], names[20:]
        stored.delete(*gone)
        await stored.save()
        assert not any(map(stored.has_bytes_of, gone))
    assert await StoredHome(tmp_path).contents() == {name: content_of(name) for name in names}


@pytest.mark.ci
async def test_each_write_leaves_no_stray_bytes_for_a_search_of_all_pages(tmp_path: Path, disk: FaultyDisk):
    stored, rng, names = StoredHome(tmp_path), random.Random(2), list[str]()
    for turn in range(12):
        disk.syncs = turn % 4 == 3  # SQLite then divides its journal into segments
        for name in (f"{'large' * (each == 0)}file {turn} {each}" for each in range(30)):
            names.append(stored.add(name).request_id)
        stored.delete(*(names.pop(rng.randrange(len(names))) for _ in range(12)))
        await stored.storage.save()
        before = (path := stored.store.database.path).read_bytes()
        database._zero_gaps(path, ChangedPages())
        assert path.read_bytes() == before


async def test_a_deletion_reads_as_few_pages_among_many_copies(tmp_path: Path):
    async def pages_read(copies: int) -> int:
        stored = StoredHome(tmp_path / str(copies))
        for each in range(copies):
            stored.add(f"file {each}")
        await stored.storage.save()
        stored.delete("file 5")
        with mock.patch.object(PageFile, "_page", autospec=True, side_effect=PageFile._page) as read:
            await stored.storage.save()
        return read.call_count

    assert 0 < await pages_read(600) < 3 * await pages_read(20)


async def test_a_full_disk_still_deletes_but_keeps_what_saved_journals_need(tmp_path: Path, disk: FaultyDisk):
    stored = StoredHome(tmp_path)
    stored.add("file")
    batch = stored.add("batch", is_ended=False).journal
    await stored.save()
    disk.is_full = True
    batch.put("results", [value_of(content_of("large result"))], is_kept=True)
    batch.end("complete")
    stored.delete("file")
    stored.store.touch(stored.store.get("batch"))
    await stored.storage.save_deletions()
    assert stored.storage.failure
    assert not stored.has_bytes_of("file")
    assert await StoredHome(tmp_path).contents() == {"batch": content_of("batch")}


async def test_a_damaged_file_is_served_and_removed_on_a_full_disk(tmp_path: Path, disk: FaultyDisk):
    stored = StoredHome(tmp_path)
    stored.add("large file")
    await stored.save()
    path = stored.store.database.path
    path.write_bytes(bytes(PAGE) + path.read_bytes()[PAGE:])
    disk.is_full, stored = True, StoredHome(tmp_path)
    with pytest.raises(NoRoom):
        await stored.save()
    assert await stored.contents() == {"large file": content_of("large file")}
    stored.delete("large file")
    await stored.save()
    assert not list(path.parent.glob("batches.*"))


async def test_a_file_that_was_cut_to_nothing_counts_as_damaged(tmp_path: Path):
    stored = StoredHome(tmp_path)
    stored.add("small file")
    await stored.save()
    stored.store.database.path.write_bytes(b"")
    assert StoredHome(tmp_path).store.database.is_damaged


async def test_the_file_of_a_later_release_stays_untouched(tmp_path: Path):
    stored = StoredHome(tmp_path)
    stored.add("file")
    await stored.save()
    with closing(sqlite3.connect(path := stored.store.database.path)) as file:
        file.execute("PRAGMA user_version = 4")
    data, stored = path.read_bytes(), StoredHome(tmp_path)
    await stored.save()
    with pytest.raises(Refused, match="later release"):
        stored.storage.require_storing()
    assert path.read_bytes() == data


@pytest.mark.parametrize("last_mesh", ["mesh", "another"])
async def test_the_file_of_0_8_0_belongs_to_the_mesh_in_which_it_last_ran(tmp_path: Path, last_mesh: str):
    shutil.copytree(Path(__file__).parents[1] / "releases/data/0.8.0/home/batches", tmp_path / "batches")
    for mesh_id in (last_mesh, "mesh"):
        (tmp_path / "client-keys-mesh").write_text(mesh_id, encoding="ascii")
        stored = StoredHome(tmp_path, laptop=ORIGIN_OF_0_8_0)
        await stored.save()
        assert not stored.store.lost
        assert (bool(await stored.contents()), bool(stored.store.sealed)) == (
            last_mesh == "mesh",
            last_mesh != "mesh",
        )
    assert not StoredHome(tmp_path).store.database.is_outdated


async def test_an_old_file_stays_whole_until_there_is_room_to_encrypt_it(tmp_path: Path, disk: FaultyDisk):
    shutil.copytree(Path(__file__).parents[1] / "releases/data/0.10.0/home/batches", tmp_path / "batches")
    before, disk.is_full = (path := tmp_path / "batches" / "batches.sqlite").read_bytes(), True
    with pytest.raises(Refused, match="must be encrypted"):
        StoredHome(tmp_path).storage.require_storing()
    assert b"custom_id" in before == path.read_bytes()
    disk.is_full = False
    stored = StoredHome(tmp_path)
    stored.storage.follow_mesh([each.state.mesh_id for each in stored.store.sealed.values()])
    contents = await stored.contents()
    assert any(b"custom_id" in each for each in contents.values())
    assert not any(each.encode() in path.read_bytes() for each in ("custom_id", *contents))


async def test_a_sealed_copy_opens_only_with_its_id_and_is_deleted_without_it(tmp_path: Path):
    stored = StoredHome(tmp_path)
    for name in ("file", "other"):
        stored.add(name)
    batch = stored.add("batch", is_ended=False).journal
    batch.put("results", [value_of(content_of("output")), value_of(content_of("errors"))], is_kept=True)
    batch.end("complete")
    await stored.save()
    other = StoredHome(tmp_path, laptop="other", traces=stored.traces)
    assert (await other.contents(), len(other.storage.sealed())) == ({}, 3)

    gone, erased = handle_of("other"), {handle_of("batch"): {0}}
    with mock.patch("time.time", return_value=0):
        other.storage.prune_sealed(lambda it, _: it.header.handle == gone, lambda handle: erased.get(handle, set()))
    await other.save()
    assert [other.has_bytes_of(each) for each in ("file", "other", "output", "errors")] == [True, False, False, True]
    (other := StoredHome(tmp_path, laptop="other")).storage.unseal(["batch", "other"])
    assert await other.contents() == {"batch": content_of("errors")}

    other.storage.prune_sealed(lambda *_: False, lambda _: set())  # by the real clock, the file has expired
    await other.save()
    assert not stored.has_bytes_of("file")


async def test_one_text_under_two_keys_ends_up_stored_once(tmp_path: Path):
    (stored := StoredHome(tmp_path)).add("file")
    await stored.save()
    other = StoredHome(tmp_path, laptop="other")
    other.add("batch", is_ended=False).journal.put("input", [value_of(content_of("file"))])
    await other.save()
    other.storage.unseal(["file"])
    await other.save()
    assert len(other.store.database.load().part_sizes) == 2
    assert await StoredHome(tmp_path).contents() == {"file": content_of("file")}
