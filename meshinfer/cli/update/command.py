"""The command `meshinfer update`."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshinfer import __version__
from meshinfer.base.errors import BadInput, Refused
from meshinfer.cli.confirmation import YesOption, ask, confirm
from meshinfer.cli.options import HomeOption, home_or_default
from meshinfer.cli.output.terminal import err, out, printable
from meshinfer.system.files import temporary_directory
from meshinfer.system.terminal import is_terminal

if TYPE_CHECKING:
    from meshinfer.cli.update.sources import Offer

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def update(
    source: Annotated[
        str,
        typer.Argument(
            metavar="[SOURCE]",
            help="A wheel, a kit, a clone, git+URL, or the address that `meshinfer share` shows on another laptop.",
            show_default="where meshinfer was installed from",
        ),
    ] = "",
    check: Annotated[bool, typer.Option("--check", help="Only say whether there is an update.")] = False,
    digest: Annotated[
        str, typer.Option("--digest", metavar="DIGEST", help="The digest that the other laptop's screen shows.")
    ] = "",
    yes: YesOption = False,
    home: HomeOption = None,
) -> None:
    """Update meshinfer on this laptop. The new release is tried before it replaces the present one."""
    from meshinfer.cli.update.others import effects, left_behind, other_laptops
    from meshinfer.cli.update.sources import find_offer
    from meshinfer.system.staged_update import OUTLIVES_COMMAND

    place = home_or_default(home).absolute()
    with nullcontext(Path(tempfile.mkdtemp())) if OUTLIVES_COMMAND and not check else temporary_directory() as scratch:
        offer = find_offer(source, scratch, partial(_verify, digest, only_reports=check))
        if digest and not offer.has_digest:
            raise BadInput(
                f"--digest verifies only another laptop's kit, not {offer.place}, so nothing was installed",
                do="type the whole line that `meshinfer share` shows, or leave out --digest",
            )
        if not _is_update(offer):
            return
        others = other_laptops(place)
        notes, left = effects(others, offer.protocol), left_behind(others, offer.version, offer.protocol)
        for note in notes:
            _say(note)
        if check:
            return
        if not yes and (notes or is_terminal(sys.stdin)):
            confirm("the other laptops would notice this update", "Update this laptop?")
        _install(offer, place)
    if left:
        _say(f"Still to update: {left}. Run `meshinfer update` there. Without internet, run `meshinfer share` here.")


def _say(text: str) -> None:
    err.print(printable(text), markup=False, soft_wrap=True)


def _verify(given: str, digest: str, *, only_reports: bool) -> None:
    """Anybody in the network could answer at that address, so only the other screen can vouch for a kit. Not `--yes`."""
    if given:
        if given.casefold().replace("-", "") != digest.replace("-", ""):
            raise Refused(
                "the kit at that address has another digest, so nothing was installed",
                do="compare the line with the other laptop's screen",
            )
    elif not only_reports:
        if not is_terminal(sys.stdin):
            raise BadInput("that kit is not verified", do="add --digest, as the other laptop's screen shows it")
        ask(f"Does the other laptop's screen show the digest {digest}?")


def _is_update(offer: Offer) -> bool:
    """Print what the source offers. Raises Refused for an earlier release, which may not open the home."""
    from meshinfer.system.kit.contents import release_of

    version = offer.version
    if offer.is_installed:
        text = f"meshinfer {__version__} is up to date with {offer.place}."
    elif release_of(version) < release_of(__version__) or not (offer.tree / "meshinfer/cli/update").is_dir():
        raise Refused(f"{offer.place} has meshinfer {version}, which is older than this laptop's")
    elif version == __version__:
        text = f"{offer.place} has another build of meshinfer {version}."
    else:
        text = f"{offer.place} has meshinfer {version}, and this laptop has {__version__}."
    out.print(printable(text), markup=False, soft_wrap=True)
    return not offer.is_installed


def _install(offer: Offer, home: Path) -> None:
    """Run the installers. Nothing can be imported afterwards, because they replace this process's code."""
    from meshinfer.system.staged_update import run_installer

    variables = os.environ | offer.variables | {"MESHINFER_HOME": str(home)}
    code = run_installer(offer.installer, variables)
    if code == 0 and offer.then:
        code = run_installer(offer.then, variables, is_detached=True)
    if code is None:
        _say("The update goes on in this terminal. Keep it open until the installer has finished.")
    elif code:
        raise typer.Exit(1)
