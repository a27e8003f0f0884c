"""Counts requests and tokens by key, month and model, for the whole mesh. No text is stored.

A request counts in the memory of the node that it entered, when it ends. Now and then that node adds its counts to one
replicated record for each key. Only that node writes it, so the mesh's usage is the sum of all nodes' records.
A reader has every live node write first, and sees only records. So a crash takes back nothing that was shown.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry, ReplicatedRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.model_records import LATEST_USAGE, USAGE, ModelRecord
from meshinfer.wire.record_facts import KeyUsage, Tally

WRITE_SECONDS = 30.0
"""A killed agent loses the counts of this long, unless they were shown. A lower value writes and gossips more often."""
_ASK_SECONDS = 2.0
"""Time limit for a node's latest counts. Raising it delays the list of keys while a laptop falls asleep."""
_MONTHS = 36
"""Older months are kept as one sum, so that a record with 50 models in each month still fits into a message."""


class UsageCounts:
    """The counts of one node, and the records of all. The owner's key id is empty."""

    def __init__(self, registry: ModelRegistry, node_id: NodeId) -> None:
        self._registry, self._node_id = registry, node_id
        self._unwritten = defaultdict[str, KeyUsage](KeyUsage)
        self._called_at: dict[str, int] = {}
        self._counted, self._writing = trio.Event(), trio.Lock()

    def count(self, key_id: str, model_id: str, spent: Tally) -> None:
        month = time.strftime("%Y-%m", time.gmtime(now := int(time.time())))
        self._add(key_id, KeyUsage({month: {model_id: replace(spent, last_used=now)}}))

    def note_call(self, key_id: str) -> None:
        """Record that a key was accepted, whatever for. Once a minute suffices, or each look at the usage would write it."""
        if abs((now := int(time.time())) - self._called_at.get(key_id, 0)) >= 60:
            self._called_at[key_id] = now
            self._add(key_id, KeyUsage(called_at=now))

    def _add(self, key_id: str, usage: KeyUsage) -> None:
        self._unwritten[key_id] += usage
        self._counted.set()

    async def of_mesh(self) -> dict[str, KeyUsage]:
        """The usage of each key id."""
        await self._write()
        await self._fetch_latest()
        by_key = defaultdict[str, KeyUsage](KeyUsage)
        for record in self._registry.records:
            if isinstance(record.facts, KeyUsage):
                by_key[record.label] += record.facts
        return dict(by_key)

    async def run(self) -> None:
        """Write new counts, until cancelled."""
        while True:
            await self._counted.wait()
            await trio.sleep(WRITE_SECONDS)
            self._counted = trio.Event()
            await self._write()

    async def hand_over(self) -> None:
        """Write the last counts before this node leaves, and wait briefly until the other nodes have them."""
        if await self._write():
            await self._registry.agreed()

    async def _fetch_latest(self) -> None:
        pass

    async def _write(self) -> bool:
        """Add the unwritten counts to this node's records. Returns whether any has changed."""
        async with self._writing:
            records = list[ModelRecord]()
            while self._unwritten:
                key_id, new = self._unwritten.popitem()
                old = self._registry.facts(USAGE, key := f"{self._node_id} {key_id}", KeyUsage) or KeyUsage()
                if (usage := (old + new).keeping(_MONTHS)) != old:
                    records.append(ModelRecord(USAGE, key, label=key_id, facts=usage))
            if records:
                await self._registry.note(stamped(records, self._registry.records))
            return bool(records)


class MeshUsage(UsageCounts):
    """Also has the live nodes write their counts, and fetches their records."""

    def __init__(self, this_node: ThisNode, registry: ReplicatedRegistry) -> None:
        super().__init__(registry, this_node.node_id)
        self._mesh, self._replicated = this_node.mesh, registry
        this_node.transport.serve(LATEST_USAGE, self._on_request)

    async def _fetch_latest(self) -> None:
        async def ask(node: NodeId) -> None:
            with suppress(MeshinferError), trio.move_on_after(2 * _ASK_SECONDS):  # its earlier counts must do
                if await self._mesh.call(node, LATEST_USAGE, b"", _ASK_SECONDS) != self._replicated.digest.encode():
                    await self._replicated.fetch(node)

        async with trio.open_nursery() as nursery:
            for node in sorted(self._mesh.topology().by_id.keys() - {self._node_id}):
                nursery.start_soon(ask, node)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer, payload
        await self._write()
        return self._replicated.digest.encode()
