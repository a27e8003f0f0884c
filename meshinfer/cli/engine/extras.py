"""Installs llama.cpp and the other extras, and offers that when a model needs one."""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import typer

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import get
from meshinfer.cli.output.terminal import err, say
from meshinfer.models.formats.extras import (
    LLAMA,
    VLM,
    VLM_PACKAGE,
    VLM_REQUIREMENTS,
    VLM_VERSION,
    install_command,
    installed_extras,
)
from meshinfer.system.installer import install_packages
from meshinfer.system.terminal import is_terminal
from meshinfer.transport.home_lock import api_of

INDEX_VARIABLE = "MESHINFER_ENGINE_INDEX"
EXTRA_NAMES = {VLM: f"{VLM_PACKAGE} {VLM_VERSION}", LLAMA: "llama.cpp"}

_AGENT_LOOKS_SECONDS = 20.0
"""Time limit for the agent to announce a newly installed extra.

The agent checks for extras every 2 s, and must enumerate a new engine's devices before it announces the engine.
"""


def offering_extra[Result](action: Callable[[], Result], home: Path, api_key: str) -> Result:
    """Run `action`. If it fails for lack of an extra, offer the user to install the extra, then retry."""
    try:
        return action()
    except MeshinferError as error:
        needed = (name for name in EXTRA_NAMES if error.command.startswith(install_command(name)))
        extra = next((name for name in needed if name not in installed_extras()), None)
        if extra is None or not can_ask():
            raise
        say(error.summary.removesuffix(".") + ".")
        if not typer.confirm(f"Install {EXTRA_NAMES[extra]} now?", default=True, err=True):
            raise
    add_extra(extra, home, api_key)
    return action()


def offer_for_images(model: str, extra: str, home: Path, api_key: str) -> None:
    """Say that a model needs `extra` for images, and offer to install that in a terminal. Text works without it."""
    if extra not in EXTRA_NAMES or extra in installed_extras():
        return
    say(f"{model} takes images after `{install_command(extra)}`.")
    if can_ask() and typer.confirm(f"Install {EXTRA_NAMES[extra]} now?", default=True, err=True):
        add_extra(extra, home, api_key)


def can_ask() -> bool:
    """Whether a person at a terminal can see a question and reply."""
    return is_terminal(sys.stdin) and err.is_terminal


def add_extra(extra: str, home: Path, api_key: str) -> None:
    """Install an extra, and wait until the agent of `home` uses it."""
    install_extra(extra)
    if extra == LLAMA:
        from meshinfer.cli.engine.kernels import provide_kernels  # noqa: PLC0415 - slow for `--help`

        provide_kernels(home, may_download=True)
    await_announcement(extra, home, api_key)


def install_extra(extra: str) -> None:
    """Install an extra into this environment. Raises MeshinferError if that fails."""
    if extra == LLAMA:
        from meshinfer.cli.engine.install import install_llama  # noqa: PLC0415 - slow for `--help`

        install_llama(index=os.environ.get(INDEX_VARIABLE, ""))
    else:
        # Install mlx-vlm without its own requirements, which are for video, audio, training and its server, and could
        # replace libraries of a running agent. Install it last, because an agent announces the extra as soon as the
        # package exists.
        install_packages(*VLM_REQUIREMENTS)
        install_packages("--no-deps", f"{VLM_PACKAGE}=={VLM_VERSION}")


def await_announcement(extra: str, home: Path, api_key: str) -> None:
    """Wait until this home's agent, if one runs, advertises the newly installed extra on its node card."""
    importlib.invalidate_caches()
    if api := api_of(home):
        deadline = time.monotonic() + _AGENT_LOOKS_SECONDS
        with suppress(MeshinferError):  # the agent has exited, or requires an API key
            own = get(api, api_key, "/node_id")
            listed = "engines" if extra == LLAMA else "extras"  # an engine is announced once its devices are known
            while (
                extra not in get(api, api_key, "/topology")["nodes"][own].get(listed, ())
                and time.monotonic() < deadline
            ):
                time.sleep(0.2)
