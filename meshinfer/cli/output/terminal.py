"""Output of all commands: results on standard output, everything else on standard error.

On a terminal, text is wrapped between words. Results printed with `soft_wrap` are not wrapped, so that they can be
copied.

Errors are adapted for display in two ways:

- The user's `--home` option is appended to each command in backticks, so that the command can be pasted. The packages
  that raise errors do not know that option. Commands for other machines stay unchanged. They are recognised by a
  following "on" or "there", as in "`meshinfer models pull x` on a node".
- Without `--verbose`, only an error's summary is shown. The full text may contain seats, epochs and instance ids,
  which logs need. If an error has no summary, those terms are reworded instead.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, Self

import rich.table
import typer
from rich.console import Console, ConsoleDimensions, ConsoleOptions, Group, RenderableType, RenderResult
from rich.measure import Measurement
from rich.padding import Padding
from rich.segment import Segment
from rich.styled import Styled
from rich.text import Text

from meshinfer.base.display import CONTROL, printable
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.output.word_wrap import broken
from meshinfer.config import default_home
from meshinfer.system.terminal import command_line, enable_escapes, is_terminal, keeps_unicode

_UNFOLDED_COLUMNS = 10_000
"""The line width of redirected output. It is large enough to prevent wrapping, as grep needs whole lines."""

_FOLDED_COLUMNS = 24
"""The minimum width of a column of text. In a narrower one, most lines would have a single word."""
_GAP, _INDENT = "  ", 4

_COMMAND_HERE = re.compile(r"`(meshinfer [^`]+)`(?! (?:\w+ )?(?:on|there)\b)")

_causes: list[Text] = []
"""The warnings that `warn_of_cause` has printed. They are repeated if the command fails."""

_VERBOSE = "meshinfer.verbose"
_INSTANCE = r"instance '?(?:[0-9a-f]{16}|<id>)'?(?: epoch \d+)?"
_WORDINGS = tuple(
    (re.compile(rf"(?<![\w/.-])(?:{pattern})(?![\w/-])"), wording)
    for pattern, wording in (
        (rf"no seat \d+ of {_INSTANCE}", "no part of the model"),
        (rf"seat \d+(?: of {_INSTANCE})?", "a part of the model"),
        (rf"no {_INSTANCE}", "the model is not loaded"),
        (rf"(?:an )?epoch (?:above )?\d+(?: of {_INSTANCE})?|an epoch", "a placement"),
        (rf"{_INSTANCE}|(?:the|this) instance", "the model"),
        (r"(?:higher|newer) epoch", "newer placement"),
        (r"that seat", "those layers"),
        (r"seats", "layers"),
    )
)


class Paragraph:
    """Text that breaks between words. Commands in backticks and paths stay whole. Print with `crop=False`.

    `label` precedes the first line, and the other lines are indented by its width.
    """

    def __init__(self, text: str | Text, style: str = "", label: str | Text = "") -> None:
        self._text = text if isinstance(text, Text) else Text(printable(text), style=style)
        self._label = Text.assemble(label)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        text, indent = self._text.copy(), self._label.cell_len
        text.plain = broken(text.plain, max(options.max_width - indent, _FOLDED_COLUMNS))
        for index, line in enumerate(text.split(allow_blank=True)):
            yield from Text.assemble(" " * indent if index else self._label, line).render(console, end="\n")


class _Output(Console):
    """A rich console for standard output or standard error.

    rich treats any stream as a terminal when FORCE_COLOR is set, and would write animations into logs. This class
    detects real terminals itself, so FORCE_COLOR (unless 0) only enables colours.
    """

    def __init__(self, *, stderr: bool) -> None:
        forces_color = os.environ.get("FORCE_COLOR", "") not in {"", "0", "false"}
        # markup=False: names and errors come from other nodes, and brackets in them are not markup.
        super().__init__(
            stderr=stderr,
            highlight=False,
            markup=False,
            color_system="standard" if forces_color else "auto",
            legacy_windows=not enable_escapes(sys.stderr if stderr else sys.stdout),
        )

    def print(self, *objects: Any, **options: Any) -> None:
        is_prose = self.is_terminal and "end" not in options and (self.stderr or not options.get("soft_wrap"))
        if is_prose and len(objects) == 1 and isinstance(text := objects[0], str | Text):
            objects, options = (Paragraph(Text.assemble(text)),), options | {"crop": False}
        super().print(*objects, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render with control characters replaced, so that no table or progress bar can leak an escape sequence."""
        for segment in super().render(renderable, options):
            is_safe = segment.control or not CONTROL.search(segment.text)
            yield segment if is_safe else Segment(printable(segment.text), segment.style)

    def print_command(self, command: str) -> None:
        """Print a line that is meant to be copied, without line breaks."""
        super().print(Text(command), soft_wrap=True)

    @property
    def is_terminal(self) -> bool:
        return is_terminal(self.file)

    @property
    def can_redraw(self) -> bool:
        """Whether a line can change after it was written. Otherwise progress needs a line per step."""
        return self.is_terminal and not self.is_dumb_terminal

    @property
    def size(self) -> ConsoleDimensions:
        return super().size if self.is_terminal else ConsoleDimensions(_UNFOLDED_COLUMNS, 25)

    @size.setter
    def size(self, new_size: tuple[int, int]) -> None:
        self._width, self._height = new_size


