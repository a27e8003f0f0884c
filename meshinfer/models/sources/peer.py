"""Fetches a model from other nodes, so that only one node of the mesh has to pull it.

- Several chunks of a file are requested at once and written in order. A partial file is therefore always the beginning
  of the file, and a killed transfer continues from its length.
- A file gets its final name only if its SHA-256 matches the peer's manifest. Otherwise it is fetched once more, perhaps
  from another peer: the caller chooses the peer in `read_chunk`.
- At the end this node's engine describes the model. Its digest must be the announced one.
- Code that comes with a model is copied, but not trusted. So the peer's description of such a model is kept.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from sys import exc_info
from typing import BinaryIO

import trio

from meshinfer.base.errors import CorruptModel, DeadlineExceeded, MeshinferError, PeerLost, ProtocolError, Refused
from meshinfer.base.ids import ModelId
from meshinfer.models.digests import digest_of, joint_digest, sha256_of
from meshinfer.models.disk import require_free
from meshinfer.models.engine_jobs import Describe
from meshinfer.models.engine_jobs import describe as describe_in_engine
from meshinfer.models.filenames import WEIGHTS_PATTERN, is_weights
from meshinfer.models.manifest import check_info, files_digest
from meshinfer.models.own_code import code_files
from meshinfer.models.parts import ModelPart
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.store import ModelStore, PartialModel
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelFile, ModelInfo

ReadChunk = Callable[[ModelChunkRequest], Awaitable[ModelChunk]]

CHUNK_BYTES = 192 * 1024
"""The protocol's limit for one answer."""
_CHUNKS_IN_FLIGHT = 6
"""1.1 MiB in flight. This is enough for the speed of a libp2p stream (100 MB/s) up to a round trip of 11 ms."""
_CHUNK_SECONDS = 30.0
"""Time limit for a chunk, which is 6 KB/s; a slower peer is useless."""
_TRIES_PER_CHUNK = 4
_FIRST_PAUSE_SECONDS = 0.5
"""Pause before the second try. It doubles each time, to 3.5 s in all, which is enough for a Wi-Fi roam."""
_FETCHES_PER_FILE = 2


async def fetch_from_peer(
    info: ModelInfo,
    read_chunk: ReadChunk,
    store: ModelStore,
    watch: ProgressObserver | None = None,
    describe: Describe | None = None,
    fetched: ModelPart | None = None,
    *,
    replaces: bool = False,
) -> ModelInfo:
    """Fetch the missing files of a model and store it. Cancelling keeps the data that has arrived.

    `fetched` is a part on the same disk with all of the model, if it has been fetched in another way. `describe` replaces the
    engine. With `replaces`, the model takes the place of a version that is stored here.

    Raises:
        ProtocolError: `info` is invalid.
        Refused: another version of the model is stored here.
        CorruptModel: a file had the wrong digest twice.
        PeerLost: the peer does not answer.
        DeadlineExceeded: the peer is too slow.
        NoRoom: the disk has too little space.
    """
    model_id, watch = info.card.model_id, watch or ProgressObserver()
    check_info(info, model_id)
    cancellable_watch = cancellable(watch)

    def describe_and_compare(directory: Path, described_id: ModelId, describe_watch: ProgressObserver) -> ModelCard:
        if code := code_files(directory):
            files = [*sorted(directory.glob(WEIGHTS_PATTERN)), *code]
            card = replace(info.card, digest=digest_of(directory, files))
        elif describe is not None:
            card = describe(directory, described_id, describe_watch)
        else:
            # `publish` has just verified the files, so the engine need not read them again.
            weights = sorted((file.name, file.sha256) for file in info.files if is_weights(file.name))
            digest = joint_digest(directory, weights)
            card = describe_in_engine(directory, described_id, describe_watch, digest=digest)
        if card.digest != info.card.digest:
            raise CorruptModel(
                f"{model_id} came with digest {card.digest}", expected=info.card.digest, do="pull it from elsewhere"
            )
        return card

    def publish(staging: PartialModel) -> ModelInfo:
        promised = {file.name: file.sha256 for file in info.files}
        return store.publish(staging, promised, describe_and_compare, cancellable_watch, as_listed=True, copy_of=info)

    async with _making(store, model_id, cancellable_watch) as made:
        held = store.info(model_id)
        staging = replace(made, replaces=held is not None)
        if held and not replaces:
            if held.card.digest != info.card.digest:
                raise Refused(
                    f"{model_id} is here with digest {held.card.digest[:16]}…",
                    expected=f"{info.card.digest[:16]}…, the peer's",
                    do=f"`meshinfer models rm {model_id}` on one of the two nodes, so that they agree",
                )
            return held
        staging.begin(f"peer {model_id} {info.card.digest}" + (f" {files_digest(info.files)}" if held else ""))
        if fetched is not None:
            await trio.to_thread.run_sync(_take_files, info.files, fetched, staging.files)
        require_free(staging.root, _missing_bytes(info.files, staging), f"fetching {model_id}")
        await fetch_files(info, info.files, staging.files, staging.scratch, read_chunk, watch)
        return await trio.to_thread.run_sync(publish, staging)


