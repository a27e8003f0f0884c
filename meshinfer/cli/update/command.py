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
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.cli.confirmation import YesOption, confirm
from meshinfer.cli.options import HomeOption, home_or_default
from meshinfer.cli.output.terminal import out, printable, say
from meshinfer.config import HOME_FORMAT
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
    back: Annotated[bool, typer.Option("--back", help="Return to the release before the last update.")] = False,
    yes: YesOption = False,
    home: HomeOption = None,
) -> None:
    """Update meshinfer on this laptop. The new release is tried before it replaces the present one."""
    from meshinfer.cli.agents.stale_agent import update_agent
    from meshinfer.cli.update.others import effects, left_behind, other_laptops
    from meshinfer.cli.update.sources import find_offer, previous_offer
    from meshinfer.system.environments import IS_WINDOWS
    from meshinfer.system.staged_update import UpdateRecord

    if back and source:
        raise BadInput("--back takes no source", do="leave out one of them")
    place, last = home_or_default(home).absolute(), UpdateRecord.of(Path(sys.prefix))
    if last.commit and not check:
        _complete_interrupted()
    # On Windows, the installer outlives this command.
    with nullcontext(Path(tempfile.mkdtemp())) if IS_WINDOWS and not check else temporary_directory() as scratch:
        if back and last.is_back:
            _conclude(
                place, f"meshinfer {__version__} is installed, and no earlier release is kept.", only_reports=check
            )
            return
        try:
            offer = (
                previous_offer() if back else find_offer(source, scratch, partial(_verify, digest, only_reports=check))
            )
        except MeshinferError:
            if not (source or check):  # `status` advises this command for an outdated agent, whatever the source
                update_agent(place)
            raise
        if digest and not offer.has_digest:
            raise BadInput(
                f"--digest verifies only another laptop's kit, not {offer.place}, so nothing was installed",
                do="type the whole line that `meshinfer share` shows, or leave out --digest",
            )
        if not _is_update(offer, is_named=bool(source), is_back=back):
            _conclude(place, f"meshinfer {__version__} is up to date with {offer.place}.", only_reports=check)
            return
        others = other_laptops(place)
        notes, left = effects(others, offer.protocol), left_behind(others, offer.version, offer.protocol)
        if offer.home_format > offer.installed.home_format:
            notes.append(f"That release converts {place}, so you cannot go back. Copy that folder first if in doubt.")
        if back:
            say("All packages return to their state before the update. Install again what you have added since.")
        for note in (*notes, *(f"Upgrade step: {each}" for each in ([] if back else offer.upgrade_steps))):
            say(note)
        if check:
            return
        if not yes and (notes or is_terminal(sys.stdin)):
            confirm("this update has the consequences above", "Go back?" if back else "Update this laptop?")
        _install(offer, place)
    if left and not back:
        say(f"Still to update: {left}. Run `meshinfer update` there. Without internet, run `meshinfer share` here.")


def _complete_interrupted() -> None:
    """Move the clone to the installed release, and repeat the command with the clone's code."""
    from meshinfer.system.processes import replace_process
    from meshinfer.system.staged_update import move_clone, only_installer

    say("Completing the interrupted update.")
    with only_installer(Path(sys.prefix)):
        move_clone(Path(sys.prefix))
    replace_process([sys.executable, "-P", "-m", "meshinfer.cli", *sys.argv[1:]], os.environ)


def _verify(given: str, digest: str, *, only_reports: bool) -> None:
    """Anybody in the network could answer at that address, so only the other screen can vouch for a kit. Not `--yes`.

    The digest is typed and never shown, because people compare only its ends, which are cheap to forge.
    """
    if not given:
        if only_reports:
            return
        if not is_terminal(sys.stdin):
            raise BadInput("that kit is not verified", do="add --digest, as the other laptop's screen shows it")
        given = typer.prompt("Type the digest that the other laptop's screen shows", err=True)
    if "".join(filter(str.isalnum, given.casefold())) != digest.replace("-", ""):
        raise Refused(
            "the kit at that address has another digest, so nothing was installed",
            do="compare the line with the other laptop's screen",
        )


def _is_update(offer: Offer, *, is_named: bool, is_back: bool) -> bool:
    """Print what the source offers, if that is new. Raises Refused for an earlier release that the user has named."""
    from meshinfer.system.kit.contents import release_of

    version = offer.version
    is_older = release_of(version) < release_of(__version__) or not (offer.tree / "meshinfer/cli/update").is_dir()
    if is_older and is_named:
        raise Refused(
            f"{offer.place} has meshinfer {version}, which is older than this laptop's",
            do="`meshinfer update --back` returns to the release before the last update",
        )
    if offer.home_format < HOME_FORMAT and (is_back or not is_older):
        raise Refused(f"meshinfer {version} cannot open the home since its conversion", do="wait for a later release")
    if is_update := is_back or not (offer.is_installed or is_older):
        own = "other files or packages" if version == offer.installed.version else offer.installed.version
        out.print(printable(f"{offer.place} has meshinfer {version}, and this laptop has {own}."), soft_wrap=True)
    return is_update


def _conclude(home: Path, text: str, *, only_reports: bool) -> None:
    """Move the agent to the installed release, and print `text` only if it runs that."""
    from meshinfer.cli.agents.stale_agent import stale_builds, update_agent

    if not only_reports:
        update_agent(home)
    if builds := stale_builds(home):
        text = f"meshinfer {builds[1].version} is installed, but the agent still runs {builds[0].version}."
    out.print(printable(text), soft_wrap=True)


def _install(offer: Offer, home: Path) -> None:
    """Run the installer. Nothing can be imported afterwards, because it replaces this process's code."""
    from meshinfer.system.staged_update import run_installer

    code = run_installer(offer.installer, os.environ | offer.variables | {"MESHINFER_HOME": str(home)})
    if code is None:
        say("The update goes on in this terminal. Keep it open until the installer has finished.")
    elif code:
        raise typer.Exit(1)
