"""Splits the arguments after MODEL into files and the prompt, and decides whether the input is a table or documents."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import typer

from meshinfer.base.errors import BadInput
from meshinfer.cli.options import model_or_path
from meshinfer.extras.batches.cli.folder import DocumentFolder
from meshinfer.extras.batches.cli.tables import JSON_SUFFIXES
from meshinfer.extras.batches.cli.template import names_in
from meshinfer.extras.batches.cli.workbook_table import WORKBOOK_SUFFIXES
from meshinfer.extras.documents.cli.attachments import image_format, whole_path
from meshinfer.extras.documents.document import EXTENSIONS, has_document_extension
from meshinfer.system.file_names import typed_path

# ruff: noqa: PTH112, PTH113 - pathlib raises for an overlong name, such as a prompt

_TABLES = (".csv", ".tsv", *JSON_SUFFIXES, *WORKBOOK_SUFFIXES)
_DOCUMENTS = (*EXTENSIONS, ".md")
_ORDER = "name it first, as in `meshinfer batch MODEL FILE PROMPT`; `meshinfer list` shows your models"


def batch_model(text: str) -> str:
    """Parse the MODEL argument. Raises BadInput if it names an input file, which means that the model was omitted."""
    path = typed_path(text)
    is_input = path.lower().endswith((*_TABLES, *_DOCUMENTS, ".txt")) or (
        os.path.isfile(path) and _is_image(Path(path))
    )
    if is_input and (os.path.isfile(path) or _matches(path)):
        raise BadInput(f"the model is missing before {text}", do=_ORDER)
    return model_or_path(text)


def files_and_prompt(
    model: str, file: Path, words: Sequence[str], *, has_prompt_file: bool
) -> tuple[list[Path], str | None]:
    """The input files and the prompt, from FILE and the words after it. Raises BadInput if they are incomplete."""
    names = [str(file), *words]
    prompt = names.pop() if words and not (has_prompt_file and _exists(words[-1])) else None
    if prompt is None and not _exists(str(file)) and os.path.isdir(model) and not has_prompt_file:
        raise BadInput(f"the model is missing before {model}", do=_ORDER)
    if prompt is not None and os.path.isfile(prompt) and not os.path.isdir(file):
        raise typer.BadParameter(f"the prompt is missing after the file {prompt}", param_hint="PROMPT")
    if prompt is None and not has_prompt_file:
        raise typer.BadParameter("the prompt is missing; add it in quotes, or use --prompt-file", param_hint="PROMPT")
    paths = [Path(each) for name in map(typed_path, names) for each in _matches(name) or [name]]
    if len(paths) > 1 and (missing := [each for each in paths if not os.path.lexists(each)]):
        raise BadInput(f"there is no file {missing[0]}", do="check its path, and put the prompt in quotes")
    return paths, prompt


def documents_in(paths: Sequence[Path], prompt: str, home: Path) -> DocumentFolder | None:
    """The input as documents, or None if it is a table."""
    first, *others = paths = [*dict.fromkeys(map(whole_path, paths))]
    if not others and os.path.isdir(first):
        return DocumentFolder(first, home)
    if not (others or _is_document(first, prompt)):
        return None
    try:
        return DocumentFolder(Path(os.path.commonpath([each.parent for each in paths])), home, tuple(paths))
    except ValueError as error:
        raise BadInput("the files are on several drives", do="start a batch for each drive") from error


def _is_document(path: Path, prompt: str) -> bool:
    """Whether a single input file is a document, as when `*.pdf` matches only one, rather than a table.

    For a text file of another kind, the prompt decides: placeholders that name columns make it a table.
    """
    name = path.name.lower()
    if name.endswith(_TABLES) or not os.path.isfile(path):
        return False
    usable = {"name", "text"} if name.endswith(_DOCUMENTS) else set[str]()
    return has_document_extension(name) or names_in(prompt) <= usable or _is_image(path)


def _is_image(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return bool(image_format(file.read(16)))
    return False


def _exists(name: str) -> bool:
    return os.path.lexists(path := typed_path(name)) or bool(_matches(path))


def _matches(pattern: str) -> list[str]:
    """The files for a pattern such as `*.pdf`, which the shells of Windows pass on unchanged."""
    if "*" not in pattern or os.path.lexists(pattern):
        return []
    return sorted(glob.glob(pattern.replace("[", "[[]")))  # noqa: PTH207 - the pattern may be absolute
