"""Owns all files and processes of a self-test, and removes them even if the test fails or is interrupted.

Agents have their homes in a temporary directory, a join code of their own, and no discovery. They listen on loopback
only.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from meshinfer.base.errors import DeadlineExceeded, MeshinferError
from meshinfer.cli.configuration.settings_file import VARIABLES
from meshinfer.system.agent_process import AgentProcessError, RunningAgent, launch
from meshinfer.system.files import temporary_directory
from meshinfer.system.hardware.nvidia import DEVICE_VARIABLE
from meshinfer.system.processes import (
    LOOK_SECONDS,
    PIPE,
    Child,
    last_line,
    reported_error,
    start_child,
    without_secrets,
)
from meshinfer.system.signals import exit_code_text, guaranteed_cleanup, kill_trees
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code

_PRIVATE = ("--no-discovery", "--loopback", "--set", "listen_host=127.0.0.1", "--leave-at-battery", "0")
_END_SECONDS = 10.0
"""How long to wait for the worker thread to finish after its processes have been killed."""


class Sandbox:
    """Starts agents and jobs in `directory`, and kills them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.join_code = new_join_code().reveal()
        self._environment = {name: value for name, value in without_secrets().items() if name not in VARIABLES.values()}
        self._environment |= {
            JOIN_CODE_VARIABLE: self.join_code,
            "MESHINFER_HOME": str(directory / "no-agent"),
            DEVICE_VARIABLE: "",
            "HF_HOME": str(directory / "hub"),
            "HF_HUB_OFFLINE": "1",
            "PYTHONSAFEPATH": "1",  # keeps a file such as mlx.py in the current directory from being imported
            # Keep temporary files in the sandbox, because killed processes do not delete them.
            **dict.fromkeys(("TMPDIR", "TEMP", "TMP"), str(directory)),
        }
        self._processes: list[Child[Any]] = []
        self._worker: threading.Thread | None = None
        """The thread of the current attempt. Only it may start processes, so a timed-out attempt cannot start more."""
        self._lock = threading.Lock()
        self._log_starts: dict[Path, int] = {}

    def use_device(self, device: str) -> None:
        """Restrict processes started afterwards to one device: an NVIDIA GPU's UUID, or `nvidia.CPU`."""
        self._environment[DEVICE_VARIABLE] = device

    def attempt(self, work: Callable[[], object], seconds: float) -> None:
        """Run `work`, which may start processes. If it fails or is interrupted, all processes are killed.

        Raises:
            DeadlineExceeded: it took longer than `seconds`.
            Exception: whatever `work` raised.
        """
        outcome: list[Exception | None] = []

        def run() -> None:
            try:
                work()
                outcome.append(None)
            except Exception as error:  # noqa: BLE001 - raised again in the caller's thread
                outcome.append(error)

        self._log_starts = {path: path.stat().st_size for path in self.directory.glob("*.log")}
        self._worker = threading.Thread(target=run, daemon=True)
        self._worker.start()
        deadline = time.monotonic() + seconds
        # Join in short slices, because Ctrl-C does not interrupt a thread join on Windows.
        while not outcome and time.monotonic() < deadline:
            self._worker.join(min(LOOK_SECONDS, seconds))
        if error := outcome[0] if outcome else DeadlineExceeded(f"did not end within {seconds:.0f} s"):
            self.kill_all()
            raise error

    def logs(self) -> dict[str, str]:
        """What each process has logged since the latest attempt began."""
        return {
            path.stem: text
            for path in sorted(self.directory.glob("*.log"))
            if (text := path.read_bytes()[self._log_starts.get(path, 0) :].decode(errors="replace").strip())
        }

    def start_agent(self, name: str, *options: str) -> RunningAgent:
        """Start an agent whose home is the sandbox's subdirectory `name`, and wait until it is ready."""
        device = self._environment[DEVICE_VARIABLE]
        with self._starting():
            agent = launch(
                self.directory / name,
                *("--name", name, *_PRIVATE, *(("--gpus", device) if device else ()), *options),
                environment=self._environment,
                log_file=self.directory / f"{name}.log",
                ends_with_us=True,
            )
            self._processes.append(agent.process)
        try:
            agent.wait_started()
        except AgentProcessError:  # replace the error, whose message would duplicate the log in the report
            raise MeshinferError(f"the agent {name} did not start") from None
        return agent

    def run_job(self, name: str, command: Sequence[str]) -> Any:
        """Run a command, and return the JSON in its last line of output; None if there is none."""
        with self._starting(), (self.directory / f"{name}.log").open("ab") as log:
            process, _ = start_child(command, stdout=PIPE, stderr=log, env=self._environment)
            self._processes.append(process)
        line = last_line(process.communicate()[0])
        if code := process.returncode:
            raise reported_error(line) or MeshinferError(f"{name} ended with {exit_code_text(code)}")
        with suppress(ValueError):
            return json.loads(line)
        return None

    def kill_all(self) -> None:
        with self._lock:
            worker, self._worker = self._worker, None
            processes, self._processes = self._processes, []
        kill_trees(*processes)
        if worker is not None and worker.is_alive():
            worker.join(_END_SECONDS)
        if worker is None or not worker.is_alive():  # closing a pipe would block while the worker reads it
            for pipe in (pipe for process in processes for pipe in (process.stdin, process.stdout) if pipe):
                pipe.close()

    def require_attempt(self) -> None:
        """Raise MeshinferError unless this thread is the current attempt's."""
        if threading.current_thread() is not self._worker:
            raise MeshinferError("this part of the self-test has ended")

    @contextmanager
    def _starting(self) -> Generator[None]:
        with self._lock:
            self.require_attempt()
            yield


@contextmanager
def sandbox() -> Generator[Sandbox]:
    """A sandbox that is removed at the end, also after Ctrl-C, SIGTERM or SIGHUP. Call this in the main thread."""
    stack = ExitStack()
    made = Sandbox(stack.enter_context(temporary_directory("meshinfer-self-test-")))

    def remove() -> None:
        made.kill_all()
        stack.close()

    with guaranteed_cleanup(remove):
        yield made
