"""The command line. Start with `app.py`, which lists the commands and is the only module to import them.

    commands                         one file for each; `batch`, `bench`, `doctor`, `engine` and `share` have folders
    conversation, model_files        a chat in the terminal; choosing and pulling a model's files
    agents, agent_client             find, start and call an agent
    options, configuration, output   input and output

The Python API uses the helper modules, but not the commands. Slow imports are inside functions, so that `meshinfer
--help` takes less than 0.3 s: importing the agent alone takes seconds.

Exit codes: 0 success; 1 failure, explained on standard error; 2 invalid command line. Standard output contains only
results, so that `--json` can be piped.
"""

from __future__ import annotations

import sys

from meshinfer.cli.configuration.variables import clean_variables
from meshinfer.system.files import raise_open_files_limit
from meshinfer.system.signals import INTERRUPTED_EXIT_CODE, repeat_lost_interrupts
from meshinfer.system.terminal import use_any_encoding


def main() -> None:
    """The `meshinfer` command."""
    clean_variables()  # first, because libraries read variables when they are imported
    try:
        from meshinfer.cli.app import app  # noqa: PLC0415 - the Python API uses this package without its commands
    except ModuleNotFoundError as error:
        sys.exit(f"meshinfer: {error}. Install meshinfer again; after `git pull`, run ./scripts/install in its clone.")

    use_any_encoding()
    raise_open_files_limit()
    repeat_lost_interrupts()
    try:
        # Disable typer's expansion of `*`, `~` and variables on Windows, which would also alter a prompt.
        app(prog_name="meshinfer", windows_expand_args=False)
    except KeyboardInterrupt:  # outside of a command, for example while the program ends
        sys.exit(INTERRUPTED_EXIT_CODE)
