"""Messages about the copies of a model on another node: their deletion, and whether they match their source."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.wire_ids import WireModelId

DELETE_COPIES = "delete-copies"
CHECK_SOURCE = "check-source"


@dataclass(frozen=True, slots=True)
class DeleteCopies:
    """Request: delete a model's automatically made copies, if their version was pulled at or before `at_ms`."""

    model_id: WireModelId
    at_ms: Annotated[int, between(0, 2**53)]


@dataclass(frozen=True, slots=True)
class CopiesReport:
    """What one node did when it was asked to delete its copies of a model."""

    deletes: bool = False
    """Whether the node has deleted weights, or will do so."""
    keeps_model: bool = False
    """Whether the node still offers the whole model."""
    remains: Annotated[tuple[Annotated[str, sized(1, 8192)], ...], sized(0, 64)] = ()
    """Descriptions of what was not deleted, for the user. Each completes the sentence "Still on NODE: …"."""


DeletionReports = list[tuple[str, CopiesReport]]
"""Pairs of node name and deletion report, for each node that stored any part of the model."""


@dataclass(frozen=True, slots=True)
class SourceChecked:
    """The reply to `CHECK_SOURCE`: the state of a model that is kept in sync with another program's store."""

    is_updating: bool = False
    pulled_at_ms: Annotated[int, between(0, 2**53)] = 0
    """When the stored version was pulled; 0 if the model is no longer stored or no longer follows its source."""
    refusal: Annotated[str, sized(0, 1024)] = ""
    """Why the node cannot update its outdated copy of the model from the source. Empty if nothing prevents it."""
