"""Fetches whole files from other nodes: a complete model for the store, or only its text files for the `TextCache`.

- A model's files normally arrive as pieces (`exchange`), and are only linked into the store here. Text files arrive as
  chunks in control messages. So do models without a piece index: those with their own code, and those that a peer has
  not indexed yet.
- Chunks are written in order, so a partial file is a prefix of the file, and a killed transfer resumes at its length.
- A file gets its final name only if its SHA-256 matches the peer's manifest. Otherwise it is fetched once more, perhaps
  from another peer: the caller chooses the peer in `read_chunk`.
- At the end this node's engine describes the model. Its digest must be the announced one.
- Code that comes with a model is copied, but not trusted. The engine cannot build such a model, so the peer's model card is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import trio

from meshinfer.base.errors import CorruptModel, Refused
from meshinfer.base.ids import ModelId
from meshinfer.models.digests import digest_of, joint_digest, sha256_of
from meshinfer.models.disk import directory_name, disk_errors, publish_directory, require_free
from meshinfer.models.engine_jobs import Describe
from meshinfer.models.engine_jobs import describe as describe_in_engine
from meshinfer.models.formats.filenames import WEIGHTS_PATTERN, is_stored_weights
from meshinfer.models.formats.own_code import code_files
from meshinfer.models.manifest import Provenance, check_info, files_digest, text_files
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.parts import ModelPart
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.chunks import FileRange, ReadChunk, read_ranges, with_retries
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.files import move, remove, remove_tree, temporary_directory
from meshinfer.wire.messages import ModelFile, ModelInfo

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
    reason: str = "",
) -> ModelInfo:
    """Fetch the missing files of a model and store it. Cancelling keeps the data that has arrived.

    If all pieces have already been downloaded, `fetched` is the part that holds them, and the files are taken from it.
    `describe` builds the model card instead of the engine. With `replaces`, the model takes the place of a version that
    is stored here. For `reason`, see `Provenance`.

    Raises:
        ProtocolError: `info` is invalid.
        Refused: another version of the model is stored here.
        CorruptModel: a file had the wrong digest twice.
        PeerLost: the peer does not reply.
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
            weights = sorted((file.name, file.sha256) for file in info.files if is_stored_weights(file.name))
            digest = joint_digest(directory, weights)
            card = describe_in_engine(directory, described_id, describe_watch, digest=digest)
        if card.digest != info.card.digest:
            raise CorruptModel(
                f"{model_id} arrived with digest {card.digest}", expected=info.card.digest, do="pull it from elsewhere"
            )
        return card

    def publish(staging: PartialModel) -> ModelInfo:
        promised = {file.name: file.sha256 for file in info.files}
        return store.publish(staging, promised, describe_and_compare, cancellable_watch, as_listed=True, copy_of=info)

    with ExitStack() as lock:
        made = await trio.to_thread.run_sync(lock.enter_context, store.making(model_id, cancellable_watch))
        held = store.info(model_id)
        staging = replace(made, replaces=held is not None, provenance=Provenance(reason=reason))
        if held and not replaces:
            if held.card.digest != info.card.digest:
                raise Refused(
                    f"{model_id} is here with digest {held.card.digest[:16]}…",
                    expected=f"{info.card.digest[:16]}…, the peer's",
                    do=f"`meshinfer models rm {model_id}` on one of the two nodes, so that they agree",
                )
            return held
        source = f"peer {model_id} {info.card.digest}" + (f" {files_digest(info.files)}" if held else "")
        await trio.to_thread.run_sync(staging.begin, source)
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
    """Fetch the files that are missing in `directory`. Each is verified before it is moved there.

    Partial files are in `scratch`, and the next attempt continues them. The caller has checked `info` (`check_info`).
    """
    total, done = sum(file.size_bytes for file in files), 0

    async def fetch_rest(file: ModelFile, unfinished: Path) -> None:
        with await trio.to_thread.run_sync(unfinished.open, "ab") as out:
            if out.tell() > file.size_bytes:
                out.truncate(out.seek(0))

            async def write(data: bytes) -> None:
                await trio.to_thread.run_sync(out.write, data)
                watch(f"fetching {file.name} of {info.card.model_id}", done + out.tell(), total)

            rest = FileRange(file.name, out.tell(), file.size_bytes)
            await read_ranges(info, [rest], with_retries(read_chunk), write)

    async def fetch(file: ModelFile) -> None:
        unfinished, found = scratch / f"{file.name}.part", ""
        for path in (unfinished, directory / file.name):
            await trio.Path(path.parent).mkdir(exist_ok=True)
        for _ in range(_FETCHES_PER_FILE):
            await fetch_rest(file, unfinished)
            found = await trio.to_thread.run_sync(sha256_of, unfinished, cancellable(watch))
            if found == file.sha256:
                await trio.to_thread.run_sync(move, unfinished, directory / file.name)
                return
            await trio.to_thread.run_sync(remove, unfinished)
        raise CorruptModel(
            f"{file.name} of {info.card.model_id} arrived with sha256 {found}",
            expected=file.sha256,
            do="pull from another node that holds it; this one's copy is damaged",
        )

    for file in files:
        if not (directory / file.name).is_file():
            await fetch(file)
        done += file.size_bytes


