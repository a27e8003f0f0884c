"""Keeps the records of `wire.model_records` equal on all nodes, without a leader.

A record can contain a system prompt, which is too large for gossip. So a card has only a digest of its node's records,
and a node that sees an unknown digest fetches what it lacks. Merging is commutative, so nodes converge after any
restart or partition. Private models are stored with the records, but never leave this node.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.base.ids import ModelId, NodeId, digest_hex
from meshinfer.base.units import format_bytes
from meshinfer.models.lineage import shared_id
from meshinfer.node.records.files import DIRECTORY, attributed, read_records, stamped, was_received, write_records
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.mesh_name import NAME_KEY, MeshName
from meshinfer.wire.model_records import (
    BY_OTHER,
    CLIENT_KEY,
    DELETION,
    KEY_EXPIRY,
    MAX_CLOCKS,
    MAX_KNOWN_RECORDS,
    MAX_RECORD_JSON_BYTES,
    MESH_NAME,
    OWN,
    OWN_KINDS,
    PRIVATE,
    RECORDS,
    ModelRecord,
    RecordsReply,
    RecordsRequest,
)

log = logging.getLogger(__name__)

AGREE_SECONDS = 3.0
"""Maximum wait for a changed record to reach the other nodes.

Raising it keeps the user waiting longer if a laptop has gone to sleep.
"""
RETRY_SECONDS = 2.0


class ModelRegistry:
    """An in-memory registry of one node's records, such as user-defined models, client keys and deletions."""

    def __init__(self, records: Iterable[ModelRecord] = ()) -> None:
        self._by_identity = {each.identity: each for each in records}
        self.changes = ChangeSignal()
        self.last_used: dict[ModelId, str] = {}
        """The name by which each model was last requested on this node. It is neither stored nor replicated."""
        self.found_namesakes: Mapping[ModelId, ModelId] = {}
        """Maps the original id of each conflicting local Ollama model to its distinct id.

        A model conflicts if the mesh has a different model with the same id (`versions.namesake_records`). The mapping
        is neither stored nor replicated.
        """
        self.compare_found: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Rechecks which local Ollama models have the id of a different model in the mesh (`found_namesakes`)."""
        self.clocks_ahead_ms: dict[NodeId, int] = {}
        """How far other nodes' clocks were ahead of this node's at the last fetch of records, oldest reading first."""

    @property
    def records(self) -> tuple[ModelRecord, ...]:
        return tuple(self._by_identity.values())

    @property
    def deletions(self) -> Mapping[ModelId, int]:
        """The time of each model's latest deletion."""
        return {ModelId(each.key): each.at_ms for each in self._by_identity.values() if each.kind == DELETION}

    @property
    def mesh_name(self) -> MeshName | None:
        """The mesh's `.local` name, if the owner has set one."""
        return MeshName.of(self.find(MESH_NAME, NAME_KEY))

    @property
    def is_agreed(self) -> bool:
        """Whether all live nodes have the same replicated records as this node."""
        return True

    async def agreed(self) -> None:
        """Wait until all live nodes have the same records, for at most `AGREE_SECONDS`."""

    def find(self, kind: str, key: str) -> ModelRecord | None:
        return self._by_identity.get(ModelRecord(kind, key).identity)

    def facts[Facts](self, kind: str, key: str, of_type: type[Facts]) -> Facts | None:
        """A record's content. None if the record is missing, or has no content of this type."""
        return record.facts if (record := self.find(kind, key)) and isinstance(record.facts, of_type) else None

    async def made_elsewhere(self, name: str) -> ModelRecord | None:
        """The record of the user-defined model `name` if another laptop created it, otherwise None."""
        del name
        return None

    async def note(self, records: Iterable[ModelRecord]) -> None:
        """Store records that already have timestamps, unless a newer version is known."""
        await self._merge(records)

    async def note_deletion(self, model_id: ModelId, at_ms: int) -> None:
        await self._merge([ModelRecord(DELETION, model_id, model_id, at_ms)])

    async def put(self, records: Collection[ModelRecord]) -> None:
        """Store `records`, replacing any existing record with the same kind and key.

        Raises:
            BadInput: a record is too large. Refused: a user-defined model, a key or the mesh's name cannot be stored.
        """
        new = stamped(records, self.records)
        for record in new:
            if (size_bytes := len(record.to_json())) > MAX_RECORD_JSON_BYTES:
                raise BadInput(
                    f"the settings of {record.key} take {format_bytes(size_bytes)}",
                    expected=f"at most {format_bytes(MAX_RECORD_JSON_BYTES)}",
                )
        must_persist = any(
            (each.kind in OWN_KINDS and each.model_id) or each.kind in {CLIENT_KEY, KEY_EXPIRY, MESH_NAME}
            for each in new
        )
        await self._merge(new, must_persist=must_persist)

    async def reread(self) -> None:
        """Load the records that CLI commands have written directly to the agent's home directory."""

    async def _merge(self, records: Iterable[ModelRecord], *, must_persist: bool = False) -> None:
        del must_persist
        self._by_identity |= self._newer(records)
        self.changes.notify()

    def _newer(self, records: Iterable[ModelRecord]) -> dict[tuple[str, str], ModelRecord]:
        return {each.identity: each for each in records if each.replaces(self._by_identity.get(each.identity))}


