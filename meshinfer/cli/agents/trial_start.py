"""Tries a newly installed release before it replaces the old one, or opens the user's home."""

from __future__ import annotations

import os
from pathlib import Path

from meshinfer.base.errors import MeshinferError, cause_of
from meshinfer.cli.agent_client import post_and_wait
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.config import Settings
from meshinfer.models.formats.extras import installed_extras
from meshinfer.models.pull import pull
from meshinfer.models.random_model import LlamaShape, write_random_gguf, write_random_model
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import AgentProcessError, ending, start
from meshinfer.system.files import temporary_directory
from meshinfer.system.processes import without_secrets
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES

_ALONE = ("--no-discovery", "--loopback", "--set", "listen_host=127.0.0.1", "--leave-at-battery", "0")
_SMALL = ("--gpus", "none", "--memory", "1GiB", "--context", "256", "--set", "spare_runner=false")
"""The working agent may have filled the memory, above all that of a GPU."""
_SHAPE = LlamaShape(layers=2, hidden=64, inner=64, heads=1, kv_heads=1, vocabulary=320)
_REPAIR = "if the present release fails with it too, run `meshinfer engine install` first"
_REQUEST = {"model": "trial", "prompt": "w1 w2", "max_tokens": 4, "ignore_eos": True}


def try_release(home: Path) -> None:
    """Read the settings of `home`, and generate tokens with each engine in an empty home. Raises MeshinferError."""
    settings_of(home)
    variables = {name: value for name, value in without_secrets().items() if not name.startswith("MESHINFER_")}
    variables |= {name: os.environ[name] for name in ("MESHINFER_CACHE",) if name in os.environ}
    # The CPU kernels depend on the environment's final path, so they are compiled and checked later.
    variables |= {"MESHINFER_KERNELS": "off", "MESHINFER_LLAMA_KERNELS": "off", "PYTHONSAFEPATH": "1"}
    for engine in Settings(home=home).offered_engines(installed_extras()):
        write = write_random_model if engine == DEFAULT_ENGINE else write_random_gguf
        try:
            with temporary_directory() as scratch:
                pull(str(write(scratch / "source", _SHAPE)), ModelStore(scratch / "models"), lambda _: None, "trial")
                agent = start(scratch, *_ALONE, *_SMALL, "--engine", engine, environment=variables, ends_with_us=True)
                with ending(agent.process):
                    post_and_wait(agent.url, "", "/v1/completions", _REQUEST)
        except (AgentProcessError, MeshinferError) as error:
            what = f"the trial with {PROFILES[engine].title} has failed: {cause_of(error)}"
            raise MeshinferError(what, do="" if engine == DEFAULT_ENGINE else _REPAIR) from error
