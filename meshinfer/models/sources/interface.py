"""The interface of a source of models.

A source implements `fill(staging, watch)`:

1. It calls `staging.begin` with its name and revision.
2. It puts the model's files into `staging.files`, continuing an earlier attempt.
3. It returns the SHA-256 by file name, for the files for which it knows one.

The store then verifies the files.
"""

from __future__ import annotations

from pathlib import Path
from typing import Protocol, runtime_checkable

from meshinfer.base.ids import ModelId
from meshinfer.models.manifest import Manifest
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull_notes import MeasuredDownload
from meshinfer.models.store import PartialModel


class Source(Protocol):
    """A model that can be pulled from somewhere."""

    @property
    def model_id(self) -> ModelId: ...

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]: ...


@runtime_checkable
class ChangingSource(Source, Protocol):
    """A source whose model can change between two pulls."""

    def look(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A fingerprint that changes when the model does. Fast; raises the same errors as `fill`.

        `held` is the version that is stored.
        """
        ...


@runtime_checkable
class SharingSource(Source, Protocol):
    """A source on the internet, whose files other programs on this machine use too."""

    transfer: MeasuredDownload
    """The download of the weights."""

    def share(self, directory: Path) -> None:
        """Offer the stored and verified model in `directory` to them, without a copy."""
        ...
