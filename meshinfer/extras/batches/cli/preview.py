"""Shows what a batch will send, stops it at a doubt, and tries its first rows.

A note says how a table is read, where that is known. A doubt is a `BadInput` that is raised only if nobody accepts it.
"""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.units import format_list
from meshinfer.cli.agent_client import NoAgent, post_and_wait
from meshinfer.cli.confirmation import ask
from meshinfer.cli.output.terminal import err, out, print_json, printable, warn
from meshinfer.extras.batches.cli.cells import cell_text
from meshinfer.extras.batches.cli.edge_rows import doubts_about, suspects_in
from meshinfer.extras.batches.cli.jobs import TableJob
from meshinfer.extras.batches.cli.results import result_of
from meshinfer.extras.batches.cli.submission import BatchApi, request_body
from meshinfer.extras.batches.cli.tables import RowPrompt, RowResult
from meshinfer.extras.batches.cli.template import PromptTemplate
from meshinfer.extras.batches.cli.workbook_table import WorkbookTable
from meshinfer.system.terminal import is_terminal

_LISTED_ROWS = 5
_SHOWN_LINES = 12
_SHOWN_CHARACTERS = 800
"""A longer prompt is shown without its middle, so that the warnings above it stay on the screen."""


def checked_table(job: TableJob, doubts: list[BadInput]) -> TableJob:
    """Read the table, print its notes, and add to `doubts`. Returns the job, which now skips the rows of totals.

    Raises BadInput unless the prompt's placeholders match the columns, and at least one row has text for them.
    """
    table = job.table()
    for note in table.notes:
        warn(note)
    if not table.columns:
        raise BadInput(f"{job.name} is empty", do="add a header and rows, and save it")
    try:
        template = PromptTemplate(job.prompt, table.columns)
    except BadInput:
        settle(doubts, goes_on=True)  # a wrong encoding also changes the columns' names
        raise
    used = [*filter(template.uses, range(len(table.columns)))]
    totals, suspects = suspects_in(table)
    if totals:
        listed = format_list([*map(str, totals[:_LISTED_ROWS]), *["others"] * (len(totals) > _LISTED_ROWS)])
        warn(f"The totals in row{'s' * (len(totals) > 1)} {listed} of {job.name} are not sent.")
    skipped, unmet, empty = {*totals, *job.skipped_rows}, set(job.skipped_rows), used
    doubts += (*table.doubts, *template.doubts)
    sent: dict[int, str] = {}
    for number, cells in table.rows():
        unmet.discard(number)
        if number not in skipped:
            empty = [column for column in empty if not cells[column].strip()]
            if number in suspects and template.fill(cells) is not None:
                sent[number] = suspects[number]
    doubts += doubts_about(sent, job.name)
    if unmet:
        raise BadInput(f"row {min(unmet)} of {job.name} is empty, or not below the header", do="check --skip-row")
    uncomputed = table.uncomputed_in(used, skipped) if isinstance(table, WorkbookTable) else []
    if empty == used:
        lack = BadInput(f"no row of {job.name} has text in the prompt's columns", do="check the file and the prompt")
        raise uncomputed[0] if uncomputed else lack
    doubts += uncomputed or [
        BadInput(f"{{{table.columns[at] or f'#{at + 1}'}}} is empty in every row of {job.name}", do="check the prompt")
        for at in empty
    ]
    return replace(job, skipped_rows=tuple(sorted(skipped)))


def settle(doubts: Sequence[BadInput], *, goes_on: bool) -> None:
    """Show the doubts. Unless the command `goes_on`, ask a person, or raise the last one for a script."""
    is_refused = bool(doubts) and not (goes_on or is_terminal(sys.stdin))
    for doubt in doubts[:-1] if is_refused else doubts:
        warn(f"In doubt: {doubt}")
    if is_refused:
        raise BadInput(doubts[-1].what, do=f"{doubts[-1].do}. If all is read rightly, add --yes")
    if doubts and not goes_on:
        ask("Start the batch as it is?")


def show_preview(job: TableJob) -> None:
    """Print the number of rows, and the first prompt."""
    total, sent, first = 0, 0, RowPrompt()
    for prompt in job.prompts():
        first = first if sent else prompt
        total, sent = total + 1, sent + (prompt.content is not None)
    noun, others = ("file", "unreadable") if job.is_folder else ("row", "skipped")
    rest = f", and {total - sent:,} {others}" if sent < total else ""
    err.print(f"The batch has {sent:,} {noun}{'s' * (sent != 1)} to send{rest}. The first prompt:")
    err.print_command(_indented(_shortened(job.preface) + _shortened(_text_of(first))))


def try_rows(job: TableJob, api: BatchApi, count: int, *, as_json: bool) -> bool:
    """Send the first rows as ordinary requests, which wait behind no batch, and print their responses.

    Returns whether none has failed.
    """
    prompts = ((number, each) for number, each in enumerate(job.prompts(), 1) if each.content is not None or each.error)
    rows: list[dict[str, Any]] = []
    has_failed = False
    for number, prompt in islice(prompts, count):
        for notice in prompt.notices:
            warn(notice)
        result = _tried(job, api, prompt)
        has_failed = has_failed or not result.values
        values = {name: result.values.get(name) for name in job.fields}
        rows.append({"row": number, "prompt": _text_of(prompt), "values": values, "error": result.error or None})
        if not as_json:
            out.print(f"{'File' if job.is_folder else 'Row'} {number}:", style="bold")
            shown = {"prompt": _shortened(_text_of(prompt))}.items(), values.items(), {"error": result.error}.items()
            for name, value in (pair for pairs in shown for pair in pairs if pair[1] not in (None, "")):
                out.print_command(_indented(f"{name}: {cell_text(value)}".replace("\n", "\n  ")))
    if as_json:
        print_json({"rows": rows})
    err.print("No batch was started, and no file was written. Without --try, the command does both.")
    return not has_failed


def _tried(job: TableJob, api: BatchApi, prompt: RowPrompt) -> RowResult:
    if prompt.content is None:
        return RowResult(error=prompt.error)
    try:
        body = post_and_wait(api.url, api.api_key, "/v1/chat/completions", request_body(job, prompt.content))
    except NoAgent:
        raise
    except MeshinferError as error:  # such as a row that exceeds the context
        return RowResult(error=str(error))
    return result_of({"response": {"body": body}}, job)


def _text_of(prompt: RowPrompt) -> str:
    if isinstance(prompt.content, list):
        return "\n".join(part.get("text", "[image]") for part in prompt.content)
    return prompt.content or ""


def _shortened(text: str) -> str:
    half, lines = _SHOWN_CHARACTERS // 2, _SHOWN_LINES // 2
    start = "".join(text[:half].splitlines(keepends=True)[:lines])
    end = "".join(text[-half:].splitlines(keepends=True)[-lines:])
    hidden = len(text) - len(start) - len(end)
    return (
        text if hidden < 80 else f"{start.rstrip()}\n[{hidden:,} more characters are sent, but not shown here]\n{end}"
    )


def _indented(text: str) -> str:
    return textwrap.indent(printable(text.replace("\r\n", "\n")), "  ")