out = _Output(stderr=False)
"""The console for results, on standard output."""
err = _Output(stderr=True)
"""The console for progress, errors and hints, on standard error."""


class Table(rich.table.Table):
    """A table in which only the columns listed in `folds` wrap on a narrow terminal.

    Names, ids and figures stay whole, so that they can be searched and copied. Columns that do not fit continue below
    their row, with their headings. With `lifts_names`, the first column's cells get lines of their own instead, as in
    `df`. Print with `crop=False`.
    """

    def __init__(
        self, *headings: str, right: Collection[str] = (), folds: Collection[str] = (), lifts_names: bool = False
    ) -> None:
        super().__init__(box=None, pad_edge=False, show_header=any(headings))
        self._lifts_names = lifts_names
        for heading in headings:
            self.add_column(
                heading, justify="right" if heading in right else "left", no_wrap=heading not in folds, min_width=0
            )

    def add_row(self, *cells: RenderableType | None, style: Any = None, end_section: bool = False) -> None:
        cells = tuple(printable(cell) if isinstance(cell, str) else cell for cell in cells)
        super().add_row(*cells, style=style, end_section=end_section)
        options = out.options.update_width(_UNFOLDED_COLUMNS)
        for column, cell in zip(self.columns, cells, strict=False):
            for each in (column.header, cell):
                word, whole = Measurement.get(out, options, each or "")
                width = whole if column.no_wrap else min(whole, max(word, _FOLDED_COLUMNS))
                column.min_width = max(column.min_width or 0, width)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        ends = accumulate((column.min_width or 0) + len(_GAP) for column in self.columns)
        count = max(1, sum(end - len(_GAP) <= options.max_width for end in ends))
        if count >= len(self.columns):
            yield from super().__rich_console__(console, options)
            return
        rows = zip(*(column.cells for column in self.columns), strict=True)
        if self._lifts_names:
            yield from self._below_names(list(rows), console, options)
            return
        if self.show_header:
            yield self._aligned([column.header for column in self.columns[:count]], "bold")
        for row, cells in zip(self.rows, rows, strict=True):
            yield self._aligned(cells[:count], row.style)
            if lines := self._continued(cells, count, options.max_width - _INDENT):
                yield Padding.indent(Group(*lines), _INDENT)

    def _below_names(
        self, rows: Sequence[Sequence[RenderableType]], console: Console, options: ConsoleOptions
    ) -> RenderResult:
        first, *others = self.columns
        blank = " " * len(str(first.header))
        for index, (name, *cells) in enumerate([[column.header for column in self.columns], *rows]):
            if index:
                yield Paragraph(name if isinstance(name, Text) else str(name))
            label = Text(blank if index else str(first.header))
            *fixed, last = (cell if isinstance(cell, Text) else Text(str(cell)) for cell in cells)
            for column, cell in zip(others, fixed, strict=False):
                space = " " * ((column.min_width or 0) - cell.cell_len)
                label = Text.assemble(label, _GAP, *((space, cell) if column.justify == "right" else (cell, space)))
            if label.cell_len + len(_GAP) + _FOLDED_COLUMNS <= options.max_width:
                line = Paragraph(last, label=label + _GAP)
            else:
                line = Group(Paragraph(label), Paragraph(last, label=blank + _GAP))
            yield from console.render(line if index else Styled(line, "bold"), options)

    def _aligned(self, cells: Sequence[RenderableType], style: Any) -> rich.table.Table:
        line = rich.table.Table(box=None, pad_edge=False, show_header=False)
        for column in self.columns[: len(cells)]:
            line.add_column(
                justify=column.justify, min_width=column.min_width, max_width=column.min_width, no_wrap=column.no_wrap
            )
        line.add_row(*cells, style=style)
        return line

    def _continued(self, cells: Sequence[RenderableType], start: int, width: int) -> list[Text]:
        lines: list[Text] = []
        for column, cell in zip(self.columns[start:], cells[start:], strict=True):
            if not cell:
                continue
            label = f"{column.header} " if column.header and column.no_wrap else ""
            text = Text.assemble((label, "dim"), cell if isinstance(cell, Text) else str(cell))
            if lines and lines[-1].cell_len + len(_GAP) + text.cell_len <= width:
                text = Text.assemble(lines.pop(), _GAP, text)
            lines.append(text)
        return lines


