"""Pulls a model from a GGUF file, or from all files of a split one. The engine makes a directory in mlx-lm's form of it, in
which quantised weights keep their bytes.
"""

from __future__ import annotations

import shutil
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.models.disk import require_free
from meshinfer.models.engine_jobs import convert_gguf
from meshinfer.models.formats.gguf import gguf_parts, read_header
from meshinfer.models.manifest import Manifest
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.local_files import state_of
from meshinfer.models.store import PartialModel

_MAGIC = b"GGUF"
_OTHER_FILES_BYTES = 64 * 1024**2
"""An upper bound for the size of the tokenizer and the config."""


@dataclass(frozen=True, slots=True)
class GgufSource:
    """A GGUF file, and the id that its model gets here."""

    model_id: ModelId
    file: Path
    """Absolute."""

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """See `ChangingSource`."""
        del watch, held
        self._require_file()
        return state_of(gguf_parts(self.file))

    def _require_file(self) -> None:
        if not self.file.is_file():
            raise BadInput(f"there is no file {self.file}", expected="a GGUF file")

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Convert the file.

        Raises:
            BadInput: there is no such file.
            CorruptModel: the file is not in GGUF format, or a part of it is missing.
            MeshinferError: the engine cannot convert it.
        """
        self._require_file()
        status = self.file.stat()
        staging.begin(f"gguf {self.file} of {status.st_size} bytes, {status.st_mtime_ns}")
        convert_into(self.file, staging, watch)
        return {}


def convert_into(file: Path, staging: PartialModel, watch: ProgressObserver, *, take_source: bool = False) -> None:
    """Convert a GGUF file into `staging.files`. A conversion that is killed leaves nothing there.

    With `take_source`, this pull does not need the file any more: if it is the only one, it is changed and not copied.
    """
    parts = gguf_parts(file)
    for part in parts:
        with part.open("rb") as opened:
            magic = opened.read(len(_MAGIC))
        if magic != _MAGIC:
            raise CorruptModel(f"{part} begins with {magic!r}", expected=f"{_MAGIC!r}, as every GGUF file")
    if any(staging.files.iterdir()):
        return  # an earlier attempt has already converted it
    if read_header(parts[0]).metadata.get("general.type") == "adapter":
        raise BadInput(
            f"{file.name} is a LoRA adapter in GGUF format, which cannot be applied",
            do="pull the adapter's directory as PEFT or mlx-lm saved it",
        )
    # A file with several names may be a link into the hub's cache, which must stay as it is.
    take_source = take_source and len(parts) == 1 and file.stat().st_nlink == 1
    size = 0 if take_source else sum(read_header(part).tensor_bytes() for part in parts)
    require_free(staging.root, size + _OTHER_FILES_BYTES, f"converting {file.name}")
    for left in staging.scratch.glob("converted-*"):
        shutil.rmtree(left, ignore_errors=True)
    # With a new name each time, because the converter of a killed pull may still write to the old directory.
    unfinished = Path(tempfile.mkdtemp(prefix="converted-", dir=staging.scratch))
    with suppress(OSError):  # a disk without modes
        unfinished.chmod(0o755)
    convert_gguf(file, unfinished, watch, take_source=take_source)
    staging.files.rmdir()
    unfinished.rename(staging.files)
