"""Lists and fetches the files of a repository of the Hugging Face hub.

The hub's library lists the files and handles HF_TOKEN, HF_ENDPOINT, HF_HUB_OFFLINE and its cache. `models.sources.http_download`
transfers the files, because it resumes after a kill and the library does not.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue

import httpx
from huggingface_hub import HfApi, constants, get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from huggingface_hub.errors import HfHubHTTPError
from huggingface_hub.utils import build_hf_headers

from meshinfer import __version__
from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import BadInput, CorruptModel, PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.models.digests import sha256_of, verify_download
from meshinfer.models.disk import require_free
from meshinfer.models.formats import gguf
from meshinfer.models.formats.adapters import ADAPTER_CONFIG
from meshinfer.models.formats.filenames import CONFIG, compatible_files, flat_name, is_stored_weights
from meshinfer.models.formats.gguf_architectures import is_companion
from meshinfer.models.formats.safetensors import MAX_HEADER_BYTES
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import MeasuredDownload, ProgressObserver, Stopped
from meshinfer.models.sources.consolidated import consolidated_weights
from meshinfer.models.sources.http_download import (
    BUSY,
    MAX_PAUSE_SECONDS,
    SILENCE_SECONDS,
    TRIES,
    asked_pause,
    busy_reason,
    download,
    open_client,
    pause,
)
from meshinfer.models.sources.hub_errors import ELSEWHERE, endpoint, hub_answers, hub_errors
from meshinfer.models.sources.local_files import take_file
from meshinfer.models.sources.quantisations import chosen_files, may_be_companion, split_tag, with_tag
from meshinfer.system.files import is_readable, move, remove, resize, temporary_directory

MAIN = "main"
"""The hub's name for the newest revision."""
_MAX_TIMEOUT_SECONDS = 3600.0
_RESPONSE_SECONDS = min(max(30.0, float(constants.HF_HUB_ETAG_TIMEOUT)), _MAX_TIMEOUT_SECONDS)
_SILENCE_SECONDS = min(max(SILENCE_SECONDS, float(constants.HF_HUB_DOWNLOAD_TIMEOUT)), _MAX_TIMEOUT_SECONDS)
_DOWNLOADS_AT_ONCE = 4
"""Number of parallel downloads.

One connection rarely saturates a fast link; more than 8 exceed the hub's rate limit.
"""
_LARGE_BYTES = 256 * MIB
"""Files of at least this size may use several connections. The connections are divided equally among them."""
_POLL_SECONDS = 0.2
_HEADER_BYTES = 32 * 1024
"""Size of the first request for a header. A 5 GB file of a 4-bit model has a header of 20 to 30 KB."""
_SHA256_DIGITS = 64


@dataclass(frozen=True, slots=True)
class HubFile:
    """A file of a repository at one revision."""

    name: str
    size_bytes: int | None
    """The file's size, or None if the server omits it, as some mirrors do."""
    etag: str
    """The SHA-256 of a large file, git's SHA-1 of a small one; empty if the server omits it."""
    stored_as: str = ""
    """The file's name in the store, if it differs from `name`."""

    @property
    def stored_name(self) -> str:
        return self.stored_as or flat_name(self.name)

    @property
    def sha256(self) -> str:
        return self.etag if len(self.etag) == _SHA256_DIGITS else ""


@dataclass(slots=True)
class _SharedProgress:
    """The progress of all requests of one pull, which run in several threads."""

    stopping: threading.Event = field(default_factory=threading.Event)
    done_by_name: dict[str, int] = field(default_factory=dict[str, int])
    """Bytes downloaded so far, by file name. Only the file's own thread writes its entry."""
    pause: str = ""
    """Why a request is waiting."""

    def count(self, name: str, done_bytes: int) -> None:
        """Record a download's progress. Called in its thread.

        Raises:
            Stopped: the pull is ending.
        """
        self.done_by_name[name] = done_bytes
        if self.stopping.is_set():
            raise Stopped(f"stopped while downloading {name}")

    def set_pause(self, reason: str) -> None:
        self.pause = reason


