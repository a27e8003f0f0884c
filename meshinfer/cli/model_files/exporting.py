"""Chooses what to export with a model, and restores its names after an import. `models.exports` defines the format."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Generator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from meshinfer.base.errors import BadInput, MeshinferError, NoRoom, Refused
from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.cli.agents.agent_lookup import home_names, mesh_names, store_of
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.progress import bars
from meshinfer.models.catalogue import companion_of, held_as
from meshinfer.models.disk import directory_name, disk_errors
from meshinfer.models.exports import ExportedModel, export_model
from meshinfer.models.manifest import Manifest
from meshinfer.models.progress import ProgressObserver
from meshinfer.node.records.files import read_records, stamped, write_records
from meshinfer.system.files import error_number, sizes_below
from meshinfer.system.hardware.power import blocking_sleep_assertion
from meshinfer.transport.home_lock import api_of
from meshinfer.wire.model_records import OWN, PRIVATE, PULLED, ModelRecord


@dataclass(frozen=True, slots=True)
class ModelToExport:
    """A stored model to export, with its draft model.

    `records` define its names: those under which it was pulled, and those of "own models", which are user-defined
    variants with their own settings.
    """

    manifest: Manifest
    records: tuple[ModelRecord, ...]
    draft: Manifest | None

    @classmethod
    def of(cls, model_id: ModelId, typed: list[str], home: Path, api_key: str) -> ModelToExport:
        """Collect what to export. User-defined variants may have private prompts, so they must be named in `typed`."""
        store = store_of(home)
        held = [each.model_id for each in store.held()]
        names, manifest = home_names(home, api_key, held), store.manifest(model_id)
        assert manifest is not None
        own = [meant.own.identity for name in typed if (meant := names.exact(name)) and meant.own]
        if private := [name for kind, name in own if kind == PRIVATE]:
            do = (
                f"first share it with `meshinfer cp --share {private[0]} {private[0]}`, or name its weights, {model_id}"
            )
            raise BadInput(f"{private[0]} is private to this laptop", do=do)
        # Read the name definitions from the home's files, because the agent's list of names lacks their settings.
        records = [each for each in read_records(home) if each.model_id == model_id]
        chosen = [each for each in records if each.kind == OWN and each.identity in own]
        chosen += [each for each in records if each.kind == PULLED]
        draft = (companion := companion_of(model_id)) and held_as(companion, held)
        return cls(manifest, tuple(chosen), store.manifest(draft) if draft else None)

    @property
    def model_id(self) -> ModelId:
        return self.manifest.info.card.model_id

    @property
    def folder_name(self) -> str:
        return directory_name(self.model_id)

    @property
    def size_bytes(self) -> int:
        return self.manifest.size_bytes + (self.draft.size_bytes if self.draft else 0)

    def missing_bytes(self, directory: Path) -> int:
        return max(0, self.size_bytes - sum(sizes_below(directory)))

    def write(self, home: Path, directory: Path, *, always_cuts: bool = False) -> list[str]:
        """Export the model with a progress bar. Returns the files that were split into parts for FAT32's size limit.

        With `always_cuts`, large files are split on any file system. Raises OSError if `directory` cannot be written.
        """
        draft = self.draft.info.card.model_id if self.draft else None
        with blocking_sleep_assertion() if settings_of(home).stay_awake else nullcontext(), bars() as show:
            store, watch = store_of(home), ProgressObserver(show)
            return export_model(
                store, self.model_id, directory, watch, records=self.records, draft=draft, always_cuts=always_cuts
            )


def require_space(directory: Path, need_bytes: int, what: str) -> None:
    """Raise NoRoom unless the disk of `directory` has `need_bytes` free."""
    if need_bytes > (free_bytes := shutil.disk_usage(directory).free):
        raise NoRoom(
            f"{what} needs {format_bytes(need_bytes)} more in {directory}, which has {format_bytes(free_bytes)} free",
            do="free some space, or use a larger disk",
            reason="disk",
        )


@contextmanager
def writing_to(directory: Path) -> Generator[None]:
    """Turn the errors of a removable disk into errors with a remedy."""
    try:
        yield
    except MeshinferError:
        raise
    except OSError as error:
        number, again = error_number(error), "run the same command to continue"
        if number in (errno.ENOSPC, errno.EDQUOT):
            raise NoRoom(
                f"the disk of {directory} is full", do=f"free some space, and {again}", reason="disk"
            ) from error
        is_forbidden = number in (errno.EROFS, errno.EACCES, errno.EPERM)
        raise Refused(
            f"{error.filename or directory} cannot be written ({error.strerror})",
            do="check the disk's write protection and permissions"
            if is_forbidden
            else f"connect the disk, and {again}",
        ) from error


def restore_names(export: ExportedModel, model_id: ModelId, home: Path, api_key: str) -> list[str]:
    """Add an imported model's names and settings. Returns a note for each user-defined variant.

    A name that is already defined on this laptop is replaced only by a newer definition for the same model.
    """
    known, notes = {each.identity: each for each in read_records(home)}, list[str]()
    is_renamed, new = model_id != export.manifest.info.card.model_id, list[ModelRecord]()
    for exported in export.records:
        if exported.kind != OWN and (exported.kind != PULLED or is_renamed):
            continue
        record, present = replace(exported, model_id=model_id), known.get(exported.identity)
        if present is None or (present.model_id == model_id and record.replaces(present)):
            new.append(record)  # keep the exported timestamp, so that later changes to this name in the mesh win
        elif not present.model_id:
            new += stamped([record], [present])
        elif record.kind == OWN and (present.model_id, present.settings) != (model_id, record.settings):
            notes.append(f"The own model {record.key} stays as it is defined here.")
            continue
        if record.kind == OWN:
            notes.append(f"{record.key} is here, with its settings.")
    with disk_errors(home):
        write_records(home, new)
    if new and (url := api_of(home)):
        with suppress(MeshinferError):
            mesh_names(url, api_key)  # this request makes the agent read the new records
    return notes
