"""Provides runners on this node that help with other nodes' shared prefills (`sessions.shared_prefill`).

An idle instance of the model or a standby can help with the layers that it has loaded. Otherwise a dedicated *helping*
runner loads the requested layers. Like a standby, it has no reserved memory. It stops when its memory is needed, when
the laptop is on battery, or when the instance that it helps is unloaded.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import BadInput, NoRoom, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.memory import seat_memory, with_usable
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.shared_prefill import HEADROOM, with_helper_on
from meshinfer.seats.held_seat import HeldSeat, SeatKey
from meshinfer.seats.ledger import SeatLedger
from meshinfer.seats.seat_effects import SeatEffect
from meshinfer.seats.standbys import Backups
from meshinfer.topology.card import BackupReport
from meshinfer.topology.placement import Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.prefill import ASK_HELP, AskHelp, HelpingRunner, HelpReply

LOOK_SECONDS = 1.0
UNUSED_SECONDS = 1800.0
"""Idle timeout of a runner that helps with shared prefills. It is long because coding agents pause for minutes."""
MOST_HELPS = 8
"""Maximum number of runners that a node starts for other nodes' shared prefills. `NodeCard.helps` holds no more."""


class Helping:
    """Provides runners for other nodes' shared prefills. `run` announces those runners, and stops unused ones."""

    def __init__(
        self,
        this_node: ThisNode,
        ledger: SeatLedger,
        backups: Backups,
        perform: Callable[[list[SeatEffect]], Awaitable[None]],
    ) -> None:
        self._node, self._ledger, self._backups, self._perform = this_node, ledger, backups, perform
        self._used: dict[SeatKey, tuple[int, float]] = {}
        """The step count of each runner for shared prefills, and when it last changed, to detect unused runners."""
        self._lock = trio.Lock()
        this_node.transport.serve(ASK_HELP, self._on_ask)

    async def run(self) -> None:
        while True:
            await sleep_to_tick(LOOK_SECONDS)
            if self._helping() or self._node.own_card().helps:
                await self._review()
            else:
                await self._node.until_placed()

    async def ask(self, request: AskHelp) -> HelpReply:
        """Ask a seat's node, which may be this one, for a runner to help with a shared prefill.

        Raises:
            Refused: the node is busy. MeshinferError: the node cannot help.
        """
        node_id = request.placement.seats[request.seat_index].node_id
        if node_id == self._node.node_id:
            return await self._reply(request)
        seconds = self._node.settings.call_timeout_seconds
        return decode(HelpReply, await self._node.mesh.call(node_id, ASK_HELP, encode(request), seconds))

    async def _on_ask(self, _peer: NodeId, payload: bytes) -> bytes:
        return encode(await self._reply(decode(AskHelp, payload)))

    async def _reply(self, request: AskHelp) -> HelpReply:
        placement, index = request.placement, request.seat_index
        placement.validate()
        if index >= len(placement.seats) or placement.seats[index].node_id != self._node.node_id:
            raise BadInput(f"seat {index} of placement {placement.placement_id} is not this node's")
        if not self._may_help:
            raise NoRoom("it is on battery, about to leave, or set not to help")
        if any(report.sessions or report.loads for report in self._ledger.reports()):
            raise Refused("it is busy")
        card = (await self._node.model_cards.get(placement.model_id)).card
        if card.digest != placement.model_digest:
            raise NoRoom(f"it has another version of {placement.model_id}")
        async with self._lock:
            found = (each for each in self._ledger.running_seats() if _covers(each, request))
            seat = max(found, key=lambda each: (each.is_warm, each.role != "helping"), default=None)
            if seat is None and request.may_load:
                await self._load(request, card)
            if seat is None or not seat.is_warm:
                return HelpReply()
            if seat.traits.is_expendable:
                await self._grow(seat, placement, card)
        own = replace(seat.placement, seats=(seat.placement.seats[seat.key.seat_index],))
        return HelpReply(HelpingRunner(seat.key.instance_id, seat.key.wire_epoch, own))

    async def _load(self, request: AskHelp, card: ModelCard) -> None:
        node, ledger, key = self._node, self._ledger, SeatKey.of_helping(request.instance_id, request.seat_index)
        if (
            not node.settings.standby
            or len(self._helping()) >= MOST_HELPS
            or node.instance(request.instance_id) is None
        ):
            raise NoRoom("it keeps no further layers loaded")
        for old in self._helping():
            if old.key.instance_id == request.instance_id:
                await self._perform(ledger.end_standby(old.key, "other layers are needed"))
        if await self._backups.start_now(request.instance_id):
            return
        own, chunk_tokens = node.own_card(), node.settings.prefill_chunk_tokens
        idle = with_usable(own, lambda pool, usable: int(usable * (1 - HEADROOM)) - ledger.warm_bytes(pool))
        placement = await node.in_thread(
            partial(with_helper_on, idle, request.placement, request.seat_index, card, chunk_tokens)
        )
        if placement is None:
            raise NoRoom("too little of its memory is idle")
        await self._perform(ledger.stand_by(key, placement, self._needs(placement, key, card), trio.current_time()))
        await self._review()

    async def _grow(self, seat: HeldSeat, wanted: Placement, card: ModelCard) -> None:
        """Grow a runner's KV pool and chunk size to those of `wanted`, if enough memory is idle.

        With a smaller pool, the runner helps only with the beginning of the prompt.
        """
        for placement in _enlargements(seat, wanted):
            if _reservation(placement) == _reservation(seat.placement):
                return
            needs = self._needs(placement, seat.key, await self._node.with_draft(card, placement.draft))
            if effects := self._ledger.grow_standby(seat.key, placement, needs):
                await self._perform(effects)
                return

    def _needs(self, placement: Placement, key: SeatKey, card: ModelCard) -> dict[str, int]:
        own, chunk_tokens = self._node.own_card(), self._node.settings.prefill_chunk_tokens
        self._ledger.limit_promises(own.memory_usable_bytes, {each.pool: each.usable_bytes for each in own.pools})
        return seat_memory(card, replace(placement, snapshots=0), key.seat_index, own, chunk_tokens).needs

    async def _review(self) -> None:
        """Stop the runners that no shared prefill needs any more, and list the remaining ones on this node's card."""
        now, effects, reports = trio.current_time(), list[SeatEffect](), list[BackupReport]()
        before, self._used = self._used, {}
        for seat in self._helping():
            key, instance = seat.key, self._node.instance(seat.key.instance_id)
            steps, used_at = before.get(key, (0, now))
            self._used[key] = (
                seat.runner.watch.steps,
                used_at if steps == seat.runner.watch.steps and seat.is_warm else now,
            )
            request = AskHelp(key.instance_id, seat.placement, key.seat_index)
            is_replaced = any(
                each is not seat and each.is_warm and _covers(each, request) for each in self._ledger.running_seats()
            )
            is_useless = is_replaced or not self._may_help or now > used_at + UNUSED_SECONDS
            if (
                is_useless
                or instance is None
                or len(instance.placement.seats) != 1
                or not _is_same_model(instance.placement, seat.placement)
            ):
                effects += self._ledger.end_standby(key, "no prefill needs it")
            else:
                own = seat.placement.seats[key.seat_index]
                reports.append(
                    BackupReport(
                        key.instance_id,
                        seat.placement.model_id,
                        instance.placement.seats[0],
                        own,
                        seat.is_warm,
                        chunk_tokens=seat.placement.chunk_tokens,
                        shrinks_chunks=seat.placement.shrinks_chunks,
                    )
                )
        if tuple(reports) != self._node.own_card().helps:
            self._node.announce(helps=tuple(reports))
        if effects:
            await self._perform(effects)

    @property
    def _may_help(self) -> bool:
        own = self._node.own_card()
        return own.helps is not None and own.stores_cache and not (own.on_battery or own.draining)

    def _helping(self) -> list[HeldSeat]:
        return [seat for seat in self._ledger.running_seats() if seat.role == "helping"]


