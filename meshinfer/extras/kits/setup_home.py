"""The installer's last step: copies the kit's join code, its models and the kit itself into meshinfer's home."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import typer

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import GIB, format_bytes
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.agents.background import api_key_of
from meshinfer.cli.agents.stale_agent import update_agent
from meshinfer.cli.engine.extras import can_ask
from meshinfer.cli.engine.kernels import provide_kernels
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.output.progress import copying_bar
from meshinfer.cli.output.terminal import printable, say, warn
from meshinfer.config import default_home
from meshinfer.extras.kits.systems import WINDOWS
from meshinfer.models.exports import ExportedModel, exports_in, read_export
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.system.files import link
from meshinfer.system.kit.contents import JOIN_CODE, MODELS, KitContents, KitSource, kept_kit
from meshinfer.system.kit.installation import this_system
from meshinfer.system.processes import module_command, run_tool
from meshinfer.system.terminal import command_line
from meshinfer.transport import mesh_key
from meshinfer.transport.home_lock import api_of, make_home

_SPARE_BYTES = 5 * GIB
"""The laptop keeps a copy of the kit only if this much disk space stays free."""


def set_up_home(source: KitSource, contents: KitContents, scratch: Path, command: str, options: Sequence[str]) -> bool:
    """Run the optional steps after a successful installation. Returns False if one has failed; the others still run."""
    home, failures = default_home(), list[str]()

    def attempt[Result](what: str, step: Callable[[], Result]) -> Result | None:
        try:
            return step()
        except (MeshinferError, OSError) as error:
            failures.append(f"{what}: {error}")
            return None

    make_home(home)
    with ThreadPoolExecutor(1) as pool:
        kernels = pool.submit(run_tool, module_command("meshinfer.engine.mlx.cpu"), stderr=None)
        has_joined = attempt("The kit's join code was not used", lambda: _join(source, home))
        folders = exports_in(source.directory / MODELS) if source.directory else []
        copies = "--no-models" not in options
        names = [
            attempt("A model was not copied", partial(_copy_model, each, home, command, copies=copies))
            for each in folders
        ]
        # This laptop can repack its own packages, and a kept kit may have more systems.
        if "--no-keep" not in options and not contents.repacked_for:
            attempt("The kit was not kept for other laptops", lambda: _keep(source, contents, scratch, home))
        source.say_finished()
        provide_kernels(home, may_download=False)
        kernels.result()
    attempt("The agent was not restarted", lambda: update_agent(home, takes_over=True))
    if this_system() == WINDOWS.name and LLAMA not in installed_extras():
        warn("Without llama.cpp, this laptop's CPU computes about ten times slower.")
    for text in failures:
        warn(text)
    if "--replaces" in options:
        say(f"meshinfer is updated to {contents.build}.")
        return not failures
    _say_next_steps(
        command,
        next(filter(None, names), "MODEL"),
        is_member=bool(has_joined),
        is_done=not failures,
        has_stick=source.directory is not None,
    )
    return not failures


def _join(source: KitSource, home: Path) -> bool:
    """Use the kit's join code, unless this laptop is in a mesh. Returns whether it is in one now."""
    own = mesh_key.remembered_code(home)
    if source.directory and (path := source.directory / JOIN_CODE).exists():
        text = decode_text(path.read_bytes())
        if own is None:
            own = mesh_key.join(home, text).code
            say("This laptop has joined the mesh whose code is in the kit.")
        elif mesh_key.parse_join_code(text) != own:
            warn(f"This laptop stays in its mesh. To move to the kit's, run `meshinfer join` with the code in {path}.")
    return own is not None


def _copy_model(folder: Path, home: Path, command: str, *, copies: bool) -> str:
    """Import a model from the kit, unless the user declines it or a member of the mesh has it. Returns its name."""
    export = read_export(folder)
    info, api_key = export.manifest.info, api_key_of(home)
    held, later = store_of(home).info(info.card.model_id), f"`{command} pull {command_line(str(folder))}` copies it."
    if held and held.files != info.files and held.pulled_at_ms >= info.pulled_at_ms:
        say(f"{export.name} stays as it is, because this laptop has a later version.")
    elif not held and (not copies or _is_in_mesh(export, home, api_key) or _declines(export)):
        say(f"{export.name} is not copied. One laptop of the mesh needs it, and sends it to the others. {later}")
    elif copies:
        get_model(str(folder), home, api_key)
    return export.name


def _is_in_mesh(export: ExportedModel, home: Path, api_key: str) -> bool:
    card = export.manifest.info.card
    with suppress(MeshinferError):
        listed = get(url, api_key, "/models")["models"] if (url := api_of(home)) else ()
        return any((each["model_id"], each.get("digest")) == (card.model_id, card.digest) for each in listed)
    return False


def _declines(export: ExportedModel) -> bool:
    """Ask whether to copy a model, and return True if the user declines. A small model is copied without asking."""
    size_bytes = export.manifest.size_bytes
    question = (
        f"Copy {export.name} ({format_bytes(size_bytes)})? At least one laptop needs it, and can send it to the others."
    )
    return size_bytes > 2 * GIB and can_ask() and not typer.confirm(printable(question), default=True, err=True)


def _keep(source: KitSource, contents: KitContents, scratch: Path, home: Path) -> None:
    directory = kept_kit(home)
    if contents.missing_bytes(directory) + _SPARE_BYTES > shutil.disk_usage(home).free:
        say("This laptop keeps no copy of the kit for others, because its disk is nearly full.")
        return
    for file in contents.files:  # link the files that the installer has already fetched, instead of copying them again
        if (scratch / file.path).exists() and not (directory / file.path).exists():
            (directory / file.path).parent.mkdir(parents=True, exist_ok=True)
            link(scratch / file.path, directory / file.path)
    with copying_bar("keeping the kit for other laptops") as report:
        source.copy_kit(contents, directory, report)


def _say_next_steps(command: str, model: str, *, is_member: bool, is_done: bool, has_stick: bool) -> None:
    ending = " The stick can be removed." if has_stick else ""
    say(f"\nmeshinfer is installed.{ending if is_done else ' To complete the steps above, run the installer again.'}")
    where = "In a new terminal, type" if this_system() == WINDOWS.name else "Type"
    if is_member:
        say(f"{where}:\n    {command} run {model}")
    else:
        say(f"{where} this on the first laptop:\n    {command} run {model}\n    {command} invite")
        say(f"On the others, with the code that `invite` shows:\n    {command} join CODE\n    {command} run {model}")
