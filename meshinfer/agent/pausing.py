"""Pauses a node: frees the laptop's memory and processor, while it stays in the mesh and serves its own clients.

A paused node also sets the `draining` flag, so that no planner places layers on it. A node that
is about to be removed from the mesh is paused in the same way. The nodes of additional GPUs copy the paused state from
their main node's card.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError, NodeLeaving
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import move_on_at_tick, sleep_to_tick
from meshinfer.failover.replicas.exchange import unless_silent
from meshinfer.jobs.replication import ReplicatedRequests
from meshinfer.node.cache_control import CacheControl
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.files.stored_layers import missing_layers
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.files import write_atomically
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.roster import HAND_OVER, REMOVED, HandOverReply
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

FILE_NAME = "paused-until"
"""The file in the agent's home that holds the end of the pause: a Unix time, or `inf`."""
RESPONSES_SECONDS = 60.0
"""Grace period for running responses when a node pauses and no other node can take over its layers.

Raising it keeps the laptop's owner waiting longer.
"""
FREE_SECONDS = RESPONSES_SECONDS + 30.0
"""Time limit for freeing a paused node: handing over its layers, then letting running responses finish."""
REMOVAL_SECONDS = 15.0
"""A node that is being removed takes no layers for this long after its hand-over.

The mesh key is rotated in that time.
"""
_COPIES_SECONDS = FREE_SECONDS - 15.0
"""Time limit for a removed node to hand over stored responses and batches. It leaves 15 s for deleting them."""
LOOK_SECONDS = 1.0
GOSSIP_SECONDS = 0.5
"""Delay after a pause ends, so that gossip reaches all nodes. It is twice the time that a card takes to spread."""


