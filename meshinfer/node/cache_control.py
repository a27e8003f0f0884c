"""Reports on the mesh's prefix caches, clears them, and turns them on or off.

A mesh-wide change is recorded in the cache rules (`topology.cache_rules`). Every node merges the rules from all nodes'
cards, so a node that was away applies the change when it returns. The node that makes the change also calls all others,
to confirm it to the user.

The node of an additional GPU shares its main node's store. It only clears its runners' memory, and copies the main
node's cache state to its own card.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path

import trio

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.node.this_node import ThisNode
from meshinfer.prefix_cache.blocks import chat_salt, chat_tag
from meshinfer.prefix_cache.privacy import CachePrivacy, CacheReport
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import CACHE, CacheRequest

CLEAR_SECONDS = 20.0
"""Timeout for a node to clear its cache. Raising it keeps the user waiting longer for an unresponsive node."""

CacheReports = dict[NodeId, CacheReport | MeshinferError]
"""Each node's report on its prefix cache, or the error from querying that node."""


class CacheControl:
    """Handles prefix cache commands. No other class switches this node's block store on or off.

    Args:
        this_node: the agent that this service belongs to.
        clear_memory: empties the runners' prefix caches of a model, or of `ALL_MODELS`.
    """

    def __init__(self, this_node: ThisNode, clear_memory: Callable[[str], None]) -> None:
        self._this_node, self._clear_memory = this_node, clear_memory
        self._main_node_id = NodeId(this_node.own_card().main_node_id)
        store = BlockStore(None) if self._main_node_id else this_node.block_store
        settings = this_node.settings
        self._privacy = CachePrivacy(
            store, settings.home, settings.cache_limits, this_node.mesh_id, this_node.earlier_mesh_ids
        )
        self._changing = trio.Lock()
        self.save_switch: Callable[[bool], None] = partial(this_node.save_setting, "disk_cache")
        """Saves this node's `disk_cache` setting. The call blocks, and may raise a MeshinferError."""
        self._privacy.enforce()  # Apply the saved cache rules to the store before any runner starts.
        self._announce()
        this_node.transport.serve(CACHE, self._on_request)

    async def run(self) -> None:
        """Apply the prefix cache's mesh-wide clears and on/off switch from all nodes' cards, until cancelled."""
        watch = self._this_node.mesh.changes()
        while True:
            await self._adopt(self._known_rules())
            if self._main_node_id:
                self._announce()
            await watch.changed()

    async def restore_from(self, directory: Path) -> None:
        """After rejoining a mesh, restore its prefix cache rules from `directory`, and reuse its KV cache blocks."""
        await self._change(partial(self._privacy.restore, directory, self._this_node.mesh_ids()))

    async def reports(self, nodes: Collection[NodeId]) -> CacheReports:
        return await self._ask(nodes, None, self._this_node.settings.call_timeout_seconds)

    async def clear(self, model_id: str, node: NodeId | None) -> CacheReports:
        """Clear the prefix cache of one model, or of `ALL_MODELS`.

        If `node` is given, it must be live, and only its machine is cleared. None clears the whole mesh.
        """
        if node is not None:
            cards = self._this_node.mesh.topology().by_id
            machine = [each for each, card in cards.items() if card.machine_id == cards[node].machine_id]
            return await self._ask(machine, model_id, CLEAR_SECONDS)
        return await self._decide(self._known_rules().cleared(model_id, _now_ms()))

    async def clear_chat(self, key_id: str, cache_id: str) -> None:
        """Delete one chat of a client's key from all disks. It stays in memory, so that the chat can continue."""
        await self._decide(self._known_rules().without_chat(chat_tag(chat_salt(key_id, cache_id)), key_id, _now_ms()))

    async def switch_mesh(self, *, on: bool) -> CacheReports:
        return await self._decide(self._known_rules().switched(on=on, now_ms=_now_ms()))

    async def switch_node(self, *, on: bool) -> CacheReports:
        """Switch this node's disk cache on or off, and save the setting. Other nodes cannot change it."""
        if self._main_node_id:
            raise Refused("the node of a further GPU has no switch of its own", do="ask its machine's main node")

        def switch() -> list[str]:
            self.save_switch(on)
            self._privacy.switch(on=on)
            return []

        await self._change(switch)
        return await self.reports((self._this_node.node_id,))

    def _known_rules(self) -> CacheRules:
        cards = self._this_node.mesh.topology().nodes
        return reduce(CacheRules.merged, {card.cache_rules for card in cards}, self._privacy.rules)

    async def _decide(self, rules: CacheRules) -> CacheReports:
        await self._adopt(rules, is_own=True)
        return await self._ask(tuple(self._this_node.mesh.topology().by_id), None, CLEAR_SECONDS)

    async def _adopt(self, rules: CacheRules, *, is_own: bool = False) -> None:
        """Merge `rules`, the prefix cache's mesh-wide clears and on/off switch, into this node's, and apply them.

        KV cache blocks from an earlier mesh are hidden, and only a clear issued on this node (`is_own`) deletes them.
        Another node's rules list every past clear of the present mesh, which do not concern those blocks.
        """
        if self._privacy.rules.merged(rules) != self._privacy.rules:
            await self._change(partial(self._privacy.adopt, rules, keeps_hidden=not is_own))

    async def _change(self, change: Callable[[], list[str]]) -> None:
        """Run `change` in a thread, then clear the runners' in-memory caches of the models that it returns."""
        with trio.CancelScope(shield=True):  # a client's disconnect must not leave the change half done
            async with self._changing:
                for model_id in await self._this_node.in_thread(change):
                    self._clear_memory(model_id)
                self._announce()

    def _announce(self) -> None:
        is_on, rules = self._privacy.state == "on", self._privacy.rules
        if self._main_node_id:
            main = self._this_node.mesh.topology().by_id.get(self._main_node_id)
            is_on, rules = (main.stores_cache, main.cache_rules) if main else (False, CacheRules())
        self._this_node.announce(stores_cache=is_on, cache_rules=rules)

    async def _ask(self, nodes: Collection[NodeId], clears: str | None, timeout_seconds: float) -> CacheReports:
        request, reports = CacheRequest(self._privacy.rules, clears), CacheReports()

        async def ask(node: NodeId) -> None:
            try:
                if node == self._this_node.node_id:
                    reports[node] = await self._answer(request)
                else:
                    reply = await self._this_node.mesh.call(node, CACHE, encode(request), timeout_seconds)
                    reports[node] = decode(CacheReport, reply)
            except MeshinferError as error:
                reports[node] = error

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        return reports

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self._answer(decode(CacheRequest, payload)))

    async def _answer(self, request: CacheRequest) -> CacheReport:
        await self._adopt(request.rules)
        if request.clears is not None:
            await self._change(partial(self._privacy.clear, request.clears))
        report: CacheReport = await self._this_node.in_thread(self._privacy.report)
        return replace(report, replicas=self._this_node.own_card().replicas)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