@dataclass(slots=True)
class HubRepository:
    """A hub repository. `name` is `owner/name`, optionally with a tag that selects a GGUF quantisation."""

    name: str
    tag: str = field(default="", init=False)
    """The tag that selects one of the repository's GGUF models (`quantisations`)."""
    last_transfer: MeasuredDownload = field(default=MeasuredDownload(), init=False)
    """Size and duration of the download in the last call of `fetch`."""
    outlasts_outages: bool = False
    """Whether downloads wait out a network outage once some weights have arrived.

    Other files do not prove that the route works, because weights come from a different host.
    """
    _has_weights: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.name, self.tag = split_tag(self.name)

    @property
    def model_id(self) -> ModelId:
        return ModelId(with_tag(self.name, self.tag))

    @property
    def cache(self) -> Path:
        """The repository's directory in the hub's cache on this machine. It may not exist."""
        return Path(constants.HF_HUB_CACHE).expanduser() / f"models--{self.name.replace('/', '--')}"

    def list_files(
        self, watch: ProgressObserver, revision: str | None = None, *, reads_headers: bool = True
    ) -> tuple[str, list[HubFile]]:
        """Return a revision (by default the newest) and its files.

        The list omits auxiliary GGUF files that could be mistaken for the model, and tokenizer files that have a
        replacement in `tokenizer-compat`.
        """

        def ask() -> tuple[str, list[HubFile]]:
            found = HfApi().model_info(self.name, revision=revision, files_metadata=True, timeout=_RESPONSE_SECONDS)
            files = [
                HubFile(
                    sibling.rfilename, sibling.size, sibling.lfs.sha256 if sibling.lfs else str(sibling.blob_id or "")
                )
                for sibling in found.siblings or ()
            ]
            return found.sha or MAIN, files

        open_client().close()  # fails early with a clear error if the proxy or certificate file is unusable
        host = f"asking {endpoint()} for {self.name}"
        found_revision, files = self._ask(ask, watch, lambda: watch(host))
        if renamed := consolidated_weights([file.name for file in files]):
            own = (file for file in files if not file.name.endswith(".index.json"))
            return found_revision, [replace(file, stored_as=renamed.get(file.name, "")) for file in own]
        if not any(file.name in (CONFIG, ADAPTER_CONFIG) or file.name.casefold().endswith(".gguf") for file in files):
            raise BadInput(
                f"repository {self.name} has no {CONFIG}",
                expected="an mlx-lm model",
                do="look for a converted one at https://huggingface.co/mlx-community",
            )
        compatible = compatible_files({file.name for file in files}.__contains__)
        companions = self._chosen_companions(found_revision, files, watch) if reads_headers else ()
        left_out = {*compatible.values(), *companions}
        kept = (file for file in files if file.name not in left_out)
        return found_revision, [replace(file, stored_as=compatible.get(file.name, "")) for file in kept]

    def _chosen_companions(self, revision: str, files: Sequence[HubFile], watch: ProgressObserver) -> set[str]:
        """Find auxiliary GGUF files, such as draft heads, that would be mistaken for the model by name alone.

        Their headers are downloaded to identify them.
        """
        rest, found = {file.name: file for file in files}, set[str]()
        if not self.tag and CONFIG in rest and any(name.endswith(".safetensors") for name in rest):
            return found
        with suppress(BadInput, CorruptModel):  # the pull reports these errors later
            while may_be_companion(self.name, (names := chosen_files(rest, self.tag, self.name))[0], rest):
                stored = zip(names, gguf.stored_gguf_names(len(names)), strict=True)
                parts = self.measure(revision, [replace(rest.pop(name), stored_as=own) for name, own in stored], watch)
                with temporary_directory("meshinfer-headers-") as directory:
                    self.fetch_headers(revision, parts, directory, watch, missing_of_gguf)
                    if not is_companion(gguf.read_model_header(gguf.stored_gguf(directory), vocabulary=False)):
                        break
                found.update(names)
        return found

    def _ask[T](self, request: Callable[[], T], on_pause: Callable[[str], None], poll: Callable[[], None]) -> T:
        """Call the hub's library, and retry while the hub is busy."""
        tries = 0
        while True:
            with hub_answers(self.name):
                try:
                    return request()
                except HfHubHTTPError as error:
                    status, tries = error.response.status_code, tries + 1
                    seconds = asked_pause(error.response.headers, Backoff(2.0).seconds(tries - 1))
                    if status not in BUSY or tries == TRIES or seconds > MAX_PAUSE_SECONDS:
                        raise
            on_pause(f"waiting {seconds:.0f} s for {endpoint()}: {busy_reason(status)}")
            pause(seconds, poll)

    def _download(
        self,
        client: httpx.Client,
        revision: str,
        file: HubFile,
        path: Path,
        progress: _SharedProgress,
        end: int | None = None,
        connections: int = 1,
    ) -> None:
        """Resume the download into `path` up to byte `end`, by default to the end of the file."""
        is_weights = is_stored_weights(file.stored_name)

        def count(done_bytes: int) -> None:
            if is_weights and done_bytes:
                self._has_weights = True
            progress.count(file.name, done_bytes)

        download(
            client,
            hf_hub_url(self.name, file.name, revision=revision),
            path,
            file.size_bytes if end is None else end,
            count,
            progress.set_pause,
            only_beginning=end is not None,
            is_under_way=lambda: self.outlasts_outages and self._has_weights,
            connections=connections,
        )
        count(path.stat().st_size)

    def fetch(
        self, revision: str, files: Sequence[HubFile], staging: PartialModel, watch: ProgressObserver
    ) -> list[HubFile]:
        """Fetch the `files` that `staging` lacks. Returns all `files`, with the server's sizes and digests."""
        by_folded_name = {file.stored_name.casefold(): file for file in files}
        for file in files:
            if (other := by_folded_name[file.stored_name.casefold()]).stored_name != file.stored_name:
                raise BadInput(
                    f"{self.name} has both {file.name} and {other.name}, which are one file on Windows and macOS",
                    do="download it without one of them, and pull that directory",
                )
        files = self.measure(revision, files, watch)
        staging.expect_weights({file.stored_name: file.sha256 for file in files if is_stored_weights(file.stored_name)})
        wanted = [file for file in files if not _is_complete(staging.files / file.stored_name, file)]
        for file in wanted:
            if not staging.reuse(file.stored_name, file.sha256) and (path := self._cached(file, revision, watch)):
                take_file(path, file.stored_name, staging, watch)
        wanted = [file for file in wanted if not _is_complete(staging.files / file.stored_name, file)]
        partial_files = {file.name: staging.partial_file(file.stored_name) for file in wanted}
        total = sum(file.size_bytes or 0 for file in wanted)
        begun = {name: unfinished.stat().st_size for name, unfinished in partial_files.items() if unfinished.is_file()}
        have = sum(begun.values())
        weights = [file for file in files if is_stored_weights(file.stored_name)]
        # Count finished weight files too, so that a resumed pull's progress starts where it stopped.
        complete = sum(file.size_bytes or 0 for file in weights if file.name not in partial_files)
        require_free(staging.root, total - have, f"downloading {self.name}")
        progress, large = _SharedProgress(), [file for file in wanted if (file.size_bytes or 0) >= _LARGE_BYTES]

        def show(done: int) -> None:
            what = f"downloading {self.name}, {done} of {len(wanted)} files"
            phase = "waiting" if progress.pause else "downloading"
            done_bytes = complete + sum((begun | progress.done_by_name.copy()).values())
            # Configs and tokenizers count as "preparing": they are fetched first and would fill the progress bar.
            watch(progress.pause or what, done_bytes, complete + total, phase if weights else "preparing")

        with hub_errors(self.name), open_hub_client() as client:

            def fetch(file: HubFile) -> None:
                unfinished = partial_files[file.name]
                unfinished.parent.mkdir(exist_ok=True)
                connections = math.ceil(_DOWNLOADS_AT_ONCE / len(large)) if file in large else 1
                self._download(client, revision, file, unfinished, progress, connections=connections)
                (staging.files / file.stored_name).parent.mkdir(exist_ok=True)
                move(unfinished, staging.files / file.stored_name)

            began = time.monotonic()
            _in_parallel(fetch, wanted, progress, show)
            self.last_transfer = MeasuredDownload(total - have, time.monotonic() - began)
        return files

    def is_cached(self, revision: str, file: HubFile) -> bool:
        """Whether the hub's cache on this machine has the file."""
        return is_readable(self.cache / "snapshots" / revision / file.name)

    def fetch_window(
        self, revision: str, file: HubFile, begin: int, end: int, staging: PartialModel, watch: ProgressObserver
    ) -> None:
        """Download bytes `[begin, end)` of a file into a sparse file, at the same offset."""
        unfinished = staging.scratch / f"{file.stored_name}.{begin}-{end}.part"
        for other in staging.scratch.glob("*.part"):
            if other != unfinished:
                remove(other)
        if not unfinished.exists() or unfinished.stat().st_size < begin:
            unfinished.write_bytes(b"")
            resize(unfinished, begin)
        require_free(staging.root, end - unfinished.stat().st_size, f"downloading {self.name}")
        progress, what = _SharedProgress(), f"downloading {self.name}"
        with hub_errors(self.name), open_hub_client() as client:

            def fetch(file: HubFile) -> None:
                self._download(client, revision, file, unfinished, progress, end, _DOWNLOADS_AT_ONCE)

            def show(_: int) -> None:
                phase = "waiting" if progress.pause else "downloading"
                watch(
                    progress.pause or what, progress.done_by_name.get(file.name, begin), file.size_bytes or end, phase
                )

            _in_parallel(fetch, [file], progress, show)
        move(unfinished, staging.files / file.stored_name)

    def fetch_verified(
        self, revision: str, files: Sequence[HubFile], staging: PartialModel, watch: ProgressObserver
    ) -> Path:
        """Download and verify intermediate files, such as an adapter's, into `staging`. Returns their directory.

        Raises:
            CorruptModel: a file's digest differs from the hub's. It is deleted.
        """
        staging.begin(revision)
        for file in self.fetch(revision, files, staging, watch):
            if file.sha256:
                verify_download(staging.files / file.name, file.name, file.sha256, watch)
        return staging.files

    def fetch_headers(
        self,
        revision: str,
        files: Sequence[HubFile],
        directory: Path,
        watch: ProgressObserver,
        missing_bytes: Callable[[Path, int], int],
    ) -> None:
        """Download only the headers of `files`, into sparse files of the full size. The sizes must be known.

        `missing_bytes` receives the partly downloaded file and its full size, and returns how many more bytes the
        header needs.
        """
        progress, what = _SharedProgress(), f"reading the headers of {self.name}"
        with hub_errors(self.name), open_hub_client() as client:

            def fetch(file: HubFile) -> None:
                path, size = directory / file.stored_name, file.size_bytes
                if size is None:
                    raise PeerLost(f"{endpoint()} does not report the size of {file.name} of {self.name}", do=ELSEWHERE)

                path.parent.mkdir(parents=True, exist_ok=True)
                end, more = 0, _HEADER_BYTES
                while more > 0:
                    end = min(end + more, size)
                    self._download(client, revision, file, path, progress, end)
                    more = missing_bytes(path, size)
                resize(path, size)

            _in_parallel(
                fetch, files, progress, lambda done: watch(progress.pause or what, done, len(files), "preparing")
            )

    def measure(self, revision: str, files: Sequence[HubFile], watch: ProgressObserver) -> list[HubFile]:
        """Fill in the sizes and digests of `files`, with one request per file if the listing lacks them, as on many mirrors."""
        progress, what = _SharedProgress(), f"asking {endpoint()} for sizes"

        def measure(file: HubFile) -> HubFile:
            if file.size_bytes is not None and file.etag:
                return file

            def ask() -> HubFile:
                url = hf_hub_url(self.name, file.name, revision=revision)
                found = get_hf_file_metadata(url, timeout=_RESPONSE_SECONDS)
                size_bytes = found.size if file.size_bytes is None else file.size_bytes
                return replace(file, size_bytes=size_bytes, etag=file.etag or found.etag or "")

            return self._ask(ask, progress.set_pause, lambda: progress.count(file.name, 0))

        return _in_parallel(measure, files, progress, lambda _: watch(progress.pause or what))

    def _cached(self, file: HubFile, revision: str, watch: ProgressObserver) -> Path | None:
        """The file in the hub's cache, unless it is missing or damaged there."""
        path = try_to_load_from_cache(self.name, file.name, revision=revision)
        if not isinstance(path, str) and file.sha256:  # another revision may have the same file
            path = str(self.cache / "blobs" / file.sha256)
        if not isinstance(path, str) or not _is_complete(Path(path), file) or not is_readable(Path(path)):
            return None
        return Path(path) if not file.sha256 or sha256_of(Path(path), watch) == file.sha256 else None