def _enlargements(held: HeldSeat, wanted: Placement) -> list[Placement]:
    """List enlarged versions of the seat's placement, each with at least the KV pool of `wanted`.

    They are ordered by prefill chunk size, largest first. A standby keeps its chunk size, so it has only one version.
    """
    own = held.placement
    own = replace(own, context_tokens=max(own.context_tokens, -(-wanted.pool_tokens // own.concurrency)))
    if held.role != "helping":
        return [own]
    tokens, shrinks = max(own.chunk_tokens, wanted.chunk_tokens), own.shrinks_chunks and wanted.shrinks_chunks
    return [
        replace(own, chunk_tokens=tokens, shrinks_chunks=shrinks),
        own,
        replace(own, chunk_tokens=0, shrinks_chunks=True),
    ]


def _reservation(placement: Placement) -> tuple[int, int, bool]:
    return placement.context_tokens, placement.chunk_tokens, placement.shrinks_chunks


def _covers(held: HeldSeat, request: AskHelp) -> bool:
    """Whether an origin can use this seat's runner for the requested layers, once they are loaded."""
    own, wanted = held.placement.seats[held.key.seat_index], request.placement.seats[request.seat_index]
    if held.traits.has_channels:
        is_open = held.state == "ready" and len(held.placement.seats) == 1
    else:
        is_open = held.traits.is_expendable and held.key.instance_id == request.instance_id
    has_layers = own.start <= wanted.start and wanted.end <= own.end and own.ranks == 1
    return is_open and has_layers and _is_same_model(held.placement, request.placement)


def _is_same_model(one: Placement, other: Placement) -> bool:
    return (one.model_digest, one.engines, one.kv_format) == (other.model_digest, other.engines, other.kv_format)
