"""Merges the results of batches with the rows, and writes them to a new file. No file is ever replaced.

Results arrive in any order. They are downloaded to a temporary file, and memory holds only their offsets.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import IO, Any, BinaryIO

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.cells import exceeds_a_cell
from meshinfer.extras.batches.cli.jobs import TableJob
from meshinfer.extras.batches.cli.submission import BatchApi, BatchFacts, submit
from meshinfer.extras.batches.cli.tables import RowResult
from meshinfer.system.files import move, remove, sync

_SKIPPED = RowResult(error="skipped: the cells for the prompt are empty")
_NO_DATA = RowResult(error="skipped: the row is no data")
_EXPIRED = "batch_expired"
_UNFINISHED = {_EXPIRED: "the batch expired before this row", "batch_cancelled": "the batch was cancelled"}
"""Replaces the API's texts, which count the lines of a file that the user has never seen."""
_KEPT_NAME = "results.jsonl"


@dataclass
class BatchSummary:
    """What was written."""

    output: str = ""
    rows: int = 0
    failed: int = 0
    skipped: int = 0
    cut: int = 0
    """Rows whose response reached the token limit. They have its beginning, and do not count as failed."""
    first_error: str = ""
    with_notices: int = 0
    """Documents with a notice, such as one about missing pages."""
    first_notice: str = ""
    too_long: int = 0
    """The number of rows whose response was truncated to fit into a spreadsheet cell."""


def write_results(api: BatchApi, job: TableJob, batches: Sequence[BatchFacts], output: Path) -> BatchSummary:
    """Write the job's rows with their results to `output`, or to a numbered name if that exists."""
    summary, has_cells = BatchSummary(), job.has_cells(output)
    missing = RowResult(error=failure_of(batches) or "the batch has no result for this row")
    with tempfile.TemporaryFile(dir=job.directory) as store:
        _download(api, job, batches, store)
        offsets = array("q", [-1]) * sum(1 for _ in job.prompts())
        for offset, line in _lines_in(store):
            offsets[int(line["custom_id"])] = offset

        def results() -> Iterator[RowResult]:
            for offset, prompt in zip(offsets, job.prompts(), strict=True):
                summary.rows += 1
                if prompt.notices:
                    summary.with_notices += 1
                    summary.first_notice = summary.first_notice or prompt.notices[0]
                if prompt.content is None and not prompt.error:
                    summary.skipped += 1
                    yield _SKIPPED if prompt.is_data else _NO_DATA
                    continue
                result = RowResult(error=prompt.error) if prompt.error else missing
                if offset >= 0:
                    store.seek(offset)
                    result = result_of(json.loads(store.readline()), job)
                if result.values:
                    summary.too_long += has_cells and exceeds_a_cell(result.values.values())
                    summary.cut += bool(result.error)
                elif result.error:
                    summary.failed += 1
                    summary.first_error = summary.first_error or result.error
                yield result

        summary.output = str(_write_new(output, job.source, lambda file: job.write(file, output, results())))
    return summary


def write_result_lines(api: BatchApi, batch: BatchFacts, output: Path) -> Path:
    """Write a batch's error file and output file as they are, into one new file. Returns its path."""
    return _write_new(output, None, lambda file: _download_lines(api, [batch], file))


def failure_of(batches: Sequence[BatchFacts]) -> str:
    """Why the first of these batches failed as a whole. Empty if none did."""
    errors = (each for batch in batches for each in (batch.get("errors") or {}).get("data") or ())
    return next((str(each.get("message")) for each in errors), "")