async def fetch_files(
    info: ModelInfo,
    files: Sequence[ModelFile],
    directory: Path,
    scratch: Path,
    read_chunk: ReadChunk,
    watch: ProgressObserver,
) -> None:
    """Fetch those of `files` that are not in `directory` yet. Each is verified before it is moved there.

    Partial files are in `scratch`, and the next attempt continues them. The caller has checked `info` (`check_info`).
    """
    total, done = sum(file.size_bytes for file in files), 0
    for file in files:
        if not (directory / file.name).is_file():
            half = scratch / f"{file.name}.part"
            for path in (half, directory / file.name):
                path.parent.mkdir(exist_ok=True)
            fetches_left, found = _FETCHES_PER_FILE, ""
            while found != file.sha256:
                if not fetches_left:
                    raise CorruptModel(
                        f"{file.name} of {info.card.model_id} came with sha256 {found}",
                        expected=file.sha256,
                        do="pull from another node that holds it; this one's copy is damaged",
                    )
                fetches_left -= 1
                await _FileTransfer(info, file, read_chunk, half, watch, done, total).run()
                found = await trio.to_thread.run_sync(sha256_of, half, cancellable(watch))
                if found != file.sha256:
                    half.unlink()
            half.rename(directory / file.name)
        done += file.size_bytes


@dataclass(slots=True)
class _FileTransfer:
    """Fetches the rest of one file. Several tasks request chunks and write them in order."""

    info: ModelInfo
    file: ModelFile
    read_chunk: ReadChunk
    half: Path
    watch: ProgressObserver
    done_before: int
    total: int
    asked: int = 0
    """Bytes up to this offset are written or requested."""
    written: int = 0
    """Bytes up to this offset are in the file."""

    async def run(self) -> None:
        failures: list[MeshinferError | OSError] = []
        with self.half.open("ab") as out:
            if out.tell() > self.file.size_bytes:
                out.truncate(0)
            self.asked = self.written = out.tell()
            turn = trio.Condition()
            async with trio.open_nursery() as nursery:

                async def ask() -> None:
                    try:
                        await self._ask(out, turn)
                    except (MeshinferError, OSError) as error:  # one failure ends all tasks; it is raised below
                        failures.append(error)
                        nursery.cancel_scope.cancel()

                for _ in range(_CHUNKS_IN_FLIGHT):
                    nursery.start_soon(ask)
        if failures:
            raise failures[0]

    async def _ask(self, out: BinaryIO, turn: trio.Condition) -> None:
        while (offset := self.asked) < self.file.size_bytes:
            length = min(CHUNK_BYTES, self.file.size_bytes - offset)
            self.asked += length
            data = await self._chunk(offset, length)
            async with turn:
                while self.written != offset:
                    await turn.wait()
                await trio.to_thread.run_sync(out.write, data)
                self.written += length
                turn.notify_all()
            what = f"fetching {self.file.name} of {self.info.card.model_id}"
            self.watch(what, self.done_before + self.written, self.total)

    async def _chunk(self, offset: int, length: int) -> bytes:
        request = ModelChunkRequest(
            self.info.card.model_id, self.info.card.digest, self.file.name, offset=offset, length=length
        )
        pause_seconds = _FIRST_PAUSE_SECONDS
        for _ in range(_TRIES_PER_CHUNK - 1):
            try:
                return await self._try_chunk(request)
            except (PeerLost, DeadlineExceeded):
                await trio.sleep(pause_seconds)
                pause_seconds *= 2
        return await self._try_chunk(request)

    async def _try_chunk(self, request: ModelChunkRequest) -> bytes:
        what = f"{request.length} bytes at {request.offset} of {request.name} of {request.model_id}"
        try:
            with trio.fail_after(_CHUNK_SECONDS):
                data = (await self.read_chunk(request)).data
        except trio.TooSlowError:
            raise DeadlineExceeded(
                f"{what} did not come within {_CHUNK_SECONDS:.0f} s",
                do="pull again to continue from here, from any node that holds the model",
            ) from None
        if len(data) != request.length:
            raise ProtocolError(
                f"{len(data)} bytes for {what}", do="pull from another node; this one's copy is damaged"
            )
        return data


def cancellable(watch: ProgressObserver) -> ProgressObserver:
    """`watch` for a trio worker thread: it also ends the job when the task that waits for the thread is cancelled."""

    def should_stop() -> bool:
        trio.from_thread.check_cancelled()
        return watch.should_stop()

    return ProgressObserver(watch.progress, should_stop)


@asynccontextmanager
async def _making(store: ModelStore, model_id: ModelId, watch: ProgressObserver) -> AsyncGenerator[PartialModel]:
    """`store.making` for async callers: waits for the lock in a thread."""
    making = store.making(model_id, watch)
    staging = await trio.to_thread.run_sync(making.__enter__)
    try:
        yield staging
    except BaseException:
        making.__exit__(*exc_info())  # raises the same error, or one with advice for the user
        raise
    else:
        making.__exit__(None, None, None)


def _take_files(files: Sequence[ModelFile], part: ModelPart, target: Path) -> None:
    for file in files:
        (target / file.name).parent.mkdir(exist_ok=True)
        (target / file.name).unlink(missing_ok=True)
        part.provide(file.name, target / file.name)


def _missing_bytes(files: Sequence[ModelFile], staging: PartialModel) -> int:
    missing = 0
    for file in files:
        half = staging.scratch / f"{file.name}.part"
        if not (staging.files / file.name).is_file():
            missing += file.size_bytes - (half.stat().st_size if half.is_file() else 0)
    return missing
