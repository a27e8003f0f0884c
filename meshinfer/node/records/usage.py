"""Counts requests and tokens by key and model, for the whole mesh. No text is stored.

A request counts in the memory of the node that it entered, when it ends. Now and then that node writes its totals into
one replicated record for each key. Only that node writes it, so the mesh's usage is the sum of all nodes' records.
A reader also asks the live nodes for what they have not written yet.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.model_records import LATEST_USAGE, USAGE, ModelRecord, ModelSettings, RecordsReply

WRITE_SECONDS = 30.0
"""The counts of this long are lost if an agent is killed. A lower value writes and gossips more often."""
_ASK_SECONDS = 2.0
"""Time limit for a node's unwritten counts. Raising it delays the list of keys while a laptop falls asleep."""


@dataclass(frozen=True, slots=True)
class Tally:
    """Requests and their tokens. `cached_tokens` are among the `prompt_tokens`, and `last_used` is a Unix time."""

    requests: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    generated_tokens: int = 0
    last_used: int | None = None

    def __add__(self, other: Tally) -> Tally:
        return Tally(
            self.requests + other.requests,
            self.prompt_tokens + other.prompt_tokens,
            self.cached_tokens + other.cached_tokens,
            self.generated_tokens + other.generated_tokens,
            max(self.last_used or 0, other.last_used or 0) or None,
        )


ByModel = dict[str, Tally]


def summed(parts: Iterable[ByModel]) -> ByModel:
    total = defaultdict[str, Tally](Tally)
    for part in parts:
        for model_id, tally in part.items():
            total[model_id] += tally
    return dict(sorted(total.items()))


class UsageCounts:
    """The counts of one node, and the records of all. The owner's key id is empty."""

    def __init__(self, registry: ModelRegistry, node_id: NodeId) -> None:
        self._registry, self._node_id = registry, node_id
        self._totals: dict[str, ByModel] = {}
        """All that each key has ever used at this node, for the keys that it has served since its start."""
        self._counted = trio.Event()

    def count(self, key_id: str, model_id: str, spent: Tally) -> None:
        if key_id not in self._totals:
            self._totals[key_id] = _counts_in(self._registry.find(USAGE, f"{self._node_id} {key_id}"))
        models = self._totals[key_id]
        models[model_id] = models.get(model_id, Tally()) + replace(spent, last_used=int(time.time()))
        self._counted.set()

    async def of_mesh(self) -> dict[str, ByModel]:
        """The usage of each key id."""
        latest = [*await self._of_others(), *self._own_records()]
        stored = (each for each in self._registry.records if each.kind == USAGE)
        by_key = defaultdict[str, list[ByModel]](list)
        for record in {each.key: each for each in sorted((*stored, *latest), key=lambda each: each.at_ms)}.values():
            by_key[record.label].append(_counts_in(record))
        return {key_id: summed(parts) for key_id, parts in by_key.items()}

    async def run(self) -> None:
        """Write new counts, until cancelled."""
        while True:
            await self._counted.wait()
            await trio.sleep(WRITE_SECONDS)
            self._counted = trio.Event()
            await self._registry.note(self._unwritten())

    async def hand_over(self) -> None:
        """Write the last counts before this node leaves, and wait briefly until the other nodes have them."""
        await self._registry.put(self._unwritten())

    async def _of_others(self) -> list[ModelRecord]:
        return []

    def _unwritten(self) -> list[ModelRecord]:
        stored = partial(self._registry.find, USAGE)
        return [each for each in self._own_records() if _counts_in(each) != _counts_in(stored(each.key))]

    def _own_records(self) -> list[ModelRecord]:
        records = (
            ModelRecord(USAGE, f"{self._node_id} {key_id}", settings=_settings_of(models), label=key_id)
            for key_id, models in self._totals.items()
        )
        return stamped(records, self._registry.records)


class MeshUsage(UsageCounts):
    """Also exchanges unwritten counts with the live nodes."""

    def __init__(self, this_node: ThisNode, registry: ModelRegistry) -> None:
        super().__init__(registry, this_node.node_id)
        self._mesh = this_node.mesh
        this_node.transport.serve(LATEST_USAGE, self._on_request)

    async def _of_others(self) -> list[ModelRecord]:
        records: list[ModelRecord] = []

        async def ask(node: NodeId) -> None:
            with suppress(MeshinferError):  # its written counts must do
                records.extend(
                    decode(RecordsReply, await self._mesh.call(node, LATEST_USAGE, b"", _ASK_SECONDS)).records
                )

        async with trio.open_nursery() as nursery:
            for node in sorted(self._mesh.topology().by_id.keys() - {self._node_id}):
                nursery.start_soon(ask, node)
        return records

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer, payload
        await trio.lowlevel.checkpoint()
        return encode(RecordsReply(tuple(self._own_records())))


def _settings_of(models: ByModel) -> ModelSettings:
    return ModelSettings(parameters=msgspec.to_builtins(models))


def _counts_in(record: ModelRecord | None) -> ByModel:
    try:
        return msgspec.convert(record.settings.parameters if record else {}, ByModel)
    except msgspec.ValidationError:
        return {}