class Pausing:
    """Pauses and resumes this node. `run` frees its seats while it is paused."""

    def __init__(
        self,
        this_node: ThisNode,
        cache: CacheControl,
        responses: ReplicatedRequests,
        batches: ReplicatedRequests,
    ) -> None:
        self._node, self._cache, self._responses, self._batches = this_node, cache, responses, batches
        self._path = this_node.settings.home / FILE_NAME
        self.until = 0.0
        """The end of the pause, in Unix time. Time for which the laptop is suspended counts as part of the pause."""
        self._deadline = self._removal_deadline = -math.inf
        """When the pause and any removal from the mesh end, on the monotonic clock, which time changes leave alone."""
        self._is_free = self._is_announced = False
        self._announced_until = 0
        self._pretences = 0
        self._changes = ChangeSignal()
        with suppress(OSError, ValueError):
            self.until, self._deadline = float(self._path.read_text("ascii")), math.inf
        self._announce()
        this_node.transport.serve(HAND_OVER, self._on_hand_over)

    @property
    def is_paused(self) -> bool:
        return time.time() < self.until and trio.current_time() < self._deadline

    async def pause(self, seconds: float) -> None:
        """Pause this node for `seconds`. Returns once its memory is free, or the pause is over.

        Raises:
            NodeLeaving: the agent is shutting down.
        """
        if self._node.is_leaving:
            raise NodeLeaving("this node is leaving", do="start it again with `meshinfer up`")
        await self._set(seconds)
        await self._until_free()

    async def resume(self) -> None:
        await self._set(0.0)
        await trio.sleep(GOSSIP_SECONDS)  # let the next request's planner learn that this node is back

    @contextmanager
    def seeming_paused(self) -> Generator[None]:
        """Take no new layers in this context, but keep the present ones."""
        self._pretences += 1
        try:
            self._announce()
            yield
        finally:
            self._pretences -= 1
            self._announce()

    async def ask_to_hand_over(self, node: NodeId) -> int | None:
        """Ask a node that is about to be removed to hand over its layers and stored requests, and wait.

        Returns the number of files and batches that only it has, or None if it did not report that. If the hand-over
        fails, a failover follows.
        """
        only_copies = None

        async def call() -> None:
            nonlocal only_copies
            with suppress(MeshinferError):
                reply = await self._node.mesh.call(node, HAND_OVER, b"", FREE_SECONDS)
                only_copies = decode(HandOverReply, reply).only_copies

        if node in self._node.mesh.topology().by_id:
            await unless_silent(self._node, node, call)
        return only_copies

    async def models_needing(self, machine: NodeId, *, takes_files: bool = False) -> list[ModelId]:
        """Return the stored models that would not fit in the mesh without the memory of `machine`.

        With `takes_files`, also return the models of which only `machine` stores some layers.
        """
        node, found = self._node, list[ModelId]()
        nodes = [card.emptied for card in node.mesh.topology().nodes]
        own = [each for each in nodes if each.machine_id == machine]
        rest = [each for each in nodes if each.machine_id != machine]
        others = [each for each in rest if not each.takes_nothing]
        stored = {held.model_id for card in nodes for held in (*card.models, *card.parts, *card.rank_parts)}

        def needs_it(card: ModelCard) -> bool:
            chunk_tokens = node.settings.prefill_chunk_tokens
            without, with_it = (longest_context(card, each, chunk_tokens, "q8") for each in (others, others + own))
            has_only_copy = missing_layers(rest, card) and not missing_layers(nodes, card)
            return with_it > 0 and (not without or bool(takes_files and has_only_copy))

        for model_id in sorted(stored) if own else ():
            with suppress(MeshinferError):  # skip a model if no node that stores it replies
                if await node.in_thread(partial(needs_it, (await node.model_cards.get(model_id)).card)):
                    found.append(model_id)
        return found

    async def run(self, hand_over: Callable[[], Awaitable[None]]) -> None:
        """Call `hand_over`, which frees all seats, whenever this node is paused. Runs until cancelled."""

        async def free() -> None:
            while True:  # repeat, because a planner may have leased a seat during the hand-over
                await hand_over()
                self._is_free = True
                await sleep_to_tick(LOOK_SECONDS)

        while True:
            await self._until(is_paused=True)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(free)
                await self._until(is_paused=False)
                nursery.cancel_scope.cancel()
            self._is_free = False

    async def _until(self, *, is_paused: bool) -> None:
        watch = self._node.mesh.changes()
        while self._announce() != is_paused:
            now = trio.current_time()
            wall_deadline = now + (self.until - time.time())  # only the wall-clock end of a pause outlasts a restart
            ends = [each for each in (self._deadline, self._removal_deadline, wall_deadline) if each > now]
            poll = nullcontext() if is_paused else move_on_at_tick(LOOK_SECONDS)  # poll for jumps of the wall clock
            with poll, trio.move_on_at(min(ends, default=math.inf)):
                await (watch.changed() if self._node.own_card().main_node_id else self._changes.wait())

    def _announce(self) -> bool:
        """Publish the paused state on this node's card, unless the node is leaving. Returns whether it is paused."""
        main = self._node.mesh.topology().by_id.get(NodeId(self._node.own_card().main_node_id))
        is_wanted = main.paused if main else self.is_paused or trio.current_time() < self._removal_deadline
        is_shown = is_wanted or self._pretences > 0
        until = main.paused_until if main else int(self.until) if self.is_paused and self.until < 2**53 else 0
        if self._node.is_leaving:
            self._is_announced = False
        elif (is_shown, until) != (self._is_announced, self._announced_until):
            self._is_announced, self._announced_until = is_shown, until
            self._node.announce(paused=is_shown, paused_until=until, draining=is_shown)
        return self._is_announced and is_wanted

    async def _set(self, seconds: float) -> None:
        self.until, self._deadline = time.time() + seconds if seconds else 0.0, trio.current_time() + seconds
        self._announce()
        self._changes.notify()
        try:
            await self._node.in_thread(partial(write_atomically, self._path, f"{self.until}\n".encode()))
        except OSError as error:
            log.warning("%s cannot be written, so this change ends with the agent: %s", self._path, error)

    async def _until_free(self) -> None:
        def is_over() -> bool:
            machine = (card for card in self._node.mesh.topology().nodes if card.machine_id == self._node.node_id)
            return not self._is_announced or (self._is_free and not any(card.seats for card in machine))

        with trio.move_on_after(FREE_SECONDS):
            await wait_until(is_over, 0.1)

    async def _on_hand_over(self, _caller: NodeId, _payload: bytes) -> bytes:
        log.warning("%s", REMOVED, extra={"topic": WarningTopic.REMOVED})
        self._removal_deadline = trio.current_time() + FREE_SECONDS + REMOVAL_SECONDS
        self._announce()
        self._changes.notify()
        counts: list[int] = []

        async def depart(requests: ReplicatedRequests) -> None:
            counts.append(await requests.depart(_COPIES_SECONDS, FREE_SECONDS))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._until_free)
            for each in (self._responses, self._batches):
                nursery.start_soon(depart, each)
        if only_copies := sum(counts):
            log.warning("no other laptop has taken %d files, batches or stored responses, which stay here", only_copies)
        self._removal_deadline = trio.current_time() + REMOVAL_SECONDS
        await self._cache.clear(ALL_MODELS, self._node.node_id)  # the cache holds other members' conversations
        return encode(HandOverReply(only_copies))
