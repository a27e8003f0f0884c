"""A folder or several files as the input of a batch: each file is a row.

The files are read one at a time, and each file's prompt is saved as a line of JSON in the job's copy of the input.
Memory use therefore does not grow with the folder, and collecting the results does not read the files again.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from meshinfer.base.errors import BadInput
from meshinfer.base.units import MIB, format_bytes
from meshinfer.cli.output.terminal import Steps, err
from meshinfer.extras.batches.cli.csv_table import write_csv
from meshinfer.extras.batches.cli.tables import JSON_SUFFIXES, RowPrompt, RowResult, added_names
from meshinfer.extras.batches.cli.template import PromptTemplate
from meshinfer.extras.documents.cli.attachments import AttachedFile, content_of, file_content, text_part, valid_name

_MOST_MESSAGE_BYTES = 31 * MIB
"""The agent refuses a whole batch for one request above 32 MiB."""
_PLACEHOLDERS = ("name", "text")
_SKIPPED = re.compile(
    r"\..*|~\$.*|~.*\.tmp|thumbs\.db|desktop\.ini|__macosx|icon\r",
    re.IGNORECASE | re.DOTALL,
)
"""Hidden files, Office's lock files, and what Windows and macOS add to folders."""
_RESULTS_HEADER = re.compile(
    rb"\xef\xbb\xbfname([,;]).*\1notices(_\d+)?\1error(_\d+)?\r\n|\{\"name\": .*\"notices(_\d+)?\": .*\"error(_\d+)?\": .*\n"
)
"""The first line of a folder's results, as CSV or JSON Lines."""


@dataclass(frozen=True)
class DocumentFolder:
    """The user's folder, with its subfolders."""

    path: Path
    home: Path
    """The agent's home directory. It is skipped, because it contains keys and the batch's own files."""
    members: tuple[Path, ...] = ()
    """The files and subfolders that the user has named. If there are none, the whole folder is read."""

    def files(self, inside: Path | None = None) -> Iterator[Path]:
        """The files in the order of their paths. A folder that cannot be listed counts as a file, and fails alone."""
        directory, listed = inside or self.path, () if inside else self.members
        try:
            paths = sorted(listed or directory.iterdir(), key=lambda path: (str(path).casefold(), str(path)))
        except OSError:
            yield directory
            return
        for path in paths:
            if _is_skipped(path) and len(listed) != 1:
                continue
            if os.path.islink(path) or not os.path.isdir(path):  # noqa: PTH112, PTH114 - pathlib raises without access
                yield path
            elif os.path.realpath(path) != os.path.realpath(self.home):
                yield from self.files(path)

    def digest(self) -> str:
        """A digest of the files' names, sizes and times of change."""
        digest = hashlib.sha256()
        for path in self.files():
            with suppress(OSError):
                facts = path.stat()
                digest.update(ascii((str(path), facts.st_size, facts.st_mtime_ns)).encode())
        return digest.hexdigest()

    def check(self, prompt: str) -> list[BadInput]:
        """The doubts about the prompt. Raises BadInput unless it fits a folder, and the folder has a file."""
        doubts = _template(prompt).doubts
        if next(self.files(), self.path) == self.path:
            raise BadInput(f"{self.path} has no files that can be read", do="check its path and permissions")
        return doubts

    def read_into(self, copy: Path, prompt: str, *, has_vision: bool, most_files: int | None = None) -> None:
        """Write the message for each file to `copy`. Raises BadInput if no file can be read."""
        template, total = _template(prompt), sum(1 for _ in islice(self.files(), most_files))
        first_error, has_message = "", False
        with copy.open("w", encoding="ascii") as lines, Steps() as steps:
            for number, path in enumerate(islice(self.files(), most_files), 1):
                if err.can_redraw or number == 1:
                    steps.tell(f"reading file {number:,} of {total:,} …")
                name = valid_name(path.relative_to(self.path))
                try:
                    row = _prompt_for(path, name, template, has_vision=has_vision)
                except BadInput as error:
                    row = RowPrompt(error=str(error))
                first_error, has_message = first_error or row.error, has_message or not row.error
                lines.write(json.dumps({"name": name, "prompt": asdict(row)}) + "\n")
        if not has_message:
            raise BadInput(f"no file in {self.path.name} can be read. The first: {first_error}")


def _is_skipped(path: Path) -> bool:
    if _SKIPPED.fullmatch(path.name):
        return True
    with suppress(OSError):
        if getattr(path.lstat(), "st_file_attributes", 0) & stat.FILE_ATTRIBUTE_HIDDEN:
            return True
        if path.suffix.lower() in (".csv", *JSON_SUFFIXES) and path.is_file():
            with path.open("rb") as file:
                return _RESULTS_HEADER.fullmatch(file.readline(MIB)) is not None
    return False


def _template(prompt: str) -> PromptTemplate:
    return PromptTemplate(prompt, _PLACEHOLDERS, is_for_folder=True)


def _prompt_for(path: Path, name: str, template: PromptTemplate, *, has_vision: bool) -> RowPrompt:
    if os.path.isdir(path):  # noqa: PTH112
        raise BadInput(f"{name} is a link to a folder, or a folder that cannot be listed", do="give it its own batch")
    if not os.path.isfile(path):  # noqa: PTH113 - opening a named pipe would wait for ever
        raise BadInput(f"{name} is a broken link, or not a regular file")
    attachment = AttachedFile(file_content(path, name), name, has_vision=has_vision)
    document = attachment.read(has_vision=has_vision)
    if not (attachment.is_image or document.pictures or document.text.strip()):
        raise BadInput(f"{name} is empty")
    parts = attachment.parts(has_vision=has_vision, with_text=not template.uses(_PLACEHOLDERS.index("text")))
    content = content_of([*parts, text_part(template.text_for((name, document.text.rstrip("\n"))))])
    if len(json.dumps(content, ensure_ascii=False).encode(errors="replace")) > _MOST_MESSAGE_BYTES:
        raise BadInput(f"{name} makes a request of more than {format_bytes(_MOST_MESSAGE_BYTES)}", do="split the file")
    return RowPrompt(content, notices=document.notices)


class FolderRows:
    """The rows that `DocumentFolder.read_into` wrote."""

    def __init__(self, copy: Path) -> None:
        self._copy = copy

    def prompts(self) -> Iterator[RowPrompt]:
        return (prompt for _, prompt in self._rows())

    def write(self, file: BinaryIO, output: Path, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        """Write each file's name, `fields`, notices and error: as CSV, or as JSON Lines if `output` is named so."""
        header = ["name", *added_names(["name"], [*fields, "notices"])]
        rows = (
            [name, *map(result.values.get, fields), " ".join(prompt.notices) or None, result.error or None]
            for (name, prompt), result in zip(self._rows(), results, strict=True)
        )
        if output.suffix.lower() not in JSON_SUFFIXES:
            write_csv(file, header, rows)
            return
        for row in rows:
            line = json.dumps(dict(zip(header, row, strict=True)), ensure_ascii=False)
            file.write(f"{line}\n".encode(errors="backslashreplace"))

    def _rows(self) -> Iterator[tuple[str, RowPrompt]]:
        with self._copy.open("rb") as lines:
            for row in map(json.loads, lines):
                yield row["name"], RowPrompt(**row["prompt"])
