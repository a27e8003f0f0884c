"""Pulls a model in a process of its own, so that downloading, hashing and the hub's library do not delay an agent.

The process writes its progress to standard output, a JSON object per line, and at the end its result: `{"complete": id}` or
`{"error": …}`. It stops when its standard input ends, so also when the agent is killed. The next pull continues.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncGenerator, Callable, Collection
from pathlib import Path
from typing import Any

import trio

from meshinfer.base.errors import ERRORS_BY_CODE, MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.system.priority import lower_priority

log = logging.getLogger(__name__)

LINE_SECONDS = 0.5
"""Interval of the lines about one step."""
STOP_SECONDS = 5.0
"""Time for the process to stop by itself. After a kill the next pull continues too, but its helpers run to their end."""
NICE = 10
"""Answers come before the hashing of files."""
_AS_IT_IS = "--as-it-is"
_MAX_ERROR_CHARACTERS = 4096
_SECRETS = ("MESHINFER_JOIN_CODE", "MESHINFER_API_KEY")


async def pull_in_process(
    what: str, root: Path, progress: Callable[[Progress], None], *, look_again: bool = True
) -> ModelId:
    """Pull `what`, a name and not a path, into the model store at `root`. Cancelling stops the process.

    Raises:
        MeshinferError: as `pull.pull`.
    """
    return await _run([str(root), what, *([] if look_again else [_AS_IT_IS])], progress)


async def stage_in_process(
    model_id: ModelId, root: Path, names: Collection[str], progress: Callable[[Progress], None]
) -> None:
    """`staged_files.stage` in a process of its own. Raises as it does."""
    await _run([str(root), model_id, "--stage", *names], progress)


async def _run(arguments: list[str], progress: Callable[[Progress], None]) -> ModelId:
    process = await trio.lowlevel.open_process(
        # -P: do not import modules from the current directory.
        [sys.executable, "-P", "-m", "meshinfer.models.pull_process", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # a Ctrl-C in the terminal is for the agent
        env={name: value for name, value in os.environ.items() if name not in _SECRETS},
    )
    errors: list[str] = []
    last: dict[str, Any] = {}
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_collect, process, errors)
            async for last in _lines(process):
                if "what" in last:
                    progress(Progress(last["what"], last["done_bytes"], last["total_bytes"]))
                elif "note" in last:
                    log.warning("%s", last["note"])
                    progress(Progress(last["note"], 0, 0))
    finally:
        with trio.CancelScope(shield=True):
            await _stop(process)
    if "complete" in last:
        return ModelId(last["complete"])
    if "error" in last:
        raise _error(last["error"])
    raise MeshinferError(
        f"the pull of {arguments[1]} ended without a result: {' / '.join(''.join(errors).splitlines()[-3:]) or 'no output'}",
        do="pull again to continue",
    )


async def _stop(process: trio.Process) -> None:
    assert process.stdin is not None
    await process.stdin.aclose()
    with trio.move_on_after(STOP_SECONDS):
        await process.wait()
    process.kill()
    await process.wait()


async def _lines(process: trio.Process) -> AsyncGenerator[dict[str, Any]]:
    assert process.stdout is not None
    rest = b""
    async for data in process.stdout:
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            if line.startswith(b"{"):  # libraries may write something too
                yield json.loads(line)


async def _collect(process: trio.Process, errors: list[str]) -> None:
    assert process.stderr is not None
    async for data in process.stderr:
        errors[:] = ["".join(errors)[-_MAX_ERROR_CHARACTERS:], data.decode(errors="replace")]


def _error(told: dict[str, str]) -> MeshinferError:
    return ERRORS_BY_CODE.get(told["code"], MeshinferError)(told["what"], expected=told["expected"], do=told["do"])


# --- in the process -------------------------------------------------------------------------------


def main(root: Path, what: str, *stage: str) -> None:
    """`stage`: `--stage` and the names of weight files. Then only these are fetched (`models.staged_files`).

    Or `--as-it-is`, for a pull without `look_again`.
    """
    stopping, shown, next_at = threading.Event(), "", 0.0
    threading.Thread(target=_watch_stdin, args=(stopping,), daemon=True).start()
    lower_priority(NICE)

    def show(moment: Progress) -> None:
        nonlocal shown, next_at
        if moment.what != shown or time.monotonic() >= next_at:
            shown, next_at = moment.what, time.monotonic() + LINE_SECONDS
            _say({"what": moment.what, "done_bytes": moment.done_bytes, "total_bytes": moment.total_bytes})

    try:
        model_id = _pull(root, what, stage, ProgressObserver(show, stopping.is_set))
    except MeshinferError as error:
        _say({"error": {"code": error.code, "what": error.what, "expected": error.expected, "do": error.do}})
    else:
        _say({"complete": model_id})


def _pull(root: Path, what: str, stage: Collection[str], watch: ProgressObserver) -> ModelId:
    from meshinfer.models.store import ModelStore  # noqa: PLC0415 - only this process needs these libraries

    if "--stage" in stage:
        from meshinfer.models.sources.hub_staging import stage as fetch  # noqa: PLC0415

        fetch(ModelId(what), ModelStore(root), [*stage][1:], watch)
        return ModelId(what)
    from meshinfer.models.pull import pull  # noqa: PLC0415

    found = pull(
        what,
        ModelStore(root),
        watch.progress,
        should_stop=watch.should_stop,
        local=False,
        look_again=_AS_IT_IS not in stage,
        tell=lambda note: _say({"note": note}),
    )
    return found.card.model_id


def _watch_stdin(stopping: threading.Event) -> None:
    sys.stdin.buffer.read()
    stopping.set()


def _say(message: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
