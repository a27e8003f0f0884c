"""Waits for a started batch, writes its results, and reports failed rows and incomplete results."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import typer

from meshinfer.base.errors import MeshinferError, NotFound
from meshinfer.cli.output.terminal import err, out, print_json, printable, warn
from meshinfer.extras.batches.cli.jobs import (
    TableJob,
    explained_disk,
    stored_jobs,
)
from meshinfer.extras.batches.cli.mesh import BatchMesh
from meshinfer.extras.batches.cli.results import BatchSummary, failure_of, renewed, write_result_lines, write_results
from meshinfer.extras.batches.cli.waiting import counts_of, wait_for


def unfinished_twin(job: TableJob, home: Path, mesh: Callable[[], BatchMesh]) -> TableJob | None:
    """An earlier job with the same rows and options, unless it was cancelled or has failed.

    `mesh` may start an agent, so it is called only if there is such a job.
    """
    for earlier in filter(job.repeats, stored_jobs(home)):
        with suppress(NotFound):
            states = {mesh().batches().get(each)["status"] for each in earlier.batch_ids}
            if states.isdisjoint(("cancelling", "cancelled", "failed")):
                return earlier
    return None


def collect_job(job: TableJob, mesh: BatchMesh, output: Path, *, as_json: bool) -> None:
    """Wait for the job, write its results, and then delete it here and in the mesh."""
    err.print(printable(f"Waiting for the results of {job.name}. After Ctrl-C, the batch goes on."), soft_wrap=True)
    err.print(
        f"If this laptop is lost, another gets them by the id {', '.join(job.batch_ids)}.", style="dim", soft_wrap=True
    )
    try:
        with explained_disk("the results cannot be written", "free some disk space, or name another --output"):
            batches = wait_for(job.batch_ids, mesh.batches)
            while following := renewed(mesh.batches(), job, batches):
                err.print("A batch ends after 24 hours. The remaining rows go on in a new one.")
                job = following
                batches = wait_for(job.batch_ids, mesh.batches)
            is_refused = all(each["status"] == "failed" for each in batches)
            is_refused = is_refused and not (job.earlier_ids or counts_of(batches)[0])
            summary = None if is_refused else write_results(mesh.batches(), job, batches, output)
    except NotFound as error:
        raise NotFound(
            f"this mesh does not have the batch of {job.name}, which was collected, deleted or older than 7 days",
            do="pass the --api and --api-key with which it was started, or start it again",
        ) from error
    except KeyboardInterrupt, MeshinferError:
        say_how_to_return(job, mesh, "\nThe batch stays in the mesh.")
        raise
    job.forget()
    mesh.batches().discard(job.batch_ids)
    if summary is None:
        raise MeshinferError(f"the batch failed: {failure_of(batches)}")
    _report(job, summary, as_json=as_json)


def collect_by_id(batch_id: str, mesh: BatchMesh, output: Path, *, as_json: bool) -> None:
    """Wait for a batch whose input file this machine lacks, and write its results as the API has them.

    The batch stays, because the laptop that started it may return and collect it as a table.
    """
    (batch,) = wait_for([batch_id], mesh.batches)
    if not (batch["output_file_id"] or batch["error_file_id"]):
        raise MeshinferError(f"the batch failed: {failure_of([batch])}")
    with explained_disk("the results cannot be written", "free some disk space, or name another --output"):
        path = write_result_lines(mesh.batches(), batch, output)
    done, failed, total = counts_of([batch])
    if as_json:
        print_json({"output": str(path), "rows": total, "failed": failed})
    else:
        out.print(printable(str(path)), soft_wrap=True)
    err.print(
        f"{done - failed:,} of {total:,} rows are done. This machine lacks their input, so `custom_id` names each."
    )
    if failed:
        raise typer.Exit(1)


def _report(job: TableJob, summary: BatchSummary, *, as_json: bool) -> None:
    """Print the output's path and the counts. The exit code is 1 if a row has failed, or is cut unasked."""
    rows, has_changed = "files" if job.is_folder else "rows", job.has_changed()
    if has_changed:
        warn(f"{job.name} has changed since the batch started. The results have its {rows} as they were then.")
    if as_json:
        print_json(asdict(summary) | {"input_changed": has_changed})
    else:
        out.print(printable(summary.output), soft_wrap=True)
    skipped = f" {summary.skipped:,} were skipped." if summary.skipped else ""
    err.print(f"{summary.rows - summary.failed - summary.skipped:,} of {summary.rows:,} {rows} are done.{skipped}")
    if summary.cut:
        warn(f"{summary.cut:,} of them reached the token limit, and are marked in the last column.")
    if summary.too_long:
        warn(f"{summary.too_long:,} of them were cut to the longest text that a cell can hold.")
    if summary.with_notices:
        warn(
            f"{summary.with_notices:,} with a notice, in the column before the last. The first: {summary.first_notice}"
        )
    if summary.failed:
        warn(f"{summary.failed:,} failed, and are marked in the last column. The first: {summary.first_error[:300]}")
    if summary.failed or summary.too_long or (summary.cut and "max_completion_tokens" not in job.request):
        raise typer.Exit(1)


def say_how_to_return(job: TableJob, mesh: BatchMesh, state: str) -> None:
    err.print(state)
    for verb in ("collect", "cancel"):
        err.print_command(f"  {f'To {verb} it:':<16}{mesh.command(verb, job.batch_ids[0])}")
