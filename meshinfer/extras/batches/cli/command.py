"""`meshinfer batch`: start a batch for a table or for documents, and collect, list, cancel or delete batches."""

from __future__ import annotations

import json
import re
import time
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import typer

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.confirmation import YesOption
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    App,
    HomeOption,
    JsonOption,
    bounds,
    home_or_default,
    token_count,
)
from meshinfer.cli.output.terminal import Table, err, out, print_json, warn
from meshinfer.cli.shell_completion import runnable_models
from meshinfer.cli.stored_data import remove_stored
from meshinfer.extras.batches.cli.collection import collect_by_id, collect_job, say_how_to_return, unfinished_twin
from meshinfer.extras.batches.cli.inputs import batch_model, documents_in, files_and_prompt
from meshinfer.extras.batches.cli.jobs import (
    TableJob,
    copy_of,
    digest_of,
    jobs_named,
    stored_jobs,
)
from meshinfer.extras.batches.cli.mesh import BatchMesh, common_request, preface_for, prepared_model
from meshinfer.extras.batches.cli.preview import checked_table, settle, show_preview, try_rows
from meshinfer.extras.batches.cli.results import check_writable
from meshinfer.extras.batches.cli.submission import BatchApi, has_ended, submit
from meshinfer.extras.batches.cli.tables import TableLayout
from meshinfer.extras.batches.cli.template import names_in
from meshinfer.extras.batches.cli.validation import checked_delimiter, checked_encoding, output_for, prompt_text
from meshinfer.extras.batches.cli.waiting import counts_of
from meshinfer.extras.batches.cli.workbook_table import is_workbook, store_sheet
from meshinfer.extras.documents.cli.attachments import has_vision, whole_path
from meshinfer.jobs.holdings import KINDS

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

_EXAMPLES = """
```
meshinfer batch qwen3-4b reviews.xlsx "Summarise: {text}" --try 3
meshinfer batch qwen3-4b reviews.xlsx "Summarise: {text}"
meshinfer batch qwen3-4b *.pdf "What is the total?"
```
"""
_BATCH_ID = re.compile(r"batch_[0-9a-f]{32}")

app = App(
    rich_markup_mode="markdown",
    no_args_is_help=True,
    help="Apply a prompt to each row of a table, or to each of many documents: `meshinfer batch MODEL FILE PROMPT`.\n"
    f"{_EXAMPLES}\n`--try 3` prints the first three responses. `meshinfer batch run --help` lists all options.",
    short_help="Apply a prompt to each row of a table, or to each of many documents.",
)

_Batch = Annotated[
    str | None,
    typer.Argument(
        metavar="BATCH", help="The input file or folder, or an id from `meshinfer batch list`. One batch needs no name."
    ),
]
_Output = Annotated[
    Path | None,
    typer.Option(
        "--output",
        "-o",
        metavar="FILE",
        dir_okay=False,
        show_default="NAME.results.csv, .xlsx and so on, beside the input",
        help="A new file for the rows and their results, in the input's format. For documents: CSV or JSON Lines.",
    ),
]