def missing_of_safetensors(beginning: Path, size_bytes: int) -> int:
    """How many more bytes of a safetensors file are needed to read its header."""
    with beginning.open("rb") as file:
        end = 8 + min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES)
    return min(end, size_bytes) - beginning.stat().st_size


def missing_of_gguf(beginning: Path, size_bytes: int) -> int:
    """How many more bytes of a GGUF file are needed to read its header."""
    have = beginning.stat().st_size
    try:
        gguf.read_header(beginning, size_bytes, vocabulary=False)
    except gguf.IncompleteHeader:
        if have >= min(size_bytes, gguf.MAX_HEADER_BYTES):
            raise
        # The header's length is unknown, so read on in growing steps. Most headers have 2 to 15 MB.
        return min(3 * have, max(4 * MIB, have // 2))
    return 0


def open_hub_client(silence_seconds: float = _SILENCE_SECONDS) -> httpx.Client:
    """A client for files of the hub, with its token."""
    return open_client(build_hf_headers(library_name="meshinfer", library_version=__version__), silence_seconds)


def _is_complete(path: Path, file: HubFile) -> bool:
    return path.is_file() and file.size_bytes in (None, path.stat().st_size)


def _in_parallel[In, T](
    job: Callable[[In], T], items: Sequence[In], progress: _SharedProgress, poll: Callable[[int], None]
) -> list[T]:
    """Run `job` on each item in parallel threads, and return the results in order.

    `poll` is called several times a second with the number of finished items.

    The threads are daemons, because a thread blocked on an unresponsive server cannot be interrupted and must not delay
    the exit.
    """
    todo = deque(enumerate(items))
    finished: SimpleQueue[tuple[int, T] | BaseException] = SimpleQueue()

    def work() -> None:
        try:
            while todo:
                try:
                    index, item = todo.popleft()
                except IndexError:
                    return  # another thread took the last item
                finished.put((index, job(item)))
        except BaseException as error:  # noqa: BLE001 - raised again in the thread of the caller
            finished.put(error)

    threads = [threading.Thread(target=work, name="hub", daemon=True) for _ in items[:_DOWNLOADS_AT_ONCE]]
    results: dict[int, T] = {}
    try:
        for thread in threads:
            thread.start()
        while len(results) < len(items):
            with suppress(Empty):
                result = finished.get(timeout=_POLL_SECONDS)
                if isinstance(result, BaseException):
                    raise result
                results[result[0]] = result[1]
            poll(len(results))
    finally:
        todo.clear()
        progress.stopping.set()  # running jobs end at their next progress callback
        for thread in threads:
            thread.join(_POLL_SECONDS)
    return [results[index] for index in range(len(items))]
