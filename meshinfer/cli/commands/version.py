"""`meshinfer version`: prints the versions of meshinfer and of the libraries that matter in bug reports."""

from __future__ import annotations

import platform
from importlib import metadata
from typing import Annotated

import typer

from meshinfer import __version__
from meshinfer.cli.options import JsonOption
from meshinfer.cli.output.terminal import out, print_json
from meshinfer.transport.vendored import find_libp2p

# Libraries with pinned versions. A bug report should name them.
_PINNED = ("libp2p", "mlx", "mlx-lm", "llama-cpp-python")


def _print_version(wanted: bool) -> None:
    if wanted:
        version()
        raise typer.Exit


def with_version_option(
    _: Annotated[
        bool,
        typer.Option("--version", is_eager=True, callback=_print_version, help="Same as `meshinfer version`."),
    ] = False,
) -> None:
    """Serve language models together with other laptops in the network. Start with `meshinfer run MODEL`."""


def version(as_json: JsonOption = False) -> None:
    """Print the versions of meshinfer and its main libraries."""
    versions = {"meshinfer": __version__, "python": platform.python_version(), "platform": platform.platform()}
    find_libp2p()
    for name in _PINNED:
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = "not installed"
    if as_json:
        print_json(versions)
        return
    out.print(f"meshinfer {__version__}")
    out.print(
        ", ".join(f"{name} {found}" for name, found in versions.items() if name != "meshinfer"),
        style="dim",
        soft_wrap=True,
    )
