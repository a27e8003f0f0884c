"""Provides model files, from this node's store or from a peer, so that one node that has pulled a model is enough.

If a node is assigned a seat but lacks the model, it first fetches the files for that seat's layers
(`models.transfer.exchange`). An origin without the model fetches only its tokenizer. Both check the files against the
digests that the peer announced, and the model's own digest must be the one in the placement.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from meshinfer.base.errors import (
    CorruptModel,
    DeadlineExceeded,
    MeshinferError,
    PeerLost,
    ProtocolError,
    Refused,
    UnknownModel,
)
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.base.nurseries import alongside
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.base.units import format_bytes, format_layers
from meshinfer.migrations.gguf_text import correct
from meshinfer.models.formats.extras import require_extra
from meshinfer.models.formats.filenames import PIECES
from meshinfer.models.found_descriptions import FoundDescription, FoundDescriptions
from meshinfer.models.manifest import FOR_SEAT, files_digest, has_code, has_gguf
from meshinfer.models.parts import ModelPart
from meshinfer.models.pieces import Piece, PieceIndex, bytes_in, needed_by_head, pieces_in
from meshinfer.models.progress import Progress, ProgressObserver, forget_progress
from meshinfer.models.pull_process import pull_in_process
from meshinfer.models.sources.other_stores import find_model
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.chunks import CHUNK_CALL_SECONDS, ReadChunk, ShortChunk
from meshinfer.models.transfer.exchange import NotShared, PieceExchange, pieces_of_share
from meshinfer.models.transfer.whole_files import TextCache, cancellable, fetch_from_peer
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.model_files.pulls import Transfer, Transfers
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.files.stored_layers import has_files
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.placement import Placement
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import MODEL_CHUNK, ModelChunk, ModelChunkRequest, ModelInfo, ShareRequest

log = logging.getLogger(__name__)

LOOK_SECONDS = 5.0
"""How often a backup node checks which layers it should copy for a failover."""
RETRY_SECONDS = 300.0
"""Delay before retrying a failed copy of layers for failover. It is long, because the usual cause is a full disk."""
_STOP_POLL_SECONDS = 0.5
"""How often a copy of layers for failover polls for a paused node or a deleted model. A deletion waits for this."""

ChoosePieces = Callable[[PieceIndex], Sequence[Piece]]


def _observer(progress: Callable[[Progress], None]) -> ProgressObserver:
    """An observer that calls `progress` in the event loop, also from the worker threads that verify and describe files."""

    def report(moment: Progress) -> None:
        if trio.lowlevel.in_trio_task():
            progress(moment)
        else:
            trio.from_thread.run_sync(progress, moment)

    return ProgressObserver(report)


async def _with_progress(work: Callable[[ProgressObserver], None], progress: Callable[[int, int], None]) -> None:
    """Run `work` in a thread, where it reports its progress and can be cancelled."""
    watch = _observer(lambda moment: progress(moment.done_bytes, moment.total_bytes))
    await trio.to_thread.run_sync(work, cancellable(watch))


def _layers(start: int, end: int, layer_count: int, rank: int = 0, ranks: int = 1) -> ChoosePieces:
    return lambda index: index.needed_by(start, end, layer_count, rank, ranks)


def _with_encoder(
    layers: ChoosePieces, card: ModelCard, placement: Placement, start: int, rank: int = 0
) -> ChoosePieces:
    """Prepend the vision encoder's pieces to the selection `layers`, if this seat runs the encoder."""
    if (vision := card.vision) is None or not placement.vision or start or rank:
        return layers
    return lambda index: tuple(dict.fromkeys((*pieces_in(index, vision.spans), *layers(index))))


