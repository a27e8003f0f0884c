"""The steps of the installers that need an installed meshinfer: `python -m meshinfer.cli.updating STEP`.

A later release's installer runs this release's steps on Windows, and `try`, `kernels` and `apply` when it goes back. So
this module's name, and those steps' output and exit codes, must not change.

    restore LIB   installs the extras of a replaced environment, whose `lib` directory is LIB
    gpu           adds a prebuilt llama.cpp if this machine has an AMD, Intel or NVIDIA GPU
    engines LIB   renews MLX's CUDA build and the extras, in an updated copy of the environment whose `lib` is LIB
    adopt ENVIRONMENT ORIGIN   in such a copy: writes the receipts of uv and pipx, and the command if ENVIRONMENT lacks it
    try           generates tokens with each engine, in an empty home
    kernels       compiles the CPU kernels of an installed llama.cpp, and downloads nothing
    running       exits with 0 if the agent runs
    apply         restarts an outdated agent, now or once it is idle

Only on Windows:

    state         prints as JSON whether the agent is busy, and its variables if it runs in the background
    stop          stops this installation's agent gracefully, and prints `service` if it ran as the service
    start         starts the agent in the background again
    resume        starts the service again
    firewall      prints the command that opens the firewall for other laptops
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import psutil

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agents.background import end_agent, ensure_agent, environment_of, is_busy, runs_in_background
from meshinfer.cli.agents.stale_agent import update_agent
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.terminal import err, out, say
from meshinfer.config import default_home
from meshinfer.system.environments import IS_WINDOWS, program_of
from meshinfer.system.network.local_network import firewall_command
from meshinfer.system.processes import module_command, run_tool
from meshinfer.system.services import TaskScheduler, service_manager
from meshinfer.system.terminal import use_any_encoding
from meshinfer.system.windows.stopped_agent import STILL_IN_USE
from meshinfer.transport.home_lock import agent_runs

# ruff: noqa: PLC0415 - stopping the agent must not depend on the engines' libraries, which a failed update may have broken

_EXIT_SECONDS = 5.0
"""How long to wait for processes to exit. A Windows launcher briefly outlives its Python process."""


def users_of(environment: Path) -> list[psutil.Process]:
    """The other Python processes that have loaded a program or library of a virtual environment."""

    def uses_it(process: psutil.Process) -> bool:
        try:
            is_python = "python" in "".join(process.cmdline()[:1]).lower()
            return is_python and any(Path(each.path).is_relative_to(environment) for each in process.memory_maps())
        except psutil.Error, OSError:
            return False

    ours = {os.getpid(), psutil.Process().ppid()}
    return [process for process in psutil.process_iter() if process.pid not in ours and uses_it(process)]


def _stop(service: TaskScheduler) -> None:
    environment = Path(sys.prefix).resolve()
    if not users_of(environment):
        return
    if service.is_supervised():
        err.print("Stopping the service for the update …")
        out.print("service")
        service.stop()
    elif agent_runs(default_home()):
        err.print("Ending the agent for the update …")
        end_agent(default_home())
    if remaining := psutil.wait_procs(users_of(environment), _EXIT_SECONDS)[1]:
        numbers = ", ".join(str(process.pid) for process in remaining)
        raise MeshinferError(f"meshinfer still runs (process {numbers})", do="end it, then run the installer again")


def _renew_engines(home: Path, lib: str) -> None:
    wants_gpu = os.environ.get("CUDA_VISIBLE_DEVICES") != "" and "none" not in settings_of(home).gpus
    if wants_gpu and run_tool(module_command("meshinfer.engine.mlx.machine.cuda"), stderr=None).returncode:
        err.print("Going on without MLX's CUDA build.")
    main(["restore", lib])
    if wants_gpu:
        main(["gpu"])


def _adopt(environment: Path, origin: str) -> None:
    from installer.scripts import Script

    from meshinfer.cli.update.receipts import write_receipts

    write_receipts(environment, Path(sys.prefix), json.loads(origin or "{}"))
    if not (command := program_of(environment, "meshinfer")).exists():  # that of the copy starts the copy's Python
        script, python = Script("meshinfer", "meshinfer.cli", "main", "console"), program_of(environment, "python")
        command.parent.mkdir(exist_ok=True)
        command.write_bytes(script.generate(str(python), "win-amd64" if IS_WINDOWS else "posix")[1])
        command.chmod(0o755)


def main(arguments: list[str]) -> None:
    """Run the step that the arguments name."""
    use_any_encoding()
    home = default_home().absolute()
    try:
        match arguments:
            case ["restore", lib]:
                from meshinfer.cli.replaced_environment import restore_extras

                restore_extras(Path(lib))
            case ["gpu"]:
                from meshinfer.cli.engine.extras import INDEX_VARIABLE
                from meshinfer.cli.engine.install import provide_for_gpu

                provide_for_gpu(home, os.environ.get(INDEX_VARIABLE, ""))
            case ["engines", lib]:
                _renew_engines(home, lib)
            case ["adopt", environment, origin]:
                _adopt(Path(environment), origin)
            case ["try"]:
                from meshinfer.cli.agents.trial_start import try_release

                try_release(home)
            case ["kernels"]:
                from meshinfer.cli.engine.kernels import provide_kernels

                provide_kernels(home, may_download=False)
            case ["running"]:
                sys.exit(not agent_runs(home))
            case ["apply"]:
                update_agent(home, takes_over=True)
            case ["state"]:
                variables = dict(environment_of(home)) if runs_in_background(home) else {}
                sys.stdout.write(json.dumps([is_busy(home), variables]))
            case ["start"]:
                say(f"The agent runs in the background, at {ensure_agent(home)[0]}")
            case ["stop"]:
                service = service_manager()
                assert isinstance(service, TaskScheduler)
                _stop(service)
            case ["resume"]:
                service_manager().restart()
                err.print("The service runs again.")
            case ["firewall"]:
                err.print("Other laptops reach this one after this line, in a PowerShell that runs as administrator:")
                out.print(firewall_command(), soft_wrap=True)
            case _:
                sys.exit(__doc__)
    except MeshinferError as error:
        say(str(error))
        sys.exit(STILL_IN_USE)


if __name__ == "__main__":
    main(sys.argv[1:])
