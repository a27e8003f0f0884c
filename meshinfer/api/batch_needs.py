"""How an unload or a deletion learns that a running batch needs a model. `app` connects this to `extras.batches`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypedDict

ModelsTest = Callable[[dict[str, str]], bool]
"""A predicate on a batch's models, which are given as ids by name."""


class NeedingBatch(TypedDict):
    """A running batch that will load a model again, and the command that ends it. Another sender's batch has its handle as id."""

    batch_id: str
    name: str
    """The name of its input file if the caller has sent it with one, and otherwise `batch_id`."""
    command: str


async def _no_batches(_: ModelsTest) -> list[NeedingBatch]:
    return []


@dataclass(slots=True)
class BatchNeeds:
    find: Callable[[ModelsTest], Awaitable[list[NeedingBatch]]] = _no_batches
    """Returns the running batches whose models pass the test."""