class ModelFiles:
    """Provides model files from this node's store, fetching missing ones from peers."""

    def __init__(
        self,
        store: ModelStore,
        text_cache: TextCache,
        cards: ModelCards,
        transport: Transport,
        call: Call,
        exchange: PieceExchange,
        transfers: Transfers,
        announce: Callable[[], Awaitable[None]],
    ) -> None:
        self._store, self._announce = store, announce
        self._transfers = transfers
        self._exchange = exchange
        self._text_cache = text_cache
        self._cards = cards
        self._node_id, self._call = transport.node_id, call
        self._fetching = Locks[ModelId]()
        self._freeing = trio.Lock()
        self._unfreeable: set[Path] = set()
        """Directories of partly stored models whose layers could not be freed, as on disks without sparse files.

        They are not retried, because each attempt reads the layers again.
        """
        self._fetching_texts = Locks[ModelId]()
        self._corrected: set[ModelId] = set()
        self._text_versions: dict[Path, tuple[ModelId, str]] = {}
        self._found = FoundDescriptions(text_cache.root / ".found")
        self._describing = trio.CapacityLimiter(2)  # describing a model starts an engine process
        transport.serve(MODEL_CHUNK, self._on_request)

    async def path(self, model_id: ModelId, progress: Callable[[int, int], None]) -> Path:
        """Return the model's directory after checking its file sizes, fetching the model first if necessary.

        A missing model is fetched from a peer or, if no peer has it, imported from another program's store on this
        machine.

        Raises:
            UnknownModel: no live node holds it. CorruptModel: a file does not match its digest.
            PeerLost, DeadlineExceeded: the peers that hold it do not reply. NoRoom: the disk is full.
        """
        if await trio.to_thread.run_sync(self._store.info, model_id) is None:
            with self._transfers.running(Transfer(model_id)) as transfer:

                def note(moment: Progress) -> None:
                    transfer.note(moment)
                    progress(moment.done_bytes, moment.total_bytes)

                if not self._cards.holders(model_id) and await trio.to_thread.run_sync(find_model, model_id):
                    await self._pull(model_id, note, check_for_update=False)
                else:
                    await self._fetch(model_id, note, reason=FOR_SEAT)
        await trio.to_thread.run_sync(self._store.verify, model_id)
        return await trio.to_thread.run_sync(self._store.path, model_id)

    async def get(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        """Download the model from another node if one has it, or else from the hub in a child process.

        A stored model is replaced if its source has changed. A model that was copied from a peer is compared with the
        newest version in the mesh.

        Raises:
            BadInput: there is no such model, or it cannot run here.
            PeerLost: the hub cannot be reached. CorruptModel: a file is damaged. NoRoom: the disk is full.
        """
        held = await trio.to_thread.run_sync(self._store.manifest, model_id)
        is_copy = held is None or held.source.startswith("peer ")
        if is_copy and self._cards.holders(model_id).keys() - {self._node_id}:
            try:
                if held is None or (await self._cards.get(model_id)).files != held.info.files:
                    await self._fetch(model_id, progress, replaces=held is not None)
            except (PeerLost, DeadlineExceeded, ProtocolError, CorruptModel, UnknownModel) as error:
                log.warning("pulling %s from the hub instead of another node: %s", model_id, error)
            else:
                if held is None or not held.origin:
                    await self.claim(model_id)
                    return
        await self._pull(model_id, progress)

    async def claim(self, model_id: ModelId) -> None:
        """Mark a stored model as pulled by a user, rather than copied automatically for a seat."""
        await trio.to_thread.run_sync(self._store.claim, model_id)

    async def describe_found(self, model_id: ModelId) -> FoundDescription | None:
        """Read the card and text files of a model in another program's store, without importing it.

        Raises the same errors as `get`.
        """
        async with self._fetching_texts.hold(model_id):
            watch = cancellable(ProgressObserver())
            found = await trio.to_thread.run_sync(self._found.get, model_id, watch, limiter=self._describing)
        if found:
            self._text_versions[found.directory] = model_id, found.card.digest[:16]
        return found

    async def _pull(
        self, model_id: ModelId, progress: Callable[[Progress], None], *, check_for_update: bool = True
    ) -> None:
        # Create the store's directory here rather than in the pull process. Creation records it in the agent's home,
        # whose path that process does not have.
        await trio.to_thread.run_sync(self._store.directory.create)
        root, extras = self._store.root, self._cards.mesh_extras()
        try:
            await pull_in_process(model_id, root, progress, check_for_update=check_for_update, mesh_extras=extras)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(forget_progress, self._store.partial(model_id).root)

    async def layers_path(
        self,
        placement: Placement,
        start: int,
        end: int,
        progress: Callable[[int, int], None],
        can_load: Callable[[Path], None] = lambda _: None,
        rank: int = 0,
        ranks: int = 1,
    ) -> Path:
        """Return a directory from which the engine can load layers `[start, end)`, fetching missing files first.

        For a tensor rank, only its shard of the layers is needed. `can_load` is called with the directory as soon as
        the text files and all weight files' headers are present. The engine can then start, and load each layer as it
        arrives. Raises the same errors as `path`.
        """
        model_id, digest = placement.model_id, placement.model_digest
        await self._wait_for_freeing()
        choose = _layers(start, end, placement.layer_count, rank, ranks)
        held = await trio.to_thread.run_sync(self._store.info, model_id)
        if held is not None and held.card.digest == digest:
            path = await self.path(model_id, progress)
            needed = _with_encoder(choose, held.card, placement, start, rank)
            await _with_progress(partial(self._store.verify_pieces, model_id, needed), progress)
            return path
        info = await self._placed_version(placement)
        if has_code(info):
            if held is not None:
                raise Refused(
                    f"this node has an older version of {model_id}", do=f"`meshinfer models pull {model_id}` there"
                )
            return await self.path(model_id, progress)

        needed = _with_encoder(choose, info.card, placement, start, rank)
        if stored := await trio.to_thread.run_sync(self._exchange.parts.find, model_id, digest):
            pieces = await trio.to_thread.run_sync(needed, stored.index)
            # Report progress relative to all needed pieces, although only the stored ones are verified here.
            total_bytes = bytes_in(pieces)
            await _with_progress(partial(stored.drop_damaged, pieces), lambda done, _: progress(done, total_bytes))
        try:  # do not take the `_fetching` lock: a seat must not wait for a pull of the whole model
            part = await self._fetch_pieces(info, lambda index: index.common, for_rank=ranks > 1)
        except NotShared as error:
            # Do not fall back to copying the whole model if the store already holds another version of it.
            if held is not None:
                raise
            log.warning("%s: copying all of the model", error)
            return await self.path(model_id, progress)
        can_load(part.files)
        with self._shown(model_id, start, end, progress) as note:
            try:
                part = await self._fetch_pieces(info, needed, note, for_rank=ranks > 1)
            except MeshinferError as error:
                if needed is choose:
                    raise
                # Retry without the vision encoder: partial copies from an earlier release lack it, but can still serve
                # text.
                part = await self._fetch_pieces(info, choose, note, for_rank=ranks > 1)
                log.warning("the vision encoder of %s cannot be fetched: %s", model_id, error)
            if rank == 0:
                await self._fetch_head(info, placement, end, part, for_rank=ranks > 1)
            return part.files

    async def copy_layers(self, placement: Placement, start: int, end: int) -> None:
        """Fetch a backup copy of another node's layers at a throttled rate. Raises the same errors as `path`."""
        # List the transfer before the first await, so that a deletion of the model waits for it.
        with self._shown(placement.model_id, start, end) as note:
            info = await self._placed_version(placement)
            needed = _with_encoder(_layers(start, end, placement.layer_count), info.card, placement, start)
            part = await self._fetch_pieces(info, needed, note, is_spare=True)
            await self._fetch_head(info, placement, end, part, is_spare=True)

    async def free_layers(self, placement: Placement, layers: Collection[int]) -> None:
        """Delete these layers from this node's partial copy of a model, unless the model is being fetched.

        The caller must ensure that no local seat uses them.
        """
        model_id, parts = placement.model_id, self._exchange.parts
        async with self._freeing:
            part = await trio.to_thread.run_sync(parts.find, model_id, placement.model_digest)
            if part is None or part.root in self._unfreeable or self._transfers.has(model_id):
                return
            try:
                if size_bytes := await trio.to_thread.run_sync(part.free, layers):
                    log.info("freed %s of %s: no repair could use those layers", format_bytes(size_bytes), model_id)
            except OSError as error:
                log.info("the spare layers of %s cannot be freed: %s", model_id, error)
                self._unfreeable.add(part.root)

    async def _wait_for_freeing(self) -> None:
        async with self._freeing:
            pass

    async def _fetch_head(self, info: ModelInfo, placement: Placement, end: int, part: ModelPart, **how: bool) -> None:
        """Fetch the placement's MTP head if `end` is the end of the model.

        The head is optional, so errors are only logged.
        """
        if not placement.mtp or end != placement.layer_count:
            return
        choose = partial(needed_by_head, head=None if placement.draft else info.card.any_head)
        try:
            await _with_progress(lambda watch: part.drop_damaged(choose(part.index), watch), lambda _done, _total: None)
            await self._fetch_pieces(info, choose, lambda _done, _total: None, **how)
        except (MeshinferError, OSError) as error:
            log.warning("the MTP head of %s cannot be fetched: %s", placement.model_id, error)

    async def take_share(self, request: ShareRequest, source: NodeId) -> tuple[str, ...]:
        """Store this node's layers of a model that is being distributed, as far as their pieces are available yet.

        Return the names of the files from which pieces are still missing. `source` is the node that distributes the
        model, which may be this node. Raises the same errors as `path`.
        """
        info, start, end = request.info, request.start, request.end
        model_id, digest = info.card.model_id, info.card.digest
        exchange = self._exchange
        await self._wait_for_freeing()
        if source == self._node_id:
            stored = await trio.to_thread.run_sync(exchange.stored, model_id, digest)
            if stored is not None and not isinstance(stored, ModelPart):
                return await trio.to_thread.run_sync(exchange.keep_own, stored, request)
        held = await trio.to_thread.run_sync(self._store.info, model_id)
        if held is not None and held.card.digest == digest:
            return ()
        with self._shown(model_id, start, end) as note:
            if request.is_staged:
                return await exchange.take_staged(request, source, self._reader(info, source), note)
            choose = partial(pieces_of_share, request)
            part = await self._fetch_pieces(info, choose, note, for_rank=request.ranks > 1)
            await trio.to_thread.run_sync(lambda: part.claim(choose(part.index)))
            return ()

    async def text_directory(self, model_id: ModelId) -> Path:
        """The directory with the model's tokenizer, template and generation config. Raises as `path` does."""
        # Regenerate a config or tokenizer that an earlier release derived wrongly, because the start-up pass
        # (`migrations.model_cards`) may not have reached this model yet.
        if model_id not in self._corrected:
            # Ignore failures here, because the start-up pass over the stored models reports them.
            with suppress(MeshinferError, OSError):
                # A cancelled request must not stop the correction: indexing a large file takes minutes.
                await trio.to_thread.run_sync(
                    correct, self._store, model_id, ProgressObserver(), abandon_on_cancel=True
                )
                # Publish the corrected model's new digest, because the planner looks for it on this node's card.
                await self._announce()
            self._corrected.add(model_id)
        try:
            return await self._text_directory(model_id)
        except CorruptModel, ShortChunk:
            # Retry with a fresh model card: the peer may have updated the model before gossip announced it.
            self._cards.forget(model_id)
            return await self._text_directory(model_id)

    async def _text_directory(self, model_id: ModelId) -> Path:
        held = await trio.to_thread.run_sync(self._store.info, model_id)
        try:
            info = await self._cards.get(model_id)
        except UnknownModel as error:
            if await trio.to_thread.run_sync(self._store.directory.is_missing):
                what = f"{error.what}, and the models' directory {self._store.root} is missing"
                raise UnknownModel(what, expected=error.expected, do="connect its disk") from error
            raise
        if held is not None and held.files == info.files:
            directory = await trio.to_thread.run_sync(self._store.path, model_id)
        else:
            # Tokenizer fetches have their own lock, so that they never wait for the copy of a whole model.
            async with self._fetching_texts.hold(model_id):
                is_only_here = self._holders(info)() == [self._node_id]
                directory = await self._text_cache.fetch(info, self._read_here if is_only_here else self._reader(info))
        self._text_versions[directory] = model_id, files_digest(info.files)
        return directory

    def text_version(self, directory: Path) -> tuple[ModelId, str]:
        """Return the model id and the files' digest for a directory that `text_directory` has returned."""
        return self._text_versions[directory]

    async def _placed_version(self, placement: Placement) -> ModelInfo:
        info = await self._cards.get(placement.model_id)
        if info.card.digest != placement.model_digest:
            what = f"another version of {placement.model_id} has been pulled since it was placed"
            raise Refused(what, do="try again: it is then placed again")
        return info

    async def _fetch_pieces(
        self,
        info: ModelInfo,
        choose: ChoosePieces,
        progress: Callable[[int, int], None] = lambda _done, _total: None,
        *,
        is_spare: bool = False,
        for_rank: bool = False,
    ) -> ModelPart:
        """Fetch the chosen pieces that are missing here. See `PieceExchange.fetch`."""
        await self._wait_for_freeing()
        holders, reader = self._holders(info), self._reader(info)
        return await self._exchange.fetch(info, choose, holders, reader, progress, is_spare=is_spare, for_rank=for_rank)

    async def _fetch(
        self, model_id: ModelId, progress: Callable[[Progress], None], *, replaces: bool = False, reason: str = ""
    ) -> None:
        info = await self._cards.get(model_id)
        # Fail early if this node lacks the model's optional package, which the engine needs to build the card of a
        # whole copy. For GGUF files, it is enough that any node has the package.
        if not (has_gguf(info) and info.card.extra in self._cards.mesh_extras()):
            await trio.to_thread.run_sync(require_extra, info.card.extra, model_id)
        log.info("fetching %s from a peer", model_id)

        def copying(done_bytes: int, total_bytes: int) -> None:
            progress(Progress(f"copying {model_id} from other nodes", done_bytes, total_bytes))

        def finishing(moment: Progress) -> None:
            """Report the remaining small files without byte counts: only the pieces count as the download."""
            progress(Progress(moment.what, 0, 0, "copying") if moment.is_download else moment)

        async with self._fetching.hold(model_id):
            try:
                part = await self._fetch_pieces(info, lambda index: index.pieces, copying)
            except NotShared as error:
                log.warning("%s: copying its files in control messages", error)
                part = None
            reader, watch = self._reader(info), _observer(progress if part is None else finishing)
            await fetch_from_peer(info, reader, self._store, watch, fetched=part, replaces=replaces, reason=reason)
        if part is not None:
            await trio.to_thread.run_sync(self._exchange.forget, part)

    @contextmanager
    def _shown(
        self, model_id: ModelId, start: int, end: int, progress: Callable[[int, int], None] = lambda _done, _total: None
    ) -> Generator[Callable[[int, int], None]]:
        """Wrap `progress`, and list the fetch of layers `[start, end)` as a transfer within this context."""
        what = f"fetching {format_layers([(start, end)])}"
        with self._transfers.running(Transfer(model_id)) as transfer:

            def note(done_bytes: int, total_bytes: int) -> None:
                transfer.note(Progress(what, done_bytes, total_bytes))
                progress(done_bytes, total_bytes)

            yield note

    def _holders(self, info: ModelInfo) -> Callable[[], list[NodeId]]:
        card = info.card
        return lambda: [node for node, digest in self._cards.holders(card.model_id).items() if digest == card.digest]

    def _reader(self, info: ModelInfo, source: NodeId | None = None) -> ReadChunk:
        """Return a function that reads file chunks from a node with the model, failing over to the next such node.

        If `source` is given, only that node is used.
        """
        model_id, failed = info.card.model_id, set[NodeId]()

        async def read(request: ModelChunkRequest) -> ModelChunk:
            holders = [source] if source else sorted(set(self._holders(info)()) - {self._node_id})
            if not holders:
                raise UnknownModel(
                    f"no live node holds {model_id} with digest {request.digest[:16]} any more",
                    do=f"run `meshinfer models pull {model_id}` on a node",
                )
            if failed.issuperset(holders):
                failed.clear()
            node = next(node for node in holders if node not in failed)
            try:
                reply = await self._call(node, MODEL_CHUNK, encode(request), CHUNK_CALL_SECONDS)
            except PeerLost, DeadlineExceeded:
                failed.add(node)
                raise
            except UnknownModel:
                if failed.union({node}).issuperset(holders):
                    raise
                failed.add(node)  # that node has only a part of the model, or has deleted it
                return await read(request)
            return decode(ModelChunk, reply)

        return read

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self._read_here(decode(ModelChunkRequest, payload)))

    async def _read_here(self, request: ModelChunkRequest) -> ModelChunk:
        """Read a file chunk from this node's whole or partial copy of a model."""
        if request.name != PIECES and not request.is_grouped:
            with suppress(UnknownModel):
                return await trio.to_thread.run_sync(self._store.read_chunk, request)
        return ModelChunk(await trio.to_thread.run_sync(self._exchange.read_chunk, request))


