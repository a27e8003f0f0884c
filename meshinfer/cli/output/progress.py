"""The progress of long jobs: bars on standard error, and texts for transfers to a node."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from rich.table import Column
from rich.text import Text

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import format_bytes, format_wait
from meshinfer.cli.agent_client import get
from meshinfer.cli.output.terminal import err, printable

if TYPE_CHECKING:
    from rich.progress import Task

    from meshinfer.api.admin.schemas import AwaitedNode, InstanceAnswer
    from meshinfer.models import progress as job

_FIGURES_COLUMNS = 44
"""Columns reserved for figures such as `100% of 40.0 GiB, 40.0 MiB/s, 12 min left`, including the gaps."""


@contextmanager
def bars() -> Generator[Callable[[job.Progress], None]]:
    """Yield a callback that updates one progress bar. Without a terminal, it prints a line per kind of step."""
    from rich import progress  # noqa: PLC0415 - most commands start without it

    from meshinfer.models.progress import TransferMeter  # noqa: PLC0415

    class Figures(progress.ProgressColumn):
        def render(self, task: progress.Task) -> Text:
            return Text(_figures(task))

    # Use fixed column widths, so that the row does not jump and the figures are never truncated.
    bar_columns = max(8, err.width // 10)
    description = Column(width=min(60, max(12, err.width - bar_columns - _FIGURES_COLUMNS)), no_wrap=True)
    drawn = progress.Progress(
        progress.TextColumn("{task.description}", markup=False, table_column=description),
        progress.BarColumn(bar_columns, table_column=Column(no_wrap=True)),
        Figures(Column(no_wrap=True)),
        console=err,
    )
    meter, printed = TransferMeter(), ""
    task = drawn.add_task("", total=None, visible=False)

    def show(moment: job.Progress) -> None:
        nonlocal printed, task
        # Without a terminal, print a line whenever `kind` changes. Each preparing step without a byte count gets its
        # own line. Other phases repeat for every file, so they get only one.
        kind = moment.what if moment.phase == "preparing" and not moment.total_bytes else moment.phase
        if not err.can_redraw and kind != printed:
            printed = kind
            err.print(moment.what, soft_wrap=True)
        meter.measure(moment, time.monotonic())
        # After a download, keep showing its byte counts, because the counts of later steps restart at 0 for each file.
        counted = (
            moment if meter.share is None and (moment.total_bytes or moment.phase == "copying") else meter.progress
        )
        if not counted.total_bytes and drawn.tasks[0].total:  # rich cannot unset a task's total, so replace the task
            drawn.remove_task(task)
            task = drawn.add_task(moment.what, total=None)
        drawn.update(
            task, description=moment.what, completed=counted.done_bytes, total=counted.total_bytes or None, visible=True
        )

    if not err.can_redraw:
        yield show
        return
    with drawn:
        yield show
        total = drawn.tasks[0].total or 1  # fill the bar, in case the last update was not shown
        drawn.update(task, completed=total, total=total)


@contextmanager
def copying_bar(what: str) -> Generator[Callable[[int, int], None]]:
    """Yield a callback that takes the copied and the total bytes, and updates one progress bar."""
    from meshinfer.models.progress import Progress  # noqa: PLC0415 - most commands never need it

    with bars() as show:
        yield lambda done, total: show(Progress(what, done, total, "copying"))


def _figures(task: Task) -> str:
    if not task.total:
        return format_bytes(int(task.completed)) if task.completed else ""
    if task.completed >= task.total:
        # A total of 1 is the placeholder for work that counts no bytes.
        return format_bytes(int(task.total)) if task.total > 1 else ""
    sizes = {"done_bytes": task.completed, "total_bytes": int(task.total), "bytes_per_second": int(task.speed or 0)}
    return transfer_text(sizes)


def transfer_text(transfer: dict[str, Any]) -> str:
    """Describe a transfer's progress, as in `31% of 4.00 GiB, 40.0 MiB/s, 2 min left`."""
    done, total, rate = transfer["done_bytes"], transfer["total_bytes"], transfer["bytes_per_second"]
    if not total:
        return str(transfer["step"])
    text = f"{done / total:.0%} of {format_bytes(total)}"
    if transfer.get("phase", "downloading") != "downloading":
        return f"{text}, {printable(transfer['step'])}"
    return f"{text}, {format_bytes(rate)}/s, {format_wait((total - done) / rate)} left" if rate else text


def waiting_text(model_id: str, awaited: Iterable[AwaitedNode]) -> str:
    """A text such as `waiting for ben`, from `waiting_for` of GET /instance. Empty if no node is awaited."""
    names = [printable(each["name"]) for each in awaited if model_id in each["model_ids"]]
    return f"waiting for {' and '.join(names)}" if names else ""


def load_text(instance: InstanceAnswer) -> str:
    """Describe an instance's loading progress, as in `31%, 4 min left`."""
    seconds = instance.get("seconds_left")
    return f"{instance['progress']:.0%}{f', {format_wait(seconds)} left' if seconds else ''}"


def loading_text(instance: InstanceAnswer, url: str, api_key: str) -> str:
    """A status line such as `loading MODEL · 31%, 4 min left · ben gets 9.42 GiB`.

    Without a terminal, the changing figures are omitted.
    """
    if instance["state"] == "broken":  # the pending request makes the mesh repair a broken instance
        return f"repairing {instance['model_id']} …"
    text = f"{instance['state']} {instance['model_id']}"
    if not err.can_redraw:
        return f"{text} …"
    return " · ".join((text, load_text(instance), *_last_to_arrive(instance, url, api_key)))


def _last_to_arrive(instance: InstanceAnswer, url: str, api_key: str) -> list[str]:
    """Describe the model's file transfer that will finish last, as a one-item list. Empty if none is known."""
    try:
        transfers = get(url, api_key, "/models").get("transfers", [])
    except MeshinferError:
        return []
    waits = [
        ((each["total_bytes"] - each["done_bytes"]) / each["bytes_per_second"], each)
        for each in transfers
        if each["model_id"] == instance["model_id"] and each["bytes_per_second"]
    ]
    if not waits:
        return []
    _, last = max(waits, key=lambda wait: wait[0])
    return [f"{printable(last['node_name'])} gets {format_bytes(last['total_bytes'])}"]