@app.command("run")
def run_batch(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            parser=batch_model,
            autocompletion=runnable_models,
            help="A model, as for `meshinfer run`.",
        ),
    ],
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="A workbook, a CSV or JSON Lines file, a folder, or several documents."),
    ],
    prompt: Annotated[
        str | None,
        typer.Argument(
            metavar="PROMPT",
            help="The prompt. A column's name in braces stands for the row's cell. A document has {name} and {text}.",
        ),
    ] = None,
    prompt_file: Annotated[
        Path | None, typer.Option("--prompt-file", metavar="FILE", help="Read the prompt from this file.")
    ] = None,
    schema: Annotated[
        str | None,
        typer.Option(
            "--schema", metavar="SCHEMA", help="A JSON schema, or a file with one. Its properties become columns."
        ),
    ] = None,
    output: _Output = None,
    detach: Annotated[bool, typer.Option("--detach", help="Start the batch, print its id, and do not wait.")] = False,
    system: Annotated[str | None, typer.Option("--system", metavar="TEXT", help="System prompt.")] = None,
    max_tokens: Annotated[
        int | None, typer.Option("--max-tokens", parser=token_count, help="Maximum length of a response, in tokens.")
    ] = None,
    temperature: Annotated[
        float | None,
        typer.Option(
            "--temperature",
            **bounds(0),
            show_default="the model's own",
            help="0 selects greedy decoding, with which reasoning models may repeat themselves.",
        ),
    ] = None,
    no_think: Annotated[bool, typer.Option("--no-think", help="Switch a model's reasoning off, for speed.")] = False,
    encoding: Annotated[
        str | None,
        typer.Option(
            "--encoding", metavar="NAME", show_default="detected", help="The file's encoding, such as cp1250."
        ),
    ] = None,
    no_header: Annotated[
        bool, typer.Option("--no-header", help="The first row is data. The prompt names columns as #1, #2 and so on.")
    ] = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    trial_rows: Annotated[
        int | None,
        typer.Option("--try", **bounds(1), help="Print the responses for the first N rows, and start no batch."),
    ] = None,
    sheet: Annotated[
        str | None,
        typer.Option(
            "--sheet",
            metavar="NAME",
            show_default="the first with the prompt's columns",
            help="A workbook's sheet, by name or number.",
        ),
    ] = None,
    header_row: Annotated[
        int | None,
        typer.Option("--header-row", **bounds(1), show_default="detected", help="The row with the columns' names."),
    ] = None,
    delimiter: Annotated[
        str | None,
        typer.Option(
            "--delimiter", metavar="TEXT", show_default="detected", help="The character between cells, or `tab`."
        ),
    ] = None,
    no_quotes: Annotated[
        bool, typer.Option("--no-quotes", help="Quotation marks in the file are text, and enclose no cell.")
    ] = False,
    skipped_rows: Annotated[
        list[int] | None,
        typer.Option("--skip-row", metavar="N", help="Do not send this row, such as one of units. It can be repeated."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Start even if the input may be misread.")] = False,
    further: Annotated[
        list[str] | None,
        typer.Argument(metavar="MORE", help="Several files come before the prompt: FILE FILE … PROMPT."),
    ] = None,
) -> None:
    """Apply a prompt to each row of a table or to each of many documents, and write the results to a new file.

    The word `run` is optional. The number of rows and the first prompt are shown first. If the input may be misread, a
    person is asked, and a script fails. After Ctrl-C, the batch goes on.
    """
    from meshinfer.extras.batches.cli.schema import properties_of, read_schema

    words = [] if prompt is None else [prompt, *(further or ())]
    paths, prompt = files_and_prompt(model, file, words, has_prompt_file=prompt_file is not None)
    doubts: list[BadInput] = []
    text = prompt_text(prompt, prompt_file, doubts)
    structure = None if schema is None else read_schema(schema)
    if header_row and no_header:
        raise typer.BadParameter("it contradicts --no-header", param_hint="--header-row")
    layout = TableLayout(header_row or 0, checked_delimiter(delimiter), has_quotes=not no_quotes)
    folder = documents_in(paths, text, home_or_default(home))
    source = folder.path if folder else whole_path(paths[0])
    members = folder.members if folder else ()
    with copy_of(None if folder else paths[0], home_or_default(home)) as copy:
        has_sheets = is_workbook(copy, source.name)
        if sheet and not has_sheets:
            raise BadInput("only a single workbook has sheets to choose from", do="leave --sheet out")
        if skipped_rows and folder:
            raise BadInput("only a table has rows to skip", do="leave --skip-row out")
        choices = [sheet, asdict(layout)] if sheet or layout != TableLayout() else []
        choices += skipped_rows or []
        job = TableJob(
            directory=str(copy.parent),
            source=str(source),
            digest=folder.digest() if folder else digest_of(copy),
            encoding="" if folder or has_sheets else checked_encoding(copy, source.name, encoding, doubts),
            has_header=not no_header,
            prompt=text,
            properties=properties_of(structure or {}),
            is_json=structure is not None,
            output="",
            options=json.dumps([model, structure, system, max_tokens, temperature, no_think, api, *choices]),
            preface=preface_for(structure),
            is_folder=folder is not None,
            members=tuple(map(str, members)),
            is_workbook=has_sheets,
            layout=layout,
            skipped_rows=tuple(skipped_rows or ()),
        )
        job = job if trial_rows else replace(job, output=str(output_for(job, output)))
        if folder:
            doubts += folder.check(text)
        else:
            for note in store_sheet(copy, job.name, sheet or "", names_in(text), layout) if has_sheets else ():
                warn(note)
            show_preview(job := checked_table(job, doubts))
        provided = cache(lambda: BatchMesh.provided(api, home, api_key))
        earlier = None if trial_rows else unfinished_twin(job, home_or_default(home), provided)
        settle(doubts, goes_on=bool(yes or trial_rows or earlier))
        mesh = provided()
        if earlier:
            err.print("This batch was started before, and is not collected yet.")
            job.forget()
            job = replace(earlier, output=job.output) if output else earlier
            job.save()
        else:
            options: dict[str, Any] = {"enable_thinking": False} if no_think else {}
            dials = prepared_model(
                Dials(mesh.url, api_key, model, max_tokens, temperature, None, options=options), mesh
            )
            job = replace(job, request=common_request(dials, system, structure))
            if folder:
                folder.read_into(copy, text, has_vision=has_vision(dials), most_files=trial_rows)
                if not trial_rows:
                    show_preview(job)
            if trial_rows:
                has_passed = try_rows(job, mesh.batches(), trial_rows, as_json=as_json)
                job.forget()
                raise typer.Exit(0 if has_passed and (yes or not doubts) else 1)
            job = submit(mesh.batches(), job)
    if not detach:
        collect_job(job, mesh, Path(job.output), as_json=as_json)
        return
    if as_json:
        print_json({"id": job.batch_ids[0], "batch_ids": job.batch_ids, "output": job.output})
    else:
        out.print(job.batch_ids[0])
    say_how_to_return(job, mesh, "The batch runs.")


@app.command()
def collect(
    batch: _Batch = None,
    output: _Output = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Wait for a batch, and write its results. With its id, any laptop gets them, as JSON Lines."""
    jobs = jobs_named(batch, home_or_default(home))
    if not jobs and batch and _BATCH_ID.fullmatch(batch):
        mesh = BatchMesh.provided(api, home, api_key)
        if mesh.batches().find([batch]):
            check_writable(path := (output or Path("batch.results.jsonl")).absolute())
            collect_by_id(batch, mesh, path, as_json=as_json)
            return
    if not jobs:
        raise BadInput(
            f"no batch {f'for {batch} ' if batch else ''}waits to be collected on this machine",
            do="`meshinfer batch list` shows the batches, and which ones were started here",
        )
    if len({job.source for job in jobs}) > 1:
        raise _ambiguous(jobs)
    job = jobs[-1]
    if len(jobs) > 1:
        warn(f"{job.name} has {len(jobs)} batches, and this is the newest. Repeat the command for the others.")
    path = output_for(job, output) if output else Path(job.output)
    check_writable(path)
    collect_job(job, BatchMesh.provided(api, home, api_key), path, as_json=as_json)


@app.command("list")
def list_batches(
    home: HomeOption = None, api: ApiOption = None, api_key: ApiKeyOption = "", as_json: JsonOption = False
) -> None:
    """List your batches with their input files, and the running batches of others."""
    sources = {each: job.source for job in stored_jobs(home_or_default(home)) for each in job.batch_ids}
    batches = BatchApi(agent_url(api, home), api_key).all()
    if as_json:
        print_json({"batches": [batch | {"file": sources.get(batch["id"])} for batch in batches]})
        return
    if not batches:
        err.print("There are no batches.")
        return
    table = Table(
        "ID", "STARTED", "MODEL", "STATUS", "DONE", "FAILED", "FILE", right=("DONE", "FAILED"), folds=("STATUS",)
    )
    for batch in batches:
        done, failed, total = counts_of([batch])
        table.add_row(
            batch["id"],
            time.strftime("%Y-%m-%d %H:%M", time.localtime(batch["created_at"])),
            batch.get("model") or "",
            batch.get("waiting_for") or batch["status"].replace("_", " "),
            f"{done - failed:,} of {total:,}",
            # The API counts the rows that were never computed as failed.
            "" if batch["status"] in {"cancelling", "cancelled", "expired"} else f"{failed:,}",
            sources.get(batch["id"], "" if batch["input_file_id"] else "(somebody else's)"),
        )
    out.print(table, crop=False)


@app.command()
def cancel(batch: _Batch = None, home: HomeOption = None, api: ApiOption = None, api_key: ApiKeyOption = "") -> None:
    """Cancel a batch. The results of its finished rows can still be collected."""
    jobs = jobs_named(batch, home_or_default(home))
    if not (jobs or batch):
        raise _unknown(batch)
    mesh = BatchMesh.provided(api, home, api_key)
    named = [each for job in jobs for each in job.batch_ids] or [str(batch)]
    is_running = {each["id"]: not has_ended(each) for each in mesh.batches().find(named)}
    jobs = [job for job in jobs if any(map(is_running.get, job.batch_ids))] or jobs[-1:]
    if len(jobs) > 1:
        raise _ambiguous(jobs)
    batch_ids = jobs[0].batch_ids if jobs else tuple(is_running)
    if is_running.keys().isdisjoint(batch_ids):
        raise _unknown(batch)
    running = [*filter(is_running.get, batch_ids)]
    for batch_id in running:
        mesh.batches().cancel(batch_id)
    err.print("The batch is cancelled." if running else "The batch has already ended.")
    if jobs:
        err.print_command(f"To write the finished rows: {mesh.command('collect', batch_ids[0])}")


@app.command("rm")
def remove(
    batch: Annotated[
        str | None,
        typer.Argument(metavar="BATCH", help="The input file or folder, or an id from `meshinfer batch list`."),
    ] = None,
    is_all: Annotated[
        bool, typer.Option("--all", help="All that `meshinfer stored` shows, except the prefix cache. It asks first.")
    ] = False,
    yes: YesOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Delete a batch with its results on all laptops, or everything that you have stored there."""
    if bool(batch) == is_all:
        raise typer.BadParameter("name either a batch or --all", param_hint="BATCH")
    jobs, mesh = jobs_named(batch, home_or_default(home)), BatchMesh.provided(api, home, api_key)
    if is_all:
        remove_stored(mesh.url, api_key, home_or_default(home), [kind for kind in KINDS if kind != "cache"], yes=yes)
        return
    if len(jobs) > 1:
        raise _ambiguous(jobs)
    found = mesh.batches().find(jobs[0].batch_ids if jobs else [str(batch)])
    if not (found or jobs):
        raise _unknown(batch)
    for each in found:  # a program's input file may serve other batches too
        mesh.batches().delete(each, with_input=bool(jobs))
    for job in jobs:
        job.forget()
    err.print("Deleted the batch and its results." if found else "This mesh lacks the batch. Deleted its record here.")


def _unknown(batch: str | None) -> BadInput:
    return BadInput(
        f"there is no batch {batch}" if batch else "no batch was started on this machine",
        do="name one of those that `meshinfer batch list` shows",
    )


def _ambiguous(jobs: list[TableJob]) -> BadInput:
    listed = ", ".join(f"{job.batch_ids[0]} ({job.name})" for job in jobs)
    return BadInput(f"there are {len(jobs)} batches", do=f"name one by its id: {listed}")