async def keep_spare_copies(
    this_node: ThisNode,
    copy: Callable[[Placement, int, int], Awaitable[None]],
    missing: Callable[[Placement], Awaitable[Sequence[tuple[int, int]]]],
    is_being_deleted: Callable[[ModelId], bool],
) -> None:
    """Keep a second copy of the model files that a failover would need, until cancelled.

    A node fetches only the layers that it runs, and often no other node has those. So when an instance serves, the
    backup of each stage (`planning.failover.replicas`) copies its files. If the stage's node is lost, the repair loads
    its layers from the copy. `copy` fetches the files of layers `[start, end)` of a placement's model. `missing`
    returns the ranges to copy.
    """
    retry_at: dict[tuple[str, int, int], float] = {}
    """When to retry each failed copy, by (model digest, start layer, end layer)."""

    def may_copy(placement: Placement) -> bool:
        return not (this_node.own_card().paused or is_being_deleted(placement.model_id))

    async def wanted(placement: Placement) -> Sequence[tuple[int, int]]:
        return await missing(placement) if may_copy(placement) else ()

    async def cancel_if_unwanted(placement: Placement, start: int, end: int, scope: trio.CancelScope) -> None:
        while may_copy(placement):
            with trio.move_on_after(LOOK_SECONDS):
                await wait_until(lambda: not may_copy(placement), _STOP_POLL_SECONDS)
            is_wanted = any(first < end and start < last for first, last in await wanted(placement))
            # Do not cancel a copy whose layers have all arrived: it may still have to fetch the MTP head.
            if not is_wanted and not has_files(
                this_node.mesh.topology().by_id[this_node.node_id], placement, start, end
            ):
                break
        scope.cancel()

    while True:
        await this_node.until_placed()
        await sleep_to_tick(LOOK_SECONDS)
        for instance in this_node.instances():
            placement = instance.placement
            if instance.state != "ready":
                continue
            for start, end in await wanted(placement):
                layers = placement.model_digest, start, end
                if trio.current_time() < retry_at.get(layers, 0.0) or not may_copy(placement):
                    continue
                what = f"{format_layers([(start, end)])} of {placement.model_id}"
                log.info("copying %s, to take them over if their node is lost", what)
                async with alongside(partial(cancel_if_unwanted, placement, start, end)):
                    try:
                        await copy(placement, start, end)
                    except (MeshinferError, OSError) as error:
                        log.warning("no second copy of %s: %s", what, error)
                        retry_at[layers] = trio.current_time() + RETRY_SECONDS