class ReplicatedRegistry(ModelRegistry):
    """A registry that is saved in the agent's home and replicated to all nodes. Each change updates the node's card."""

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node, self._home = this_node, this_node.settings.home
        self._read_at_ns = self._written_at_ns()
        super().__init__(read_records(self._home))
        self._changing = trio.Lock()
        self._by_digest: dict[str, ModelRecord] = {}
        self.digest = ""
        """Of all replicated records."""
        self._announce()
        this_node.transport.serve(RECORDS, self._on_request)

    async def run(self) -> None:
        """Fetch records from every node whose registry digest differs from this node's, until cancelled."""
        watch = self._this_node.mesh.changes()
        merged = set[str]()

        async def fetch(node: NodeId, digest: str) -> None:
            with suppress(MeshinferError):
                await self.fetch(node)
                merged.add(digest)

        while True:
            others = self._differing()
            merged.intersection_update(others.values())
            wanted = {node: digest for node, digest in others.items() if digest and digest not in merged}
            async with trio.open_nursery() as nursery:
                for node, digest in wanted.items():
                    nursery.start_soon(fetch, node, digest)
            with trio.move_on_after(math.inf if merged.issuperset(wanted.values()) else RETRY_SECONDS):
                await watch.changed()

    async def put(self, records: Collection[ModelRecord]) -> None:
        """Store the records and wait briefly for replication, so that a client's next request can go to any node."""
        if any(each.kind == OWN for each in records):
            records = await self._this_node.in_thread(partial(attributed, self._home, records))
        await super().put(records)
        if records:
            await self.agreed()

    @property
    def is_agreed(self) -> bool:
        return not self._differing()

    async def agreed(self) -> None:
        watch = self._this_node.mesh.changes()
        with trio.move_on_after(AGREE_SECONDS):
            while not self.is_agreed:
                await watch.changed()

    async def reread(self) -> None:
        if (written_at_ns := self._written_at_ns()) != self._read_at_ns:
            await self._merge(await self._this_node.in_thread(partial(read_records, self._home)))
            self._read_at_ns = written_at_ns

    async def made_elsewhere(self, name: str) -> ModelRecord | None:
        if (record := self.find(OWN, name)) and record.model_id:
            return record if await self._this_node.in_thread(partial(was_received, self._home, record)) else None
        return None

    async def restore_from(self, directory: Path) -> None:
        """Merge a rejoined mesh's records from `directory`, and drop private copies of models that are shared again."""
        for record in await self._this_node.in_thread(partial(read_records, directory)):
            is_received: bool = await self._this_node.in_thread(partial(was_received, directory, record))
            await self._merge([record], is_received=is_received)
        shared = {(each.key, each.model_id, each.at_ms) for each in self.records if each.kind == OWN and each.model_id}
        copies = (it for it in self.records if it.kind == PRIVATE and (it.key, it.model_id, it.at_ms) in shared)
        await self._merge(stamped([ModelRecord(PRIVATE, each.key) for each in copies], self.records))

    def _written_at_ns(self) -> int:
        with suppress(OSError):
            return (self._home / DIRECTORY).stat().st_mtime_ns
        return 0

    def _differing(self) -> dict[NodeId, str]:
        return {
            card.node_id: card.model_records
            for card in self._this_node.mesh.topology().nodes
            if card.node_id != self._this_node.node_id and card.model_records != self.digest
        }

    async def _merge(
        self, records: Iterable[ModelRecord], *, must_persist: bool = False, is_received: bool = False
    ) -> None:
        with trio.CancelScope(shield=True):  # a cancellation must not leave disk and memory different
            async with self._changing:
                if not (new := self._newer(records)):
                    return
                try:
                    await self._this_node.in_thread(
                        partial(write_records, self._home, new.values(), is_received=is_received)
                    )
                except OSError as error:
                    what = f"{self._home / DIRECTORY} cannot be written: {error.strerror}"
                    if must_persist:
                        raise Refused(what, do="free some disk space, or use another laptop") from error
                    log.warning("%s", what)  # a full disk must not prevent a deletion
                self._by_identity |= new
                self.changes.notify()
                self._announce()

    def _announce(self) -> None:
        self._by_digest = {each.digest: each for each in self.records if each.kind != PRIVATE}
        digests = "".join(sorted(self._by_digest))
        self.digest = digest_hex(digests.encode(), length_bytes=8) if digests else ""
        self._this_node.announce(model_records=self.digest)

    async def fetch(self, node: NodeId) -> None:
        """Merge the records of `node`. Raises MeshinferError if it does not answer."""
        after, timeout_seconds = "", self._this_node.settings.call_timeout_seconds
        while True:
            request = encode(RecordsRequest(tuple(self._by_digest)[:MAX_KNOWN_RECORDS], after))
            asked_at = time.time()
            reply = decode(RecordsReply, await self._this_node.mesh.call(node, RECORDS, request, timeout_seconds))
            if abs(time.time() - asked_at) < timeout_seconds:  # a suspend would skew the clock offsets
                self._note_clocks(node, reply.clocks)
            await self._keep_replaced(reply.records)
            await self._merge((each for each in reply.records if each.kind != PRIVATE), is_received=True)
            if reply.continues_after <= after:
                return
            after = reply.continues_after

    async def _keep_replaced(self, received: Iterable[ModelRecord]) -> None:
        """Keep a private copy of a model defined on this laptop if another laptop has deleted or replaced it."""
        for theirs in self._newer(received).values():
            if theirs.kind != OWN or not (theirs.model_id or theirs.label == BY_OTHER):
                continue
            own, private = self.find(OWN, theirs.key), self.find(PRIVATE, theirs.key)
            if not (own and own.model_id) or (private and private.model_id) or await self.made_elsewhere(own.key):
                continue
            weights = {shared_id(each.model_id) or each.model_id for each in (own, theirs)}
            if len(weights) > 1 or own.settings != theirs.settings:
                await self._merge(stamped([replace(own, kind=PRIVATE)], self.records))
                what = "another laptop has replaced or deleted %s, so yours is now private; `meshinfer rm %s` drops it"
                log.warning(what, own.key, own.key)

    def _note_clocks(self, sender: NodeId, clocks: Iterable[tuple[NodeId, int]]) -> None:
        now_ms, ahead = time.time_ns() // 1_000_000, self.clocks_ahead_ms
        for node, clock_ms in clocks:
            if node == sender or (node not in ahead and node != self._this_node.node_id):
                ahead.pop(node, None)
                ahead[node] = clock_ms - now_ms

    def _clocks(self) -> tuple[tuple[NodeId, int], ...]:
        now_ms, known = time.time_ns() // 1_000_000, [*self.clocks_ahead_ms.items(), (self._this_node.node_id, 0)]
        return tuple((node, now_ms + ahead_ms) for node, ahead_ms in known[-MAX_CLOCKS:])

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request = decode(RecordsRequest, payload)
        records: list[ModelRecord] = []
        size_bytes = 0
        for digest in sorted(each for each in self._by_digest.keys() - set(request.known) if each > request.after):
            size_bytes += len(encode(self._by_digest[digest]))
            if records and size_bytes > MAX_RECORD_JSON_BYTES:
                return encode(RecordsReply(tuple(records), records[-1].digest, self._clocks()))
            records.append(self._by_digest[digest])
        return encode(RecordsReply(tuple(records), clocks=self._clocks()))
