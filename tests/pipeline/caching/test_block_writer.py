"""What a stage writes to its node's store, and when. The exact engine asserts that each block belongs to its name."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.engine.interface.caches import CacheSize
from meshinfer.pipeline.caching import block_queue, rolling_snapshots
from meshinfer.pipeline.caching.block_reader import DiskLookup
from meshinfer.pipeline.caching.block_writer import REST_SECONDS, RETRY_SECONDS, BlockWriter
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.caching.rolling_snapshots import BYTES_PER_SECOND, RollingSnapshots
from meshinfer.prefix_cache.blocks import BlockNames, KvBlock
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import SessionStart, StepControl
from tests.engine.test_conformance import SUBJECTS, WITH_STATE, Model, Pipeline, exact_greedy
from tests.pipeline.draft_kit import look_up
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import wanted

PROMPT = [7 * index % 89 + index // 89 for index in range(300)]
TEXT = [*PROMPT, *exact_greedy(Path(), PROMPT, 400)]


class Disk(BlockStore):
    """A store that can hang or be full."""

    def __init__(self, directory: Path | None = None) -> None:
        super().__init__(directory)
        self.moves, self.is_full, self.puts = threading.Event(), False, 0
        self.moves.set()

    def put(self, block: KvBlock, *given: Any, **options: Any) -> bool:
        self.moves.wait()
        self.puts += 1
        return not self.is_full and super().put(block, *given, **options)


class Writing(Pipeline):
    """Three stages that share a store."""

    def __init__(self, store: BlockStore, *, is_recurrent: bool = False) -> None:
        super().__init__(Model((WITH_STATE if is_recurrent else SUBJECTS)["exact"], Path()), context=1024, chunk=64)
        self.writers: list[BlockWriter] = []
        for index, stage in enumerate(self.stages):
            stage.use_disk(DiskCache.of_seat(store, replace(self._load, seat_index=index), stage.block_format))
            assert stage.writer
            self.writers.append(stage.writer)

    def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
        super()._run_step(step, control, tokens)
        for writer in self.writers:
            writer.after_step(control)

    def emitted(self) -> int:
        return max(map(len, self.origin.emitted.values()))

    def flush(self) -> None:
        assert all(writer.flush(30) for writer in self.writers)

    def stored(self, tokens: Sequence[int] = TEXT) -> list[int]:
        """The positions to which all stages can restore `tokens`. Each is read and imported."""
        found: list[list[int]] = []
        for stage in self.stages:
            disk, names, with_state = stage.disk, BlockNames(tokens), stage.needs_snapshots
            assert disk
            found.append(disk.store.ends(disk.kind, disk.layers, names, with_state=with_state))
            for end in found[-1]:
                blocks = [disk.read(names.secret(name)) for name in names.chain(end, with_state=with_state)]
                cache: Any = stage.import_blocks(block for block in blocks if block)
                assert cache.tokens == tokens[:end]
        assert found == [found[0]] * len(found)
        return found[0]


def asked(number: int, count: int, prompt: Sequence[int] = PROMPT, **changes: Any) -> OpenSession:
    return replace(wanted(number, prompt, count, GREEDY), **{"stores_cache": True, "guesses": False, **changes})


@pytest.fixture
def slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    """It hangs until `moves` is set, and the queue in front of it holds one block."""
    monkeypatch.setattr(block_queue, "QUEUE_BYTES", 1)
    disk = Disk(tmp_path / "cache")
    disk.moves.clear()
    yield disk
    disk.moves.set()
    disk.close()


def test_full_blocks_are_written_as_they_complete_and_the_last_at_the_end():
    pipeline = Writing(Disk())
    pipeline.run(asked(1, 100), until=lambda: pipeline.emitted() == 90)
    assert pipeline.stored() == [128, 256, 384]
    pipeline.finish()
    assert pipeline.stored() == [128, 256, 292, 384, 399]


@pytest.mark.parametrize("is_recurrent", [False, True])
@pytest.mark.parametrize("how", ["cancel", "rebind"])
def test_an_interrupted_session_is_written_up_to_its_last_token(how: str, is_recurrent: bool):
    pipeline = Writing(Disk(), is_recurrent=is_recurrent)
    pipeline.run(asked(1, 100), until=lambda: pipeline.emitted() == 20)
    getattr(pipeline, how)()
    assert pipeline.stored()[-1] == 319


@pytest.mark.parametrize("is_recurrent", [False, True])
def test_no_file_has_a_payload_a_key_or_the_id_of_a_response(is_recurrent: bool, tmp_path: Path):
    request, names = asked(1, 400, session_id="the-id-of-a-response"), BlockNames(TEXT)
    with closing(Disk(tmp_path)) as store:
        pipeline = Writing(store, is_recurrent=is_recurrent)
        pipeline.run(request)
        pipeline.flush()
        secrets = [request.session_id.encode()]
        for disk in (stage.disk for stage in pipeline.stages if stage.disk):
            for entry in store.entries("digest", disk.layers):
                block = disk.read(secret := names.secret(entry.name))
                assert block is not None
                secrets += [secret.key, secret.plain_name.digest]
                secrets += [bytes(each[at : at + 32]) for each in block.payloads for at in range(0, len(each) - 32, 32)]
        assert any(entry.series for entry in store.entries("digest", range(1))) == is_recurrent
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert len(secrets) > 100
    assert [each for each in secrets if each in stored] == []


def test_a_block_that_is_computed_again_replaces_its_plain_copy():
    pipeline, names = Writing(Disk()), BlockNames(TEXT)
    disk = pipeline.stages[0].disk
    assert disk is not None
    pipeline.run(asked(1, 10))
    block = disk.read(secret := names.secret(names.name(309)))
    assert block is not None
    disk.store.clear()
    assert disk.store.put(replace(block, name=secret.plain_name))
    (pipeline := Writing(disk.store)).run(asked(2, 10))
    assert pipeline.stored()[-1] == 309
    assert disk.store.find(disk.kind, secret.plain_name) == []


def test_stored_blocks_are_not_written_again():
    disk = Disk()
    Writing(disk).run(asked(1, 10))
    puts = disk.puts
    Writing(disk).run(asked(2, 10))
    assert disk.puts == puts > 0


@pytest.mark.parametrize("is_recurrent", [False, True])
@pytest.mark.parametrize("speculates", [False, True])
def test_at_most_a_block_and_a_step_are_unsaved(monkeypatch: Any, speculates: bool, is_recurrent: bool):
    look_up(monkeypatch, lambda self: [*TEXT[len(self.tokens) :][:2], 0, 0])
    disk = Disk()
    pipeline = Writing(disk, is_recurrent=is_recurrent)
    pipeline.run(asked(1, 390, guesses=speculates), until=lambda: pipeline.emitted() >= 380)
    assert any(step.has_draft_tokens for step in pipeline.steps) == speculates
    assert 640 <= pipeline.stored()[-1] <= 645
    names = BlockNames(TEXT)
    entries = disk.entries("digest", range(1))
    assert all(each.name == names.name(each.name.end, with_state=each.name.with_state) for each in entries)
    assert sum(bool(each.series) for each in entries) == 2 * is_recurrent


@pytest.mark.parametrize("is_recurrent", [False, True])
def test_a_disk_that_hangs_delays_no_step_and_gets_all_later(slow_disk: Disk, is_recurrent: bool):
    pipeline = Writing(slow_disk, is_recurrent=is_recurrent)
    assert pipeline.run(asked(1, 100)) == [TEXT[300:400]]
    assert not pipeline.writers[0].flush(0.01)
    slow_disk.moves.set()
    pipeline.flush()
    assert pipeline.stored()[-2:] == ([299, 399] if is_recurrent else [384, 399])
    assert not any(writer.has_work for writer in pipeline.writers)


def test_a_restore_does_not_wait_to_record_its_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with closing(Disk(tmp_path / "cache")) as disk:
        first = Writing(disk)
        first.run(asked(1, 1))
        first.flush()
        threads: list[threading.Thread] = []
        monkeypatch.setattr(disk, "touch", lambda *_: threads.append(threading.current_thread()))
        stage = Writing(disk).stages[0]
        assert stage.reader
        assert stage.writer
        assert stage.reader.read(DiskLookup(PROMPT, 299), 256)
        assert stage.writer.flush(30)
    assert len(threads) == 1
    assert threading.current_thread() not in threads


def test_catching_up_writes_nothing_of_a_request_that_forbids_it(slow_disk: Disk):
    pipeline = Writing(slow_disk)
    pipeline.run(asked(1, 1))
    pipeline.run(asked(2, 200, TEXT[:400], stores_cache=False))
    slow_disk.moves.set()
    pipeline.flush()
    assert max(each.name.end for each in slow_disk.entries("digest", range(6))) == pipeline.stored()[-1] == 300


@pytest.mark.parametrize("changes", [{"stores_cache": False}, {"shares_caches": False}])
def test_private_requests_and_measurements_are_not_written(changes: dict[str, bool]):
    disk = Disk()
    pipeline = Writing(disk, is_recurrent=True)
    pipeline.run(asked(1, 100, **changes))
    pipeline.flush()
    assert disk.puts == 0


def test_a_running_session_catches_up_when_the_disk_has_room_again():
    disk = Disk()
    pipeline, disk.is_full = Writing(disk), True
    pipeline.run(asked(1, 400), until=lambda: pipeline.emitted() == 1)
    disk.is_full = False
    while pipeline.emitted() < 350:
        pipeline._first.turn()
    assert pipeline.stored() == [128, 256, 384, 512, 640]


def test_an_idle_stage_tries_again_after_a_refusal():
    disk = Disk()
    pipeline, disk.is_full = Writing(disk), True
    pipeline.run(asked(1, 1))
    disk.is_full = False
    assert not any(writer.catch_up(1.0) for writer in pipeline.writers)
    while any(writer.catch_up(1.0 + RETRY_SECONDS[0]) for writer in pipeline.writers):
        pass
    assert pipeline.stored() == [128, 256, 292, 300]


def test_a_running_session_does_not_bring_back_what_was_cleared():
    disk = Disk()
    pipeline = Writing(disk)
    pipeline.run(asked(1, 400), until=lambda: pipeline.emitted() == 1)
    disk.clear()
    pipeline.finish()
    pipeline.flush()
    assert disk.size_bytes == 0


def test_the_blocks_of_a_failed_session_are_dropped():
    disk = Disk()
    pipeline = Writing(disk, is_recurrent=True)
    pipeline.run(asked(1, 400), until=lambda: pipeline.emitted() == 100)
    assert pipeline.stored()
    for stage in pipeline.stages:
        stage.step(StepControl(ended=(1,), forgotten=(1,)), None)
    assert disk.size_bytes == 0


@pytest.mark.parametrize(("tokens_per_second", "expected"), [(5, 16), (100, 2)])
def test_large_states_are_saved_within_a_budget(tokens_per_second: int, expected: int):
    placement = Pipeline(Model(SUBJECTS["exact"], Path()), ())._load.placement
    rolling, sizes = RollingSnapshots(placement), [CacheSize(state_bytes=int(9 * BYTES_PER_SECOND))]
    start = SessionStart(1, asked(1, 1).session_id, "origin", 1, 0, 9, (), GREEDY, stores_cache=True)
    rolling.mark(StepControl(started=(start,)), sizes, 0.0)
    steps = [StepControl(cache=1, rows=((1, position, 1),), samples=True) for position in range(2048)]
    marked = [rolling.mark(step, sizes, index / tokens_per_second) for index, step in enumerate(steps)]
    assert sum(len(step.saves_states) for step in marked) == expected


@pytest.mark.parametrize("rests", [False, True])
def test_quick_requests_write_one_large_state_and_the_last_ones_later(monkeypatch: pytest.MonkeyPatch, rests: bool):
    monkeypatch.setattr(rolling_snapshots, "BYTES_PER_SECOND", 1e-3)
    pipeline = Writing(Disk(), is_recurrent=True)
    for number in (1, 2, 3):
        pipeline.run(asked(number, 10 * number))
    while any(writer.catch_up(1.0) for writer in pipeline.writers):
        pass
    assert pipeline.stored() == [299]
    if not rests:
        pipeline.flush()
    while rests and any(writer.catch_up(1.0 + REST_SECONDS) for writer in pipeline.writers):
        pass
    assert pipeline.stored() == [299, 329]
    assert not any(writer.has_work for writer in pipeline.writers)