def cancellable(watch: ProgressObserver) -> ProgressObserver:
    """Wrap `watch` for a trio worker thread, so that the job also stops when the waiting task is cancelled."""

    def should_stop() -> bool:
        trio.from_thread.check_cancelled()
        return watch.should_stop()

    return ProgressObserver(watch.progress, should_stop)


def _take_files(files: Sequence[ModelFile], part: ModelPart, target: Path) -> None:
    for file in files:
        (target / file.name).parent.mkdir(exist_ok=True)
        remove(target / file.name)
        part.provide(file.name, target / file.name)


def _missing_bytes(files: Sequence[ModelFile], staging: PartialModel) -> int:
    missing = 0
    for file in files:
        unfinished = staging.scratch / f"{file.name}.part"
        if not (staging.files / file.name).is_file():
            missing += file.size_bytes - (unfinished.stat().st_size if unfinished.is_file() else 0)
    return missing


class TextCache:
    """The tokenizers of models that are not stored on this node, in `HOME/text/owner--name@<16 hex digits>/`.

    Any node can be the origin of any request, for which it needs the model's text files but not its weights. The files
    are verified in a temporary directory, which is then renamed. Each model version has its own directory, and a new
    version deletes the old one. Only the agent uses this cache.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self._partial = root / ".partial"
        self._publishing = trio.Lock()
        remove_tree(self._partial, ignore_errors=True)  # may be left over from a killed agent

    async def fetch(self, info: ModelInfo, read_chunk: ReadChunk, watch: ProgressObserver | None = None) -> Path:
        """The directory with the text files of `info`. Fetches them if they are not cached.

        Raises:
            ProtocolError: `info` is invalid.
            CorruptModel: a file had the wrong digest twice.
            PeerLost: the peer does not reply.
        """
        model_id = info.card.model_id
        check_info(info, model_id)
        place = self.root / f"{directory_name(model_id)}@{files_digest(info.files)}"
        files = text_files(info)
        if _is_whole(place, files):
            return place
        with disk_errors(self.root):
            self._partial.mkdir(parents=True, exist_ok=True)
            require_free(self.root, sum(file.size_bytes for file in files), f"fetching the tokenizer of {model_id}")
            # Each fetch has its own directory, so two fetches at once (rare, and small) do not conflict before the rename.
            with temporary_directory(parent=self._partial) as scratch:
                made = scratch / "made"
                made.mkdir()
                await fetch_files(info, files, made, scratch, read_chunk, watch or ProgressObserver())
                async with self._publishing:
                    await trio.to_thread.run_sync(self._publish, made, place, files)
        return place

    def _publish(self, made: Path, place: Path, files: tuple[ModelFile, ...]) -> None:
        if _is_whole(place, files):
            return  # another fetch has published the files in the meantime
        remove_tree(place, ignore_errors=True)
        publish_directory(made, place)
        for other in self.root.iterdir():
            if other != place and other.name.partition("@")[0] == place.name.partition("@")[0]:
                remove_tree(other, ignore_errors=True)


def _is_whole(place: Path, files: tuple[ModelFile, ...]) -> bool:
    """Whether all files exist with the right sizes. Their digests were checked before they were published."""
    return all((path := place / file.name).is_file() and path.stat().st_size == file.size_bytes for file in files)