def result_of(line: dict[str, Any], job: TableJob) -> RowResult:
    """Convert a line of a batch's output file or error file."""
    body: dict[str, Any] = (line.get("response") or {}).get("body") or {}
    if not body.get("choices"):
        error: dict[str, Any] = line.get("error") or body.get("error") or {}
        return RowResult(error=_UNFINISHED.get(str(error.get("code"))) or error.get("message") or "the request failed")
    choice = body["choices"][0]
    text = (choice["message"].get("content") or "").strip()
    cut = "cut at --max-tokens or the end of the context" if choice.get("finish_reason") == "length" else ""
    if not job.is_json:
        return RowResult({"response": text}, cut) if text else RowResult(error=cut or "the response is empty")
    with suppress(ValueError, RecursionError):
        value = json.loads(text)
        if not job.properties:
            return RowResult({"response": value}, cut)
        if isinstance(value, dict):
            return RowResult(value, cut)
    return RowResult(error=f"{cut or 'not the JSON of the schema'}: {text}")


def renewed(api: BatchApi, job: TableJob, batches: Sequence[BatchFacts]) -> TableJob | None:
    """Start new batches for the rows that these did not reach within their 24 hours. None if the job is over.

    A job that was cancelled, or has finished no row in that time, is over.
    """
    states = {batch["status"] for batch in batches} - {"completed"}
    if states != {"expired"} or not any(batch["request_counts"]["completed"] for batch in batches):
        return None
    kept = Path(job.directory, _KEPT_NAME)
    rows: set[int] = set()
    with (temporary := _temporary_name(kept)).open("w+b") as store:
        _download(api, job, batches, store)
        for _, line in _lines_in(store):
            is_open = (line.get("error") or {}).get("code") == _EXPIRED
            (rows.add if is_open else rows.discard)(int(line["custom_id"]))
    sync(temporary)
    move(temporary, kept)
    sync(kept.parent)
    if not rows:
        return None
    following = submit(api, job, rows)
    api.discard(job.batch_ids)
    return following


def _download(api: BatchApi, job: TableJob, batches: Sequence[BatchFacts], store: IO[bytes]) -> None:
    """Fill `store` with the results of the job's earlier batches, and then of these. A row's last line counts."""
    with suppress(FileNotFoundError), Path(job.directory, _KEPT_NAME).open("rb") as kept:
        shutil.copyfileobj(kept, store)
    _download_lines(api, batches, store)


def _download_lines(api: BatchApi, batches: Sequence[BatchFacts], store: IO[bytes]) -> None:
    for file_id in filter(None, (batch.get(key) for batch in batches for key in ("error_file_id", "output_file_id"))):
        store.writelines(api.content(file_id))


def _lines_in(store: IO[bytes]) -> Iterator[tuple[int, dict[str, Any]]]:
    offset = store.seek(0)
    for line in store:
        yield offset, json.loads(line)
        offset += len(line)


def check_writable(output: Path) -> None:
    """Raise BadInput unless a file can be created beside `output`."""
    try:
        probe = _temporary_name(output)
        probe.touch(exist_ok=False)
        remove(probe)
    except OSError as error:
        raise BadInput(
            f"the results cannot be written to {output.parent} ({error.strerror})", do="name another file with --output"
        ) from error


def _temporary_name(output: Path) -> Path:
    return output.with_name(f".meshinfer-{os.urandom(6).hex()}.tmp")


def _write_new(output: Path, source: str | None, write: Callable[[BinaryIO], None]) -> Path:
    """Write a complete file under the first free name. Who cannot read `source` cannot read it either."""
    mode, temporary = 0o600, _temporary_name(output)
    with suppress(OSError):
        mode |= Path(source).stat().st_mode & 0o666 if source else 0
    try:
        temporary.touch(mode, exist_ok=False)
        with temporary.open("wb") as file:
            write(file)
            file.flush()
            os.fsync(file.fileno())
        names = (output if number == 1 else output.with_stem(f"{output.stem}-{number}") for number in count(1))
        path = next(filter(_reserve, names))
        move(temporary, path)
        sync(path.parent)  # the mesh's copies are deleted next, so a power cut must not undo the rename
    finally:
        remove(temporary)
    return path


def _reserve(path: Path) -> bool:
    if os.path.lexists(path):  # for a directory, Windows would report a missing permission below
        return False
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
