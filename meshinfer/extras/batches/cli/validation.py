"""Checks the options of `meshinfer batch`, and turns them into the values of a job."""

from __future__ import annotations

import codecs
import io
import os
import re
from pathlib import Path

import typer

from meshinfer.base.decoding import (
    DetectedEncoding,
    decode_text,
    decode_with_guess,
    detect_encoding,
    guess_notice,
    narrowed,
)
from meshinfer.base.errors import BadInput
from meshinfer.cli.output.terminal import warn
from meshinfer.extras.batches.cli.jobs import (
    TableJob,
)
from meshinfer.extras.batches.cli.results import check_writable
from meshinfer.extras.batches.cli.tables import JSON_SUFFIXES
from meshinfer.extras.batches.cli.workbook_table import WORKBOOK_SUFFIXES
from meshinfer.parsers.formats import is_binary
from meshinfer.system.file_names import typed_path

_FORMATS = {**dict.fromkeys(JSON_SUFFIXES, "json"), ".csv": "csv", ".tsv": "csv", ".xlsx": "excel", ".xls": "excel"}
_DELIMITER_NAMES = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "space": " "}


def prompt_text(prompt: str | None, path: Path | None, doubts: list[BadInput]) -> str:
    """The prompt from the command line or from its file. An unsure encoding is added to `doubts`."""
    if prompt is not None and path is None:
        return decode_text(os.fsencode(prompt))
    if prompt is not None or path is None:
        raise typer.BadParameter("expected either a prompt or --prompt-file", param_hint="PROMPT")
    try:
        content = Path(typed_path(str(path))).read_bytes()
    except OSError as error:
        raise BadInput(f"{path} cannot be read ({error.strerror})", do="check --prompt-file") from error
    text, guess = decode_with_guess(content)
    if guess and (found := detect_encoding(io.BytesIO(content))).is_unsure:
        doubts.append(BadInput(_guess_text(path.name, found), do="save it as UTF-8"))
    elif guess:
        warn(guess_notice(path.name, guess))
    return text.strip()


def checked_encoding(copy: Path, name: str, chosen: str | None, doubts: list[BadInput]) -> str:
    """The table's encoding. An unsure guess is added to `doubts`."""
    if chosen:
        try:
            "".encode(chosen)  # unlike `lookup`, this refuses codecs such as zip
            return codecs.lookup(chosen).name
        except LookupError as error:
            raise typer.BadParameter("expected a name such as utf-8 or cp1250", param_hint="--encoding") from error
    with copy.open("rb") as file:
        if is_binary(narrowed(file.read(4096)).replace(b"\0", b"")):  # exports of databases can have NUL in a cell
            raise BadInput(f"{name} is not a text file", do='save it as "CSV UTF-8" in your spreadsheet program')
        file.seek(0)
        found = detect_encoding(file)
    if found.is_unsure:
        do = f"confirm that with --encoding {found.codec}, or name another; --encoding utf-8 finds a damaged line"
        doubts.append(BadInput(_guess_text(name, found), do=do))
    elif found.is_guess:
        warn(f"{_guess_text(name, found)}. --encoding sets another.")
    return found.codec


def _guess_text(name: str, found: DetectedEncoding) -> str:
    words = (word for word in re.split(r'[\s,;"]+', found.sample) if not word.isascii())
    example = " ".join([*dict.fromkeys(words)][:4])[:60]
    return f'{name} is not valid UTF-8, and its encoding is guessed to be {found.codec}: "{example}"'


def checked_delimiter(given: str | None) -> str:
    if given is None:
        return ""
    delimiter = _DELIMITER_NAMES.get(given.lower(), given)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise typer.BadParameter("expected one character, or the word tab", param_hint="--delimiter")
    return delimiter


def output_for(job: TableJob, chosen: Path | None) -> Path:
    """Where the results go. Raises BadInput if they cannot be written there."""
    source = Path(job.source)
    if chosen:
        path = Path(typed_path(str(chosen))).absolute()
    elif job.members:
        path = source / f"{Path(job.members[0]).stem if len(job.members) == 1 else source.name or 'files'}.results.csv"
    elif source.is_file() or (job.is_folder and source.name):
        path = source.with_name(
            f"{source.name}.results.csv" if job.is_folder else f"{source.stem}.results{source.suffix}"
        )
    else:
        raise BadInput(f"{source} is not a file beside which the results can stand", do="name a file with --output")
    if chosen and os.path.lexists(path):
        raise BadInput(f"{chosen} exists, and is never overwritten", do="name a new file with --output")
    given, wanted = source.suffix.lower(), path.suffix.lower()
    if job.is_folder and wanted in (*WORKBOOK_SUFFIXES, ".tsv"):
        raise BadInput(
            "the results for documents are CSV or JSON Lines", do="end the name of --output with .csv or .jsonl"
        )
    if job.is_workbook:
        is_other = given in WORKBOOK_SUFFIXES and wanted not in (given, ".csv")
    else:
        is_other = not job.is_folder and len({_FORMATS.get(each) for each in (given, wanted)} - {None}) > 1
    if is_other:
        raise BadInput("the results have the format of the input", do=f"end the name of --output with {source.suffix}")
    check_writable(path)
    return path
