"""`meshinfer extras`: lists and installs the optional libraries that some models need."""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from meshinfer.base.errors import BadInput, MeshinferError, MissingExtra
from meshinfer.cli.agent_client import get
from meshinfer.cli.options import ApiKeyOption, App, HomeOption, JsonOption, home_or_default
from meshinfer.cli.terminal import Table, err, out, print_json, printable
from meshinfer.models.formats.extras import VLM, VLM_PACKAGE, VLM_REQUIREMENTS, VLM_VERSION, installed_extras
from meshinfer.system.installer import install_packages
from meshinfer.transport.home_lock import api_of

_Result = TypeVar("_Result")
_ABOUT = f"{VLM_PACKAGE} {VLM_VERSION}, for Qwen3.8-Flash-Next, Qwen 4, GLM-5.3-Flash, DeepSeek-V4 and Inkling 2"
_AGENT_LOOKS_SECONDS = 10.0
"""How long to wait until the agent announces a new extra. It polls every 2 s."""

app = App(help="List and install optional libraries for further models.", no_args_is_help=True)


@app.command("list")
def list_extras(as_json: JsonOption = False) -> None:
    """List the extras, and whether this machine has them."""
    is_installed = VLM in installed_extras()
    if as_json:
        print_json([{"name": VLM, "installed": is_installed, "about": _ABOUT}])
        return
    table = Table("EXTRA", "HERE", "", folds=("",))
    table.add_row(VLM, "yes" if is_installed else "", _ABOUT)
    out.print(table, crop=False)


@app.command()
def install(
    name: Annotated[str, typer.Argument(metavar="EXTRA", help="A name from `meshinfer extras list`.")],
    home: HomeOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Install an extra on this machine, with pip or uv. A running agent uses it without a restart."""
    if name != VLM:
        raise BadInput(f"there is no extra {name!r}", expected=VLM)
    if VLM not in installed_extras():
        _install_vlm(home_or_default(home), api_key)
    out.print(f"The extra {VLM} is installed.")


def offering_extra(action: Callable[[], _Result], home: Path, api_key: str) -> _Result:
    """Run `action`. If it needs an extra, offer to install that in a terminal, and run it again."""
    try:
        return action()
    except MissingExtra as error:
        if VLM in installed_extras() or not (sys.stdin.isatty() and err.is_terminal):
            raise
        err.print(printable(error.what.partition(". Run `")[0]) + ".", soft_wrap=True)
        if not typer.confirm(f"Install {VLM_PACKAGE} {VLM_VERSION} now?", default=True, err=True):
            raise
    _install_vlm(home, api_key)
    return action()


def _install_vlm(home: Path, api_key: str) -> None:
    # Without its own requirements, which are for images, audio, training and its server, and could replace libraries of a
    # running agent. It comes last, because an agent announces the extra as soon as it is there.
    install_packages(*VLM_REQUIREMENTS)
    install_packages("--no-deps", f"{VLM_PACKAGE}=={VLM_VERSION}")
    importlib.invalidate_caches()
    if api := api_of(home):
        deadline = time.monotonic() + _AGENT_LOOKS_SECONDS
        with suppress(MeshinferError):  # the agent has ended, or wants a key
            own = get(api, api_key, "/node_id")
            while (
                VLM not in get(api, api_key, "/topology")["nodes"][own].get("extras", ())
                and time.monotonic() < deadline
            ):
                time.sleep(0.2)
