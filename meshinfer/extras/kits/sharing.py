"""Chooses the kit for `meshinfer share`, shows its size, has it made, and writes it to a USB stick."""

from __future__ import annotations

import tempfile
import zipfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import filelock
import typer

import meshinfer
from meshinfer.base.build import build_version
from meshinfer.base.errors import BadInput, MeshinferError, PeerLost, Refused
from meshinfer.base.units import format_bytes
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.extras import can_ask
from meshinfer.cli.model_files.exporting import ModelToExport, require_space, writing_to
from meshinfer.cli.model_files.named_models import NamedModel, find_models, pull_models
from meshinfer.cli.output.progress import copying_bar
from meshinfer.cli.output.terminal import Table, err, printable, say, warn
from meshinfer.extras.kits.making import SCRIPTS, KitPlan, make_kit, plan_kit
from meshinfer.extras.kits.models import extras_for, model_warnings
from meshinfer.extras.kits.repacking import repack_kit
from meshinfer.extras.kits.systems import MACOS, SYSTEMS, WINDOWS, KitSystem, systems_named
from meshinfer.models.disk import paths_like
from meshinfer.models.exports import exports_in, holds_other_files, read_export
from meshinfer.models.formats.extras import LLAMA, VLM
from meshinfer.system.files import remove, sizes_below, sync
from meshinfer.system.kit.contents import (
    CUDA,
    JOIN_CODE,
    LISTING,
    MODELS,
    SOFTWARE,
    KitContents,
    KitSource,
    kept_kit,
    kit_in,
    release_of,
)
from meshinfer.system.kit.installation import this_system
from meshinfer.transport.home_lock import make_home
from meshinfer.transport.mesh_key import load_or_make, remember

_EXTRAS = (CUDA, LLAMA, VLM)
_MARK = f"{SOFTWARE}/.meshinfer-kit"
"""A marker file that identifies a folder as a kit, even if writing its first kit was interrupted."""


@dataclass(frozen=True, slots=True)
class KitOptions:
    """The options of `meshinfer share` that concern a kit."""

    systems: Sequence[str] = ()
    extras: Sequence[str] = ()
    models: Sequence[str] = ()
    kernels: Sequence[Path] = ()
    has_join_code: bool = False
    is_confirmed: bool = False

    @property
    def names_software(self) -> bool:
        return bool(self.systems or self.extras or self.kernels)


def uses_full_kit(options: KitOptions, stick: Path | None, home: Path) -> bool:
    """Whether `share` passes on a kit from the package index, instead of repacking this laptop's own packages."""
    # Judge a stick by its Pythons, because its list may be damaged.
    has_full_kit = stick and _is_kit(stick) and paths_like(stick, f"{SOFTWARE}/python-*")
    if options.names_software or options.models or options.has_join_code or has_full_kit:
        return True
    if (kept := kit_in(kept_kit(home))) is None:
        return False
    if kept.build != build_version():
        warn(
            f"This laptop's kit has meshinfer {kept.build}, and is not used. Online, `meshinfer share --for all` renews it."
        )
    elif this_system() not in kept.systems:
        warn(
            f"This laptop's kit is only for other systems. `meshinfer share --for {','.join(kept.systems)}` passes it on."
        )
    return kept.build == build_version() and this_system() in kept.systems


def _is_kit(directory: Path) -> bool:
    # Check only that the list of files exists: a kit with a damaged list must be recognised in order to be repaired.
    return bool(paths_like(directory, _MARK) or (paths_like(directory, LISTING) and paths_like(directory, SOFTWARE)))


def provide_kit(options: KitOptions, stick: Path | None, home: Path, api_key: str) -> KitContents:
    """Build or update the kit in the home, and write it to `stick` with its models. Returns the home's kit.

    Nothing is removed: the stick and the home keep the systems and extras that they already have.
    """
    _check(options, stick)
    on_stick = _full_kit_to_replace(stick)
    base = on_stick or (None if options.systems else kit_in(kept_kit(home)))
    systems = systems_named(
        [*options.systems, *(each for each in (base.systems if base else ()) if each in SYSTEMS)] or ["all"]
    )
    kits = [kept_kit(home), *filter(None, [stick])]
    wheels = _release_wheels(options.kernels, kits)
    models = find_models(options.models, home, api_key, for_windows=WINDOWS in systems)
    extras = {*options.extras, *(base.extras if base else ()), *extras_for(each.card for each in models if each.card)}
    if stick:
        _claim(stick)
    make_home(home)
    with _only_writer(home):
        software = _software(options, systems, extras, kits)
        if stick is None and isinstance(software, KitContents):
            return software
        _confirm(software, systems, extras, models, stick, is_confirmed=options.is_confirmed)
        exports = pull_models(models, home, api_key)
        if not extras >= (needed := extras_for(each.manifest.info.card for each in exports)):
            software = _software(options, systems, extras | needed, kits)
        with writing_to(kept_kit(home)):
            kept = make_kit(software, kept_kit(home), wheels) if isinstance(software, KitPlan) else software
        contents = kept.only([each.name for each in systems], has_cuda=CUDA in extras)
        if stick:
            with writing_to(stick):
                _write_software(contents, kept_kit(home), stick, exports)
                _write_models(exports, stick, home)
                _write_join_code(stick, home, is_wanted=options.has_join_code)
    for system, text in contents.lacks:
        warn(f"{SYSTEMS[system].title}: {text}")
    for folder in exports_in(stick / MODELS) if stick else ():
        try:
            warnings = list(model_warnings(read_export(folder).manifest.info, contents))
        except MeshinferError as error:  # an earlier run may have left an unfinished or damaged export
            warnings = [str(error)]
        for text in warnings:
            warn(text)
    return kept


