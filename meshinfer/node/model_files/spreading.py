"""Downloads a model once and distributes it over the mesh: each node gets the layers that it would run.

    this node ── weight files ◀── hub                  some at a time
              ── take your share ──▶ each node, which fetches its pieces from here
              ◀─ done, and the files of which it needs more ─

So no node needs disk space for all of the model. Each node reports what it is missing: after an interruption, or if a node
is lost or its disk is full, the next attempt fetches only that. If nodes of the mesh have the model already, nothing comes from
the hub.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import (
    BadInput,
    DeadlineExceeded,
    ErrorFacts,
    MeshinferError,
    NoRoom,
    PeerLost,
    Refused,
    UnknownModel,
)
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.units import GIB
from meshinfer.models.disk import free_for_models
from meshinfer.models.formats.extras import install_command
from meshinfer.models.formats.filenames import is_gguf_weights
from meshinfer.models.manifest import has_code
from meshinfer.models.pieces import PieceIndex
from meshinfer.models.progress import OUTAGE_SECONDS, Progress
from meshinfer.models.pull_process import stage_in_process
from meshinfer.models.sources.other_stores import find_model
from meshinfer.models.sources.quantisations import split_tag
from meshinfer.models.staged_files import discard_staged, staged_files, window_among, windows_of
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.exchange import PieceExchange
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.files.stored_layers import missing_layers, stores_seat
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Preview
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import Seat
from meshinfer.transport.base import Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import TAKE_SHARE, ModelFile, ModelInfo, ShareRequest, ShareTaken

log = logging.getLogger(__name__)

ANSWER_SECONDS = 30.0
KEEP_SECONDS = 3 * ANSWER_SECONDS
"""How long a node keeps the result of fetching its layers, so that the distributing node can poll for it."""
FILES_AT_ONCE = 4
"""Maximum files that one round downloads before distributing them, equal to the number of parallel downloads.

Fewer would not saturate a fast connection to the hub.
"""
WINDOW_BYTES = 8 * GIB
"""Maximum size of a window: a byte range that is downloaded and distributed in one round.

Windows are used for a file that is too large for the disk. Each window adds a few seconds.
"""
CALL_SECONDS = ANSWER_SECONDS + 20.0
ANNOUNCE_SECONDS = 10.0
LOOK_SECONDS = 0.2
RETRY_SECONDS = 2.0
TRIES = 3
"""Maximum attempts at distributing a model's layers, and maximum consecutive failed calls to one node."""

Take = Callable[[ShareRequest, NodeId], Awaitable[tuple[str, ...]]]
"""Stores this node's layers of a model, and returns the files still missing (`ModelFiles.take_share`)."""
ReportProgress = Callable[[Progress], None]
ShowPreview = Callable[[ModelId, Workload, Constraints], Awaitable[Preview]]


class _DisksFull(NoRoom):
    """Raised when the `nodes` lack the disk space for their share of a model."""

    def __init__(self, nodes: Collection[NodeId], first: MeshinferError) -> None:
        super().__init__(first.what, expected=first.expected, do=first.do, **first.facts)
        self.nodes = frozenset(nodes)


