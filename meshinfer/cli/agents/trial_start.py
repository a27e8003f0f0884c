"""Tries a newly installed release before it replaces the old one, or opens the user's home."""

from __future__ import annotations

import os
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import get
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.terminal import err
from meshinfer.system.agent_process import AgentProcessError, ending, start
from meshinfer.system.files import temporary_directory
from meshinfer.system.processes import without_secrets

_ALONE = ("--no-discovery", "--loopback", "--set", "listen_host=127.0.0.1", "--leave-at-battery", "0", "--gpus", "none")


def try_agent(home: Path) -> None:
    """Read the settings of `home`, and start an agent in an empty home. Raises MeshinferError if either fails."""
    settings_of(home)
    variables = {name: value for name, value in without_secrets().items() if not name.startswith("MESHINFER_")}
    variables |= {name: os.environ[name] for name in ("MESHINFER_CACHE",) if name in os.environ}
    # The CPU kernels depend on the environment's final path, so they are compiled later.
    variables |= {"MESHINFER_KERNELS": "off", "MESHINFER_LLAMA_KERNELS": "off", "PYTHONSAFEPATH": "1"}
    try:
        with err.status("trying the new release …"), temporary_directory() as scratch:
            agent = start(scratch, *_ALONE, environment=variables, ends_with_us=True)
            with ending(agent.process):
                get(agent.url, "", "/topology")
    except AgentProcessError as error:
        raise MeshinferError(str(error)) from error