def provide_repacked_kit(directory: Path, stick: Path | None) -> KitContents:
    """Make a kit of this laptop's own packages in the empty `directory`, and write it to `stick`."""
    if stick:
        _full_kit_to_replace(stick)
        _claim(stick)
    with writing_to(directory):
        contents = repack_kit(directory)
    size, title = format_bytes(sum(file.size_bytes for file in contents.files)), SYSTEMS[this_system()].title
    python = "" if this_system() == WINDOWS.name else f" with Python {contents.repacked_for}"
    say(f"This laptop's own packages: {size}, for {title}{python}.")
    if stick:
        with writing_to(stick):
            _write_software(contents, directory, stick)
    return contents


def _full_kit_to_replace(stick: Path | None) -> KitContents | None:
    """The kit on the stick, unless it is repacked. Raises Refused if the stick has a later release."""
    contents = kit_in(stick) if stick else None
    if contents and release_of(contents.build) > release_of(build_version()):
        raise Refused(
            f"{stick} has a later release, {contents.build}", do="update this laptop from it, or name a new folder"
        )
    return None if contents and contents.repacked_for else contents


def _check(options: KitOptions, stick: Path | None) -> None:
    if stick is None and options.models:
        raise BadInput("--model goes only onto a stick", do="add --to DIRECTORY. Members send models to each other")
    if stick is None and options.has_join_code:
        raise BadInput("--join-code goes only onto a stick", do="add --to DIRECTORY. `meshinfer invite` shows the code")
    if unknown := [name for name in options.extras if name not in _EXTRAS]:
        raise BadInput(f"there is no extra {unknown[0][:64]!r}", expected=", ".join(_EXTRAS))


def _release_wheels(named: Sequence[Path], kits: Sequence[Path]) -> list[Path]:
    """Find wheels that may contain compiled kernels: in `--kernels`, in the given `kits`, and in a checkout's `dist`."""
    wheels = list[Path]()
    for path in named:
        found = sorted(path.glob("meshinfer-*.whl")) if path.is_dir() else [path]
        if not (found and all(map(zipfile.is_zipfile, found))):
            raise BadInput(f"--kernels {path} is no intact wheel", expected="a wheel of meshinfer, or a folder of them")
        wheels += found
    for directory in kits:
        files = contents.files if (contents := kit_in(directory)) else ()
        wheels += [directory / file.path for file in files if file.role == "program" and file.is_in(directory)]
    return [*wheels, *filter(zipfile.is_zipfile, Path(meshinfer.__file__).parents[1].glob("dist/meshinfer-*.whl"))]


def _software(
    options: KitOptions, systems: Sequence[KitSystem], extras: set[str], kits: Sequence[Path]
) -> KitPlan | KitContents:
    """Return the home's kit, which is the first of `kits`, if it suffices. Otherwise return the plan for a new one."""
    kept = kit_in(kits[0])
    if kept is None or kept.build != build_version():
        return plan_kit(systems, sorted(extras), kits)
    is_usable = {each.name for each in systems} <= {*kept.systems}
    if damaged := next((file for file in kept.files if not file.is_in(kits[0])), None):
        warn(f"{kits[0] / damaged.path} is damaged. A stick's installer repairs it, and so does the internet.")
        is_usable = False
    if is_usable and extras <= {*kept.extras} and not options.names_software:
        return kept
    try:
        return plan_kit(
            systems_named([*kept.systems, *(each.name for each in systems)]), sorted({*extras, *kept.extras}), kits
        )
    except PeerLost:
        if not (is_usable and {*options.extras} <= {*kept.extras}):
            raise
        warn("The package index cannot be reached, so this laptop's kit is used as it is.")
        return kept


def _claim(stick: Path) -> None:
    """Raise unless the folder can be written, and none of the user's files would be replaced."""
    with writing_to(stick):
        stick.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=stick).close()
        if not _is_kit(stick):
            names = (*SCRIPTS, LISTING, SOFTWARE, MODELS, JOIN_CODE)
            if taken := [name for name in names if (stick / name).exists()]:
                raise Refused(
                    f"{stick / taken[0]} exists, and meshinfer did not make it",
                    do=f"name a new folder with --to, such as {stick / 'meshinfer'}",
                )


