"""Runs a shared prefill from the origin, which relays activations between runners and requests KV block copies.

    origin ──chunk──▶ helper ──activations──▶ origin ──▶ … ──▶ decoder's runner
                        │ blocks                                   │ blocks
                        ▼                                          ▼
                    its store ─────────────── copy ──────────▶ its store ──▶ the session's cache hit

Activations go through the origin, so runners need no channels to each other, and each prompt can use a different layer
split.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, PeerLost, ProtocolError, Refused
from meshinfer.base.ids import InstanceId, NodeId, SessionId
from meshinfer.node.instances import Instance
from meshinfer.node.reachability import while_within_reach
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.shared_prefill import PrefillPlan
from meshinfer.prefix_cache.blocks import BlockName, BlockNames
from meshinfer.sessions.runner_channels import InstanceChannels, ReceivedRecord, RunnerChannels
from meshinfer.sessions.shared_prefill.flow import PrefillFlow
from meshinfer.wire.blocks import BlockPart
from meshinfer.wire.prefill import (
    AskHelp,
    ChunkComputed,
    ChunkStored,
    CopyBlocks,
    HelpReply,
    PrefillChunk,
    PrefillOpened,
)
from meshinfer.wire.records import OpenPrefill, PromptOutline, SessionFailed, SessionRecord

OPEN_SECONDS = 8.0
"""Maximum wait for a stage to accept a shared prefill. The wait is shorter if the plan saves less time than this.

The reply can be slow, because the runner first finishes its current step and writes the KV blocks of ended sessions.
"""
COPY_SECONDS = 0.75
"""Interval between copies of KV blocks from one prefill helper to the decode node.

