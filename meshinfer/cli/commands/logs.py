"""`meshinfer logs`: shows the log of this laptop or of another one."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput, Forbidden, MeshinferError
from meshinfer.base.units import parse_duration
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, VerboseOption, bounds, home_or_default
from meshinfer.cli.output.log_lines import log_line
from meshinfer.cli.output.terminal import err, out, warn, with_home

if TYPE_CHECKING:
    from meshinfer.cli.agents.log_pages import LogSource
    from meshinfer.wire.logs import LogEntry

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_FOLLOW_SECONDS = 1.0
_STYLES = {"detail": "dim", "info": "", "warning": "yellow", "error": "red"}


def logs(
    laptop: Annotated[
        str | None,
        typer.Argument(metavar="[LAPTOP]", help="Another laptop. Its log lacks people's texts, ids and paths."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on showing new messages, until Ctrl-C.")] = False,
    tail: Annotated[
        int | None, typer.Option("--tail", "-n", **bounds(0, 2**31), metavar="COUNT", help="Only the last messages.")
    ] = None,
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Only from this time on: 30m, 2h, 09:15 or 2026-03-01T09:15.")
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print each message as a line of JSON.")] = False,
    verbose: VerboseOption = False,
) -> None:
    """Show what happened on this laptop, also after its agent has ended, or on another one."""
    from meshinfer.cli.agents.log_pages import following, pages, through_agent
    from meshinfer.node.logs.log_file import read_log
    from meshinfer.wire.logs import LogQuery

    query = LogQuery(since=_time_of(since) if since else 0.0, tail=tail, details=verbose)
    source: LogSource = partial(read_log, home_or_default(home), is_for_owner=True)
    if laptop is not None or api:
        source = through_agent(agent_url(api, home, updates=False), api_key, laptop)
    has_read = is_failing = False
    while True:
        try:
            for page in pages(source, query):
                for entry in page.entries:
                    _show(entry, None if laptop or api else home, as_json=as_json)
                if not (has_read or page.last):
                    err.print("The log is empty. It begins when the agent starts.", style="dim")
                query, has_read, is_failing = following(query, page), True, False
        except MeshinferError as error:
            # A followed laptop may restart or drop out, and its log is then wanted most.
            if not (follow and has_read) or isinstance(error, Forbidden):
                raise
            if not is_failing:
                warn(f"{error.what}. Waiting for it …")
            is_failing = True
        if not follow:
            return
        out.file.flush()
        time.sleep(_FOLLOW_SECONDS)


def _show(entry: LogEntry, home: Path | None, *, as_json: bool) -> None:
    import json

    if as_json:
        out.file.write(json.dumps({name: getattr(entry, name) for name in ("number", "time", "level", "text")}) + "\n")
    else:
        out.print(Text(with_home(log_line(entry), home), style=_STYLES[entry.level]), soft_wrap=True)


def _time_of(text: str) -> float:
    """The Unix time of a duration before now, of a time of day in the last 24 hours, or of a date."""
    now = datetime.now().astimezone()
    with suppress(BadInput):
        return max(0.0, now.timestamp() - parse_duration(text))
    with suppress(ValueError):
        today = datetime.fromisoformat(f"{now:%Y-%m-%d}T{text.zfill(5)}").timestamp()
        return today if today <= now.timestamp() else today - 24 * 3600
    with suppress(ValueError, OverflowError, OSError):
        return max(0.0, datetime.fromisoformat(text).timestamp())
    raise BadInput(f"--since {text[:64]!r} is not a time", expected="such as 30m, 2h, 09:15 or 2026-03-01T09:15")
