"""Runs a GPU's trial in a process of its own. `verdicts` stores the result."""

from __future__ import annotations

from meshinfer.base.errors import EngineFault, MeshinferError
from meshinfer.models.engine_crashes import is_interruption, job_error
from meshinfer.models.engine_jobs import run_engine

TRIAL_SECONDS = 300.0
"""Timeout of a device's self-test (its *trial*), which runs tiny models and checks the results.

It is long because a driver may have to compile all its kernels first, possibly on a busy machine. The node serves with
its other devices meanwhile.
"""
HANGS = f"it computed nothing within {TRIAL_SECONDS:.0f} s"


async def run_trial(engine: str, device_id: str) -> str:
    """Test a GPU by running an engine's tiny models. Returns the failure message, or "" if it works.

    Raises:
        MeshinferError: the trial is inconclusive, for example because a game holds all of the GPU's memory.
    """
    # Retry once, because a suspend can make a trial fail.
    return await _try_once(engine, device_id) and await _try_once(engine, device_id)


async def _try_once(engine: str, device_id: str) -> str:
    try:
        done = await run_engine(["trial", device_id, "--engine", engine], TRIAL_SECONDS)
    except OSError as error:
        raise MeshinferError(f"its process cannot be started: {error}") from error
    if done is None:
        return HANGS
    if done.returncode == 0:
        return ""
    if isinstance(failure := job_error(done), EngineFault) and not is_interruption(failure.what):
        return failure.what
    raise failure