class Spreading:
    """Distributes a model's layers over the mesh, and fetches this node's layers when another node distributes.

    Args:
        this_node: the agent that this belongs to.
        preview: plans a model, even if the mesh lacks some of its layers.
        files, exchange, store: this node's model files, piece exchange and model store.
        get: gets a whole model to this node.
    """

    def __init__(
        self,
        this_node: ThisNode,
        preview: ShowPreview,
        files: ModelFiles,
        exchange: PieceExchange,
        store: ModelStore,
        get: Callable[[ModelId, ReportProgress], Awaitable[None]],
    ) -> None:
        self._this_node, self._preview = this_node, preview
        self._files, self._exchange, self._store, self._get = files, exchange, store, get
        self._own_shares = Shares(this_node.transport, files.take_share)

    async def run(self) -> None:
        """Serve other nodes' requests to fetch this node's share of a model's layers, until cancelled."""
        await self._own_shares.run()

    async def spread(self, model_id: ModelId, report: ReportProgress) -> None:
        """Distribute a model so that each node, including this one, stores only the layers that it would run.

        Raises:
            NoRoom: the mesh cannot run the model, or a disk is full.
            MeshinferError: the download failed, or a node could not fetch its layers. What has arrived is kept.
        """
        await trio.to_thread.run_sync(self._store.directory.create)
        is_outdated = False
        if held := await trio.to_thread.run_sync(self._store.info, model_id):
            if held.repository:
                await self._get_whole(model_id, report)  # pulling a stored model checks for a newer revision
            else:
                await self._wait_announced_here(held.card)  # this node may not have announced a newly stored model yet
        elif in_mesh := await self._info_in_mesh(model_id):
            is_outdated = await self._has_newer_revision(in_mesh, report)
        else:
            found = await trio.to_thread.run_sync(find_model, model_id)
            if "/" not in model_id or (found and not found.is_hub_snapshot):
                await self._get_whole(model_id, report)  # the source is a package index or another program's store
        full = frozenset[NodeId]()
        why: MeshinferError = PeerLost(
            f"nodes keep joining and leaving while {model_id} is spread", do="pull again to continue"
        )
        for _ in range(TRIES):
            try:
                shares = await self._plan_shares(model_id, full)
            except NoRoom:
                if not full:
                    raise
                raise why from None
            if {share.node_id for share in shares} <= self._nodes_here():
                log.info("%s would run on this node alone, so it is not spread", model_id)
                await self._get(model_id, report)
                return
            try:
                info = None if is_outdated else await self._info_in_mesh(model_id)
                if info is None:
                    info = await self._spread_from_hub(model_id, shares, report)
                    if info is None:
                        await self._get_whole(model_id, report)
                        is_outdated = False
                        continue
                else:
                    take = partial(self._take_all, info, shares, report, is_staged=False)
                    await self._outlast_outages(take, model_id, shares, report, is_under_way=False)
            except PeerLost:
                if self._are_alive(shares):
                    raise
                log.warning("a node was lost while %s was spread: planning again", model_id)
                continue
            except _DisksFull as error:
                log.warning("planning %s again without full disks: %s", model_id, error)
                full, why = full | error.nodes, error
                continue
            await self._wait_announced(info.card, shares)
            # Keep the whole model if this machine's other GPUs were assigned layers. Their nodes read this copy from
            # the shared store instead of fetching their own.
            if self._nodes_here() & {share.node_id for share in shares} <= {self._this_node.node_id}:
                await self._keep_only_share(info)
            return
        raise why

    async def _outlast_outages[Result](
        self,
        step: Callable[[], Awaitable[Result]],
        model_id: ModelId,
        shares: Collection[Seat],
        report: ReportProgress,
        *,
        is_under_way: bool,
    ) -> Result:
        """Run `step`, retrying it during network outages.

        The step is retried while a node is absent and the model cannot be planned without it. `is_under_way` means that
        weights have been downloaded already. The step is then retried after any lost connection. Even a replaceable
        node is then awaited for `node_wait`, because its layers would have to be downloaded again.
        """
        waited_seconds, grace_seconds = 0.0, self._this_node.settings.node_wait_seconds if is_under_way else 0.0
        pauses = Backoff(RETRY_SECONDS, ANSWER_SECONDS).delays()
        while True:
            try:
                return await step()
            except (PeerLost, DeadlineExceeded) as error:
                if self._are_alive(shares):
                    waits = is_under_way or waited_seconds > 0
                else:
                    waits = waited_seconds < grace_seconds or not await self._has_plan(model_id)
                if not waits or waited_seconds >= OUTAGE_SECONDS:
                    raise
                why = error.what if self._are_alive(shares) else "a laptop no longer responds"
                report(Progress(f"waiting for the network: {why}", 0, 0, "waiting"))
            await trio.sleep(pause_seconds := next(pauses))
            waited_seconds += pause_seconds
            if shares and self._are_alive(shares):
                report(Progress("sending the nodes their shares", 0, 0, "copying"))

    async def _has_plan(self, model_id: ModelId) -> bool:
        try:
            return bool(await self._plan_shares(model_id, ()))
        except MeshinferError:
            return False

    async def _has_newer_revision(self, info: ModelInfo, report: ReportProgress) -> bool:
        """Whether the model came from the hub, and the hub's current revision differs from the stored revision."""
        (repository, _, revision), hub = info.repository.rpartition("@"), self._this_node.hub_models
        if hub is None or info.card.model_id not in (repository, split_tag(repository)[0]):
            return False
        try:
            return (await hub.get(info.card.model_id, fresh_seconds=0)).model.download.revision != revision
        except MeshinferError as error:
            note = f"{repository} stays as it is stored, without a check for a newer version: {error.what}"
            log.warning("%s", note)
            report(Progress(note, 0, 0, "preparing"))
            return False

    def _nodes_here(self) -> set[NodeId]:
        """Return the ids of all nodes on this machine: this node and the nodes of its other GPUs."""
        own, nodes = self._this_node.own_card(), self._this_node.mesh.topology().nodes
        return {own.node_id, *(node.node_id for node in nodes if node.machine_id == own.machine_id)}

    def _are_alive(self, shares: Collection[Seat]) -> bool:
        return {share.node_id for share in shares} <= self._this_node.staying()

    async def _get_whole(self, model_id: ModelId, report: ReportProgress) -> None:
        """Get a model to this node, and wait until it is announced, so that it can be planned."""
        await self._get(model_id, report)
        await self._wait_announced_here((await self._this_node.model_cards.get(model_id)).card)

    async def _wait_announced_here(self, card: ModelCard) -> None:
        await self._wait_announced(card, [Seat(self._this_node.node_id, 0, card.layer_count)])

    async def _wait_announced(self, card: ModelCard, shares: Collection[Seat]) -> None:
        """Wait until each node announces that it stores its assigned layers, so that the model can be used at once."""

        def is_announced() -> bool:
            nodes = self._this_node.mesh.topology().by_id
            return all(share.node_id in nodes and stores_seat(nodes[share.node_id], card, share) for share in shares)

        with trio.move_on_after(ANNOUNCE_SECONDS):
            await wait_until(is_announced, LOOK_SECONDS)

    async def _plan_shares(self, model_id: ModelId, full: Collection[NodeId]) -> tuple[Seat, ...]:
        """Assign each node the layers that it runs or would run.

        A new plan excludes the nodes whose disks are `full`.
        """
        for instance in self._this_node.instances_of(model_id):
            if self._this_node.is_usable(instance) and not self._this_node.model_cards.is_replaced(instance.placement):
                return instance.placement.seats
        card, _ = await self._this_node.card_for_plan(model_id, estimates=False)
        settings = self._this_node.settings
        context = min(settings.context_tokens, card.max_context_tokens or settings.context_tokens)
        wanted, why, facts = Workload(context, settings.concurrency), "no node is free", ErrorFacts()
        for workload in (wanted, *wanted.with_fewer_sessions()):
            preview = await self._preview(model_id, workload, Constraints(exclude=tuple(full)))
            if preview.plans:
                return preview.plans[0].placement.seats
            if preview.refusals:
                first = preview.refusals[0]
                why, facts = first.explanation, ErrorFacts(reason=first.reason, summary=first.summary)
                if first.missing_extra:
                    facts["command"] = install_command(first.missing_extra)
        raise NoRoom(
            f"this mesh cannot run {model_id}: {why}",
            do=f"see `meshinfer plan {model_id}`; for a shorter context, start this node with `meshinfer up --context`",
            **facts,
        )

    async def _info_in_mesh(self, model_id: ModelId) -> ModelInfo | None:
        """Return a model's description if the mesh has all its files, otherwise None."""
        try:
            info = await self._this_node.model_cards.get(model_id)
        except UnknownModel:
            return None
        if missing_layers(self._this_node.mesh.topology().nodes, info.card):
            return None
        if has_code(info):
            raise BadInput(f"{model_id} needs its own code", do="pull it on each node, without --spread")
        return info

    # --- from the hub ---------------------------------------------------------------------------

    async def _spread_from_hub(
        self, model_id: ModelId, shares: Sequence[Seat], report: ReportProgress
    ) -> ModelInfo | None:
        """Download and distribute a model in rounds. Returns its description, or None if it must be pulled whole."""
        names: tuple[str, ...] = ()
        planned: list[tuple[str, ...]] = []
        """The next download rounds. Each is a group of files, or one byte range of a large file."""
        missing_before: frozenset[str] | None = None
        done = reached = total = 0
        has_weights = False

        def download(moment: Progress) -> None:
            """Report progress relative to the whole model instead of the current round's files."""
            arrived = moment.done_bytes if moment.is_download else reached
            report(Progress(moment.what, done + arrived, total, moment.phase) if total else moment)

        while True:
            try:
                stage = partial(stage_in_process, model_id, self._store.root, names, download)
                await self._outlast_outages(stage, model_id, (), download, is_under_way=has_weights)
            except Refused as refused:
                log.info("%s is pulled as a whole first: %s", model_id, refused)
                return None
            staged = await trio.to_thread.run_sync(staged_files, model_id, self._store, self._exchange.parts, names)
            digest, has_weights = staged.info.card.digest, bool(names)
            self._exchange.staged[model_id, digest] = staged
            try:
                take = partial(self._take_all, staged.info, shares, download, is_staged=True)
                missing = await self._outlast_outages(take, model_id, shares, download, is_under_way=has_weights)
            finally:
                del self._exchange.staged[model_id, digest]
            if not missing:
                await trio.to_thread.run_sync(discard_staged, model_id, self._store)
                return staged.info
            if not staged.names.issubset(missing):
                planned = []
            if names and not planned and missing == missing_before:
                raise PeerLost(f"spreading {model_id} makes no progress", do="pull again to continue")
            missing_before = missing
            await trio.to_thread.run_sync(staged.delete_weights)
            total = sum(file.size_bytes for file in staged.info.files)
            done = total - sum(file.size_bytes for file in staged.info.files if file.name in missing)
            files = [file for file in staged.info.files if file.name in missing]
            names, *planned = planned or await trio.to_thread.run_sync(self._next_files, model_id, files, staged.index)
            reached = window[1] if (window := window_among(names)) else 0

    def _next_files(self, model_id: ModelId, missing: Sequence[ModelFile], index: PieceIndex) -> list[tuple[str, ...]]:
        """Plan the next download rounds.

        The result is one group of files that fits in half of the free disk space. A GGUF file larger than that is split
        into byte ranges, with one round for each.
        """
        staging = self._store.partial(model_id)
        begun = (path for file in missing for path in (staging.files / file.name, staging.partial_file(file.name)))
        # Count files already begun as free space, so that a resumed pull chooses the same files.
        free = free_for_models(self._store.root) + sum(path.stat().st_size for path in begun if path.is_file())
        names, left = [missing[0].name], free // 2 - missing[0].size_bytes
        if left < 0 and is_gguf_weights(missing[0].name):
            # Use only a quarter of the free space, because this node also stores its own layers meanwhile.
            return [(window,) for window in windows_of(index, missing[0].name, min(free // 4, WINDOW_BYTES))]
        for file in missing[1:FILES_AT_ONCE]:
            left -= file.size_bytes
            if left < 0:
                break
            names.append(file.name)
        return [tuple(names)]

    # --- shares ---------------------------------------------------------------------------------

    async def _take_all(
        self, info: ModelInfo, shares: Collection[Seat], report: ReportProgress, *, is_staged: bool
    ) -> frozenset[str]:
        """Ask every node to fetch the available pieces of its layers. Returns the files that some node still needs."""
        missing: set[str] = set()
        failures: dict[NodeId, MeshinferError] = {}
        left = len(shares)
        held = await trio.to_thread.run_sync(self._store.info, info.card.model_id)
        has_all_files = is_staged or (held is not None and held.card.digest == info.card.digest)

        async def take(share: Seat) -> None:
            nonlocal left
            keeps_unused = has_all_files and share.start == share.rank == 0
            request = ShareRequest(
                random.getrandbits(63), info, share.start, share.end, is_staged, share.rank, share.ranks, keeps_unused
            )
            try:
                missing.update(await self._take(share.node_id, request))
            except MeshinferError as error:
                name = self._this_node.called(share.node_id)
                failures[share.node_id] = type(error)(
                    f"{name}: {error.what}",
                    expected=error.expected,
                    do=error.do,
                    reason=error.reason,
                    node=name,
                    summary=f"{name}: {error.summary}",
                )
            if failures:
                return
            left -= 1
            what = "have their share of the files so far" if is_staged else "have their share"
            report(Progress(f"{len(shares) - left} of {len(shares)} nodes {what}", 0, 0, "copying"))

        async with trio.open_nursery() as nursery:
            for share in shares:
                nursery.start_soon(take, share)
        if failures:
            first = next(iter(failures.values()))
            raise _DisksFull(failures, first) if all(isinstance(e, NoRoom) for e in failures.values()) else first
        return frozenset(missing)

    async def _take(self, node: NodeId, request: ShareRequest) -> tuple[str, ...]:
        if node == self._this_node.node_id:
            return await self._files.take_share(request, node)
        failures = 0
        while True:
            try:
                reply = decode(
                    ShareTaken, await self._this_node.mesh.call(node, TAKE_SHARE, encode(request), CALL_SECONDS)
                )
            except PeerLost, DeadlineExceeded:
                failures += 1
                if failures == TRIES:
                    raise
                await trio.sleep(Backoff(RETRY_SECONDS).seconds(failures - 1))
                continue
            if reply.is_complete:
                return reply.missing
            failures = 0

    async def _keep_only_share(self, info: ModelInfo) -> None:
        """Delete this node's complete copy of a distributed model, and wait until its card shows the deletion."""
        model_id, digest = info.card.model_id, info.card.digest
        held = await trio.to_thread.run_sync(self._store.info, model_id)
        if held is None or held.card.digest != digest:
            return
        if self._exchange.is_in_use(digest):
            log.warning("%s is loaded here, so its complete copy stays", model_id)
            return
        await trio.to_thread.run_sync(self._store.remove_whole, model_id)

        def is_announced() -> bool:
            return all(other.model_id != model_id for other in self._this_node.own_card().models)

        with trio.move_on_after(ANNOUNCE_SECONDS):
            await wait_until(is_announced, LOOK_SECONDS)


@dataclass(eq=False, slots=True)
class _Taking:
    """The state of a background fetch of this node's share of a model."""

    ended: trio.Event = field(default_factory=trio.Event)
    missing: tuple[str, ...] = ()
    error: MeshinferError | None = None


class Shares:
    """Fetches this node's share of a model's layers at the request of the node that distributes the model.

    The other node polls every ANSWER_SECONDS until the share is here. The fetch runs in the background, so it may take
    longer than one call.
    """

    def __init__(self, transport: Transport, take: Take) -> None:
        self._take = take
        self._taking: dict[tuple[NodeId, int], _Taking] = {}
        """Running and recently finished fetches, by requesting node and request number."""
        self._requests, self._to_run = trio.open_memory_channel[tuple[ShareRequest, NodeId, _Taking]](0)
        transport.serve(TAKE_SHARE, self._on_request)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for request, peer, taking in self._to_run:
                nursery.start_soon(self._run, request, peer, taking)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        request = decode(ShareRequest, payload)
        key = peer, request.number
        taking = self._taking.get(key)
        if taking is None:
            taking = self._taking[key] = _Taking()
            await self._requests.send((request, peer, taking))
        with trio.move_on_after(ANSWER_SECONDS):
            await taking.ended.wait()
        if taking.error is not None:
            raise taking.error
        return encode(ShareTaken(is_complete=taking.ended.is_set(), missing=taking.missing))

    async def _run(self, request: ShareRequest, peer: NodeId, taking: _Taking) -> None:
        try:
            taking.missing = await self._take(request, peer)
        except MeshinferError as error:
            taking.error = error
        except Exception:  # a bug must fail only this fetch
            log.exception("taking a share of %s failed", request.info.card.model_id)
            taking.error = MeshinferError("internal error", do="`meshinfer logs` on that laptop shows it")
        taking.ended.set()
        await trio.sleep(KEEP_SECONDS)
        del self._taking[peer, request.number]
