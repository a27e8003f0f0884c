"""Jobs that need the engine, run in a short-lived process: describing a model, deriving a GGUF model's small files.

The agent never loads MLX, because importing it takes seconds and memory and sometimes crashes the process. The job's
process (`python -m meshinfer.runner …`) prints a JSON object on its last line: the result with exit code 0, or an error
with exit code 1.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.models.engine_crashes import START_TRIES, has_crashed_at_start
from meshinfer.models.formats.filenames import TOKENIZER
from meshinfer.models.progress import ProgressObserver, PullPhase
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.async_processes import run_job
from meshinfer.system.processes import ChildOutput, last_line, module_command, reported_error, run_watched
from meshinfer.system.signals import exit_code_text

DESCRIBING = "reading the layers of"
Describe = Callable[[Path, ModelId, ProgressObserver], ModelCard]

_START_SECONDS = 120.0
"""Time for starting the process and importing MLX: 3 s measured, 40 s on a busy machine with a cold disk."""
_BYTES_PER_SECOND = 20e6
"""Read rate of the slowest supported disk. It determines the time limit for reading a whole model."""


def engine_command(*arguments: str) -> list[str]:
    """The command line of `meshinfer.runner` with these arguments."""
    return module_command("meshinfer.runner", *arguments)


async def run_engine(arguments: Sequence[str], seconds: float) -> ChildOutput[bytes] | None:
    """Run an engine job with `async_processes.run_job`, and retry it if CUDA crashes at start-up."""
    for _ in range(START_TRIES - 1):
        done = await run_job(engine_command(*arguments), seconds)
        if done is None or not has_crashed_at_start(done):
            return done
    return await run_job(engine_command(*arguments), seconds)


def describe(directory: Path, model_id: ModelId, watch: ProgressObserver, *, digest: str = "") -> ModelCard:
    """The card of the model in `directory`. If its `digest` is known, only headers are read.

    Raises:
        MeshinferError: the engine's error, or DeadlineExceeded, or Stopped.
    """
    size = 0 if digest else sum(path.stat().st_size for path in directory.iterdir())
    known = ["--digest", digest] if digest else []
    line = _run(["describe", str(directory), model_id, *known], size, f"{DESCRIBING} {model_id}", watch, "reading")
    try:
        card = msgspec.json.decode(line, type=ModelCard, strict=True)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MeshinferError(
            f"the engine's description of {model_id} cannot be read: {error}", do="reinstall meshinfer"
        ) from error
    if card.model_id != model_id:
        raise MeshinferError(f"the engine described {card.model_id}", expected=model_id, do="reinstall meshinfer")
    return card


def check_runs(directory: Path, watch: ProgressObserver) -> None:
    """Check from the config in `directory` whether the model can run on this node. No weights are needed.

    Raises:
        BadInput: it cannot. Or DeadlineExceeded, or Stopped.
    """
    _run(["check", str(directory)], 0, "checking whether the model can run here", watch)


def check_template(file: Path, watch: ProgressObserver) -> None:
    """Check that the Jinja template in `file` compiles. Raises BadInput if not, or DeadlineExceeded or Stopped."""
    _run(["template", str(file)], 0, "checking the chat template", watch)


def complete_tokenizer(directory: Path, watch: ProgressObserver) -> None:
    """Make `tokenizer.json` in `directory` from the model's other tokenizer files, if it is missing.

    Raises:
        BadInput: they cannot be converted. Or DeadlineExceeded, or Stopped.
    """
    if not (directory / TOKENIZER).exists():
        _run(["tokenizer", str(directory)], 0, "converting the tokenizer", watch)


def derive_from_params(directory: Path, watch: ProgressObserver) -> None:
    """Write the config, tokenizer and chat template of a model in Mistral's own layout into its `directory`.

    Raises:
        BadInput: its files cannot be converted. Or DeadlineExceeded, or Stopped.
    """
    _run(["params", str(directory)], 0, "converting the tokenizer", watch)


@dataclass(frozen=True, slots=True)
class DerivedFromGguf:
    """The result of `derive_from_gguf`."""

    extra: str
    """The optional package (extra) that a node needs to run the model; empty if none."""
    weight_bytes: int
    """The minimum memory that the model's weights take."""
    notes: tuple[str, ...]
    """Notes about the model to show to the user, as complete sentences."""
    template_notes: tuple[str, ...] = ()
    """The notes on a missing chat template, which are also in `notes`."""


def derive_from_gguf(files: Sequence[Path], directory: Path, watch: ProgressObserver) -> DerivedFromGguf:
    """Write the config, tokenizer and chat template of the GGUF model in `files` to `directory`. Reads only headers.

    Raises:
        BadInput: no engine runs the model. Or CorruptModel, DeadlineExceeded, or Stopped.
    """
    line = _run(["derive", str(directory), *map(str, files)], 0, "reading the model's tokenizer", watch)
    return msgspec.json.decode(line, type=DerivedFromGguf)


def _run(
    arguments: list[str], size_bytes: int, what: str, watch: ProgressObserver, phase: PullPhase = "preparing"
) -> bytes:
    """Run the engine and return the last line of its output."""
    allowed_seconds = _START_SECONDS + size_bytes / _BYTES_PER_SECOND
    done = run_watched(
        engine_command(*arguments),
        allowed_seconds,
        what,
        lambda: watch(what, 0, size_bytes, phase),
        do="check whether the disk works",
    )
    line = last_line(done.stdout)
    if done.returncode == 0 and line:
        return line
    errors = done.stderr[-4096:].decode(errors="replace").strip().splitlines()
    raise reported_error(line) or MeshinferError(
        f"the engine ended with {exit_code_text(done.returncode)} while {what}: {' / '.join(errors[-3:]) or 'no output'}",
        do="`python -m meshinfer.runner accelerator` shows whether the engine works on this machine",
    )