def say(text: str) -> None:
    """Print a remark on standard error."""
    err.print(printable(text), soft_wrap=True)


def warn(text: str) -> None:
    """Print a warning on standard error."""
    err.print(printable(text), style="yellow", soft_wrap=True)


def folded(text: str, width: int, indent: int = 0) -> str:
    """Wrap `text`, indenting continuation lines by `indent`. Paths and commands in backticks are never split."""
    return broken(printable(text), max(width - indent, _FOLDED_COLUMNS)).replace("\n", "\n" + " " * indent)


class Steps:
    """Shows the steps of a slow job: in one line that changes if the terminal can do that, otherwise a line per step."""

    def __init__(self) -> None:
        self._line = err.status("")
        self._last = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()

    def tell(self, step: str) -> None:
        if err.can_redraw:
            self._line.update(Text(step))
            self._line.start()
        elif step != self._last:
            err.print(step, soft_wrap=True)
        self._last = step

    def stop(self) -> None:
        self._line.stop()


def show_error(
    error: MeshinferError, home: Path | None, *, verbose: bool = False, offers_verbose: bool = False
) -> None:
    """Print an error and its remedy. `home` is the value of `--home`, which is added to suggested commands.

    If the command has a `--verbose` option (`offers_verbose`) that was not given, only the error's summary is shown.
    """
    is_short = offers_verbose and not verbose and error.summary != error.what
    what, expected, do = error.summary if is_short else error.what, error.expected, error.do
    if not verbose and not isinstance(error, BadInput):  # BadInput quotes the user's text, so leave it unchanged
        what, expected, do = map(without_details, (what, expected, do))
    lines = [Text.assemble(("meshinfer: ", "bold red"), printable(with_home(what, home)))]
    if expected:
        lines.append(Text(printable(f"Expected: {expected}"), style="dim"))
    # Skip the remedy if the message already contains it, as planner errors do.
    if do and do.casefold() not in what.casefold():
        advice = with_home(f"{do[:1].upper()}{do[1:].rstrip('.')}.", home)
        lines.append(Text(printable(advice), style="bold"))
    if is_short:
        lines.append(Text("--verbose shows the details.", style="dim"))
    for line in lines:
        err.print(line, soft_wrap=True)


def print_json(value: Any) -> None:
    """Print `value` as one indented JSON document, without wrapping or colours."""
    # Escape non-ASCII characters if the output's encoding would replace them with `?`.
    text = json.dumps(value, indent=2, ensure_ascii=not keeps_unicode(out.file))
    out.file.write(CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text) + "\n")


def home_option(home: Path | None) -> str:
    """The ` --home DIRECTORY` suffix for a suggested command, or "" for the default home."""
    meant = home and home.expanduser().absolute()
    return "" if meant in (None, default_home().absolute()) else f" --home {command_line(str(meant))}"


def with_home(text: str, home: Path | None) -> str:
    """Add the `--home` option to each command in backticks in `text` that is meant for this machine."""
    option = home_option(home)

    def add_option(found: re.Match[str]) -> str:
        commands = found[1]
        if " --home " in commands or " --api " in commands:
            return found[0]
        return f"`{commands.replace(' && ', f'{option} && ')}{option}`"

    return _COMMAND_HERE.sub(add_option, text) if option else text


def warn_of_cause(text: str) -> None:
    """Warn once of something that may make this command fail."""
    if (warning := Text(printable(text), style="yellow")) not in _causes:
        _causes.append(warning)
        err.print(warning, soft_wrap=True)


def repeat_causes() -> None:
    """Repeat the warnings of `warn_of_cause` after an error, because they may explain it better than its own text."""
    while _causes:
        err.print(_causes.pop(0), soft_wrap=True)


def show_details(context: typer.Context, verbose: bool) -> bool:
    """The callback of `--verbose`. It saves the flag in the context, where the error handler reads it."""
    context.meta[_VERBOSE] = verbose
    return verbose


def has_verbose(context: typer.Context) -> bool:
    """Whether the command has the option `--verbose`."""
    return _VERBOSE in context.meta


def is_verbose(context: typer.Context) -> bool:
    """Whether the command was given `--verbose`."""
    return bool(context.meta.get(_VERBOSE))


def without_details(text: str) -> str:
    """Reword `text` for users, replacing seats, epochs and instance ids with models, placements and layers."""
    for pattern, wording in _WORDINGS:
        text = pattern.sub(wording, text)
    return text
