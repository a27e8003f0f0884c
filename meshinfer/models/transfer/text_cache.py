"""A cache of tokenizers, for models that are not stored on this node.

Any node can be the origin of any request. For that it needs the model's text files (a few megabytes), but not its
weights. They are fetched from a peer once per version:

    HOME/text/owner--name@<16 hex digits>/

A directory is written elsewhere, verified and then renamed to its place. When a model changes, the new files
get their own directory, and the old one is deleted.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import trio

from meshinfer.models.disk import directory_name, disk_errors, publish_directory, require_free
from meshinfer.models.manifest import check_info, files_digest, text_files
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.transfer.chunks import ReadChunk
from meshinfer.models.transfer.whole_files import fetch_files
from meshinfer.wire.messages import ModelFile, ModelInfo


class TextCache:
    """The cached text files below one directory. Only the agent uses it, so there is one cache per home."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._partial = root / ".partial"
        self._publishing = trio.Lock()
        shutil.rmtree(self._partial, ignore_errors=True)  # may be left over from a killed agent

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
            with tempfile.TemporaryDirectory(dir=self._partial) as temporary:
                scratch, made = Path(temporary), Path(temporary) / "made"
                made.mkdir()
                await fetch_files(info, files, made, scratch, read_chunk, watch or ProgressObserver())
                async with self._publishing:
                    await trio.to_thread.run_sync(self._publish, made, place, files)
        return place

    def _publish(self, made: Path, place: Path, files: tuple[ModelFile, ...]) -> None:
        if _is_whole(place, files):
            return  # another fetch has published the files in the meantime
        shutil.rmtree(place, ignore_errors=True)
        publish_directory(made, place)
        for other in self.root.glob(f"{place.name.partition('@')[0]}@*"):
            if other != place:
                shutil.rmtree(other, ignore_errors=True)


def _is_whole(place: Path, files: tuple[ModelFile, ...]) -> bool:
    """Whether all files exist with the right sizes. Their digests were checked before they were published."""
    return all((path := place / file.name).is_file() and path.stat().st_size == file.size_bytes for file in files)