def _confirm(
    software: KitPlan | KitContents,
    systems: Sequence[KitSystem],
    extras: set[str],
    models: Sequence[NamedModel],
    stick: Path | None,
    *,
    is_confirmed: bool,
) -> None:
    """Show the sizes, and ask a user at a terminal before anything is downloaded."""

    def software_bytes(chosen: Sequence[KitSystem]) -> int:
        if isinstance(software, KitPlan):
            return software.size_bytes(chosen, has_cuda=CUDA in extras)
        files = software.only([each.name for each in chosen], has_cuda=CUDA in extras).files
        return sum(file.size_bytes for file in files)

    table, total_bytes = Table("KIT", "SIZE", "", right=("SIZE",), folds=("",)), software_bytes(systems)
    for system in systems:
        note = f"with {', '.join(sorted(extras))}" if extras else ""
        table.add_row(system.title, format_bytes(software_bytes([system])), note)
    for model in {each.what: each for each in models}.values():
        size = format_bytes(model.size_bytes) if model.size_bytes else "unknown"
        table.add_row(printable(model.typed), size, "" if model.card else "is pulled first")
        total_bytes += model.size_bytes
    table.add_row("in all", format_bytes(total_bytes), "the systems share some files" if len(systems) > 1 else "")
    err.print(table, crop=False)
    if isinstance(software, KitPlan) and CUDA not in extras and list(systems) != [MACOS]:
        err.print("For NVIDIA GPUs, `--extra cuda` adds up to 3 GB for each system.", style="dim", soft_wrap=True)
    if stick:
        with writing_to(stick):
            present_bytes = sum(size for name in (SOFTWARE, MODELS) for size in sizes_below(stick / name))
            require_space(stick, total_bytes - present_bytes, "the kit")
    downloads = isinstance(software, KitPlan) or not all(each.card for each in models)
    if downloads and not is_confirmed and can_ask() and not typer.confirm("Make this kit?", default=True, err=True):
        raise Refused("no kit was made")


def _write_software(contents: KitContents, source: Path, stick: Path, models: Sequence[ModelToExport] = ()) -> None:
    """Copy the kit in `source` to the stick, if that has room for `models` too."""
    model_bytes = sum(model.missing_bytes(stick / MODELS / model.folder_name) for model in models)
    require_space(stick, contents.missing_bytes(stick) + model_bytes, "the kit")
    (stick / SOFTWARE).mkdir(exist_ok=True)
    (stick / _MARK).touch()
    with copying_bar("writing the software") as report:
        KitSource(str(source)).copy_kit(contents, stick, report)
    for folder in (stick, *(stick / SOFTWARE).rglob("*/")):
        sync(folder)


def _write_models(models: Sequence[ModelToExport], stick: Path, home: Path) -> None:
    folders = {model: stick / MODELS / model.folder_name for model in models}
    for model, folder in folders.items():
        folder.mkdir(parents=True, exist_ok=True)
        if holds_other_files(folder, model.model_id):
            raise Refused(f"{folder} has files that are no export of {model.model_id}", do="move them away")
        model.write(home, folder, always_cuts=True)
    for folder in (stick, *stick.glob(MODELS)):
        sync(folder)
    if others := [each.name for each in exports_in(stick / MODELS) if each not in folders.values()]:
        text = f"The kit still has the models of earlier runs: {', '.join(others)}. To remove one, delete its folder in {stick / MODELS}."
        say(text)


def _write_join_code(stick: Path, home: Path, *, is_wanted: bool) -> None:
    if not is_wanted:
        if (stick / JOIN_CODE).exists():
            (stick / JOIN_CODE).write_bytes(b"")
            remove(stick / JOIN_CODE)
            warn(
                "The join code of an earlier run was deleted from the kit. Recovery tools may still find it on the stick."
            )
        return
    mesh = load_or_make(home, key_file=settings_of(home).mesh_key_file)
    remember(home, mesh)
    assert mesh.code is not None
    (stick / JOIN_CODE).write_bytes(f"{mesh.code.reveal()}\r\n".encode())
    sync(stick / JOIN_CODE)
    warn(
        f"{stick / JOIN_CODE} has the join code. Anybody who reads it can join the mesh, and see its conversations. "
        "Keep the stick safe. If it is lost, `meshinfer remove` of any laptop changes the code."
    )


@contextmanager
def _only_writer(home: Path) -> Generator[None]:
    try:
        lock = filelock.FileLock(home / "kit.lock", timeout=0).acquire()
    except filelock.Timeout:
        raise Refused("another `meshinfer share` is making or copying a kit", do="wait for its end") from None
    with lock:
        yield
