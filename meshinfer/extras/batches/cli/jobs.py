"""What this machine remembers of a `meshinfer batch` until its results are collected.

Each job has a private directory in the home, with its record and a copy of the input. The results are merged with that
copy, so they never land beside the wrong rows when the user edits the file meanwhile.
"""

from __future__ import annotations

import dataclasses
import hashlib
import io
import json
import os
import shutil
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.extras.batches.cli.csv_table import CsvTable
from meshinfer.extras.batches.cli.folder import DocumentFolder, FolderRows
from meshinfer.extras.batches.cli.jsonl_table import JsonLinesTable
from meshinfer.extras.batches.cli.tables import JSON_SUFFIXES, RowPrompt, RowResult, RowTable, TableFile, TableLayout
from meshinfer.extras.batches.cli.template import PromptTemplate, names_in
from meshinfer.extras.batches.cli.workbook_table import WorkbookTable
from meshinfer.jobs.local_inputs import RECORD_NAME, inputs_directory, local_inputs
from meshinfer.system.file_names import typed_path
from meshinfer.system.files import read_state, remove_tree, write_atomically
from meshinfer.system.privacy import make_private_directory

COPY_NAME = "input"


@dataclass(frozen=True)
class TableJob:
    """One prompt for one file or folder. It has several batches if the input exceeds the limits of one."""

    directory: str
    source: str
    """The absolute path of the user's file or folder. For several files, it is their common parent folder."""
    digest: str
    encoding: str
    has_header: bool
    prompt: str
    properties: tuple[str, ...]
    """The properties of the schema, which become columns."""
    is_json: bool
    """Whether the responses are JSON."""
    output: str
    options: str = ""
    """The model and the other options, by which a repeated command finds this job."""
    request: dict[str, Any] = field(default_factory=dict[str, Any])
    """The chat request without a row's message."""
    preface: str = ""
    """The text before each row's prompt."""
    batch_ids: tuple[str, ...] = ()
    earlier_ids: tuple[str, ...] = ()
    """The batches that expired. The job's directory has their results."""
    is_folder: bool = False
    members: tuple[str, ...] = ()
    """The absolute paths of the documents, if the user has named them."""
    is_workbook: bool = False
    layout: TableLayout = field(default_factory=lambda: TableLayout(skips_titles=False))
    """How the table is read. The default is for jobs that release 0.8.0 saved, which did not skip title rows.

    Choosing a different header row for such a job would misalign its results with its rows.
    """
    skipped_rows: tuple[int, ...] = ()
    """The numbers of the rows that are no data, such as totals."""

    @property
    def name(self) -> str:
        first, *others = self.members or (self.source,)
        return Path(first).name + (f" and {len(others):,} more" if others else "")

    @property
    def fields(self) -> tuple[str, ...]:
        """The columns that the responses fill."""
        return self.properties or ("response",)

    @property
    def copy(self) -> Path:
        return Path(self.directory, COPY_NAME)

    def prompts(self) -> Iterator[RowPrompt]:
        """What is asked for each row. Raises BadInput if the prompt does not fit the table."""
        if self.is_folder:
            return FolderRows(self.copy).prompts()
        table = self.table()
        template = PromptTemplate(self.prompt, table.columns)
        skipped = set(self.skipped_rows)
        return (
            RowPrompt(is_data=False) if number in skipped else RowPrompt(template.fill(cells))
            for number, cells in table.rows()
        )

    def write(self, file: BinaryIO, output: Path, results: Iterator[RowResult]) -> None:
        """Write the content of `output`. `results` has one item for each of `prompts`."""
        if self.is_folder:
            FolderRows(self.copy).write(file, output, self.fields, results)
        elif isinstance(table := self.table(), WorkbookTable) and output.suffix.lower() == ".csv":
            table.write_as_csv(file, self.fields, results)
        else:
            table.write(file, self.fields, results)

    def has_cells(self, output: Path) -> bool:
        """Whether the results are for a spreadsheet, and not JSON Lines."""
        return output.suffix.lower() not in JSON_SUFFIXES if self.is_folder else not self._is_json_lines()

    def table(self) -> RowTable:
        """Read the copy of the input. Raises BadInput if it is not a table."""
        wanted, file = names_in(self.prompt), TableFile(self.copy, self.name, self.encoding)
        if self.is_workbook:
            return WorkbookTable(self.copy, self.name, wanted, self.layout, has_header=self.has_header)
        if self._is_json_lines():
            return JsonLinesTable(file)
        return CsvTable(file, wanted, has_header=self.has_header, layout=self.layout)

    def _is_json_lines(self) -> bool:
        if self.is_workbook or self.name.lower().endswith((".csv", ".tsv")):
            return False
        first = next(filter(None, map(str.strip, TableFile(self.copy, self.name, self.encoding).lines())), "")
        return self.name.lower().endswith(JSON_SUFFIXES) or first.startswith('{"')

    def has_changed(self) -> bool:
        """Whether the user's input differs from the copy. A pipe, or an input that is gone, does not."""
        if self.is_folder:
            folder = DocumentFolder(
                Path(self.source), Path(self.directory).parent.parent, tuple(map(Path, self.members))
            )
            return os.path.isdir(self.source) and folder.digest() != self.digest  # noqa: PTH112
        with suppress(OSError):
            return Path(self.source).is_file() and digest_of(Path(self.source)) != self.digest
        return False

    def repeats(self, other: TableJob) -> bool:
        """Whether `other` asks the same of the same rows."""
        names = ("source", "digest", "encoding", "has_header", "prompt", "options")
        return all(getattr(self, name) == getattr(other, name) for name in names)

    def save(self) -> None:
        write_atomically(Path(self.directory, RECORD_NAME), json.dumps(dataclasses.asdict(self)).encode())

    def forget(self) -> None:
        remove_tree(Path(self.directory), ignore_errors=True)


def digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def new_directory(home: Path) -> Path:
    """Create the directory of a job. Their names sort by age."""
    make_private_directory(home)
    make_private_directory(inputs_directory(home))
    return Path(tempfile.mkdtemp(prefix=f"{time.time_ns()}-", dir=inputs_directory(home)))


@contextmanager
def copy_of(file: Path | None, home: Path) -> Generator[Path]:
    """Copy the user's file into a new job's directory, which is deleted if the block fails. None: an empty copy."""
    try:
        original = file.open("rb") if file else io.BytesIO()
    except OSError as error:
        raise BadInput(
            f"{file} cannot be read ({error.strerror})", do="check the path, and the order: MODEL FILE PROMPT"
        ) from error
    with original, explained_disk("the batch cannot be prepared", "free some disk space, and try again"):
        path = new_directory(home) / COPY_NAME
        try:
            with path.open("wb") as copy:
                shutil.copyfileobj(original, copy)
            original.close()  # Windows would keep Excel from saving it during a model's download
            yield path
        except BaseException:
            remove_tree(path.parent, ignore_errors=True)
            raise


@contextmanager
def explained_disk(what: str, remedy: str) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise MeshinferError(f"{what}: {error}", do=remedy) from error


def stored_jobs(home: Path) -> list[TableJob]:
    """The jobs that are not collected yet, the oldest first. Deletes those that are too old."""
    jobs = ((each.directory, read_state(each.directory / RECORD_NAME, TableJob)) for each in local_inputs(home))
    return [dataclasses.replace(job, directory=str(directory)) for directory, job in jobs if job]


def jobs_named(name: str | None, home: Path) -> list[TableJob]:
    """The stored jobs with this input file or batch id, or all without a name."""
    jobs = stored_jobs(home)
    if not name:
        return jobs
    path = os.path.realpath(typed_path(name))
    found = [
        job
        for job in jobs
        if name in (*job.batch_ids, *job.earlier_ids) or path in map(os.path.realpath, (job.source, *job.members))
    ]
    return found or [job for job in jobs if job.name == name]
