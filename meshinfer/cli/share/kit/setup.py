"""The steps of a kit's installer that need an installed meshinfer. `system.kit.installation` runs them.

    engines SOURCE SCRATCH EARLIER            in the new environment, before it replaces the environment EARLIER
    home SOURCE SCRATCH COMMAND [OPTION…]     afterwards: the join code, the models and the kept kit

SCRATCH has the kit's list and this system's software.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import typer

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.base.units import GIB, format_bytes
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.agents.background import api_key_of
from meshinfer.cli.agents.stale_agent import update_agent
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.extras import can_ask
from meshinfer.cli.engine.install import install_llama
from meshinfer.cli.engine.kernels import provide_kernels
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.output.progress import bars
from meshinfer.cli.output.terminal import err, printable, use_any_encoding, warn
from meshinfer.cli.share.kit.systems import WINDOWS
from meshinfer.config import default_home
from meshinfer.models.exports import ExportedModel, exports_in, read_export
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.models.progress import Progress
from meshinfer.system.files import link
from meshinfer.system.hardware import nvidia
from meshinfer.system.kit.contents import CUDA, JOIN_CODE, MODELS, SOFTWARE, KitContents, KitFile, KitSource, kept_kit
from meshinfer.system.kit.installation import this_system
from meshinfer.system.processes import module_command, run_tool, without_secrets
from meshinfer.system.terminal import command_line
from meshinfer.transport import mesh_key
from meshinfer.transport.home_lock import api_of, make_home

_SPARE_BYTES = 5 * GIB
"""A kit is kept only if this much of the disk stays free."""
_LOADS = "import meshinfer.transport.libp2p, meshinfer.agent"

_Result = TypeVar("_Result")


def _say(text: str) -> None:
    err.print(printable(text), markup=False, soft_wrap=True)


def _copying(what: str, show: Callable[[Progress], None]) -> Callable[[int, int], None]:
    return lambda done, total: show(Progress(what, done, total, "copying"))


# --- the new environment --------------------------------------------------------------------------


def _set_up_engines(source: KitSource, contents: KitContents, scratch: Path, earlier: Path) -> None:
    """Try the libraries, and add the engines that work here. Raises if the environment must not be used."""
    system, home = this_system(), default_home()
    # PIP_FIND_LINKS gets a URL, because pip splits its value at spaces.
    os.environ.update(PIP_NO_INDEX="1", PIP_NO_CACHE_DIR="1", PIP_FIND_LINKS=(scratch / SOFTWARE / "wheels").as_uri())
    with ThreadPoolExecutor(1) as pool:  # each takes seconds, because it also writes the bytecode
        agent = pool.submit(run_tool, [sys.executable, "-P", "-c", _LOADS], stderr=None)
        _provide_cuda(
            source, [file for file in contents.files if file.role == CUDA and system in file.systems], scratch
        )
        # The kernels are tried after the environment has its final path, on which they depend.
        variables = without_secrets() | {"MESHINFER_KERNELS": "off", nvidia.DEVICE_VARIABLE: nvidia.CPU}
        engine = run_tool(module_command("meshinfer.runner", "accelerator"), stderr=None, env=variables)
        if lib := next(filter(Path.is_dir, (earlier / "lib", earlier / "Lib")), None):
            run_tool(module_command("meshinfer.cli.replaced_environment", str(lib)), stderr=None)
        if any(file.role == "llama" and system in file.systems for file in contents.files):
            try:
                build = install_llama(index=str(scratch / SOFTWARE / "llama"), home=home, may_compile=False)
                _say(f"llama.cpp is installed, built for {build}.")
            except MeshinferError as error:
                warn(f"Going on without llama.cpp: {error.what}.")
    if agent.result().returncode or engine.returncode:
        raise Refused("a library does not load (see above)")


def _provide_cuda(source: KitSource, wheels: Sequence[KitFile], scratch: Path) -> None:
    """Install MLX's CUDA build if there is an NVIDIA GPU. Its wheels are large, so only such a laptop copies them."""
    with suppress(nvidia.NoDriver):
        if nvidia.cuda_build() or not nvidia.list_gpus() or nvidia.CPU in settings_of(None).gpus:
            return
        if not wheels:
            warn("MLX does not use the NVIDIA GPU, because the kit was made without `--extra cuda`.")
            return
        with bars() as show:
            source.copy(wheels, scratch, _copying("copying MLX's CUDA build", show))
        if run_tool(module_command("meshinfer.engine.mlx.machine.cuda"), stderr=None).returncode:
            warn("Going on without MLX's CUDA build.")