Each copy costs a TLS handshake, but a longer interval loses more work if a helper fails.
"""
COPY_BLOCKS_AT_ONCE = 32


class StageFailed(Exception):
    """A node cannot continue a shared prefill."""

    def __init__(self, node_id: NodeId, error: MeshinferError) -> None:
        self.node_id, self.error = node_id, error
        super().__init__(error.what)


@dataclass(frozen=True, slots=True)
class PrefillCalls:
    """The calls and channels through which an origin controls the nodes of a shared prefill, including itself."""

    this_node: ThisNode
    channels: RunnerChannels
    ask_help: Callable[[AskHelp], Awaitable[HelpReply]]
    copy_blocks: Callable[[NodeId, CopyBlocks], Awaitable[None]]
    grow_extra: Callable[[InstanceId, ModelCard, int], Awaitable[None]]


class PrefillStages:
    """Drives the runners of one shared prefill plan. Its async methods raise StageFailed. Always call `close`."""

    def __init__(
        self, calls: PrefillCalls, instance: Instance, plan: PrefillPlan, token_ids: Sequence[int], salt: str = ""
    ) -> None:
        self._calls, self._instance, self._plan, self._names = calls, instance, plan, BlockNames(token_ids, salt)
        self._seats, self._last = plan.placement.seats, len(plan.helpers)
        self.session_id = SessionId(uuid.uuid4().hex)
        self.opened: dict[int, PrefillOpened] = {}
        """Each stage's reply to `OpenPrefill`, by stage index."""
        self._channels: dict[int, InstanceChannels] = {}
        self._records: dict[int, trio.MemoryReceiveChannel[ReceivedRecord]] = {}
        self._stored = [0] * len(self._seats)
        """For each stage, the number of chunks whose KV blocks are on that stage's own disk."""
        self._changes = ChangeSignal()

    async def open(self, outline: PromptOutline) -> PrefillOpened:
        """Open the shared prefill on every stage's runner. Returns the reply of the last stage, the decode node."""
        seconds = min(OPEN_SECONDS, max(2.0, self._plan.gain_seconds))
        await self._together(
            [(stage, partial(self._open, stage, outline)) for stage in range(len(self._seats))], seconds
        )
        decoder = self.opened[self._last]
        for stage, opened in self.opened.items():
            if opened.kind != decoder.kind:
                raise StageFailed(self._seats[stage].node_id, ProtocolError("its blocks have another format"))
        return decoder

    async def catch_up(self, position: int, seconds: float) -> None:
        """Copy the KV blocks up to `position` from the decode node to each helper that lacks them, within `seconds`."""
        chain = self._names.chain(position, with_state=self.opened[self._last].needs_snapshots) if position else []

        async def copy(stage: int) -> None:
            missing = [(name, "") for name in chain if name.with_state or name.end > self.opened[stage].stored_tokens]
            await self._copy(stage, missing, source=self._last, target=stage)

        await self._together([(stage, partial(copy, stage)) for stage in range(self._last)], seconds)

    async def run(self, flow: PrefillFlow, goes_on: Callable[[], bool], computed: Callable[[int], None]) -> None:
        """Compute the chunks of `flow` while `goes_on()` is true, calling `computed(flow.position)` after each."""
        for channels in self._channels.values():
            channels.send_chunk(PrefillChunk(self.session_id, flow.position))
        tasks = [(stage, partial(self._listen, stage, flow, computed)) for stage in range(len(self._seats))]
        tasks += [(stage, partial(self._deliver, stage, flow)) for stage in range(self._last)]
        with trio.CancelScope() as running:
            await self._together([*tasks, (self._last, partial(self._feed, flow, goes_on, running))])
        if not flow.is_done:
            raise StageFailed(self._seats[flow.slowest_stage].node_id, DeadlineExceeded("it or its link is too slow"))

    def close(self) -> None:
        for channels in self._channels.values():
            channels.end(self.session_id, cancel=True)

    async def _open(self, stage: int, outline: PromptOutline) -> None:
        instance, seat = self._instance, self._seats[stage]
        if stage < self._last:
            runner = (await self._calls.ask_help(AskHelp(instance.instance_id, self._plan.placement, stage))).runner
            if runner is None:
                raise Refused("its layers are not loaded yet")
            instance = Instance(runner.instance_id, runner.epoch, runner.placement, "ready", 1.0, (None,))
        channels = self._channels[stage] = await self._calls.channels.get(instance)
        self._records[stage] = channels.ask(
            OpenPrefill(self.session_id, tuple(self._names.tokens), seat.start, seat.end, outline, self._names.salt)
        )
        if not isinstance(opened := await self._receive(stage), PrefillOpened):
            raise ProtocolError(type(opened).__name__, expected="PrefillOpened")
        self.opened[stage] = opened

    async def _feed(self, flow: PrefillFlow, goes_on: Callable[[], bool], running: trio.CancelScope) -> None:
        while True:
            if not goes_on():
                flow.stop()
            while chunk := flow.next_chunk(trio.current_time()):
                self._channels[0].send_chunk(chunk)
            if flow.is_done:
                running.cancel()
            running.deadline = flow.deadline
            await self._changes.wait()

    async def _listen(self, stage: int, flow: PrefillFlow, computed: Callable[[int], None]) -> None:
        while True:
            record = await self._receive(stage)
            if isinstance(record, ChunkStored) and self._stored[stage] < len(flow.chunks):
                self._stored[stage] += 1
                flow.delivered[-1] = self._stored[-1]
            elif isinstance(record, ChunkComputed) and (chunk := flow.pending(stage)) and chunk.tokens == record.tokens:
                flow.computed(stage, record.seconds, trio.current_time())
                if record.has_sessions:
                    flow.stop()
                if stage == self._last:
                    computed(flow.position)
                else:
                    self._channels[stage + 1].send_chunk(replace(chunk, activations=record.activations))
            else:
                raise ProtocolError(type(record).__name__, expected="the result of a chunk")
            self._changes.notify()

    async def _deliver(self, stage: int, flow: PrefillFlow) -> None:
        """Copy a helper's KV blocks to the decode node every `COPY_SECONDS`, or at once after the last chunk."""
        while True:
            while flow.delivered[stage] == self._stored[stage]:
                await self._changes.wait()
            next_at, count = trio.current_time() + COPY_SECONDS, self._stored[stage]
            blocks = [
                each for chunk in flow.chunks[flow.delivered[stage] : count] for each in chunk.blocks(self._names)
            ]
            await self._copy(stage, blocks, source=stage, target=self._last)
            flow.delivered[stage] = count
            self._changes.notify()
            with trio.move_on_at(next_at):
                while not flow.is_issued:
                    await self._changes.wait()

    async def _copy(self, stage: int, blocks: Sequence[tuple[BlockName, str]], *, source: int, target: int) -> None:
        seat, kind = self._seats[stage], self.opened[stage].kind
        parts = tuple((BlockPart(name, seat.start, seat.end), series) for name, series in blocks)
        for start in range(0, len(parts), COPY_BLOCKS_AT_ONCE):
            request = CopyBlocks(self._seats[source].node_id, kind, parts[start : start + COPY_BLOCKS_AT_ONCE])
            await self._calls.copy_blocks(self._seats[target].node_id, request)

    async def _receive(self, stage: int) -> SessionRecord:
        try:
            _, record = await self._records[stage].receive()
        except trio.EndOfChannel as error:
            raise PeerLost(self._channels[stage].lost) from error
        if isinstance(record, SessionFailed):
            raise (Refused if record.code == Refused.code else PeerLost)(record.what)
        return record

    async def _together(
        self, tasks: Iterable[tuple[int, Callable[[], Awaitable[None]]]], seconds: float = math.inf
    ) -> None:
        """Run (stage, task) pairs concurrently.

        Raises StageFailed as soon as a task fails or exceeds `seconds`, or its stage's node stops responding.
        """
        failures: list[StageFailed] = []

        async def run(node_id: NodeId, task: Callable[[], Awaitable[None]]) -> None:
            try:
                with trio.move_on_after(seconds):
                    await while_within_reach(self._calls.this_node, node_id, task)
                    return
                failures.append(StageFailed(node_id, DeadlineExceeded(f"it did not reply within {seconds:.0f} s")))
            except MeshinferError as error:
                failures.append(StageFailed(node_id, error))
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for stage, task in tasks:
                nursery.start_soon(run, self._seats[stage].node_id, task)
        if failures:
            raise failures[0]