# --- the home -------------------------------------------------------------------------------------


def _set_up_home(source: KitSource, contents: KitContents, scratch: Path, command: str, options: Sequence[str]) -> bool:
    """Complete an installation that works already. Returns False if a step has failed; the others still run."""
    home, failures = default_home(), list[str]()

    def attempt(what: str, step: Callable[[], _Result]) -> _Result | None:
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
        if "--no-keep" not in options:
            attempt("The kit was not kept for other laptops", lambda: _keep(source, contents, scratch, home))
        source.say_finished()
        provide_kernels(home, may_download=False)
        kernels.result()
    attempt("The agent was not restarted", lambda: update_agent(home, takes_over=True))
    if this_system() == WINDOWS.name and LLAMA not in installed_extras():
        warn("Without llama.cpp, this laptop's CPU computes about ten times slower.")
    for text in failures:
        warn(text)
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
            _say("This laptop has joined the mesh whose code is in the kit.")
        elif mesh_key.parse_join_code(text) != own:
            warn(f"This laptop stays in its mesh. To move to the kit's, run `meshinfer join` with the code in {path}.")
    return own is not None


def _copy_model(folder: Path, home: Path, command: str, *, copies: bool) -> str:
    """Import a model, unless it is not wanted or a member has it. Returns its name."""
    export = read_export(folder)
    info, api_key = export.manifest.info, api_key_of(home)
    held, later = store_of(home).info(info.card.model_id), f"`{command} pull {command_line(str(folder))}` copies it."
    if held and held.files != info.files and held.pulled_at_ms >= info.pulled_at_ms:
        _say(f"{export.name} stays as it is, because this laptop has a later version.")
    elif not held and (not copies or _is_in_mesh(export, home, api_key) or _declines(export)):
        _say(f"{export.name} is not copied. One laptop of the mesh needs it, and sends it to the others. {later}")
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
    """Only a large model is worth a question."""
    size_bytes = export.manifest.size_bytes
    question = (
        f"Copy {export.name} ({format_bytes(size_bytes)})? At least one laptop needs it, and can send it to the others."
    )
    return size_bytes > 2 * GIB and can_ask() and not typer.confirm(printable(question), default=True, err=True)


def _keep(source: KitSource, contents: KitContents, scratch: Path, home: Path) -> None:
    directory = kept_kit(home)
    if contents.missing_bytes(directory) + _SPARE_BYTES > shutil.disk_usage(home).free:
        _say("This laptop keeps no copy of the kit for others, because its disk is nearly full.")
        return
    for file in contents.files:  # these are here already
        if (scratch / file.path).exists() and not (directory / file.path).exists():
            (directory / file.path).parent.mkdir(parents=True, exist_ok=True)
            link(scratch / file.path, directory / file.path)
    with bars() as show:
        source.copy_kit(contents, directory, _copying("keeping the kit for other laptops", show))


def _say_next_steps(command: str, model: str, *, is_member: bool, is_done: bool, has_stick: bool) -> None:
    ending = " The stick can be removed." if has_stick else ""
    _say(f"\nmeshinfer is installed.{ending if is_done else ' To complete the steps above, run the installer again.'}")
    where = "In a new terminal, type" if this_system() == WINDOWS.name else "Type"
    if is_member:
        _say(f"{where}:\n    {command} run {model}")
    else:
        _say(f"{where} this on the first laptop:\n    {command} run {model}\n    {command} invite")
        _say(f"On the others, with the code that `invite` shows:\n    {command} join CODE\n    {command} run {model}")


def main(step: str, place: str, scratch: str, subject: str, *options: str) -> None:
    use_any_encoding()
    try:
        source, contents = KitSource(place), KitSource(scratch).contents()
        if step == "engines":
            _set_up_engines(source, contents, Path(scratch), Path(subject))
        else:
            sys.exit(not _set_up_home(source, contents, Path(scratch), subject, options))
    except MeshinferError as error:
        sys.exit(printable(str(error)))
    except (KeyboardInterrupt, typer.Abort):
        sys.exit(130)


if __name__ == "__main__":
    main(*sys.argv[1:])
