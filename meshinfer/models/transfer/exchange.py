"""Exchanges pieces of model files with other nodes: fetches those that this node needs, and serves those that it has.

    1. each node whose card lists the model (a *holder*) offers a direct channel and lists its pieces
    2. the index of pieces is read from one of them, as a control message
    3. the missing pieces are downloaded from all holders at once, verified and stored (`download`)
    4. if the holders are slow, the hub sends pieces too (`hub_sender`)

If no holder can be dialled by any route, the pieces come in control messages, which is slow.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import CorruptModel, DeadlineExceeded, MeshinferError, PeerLost, Refused, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import format_bytes
from meshinfer.models.disk import disk_errors, require_free
from meshinfer.models.formats.filenames import PIECES
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.pieces import (
    MAX_INDEX_BYTES,
    UNUSED,
    Piece,
    PieceIndex,
    bits_of,
    bytes_in,
    checksum_of,
    needed_by_head,
    numbers_in,
    piece_buffer,
    pieces_in,
)
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import StoredPieces, read_piece
from meshinfer.models.transfer.chunks import FileRange, ReadChunk, ShortChunk, read_ranges
from meshinfer.models.transfer.download import DownloadOutcome, Holder, PieceFiles, PieceTransfers
from meshinfer.transport.addresses import port_of
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import (
    MODEL_PIECES,
    ChannelOffer,
    ModelChunkRequest,
    ModelInfo,
    PiecesOffer,
    PiecesRequest,
    ShareRequest,
)

log = logging.getLogger(__name__)

MAX_HOLDERS = 8
"""Maximum number of nodes to download from at once. A few saturate any network."""
CALL_SECONDS = 5.0
INDEX_WAIT_SECONDS = 60.0
"""How long to wait for a peer that is still building the model's piece index, which runs at 0.5 GB/s.

After that, the whole model is copied instead of single pieces.
"""
MAX_HOSTS = 32
SMALL_NETWORK_SHARE = 0.25
"""Share of network time for background copies, and for transfers during inference.

An unthrottled transfer made the median time between tokens 14 % longer on a small machine; with this share it was
unchanged.
"""
SPARE_FACTOR = 4
"""A background copy is made only if the free disk space is at least this many times its size."""
TRIES = 4
"""Consecutive attempts without progress before a fetch fails.

The pauses between attempts total at least 3.5 s, enough for Wi-Fi roaming between access points.
"""
LOOK_SECONDS = 0.25
SLOW_LOOK_SECONDS = 1.0
"""The polling interval of a throttled download. Each poll costs the agent 3 ms, and delays a runner on the same core by as much."""


class NotShared(MeshinferError):
    """No holder of the model can send parts of it."""

    code = Refused.code


class PieceExchange:
    """Fetches pieces of model files from other nodes, and serves the pieces that this node stores.

    Args:
        store: this node's complete models.
        parts: this node's parts of models.
        server: opens and accepts the channels.
        transport: receives other nodes' requests, and provides this node's addresses.
        call: calls another node.
        best_host: the address at which a node is reached at present, if it is known.
        in_use: returns the digests of the models that run on this node. Their parts are never evicted.
        gives_way: whether to throttle a transfer of this model from these nodes at present.
        called: returns the display name of a node.
        with_route: adds a route to a node's channel offer, so that it can be dialled through a firewall.
        spare_share: returns the share of network time that a background copy of this model may currently use.
    """

    def __init__(
        self,
        store: ModelStore,
        parts: PartStore,
        server: PieceTransfers,
        transport: Transport,
        call: Call,
        best_host: Callable[[NodeId], str | None],
        in_use: Callable[[], Collection[str]],
        gives_way: Callable[[ModelId, Collection[NodeId]], bool] = lambda _model_id, _senders: False,
        called: Callable[[NodeId], str] = str,
        with_route: Callable[[NodeId, ChannelOffer], ChannelOffer] = lambda _node, offer: offer,
        spare_share: Callable[[ModelId], float] = lambda _model_id: SMALL_NETWORK_SHARE,
    ) -> None:
        self.parts = parts
        self._store, self._server, self._transport = store, server, transport
        self._call, self._best_host, self._in_use, self._gives_way = call, best_host, in_use, gives_way
        self._called, self._with_route, self._spare_share = called, with_route, spare_share
        self.staged: dict[tuple[ModelId, str], StoredPieces] = {}
        """Models with weight files that are temporarily staged here for `pull --spread`, by (id, digest)."""
        transport.serve(MODEL_PIECES, self._on_request)

    def forget(self, part: ModelPart) -> None:
        """Delete a partial copy of a model that has since been stored completely, unless a seat uses it. Blocks."""
        if not self.is_in_use(part.info.card.digest):
            try:
                self.parts.remove(part.info.card.model_id)
            except OSError as error:
                log.warning("%s cannot be deleted now: %s", part.root, error)

    def is_in_use(self, digest: str) -> bool:
        """Whether this node has a seat of the model."""
        return digest in self._in_use()

    # --- serving --------------------------------------------------------------------------------

    def stored(self, model_id: ModelId, digest: str) -> StoredPieces | None:
        """The pieces that this node stores of a model version, in a complete or partial copy; None if none. Blocks."""
        if staged := self.staged.get((model_id, digest)):
            return staged
        whole = self._store.with_index(model_id)
        return whole if whole and whole.info.card.digest == digest else self.parts.find(model_id, digest)

    def read_chunk(self, request: ModelChunkRequest) -> bytes:
        """Read a byte range of a partly stored file, or of the piece index. Does blocking I/O.

        Raises:
            UnknownModel: this node does not store the range.
        """
        stored = self.stored(request.model_id, request.digest)
        end = request.offset + request.length
        if stored is None:
            raise _not_stored(request)
        if request.name == PIECES:
            return encode(stored.index)[request.offset : end]
        held, data, buffer = stored.held, bytearray(), piece_buffer()
        for piece in stored.index.pieces:
            if piece.file == request.name and piece.offset < end and request.offset < piece.offset + piece.length:
                if piece.number not in held or (piece.divided and not request.is_grouped):
                    raise UnknownModel(f"this node has not all of {request.name} of {request.model_id}")
                read_piece(stored, piece, buffer)
                data += buffer[max(0, request.offset - piece.offset) : min(piece.length, end - piece.offset)]
        return bytes(data)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        request = decode(PiecesRequest, payload)
        return encode(await trio.to_thread.run_sync(self._offer, peer, request))

    def _offer(self, peer: NodeId, request: PiecesRequest) -> PiecesOffer:
        stored = self.stored(request.model_id, request.digest)
        if stored is None:
            info = self._store.info(request.model_id)
            if info is not None and info.card.digest == request.digest:
                return PiecesOffer(None)
            raise _not_stored(request)
        addresses = self._transport.addresses()
        offer = self._server.offer_files(
            request.certificate_der, hosts_of(addresses), PieceFiles.of(stored), request.is_spare
        )
        offer = replace(offer, shared_port=port_of(addresses))
        log.info("%s may fetch pieces of %s from this node", peer, request.model_id)
        index = encode(stored.index)
        held = bits_of(stored.held, len(stored.index.pieces))
        manifest = self._store.manifest(request.model_id)
        source = manifest.hub_source if manifest and manifest.info.card.digest == request.digest else ""
        return PiecesOffer(offer, len(index), checksum_of(index), held, source)

    # --- fetching -------------------------------------------------------------------------------

    async def fetch(
        self,
        info: ModelInfo,
        choose: Callable[[PieceIndex], Sequence[Piece]],
        holders: Callable[[], Collection[NodeId]],
        read_chunk: ReadChunk,
        progress: Callable[[int, int], None],
        *,
        is_spare: bool = False,
        for_rank: bool = False,
    ) -> ModelPart:
        """Fetch the chosen pieces that are missing here.

        Args:
            info: the model's description.
            choose: returns the pieces that are needed, in the order in which they are wanted.
            holders: returns the live nodes that have the model or a part of it.
            read_chunk: reads a range of a file in a control message.
            progress: called with (bytes done, bytes in total).
            is_spare: nothing waits for the pieces. They are fetched slowly, and only if the disk has plenty of space.
            for_rank: the pieces are for a rank of a tensor group.

        Raises:
            NotShared: no holder can send pieces.
            CorruptModel: a piece arrived damaged from every node that has it.
            PeerLost: no holder replies any more. What has arrived is kept.
            NoRoom: the disk is full.
        """
        known = await trio.to_thread.run_sync(self.parts.find, info.card.model_id, info.card.digest)
        if known and known.info.files == info.files and not (await trio.to_thread.run_sync(_missing, known, choose))[1]:
            await trio.to_thread.run_sync(known.list_ranges)
            return known
        offers = await self._offers(info, holders, is_spare)
        part = await self._begin(info, offers, read_chunk, for_rank)
        checksum = await trio.to_thread.run_sync(_checksum, part)
        chosen, missing = await trio.to_thread.run_sync(_missing, part, choose)
        total, tries = bytes_in(chosen), 0
        if is_spare:
            require_free(
                part.root, SPARE_FACTOR * bytes_in(missing), f"a second copy of layers of {info.card.model_id}"
            )
        else:
            await trio.to_thread.run_sync(self._evict_to_fit, part, missing, "fetching")
        while missing:
            left = bytes_in(missing)
            report = partial(_report, progress, total - left, total)
            offers = [offer for offer in offers if offer.index_checksum == checksum]
            await self._fetch_pieces(part, missing, offers, read_chunk, report, is_spare=is_spare)
            missing = [piece for piece in missing if piece.number not in part.held]
            tries = tries + 1 if bytes_in(missing) == left else 0
            if tries == TRIES:
                raise PeerLost(
                    f"{format_bytes(left)} of {info.card.model_id} are missing or damaged here, and no node sends them",
                    do=f"start a node that has them, or run `meshinfer models pull {info.card.model_id} --spread`",
                )
            if missing:
                await trio.sleep(Backoff(1.0).seconds(tries - 1) if tries else 0)
                offers = await self._offers(info, holders, is_spare)
            else:  # report completion, because a concurrent fetch may have supplied some of the pieces
                progress(total, total)
        await _finish(part)
        return part

    async def take_staged(
        self, request: ShareRequest, source: NodeId, read_chunk: ReadChunk, progress: Callable[[int, int], None]
    ) -> tuple[str, ...]:
        """Fetch the pieces of this node's share from the files that `source` has currently staged.

        Returns the names of the files from which pieces are still missing. Raises the same errors as `fetch`.
        """
        offers = await self._offers(request.info, lambda: [source])
        part = await self._begin(request.info, offers, read_chunk, request.ranks > 1)
        held = await trio.to_thread.run_sync(lambda: numbers_in(offers[0].held, len(part.index.pieces)))
        needed, missing = await trio.to_thread.run_sync(self._prepare_share, request, part, held, "fetching")
        if missing:
            total = bytes_in(needed)
            done = total - sum(piece.length for piece in needed if piece.number not in part.held)
            report = partial(_report, progress, done, total)
            await self._fetch_pieces(part, missing, offers, read_chunk, report)
        await _finish(part)
        # Fail if any piece is still missing, because success would make `source` delete its staged files.
        if any(piece.number not in part.held for piece in missing):
            raise PeerLost(f"the transfer from {self._called(source)} was interrupted", do="pull again to continue")
        return _incomplete_files(part, needed)

    def keep_own(self, stored: StoredPieces, request: ShareRequest) -> tuple[str, ...]:
        """Copy this node's assigned layers from `stored` to a part. Blocks. Returns the files still incomplete.

        Raises:
            NoRoom: the disk is full. CorruptModel: a file is damaged.
        """
        info, buffer = stored.info, piece_buffer()
        part = self.parts.begin(info, stored.index, for_rank=request.ranks > 1)
        needed, missing = self._prepare_share(request, part, stored.held, "keeping")
        with disk_errors(part.root):
            for piece in missing:
                read_piece(stored, piece, buffer)
                if not part.write(piece, [buffer[: piece.length]]):
                    raise damaged(info, piece, "this node")
        part.list_ranges()
        part.sync()
        return _incomplete_files(part, needed)

    async def _fetch_pieces(
        self,
        part: ModelPart,
        pieces: Sequence[Piece],
        offers: Sequence[Holder],
        read_chunk: ReadChunk,
        report: Callable[[int], None],
        *,
        is_spare: bool = False,
    ) -> None:
        """Fetch pieces over direct channels, or in control messages if there are none."""
        senders = [holder.node_id for holder in offers]

        def network_share() -> float:
            if is_spare:
                return self._spare_share(part.info.card.model_id)
            return SMALL_NETWORK_SHARE if self._gives_way(part.info.card.model_id, senders) else 1.0

        outcome = await fetch_from_all(self._server, offers, part, pieces, report, network_share, is_spare)
        if outcome.has_dialled:
            refuse_damage(outcome, part, offers, self._called)
        else:
            log.warning(
                "no node accepts a direct channel for the files of %s: fetching slowly", part.info.card.model_id
            )
            await fetch_in_calls(part.info, part, pieces, read_chunk, report)

    def _prepare_share(
        self, request: ShareRequest, part: ModelPart, available: Collection[int], verb: str
    ) -> tuple[Sequence[Piece], list[Piece]]:
        """Mark this node's assigned pieces as pulled by the user, and free disk space for them. Does blocking I/O.

        Returns all assigned pieces, and the pieces to fetch: those that are missing here and `available` from the
        source.
        """
        needed = pieces_of_share(request, part.index)
        part.claim(needed)
        missing = part.missing([piece for piece in needed if piece.number in available], ProgressObserver())
        self._evict_to_fit(part, missing, verb)
        return needed, missing

    def _evict_to_fit(self, part: ModelPart, missing: Sequence[Piece], verb: str) -> None:
        card = part.info.card
        self.parts.evict_to_fit(
            part.disk_bytes(missing), f"{verb} layers of {card.model_id}", {*self._in_use(), card.digest}
        )

    async def _offers(
        self, info: ModelInfo, holders: Callable[[], Collection[NodeId]], is_spare: bool = False
    ) -> list[Holder]:
        """Collect channel offers from the nodes that store the model, retrying if they are unresponsive or indexing.

        Raises:
            NotShared: no node can send pieces.
            PeerLost: no node replies.
        """
        deadline = trio.current_time() + INDEX_WAIT_SECONDS
        silent = 0
        while True:
            nodes = [node for node in holders() if node != self._transport.node_id]
            found, failures = await self._ask(info, nodes, is_spare)
            if found:
                return found
            is_silent = any(isinstance(failure, PeerLost | DeadlineExceeded) for failure in failures)
            # Keep retrying if the list of holders has become empty: an unresponsive node soon drops out of it, but may
            # return.
            silent = silent + 1 if is_silent or (silent and not nodes) else 0
            if silent == TRIES:
                raise PeerLost(
                    f"the nodes that have {info.card.model_id} have stopped responding",
                    do="start one of them, and try again: what has arrived is kept",
                )
            if not silent and (failures or trio.current_time() > deadline or not nodes):
                why = failures[0].what if failures else "none has indexed it"
                raise NotShared(
                    f"no node sends parts of {info.card.model_id} ({why})",
                    do="pull it without --spread",
                )
            await trio.sleep(Backoff(0.25).seconds(silent))

    async def _ask(
        self, info: ModelInfo, nodes: Sequence[NodeId], is_spare: bool
    ) -> tuple[list[Holder], list[MeshinferError]]:
        """The offers of these nodes, and the errors of those that refuse or do not reply."""
        request = encode(PiecesRequest(info.card.model_id, info.card.digest, self._server.certificate_der, is_spare))
        found: list[Holder] = []
        failures: list[MeshinferError] = []

        async def ask(node: NodeId) -> None:
            try:
                reply = decode(PiecesOffer, await self._call(node, MODEL_PIECES, request, CALL_SECONDS))
            except MeshinferError as error:
                failures.append(error)
                return
            if reply.offer is not None:
                offer = self._with_route(node, with_host_first(reply.offer, self._best_host(node)))
                found.append(Holder(node, offer, reply.index_bytes, reply.index_checksum, reply.held, reply.hub_source))

        async with trio.open_nursery() as nursery:
            for node in nodes[:MAX_HOLDERS]:
                nursery.start_soon(ask, node)
        return sorted(found, key=lambda holder: holder.node_id), failures

    async def _begin(
        self, info: ModelInfo, offers: Sequence[Holder], read_chunk: ReadChunk, for_rank: bool
    ) -> ModelPart:
        """Open or create this node's partial copy of the model.

        If the copy is new, or its piece index matches no peer's, the index that most peers have is fetched first.
        """
        part = await trio.to_thread.run_sync(self.parts.find, info.card.model_id, info.card.digest)
        checksums = Counter((offer.index_checksum, offer.index_bytes) for offer in offers)
        known = {checksum for checksum, _ in checksums}
        if part is not None and await trio.to_thread.run_sync(_checksum, part) in known:
            return await trio.to_thread.run_sync(partial(self.parts.begin, info, part.index, for_rank=for_rank))
        (checksum, size), _ = checksums.most_common(1)[0]
        data = bytearray()

        async def collect(chunk: bytes) -> None:
            data.extend(chunk)

        # A short chunk means that the peer has a different index. The checksum comparison below reports that.
        with suppress(ShortChunk):
            await read_ranges(info, [FileRange(PIECES, 0, size)], read_chunk, collect)
        if checksum_of(data) != checksum:
            raise NotShared(f"the index of {info.card.model_id} arrived damaged")

        def begin() -> ModelPart:
            return self.parts.begin(info, decode(PieceIndex, data, MAX_INDEX_BYTES), for_rank=for_rank)

        return await trio.to_thread.run_sync(begin)


def hosts_of(addresses: Iterable[str]) -> tuple[str, ...]:
    """The hosts for an offer, from a node's `host:port` addresses."""
    return tuple(dict.fromkeys(address.rpartition(":")[0].strip("[]") for address in addresses))[:MAX_HOSTS]


def with_host_first(offer: ChannelOffer, host: str | None) -> ChannelOffer:
    """Return the offer with `host`, at which its node is known to be reachable, moved to the front."""
    return replace(offer, hosts=tuple(dict.fromkeys((host, *offer.hosts)))[:MAX_HOSTS]) if host else offer


# The largest models have 100,000 pieces. Iterating over them takes a tenth of a second, so these functions run in threads.


def pieces_of_share(share: ShareRequest, index: PieceIndex) -> tuple[Piece, ...]:
    unused = [piece for piece in index.pieces if piece.use == UNUSED] if share.keeps_unused else []
    card = share.info.card
    has_head = card.any_head and share.end == card.layer_count and not share.rank
    head = needed_by_head(index, card.any_head) if has_head else ()
    encoder = pieces_in(index, card.vision.spans) if card.vision and not (share.start or share.rank) else ()
    needed = (
        *index.needed_by(share.start, share.end, card.layer_count, share.rank, share.ranks),
        *head,
        *encoder,
        *unused,
    )
    return tuple({piece.number: piece for piece in needed}.values())


def _missing(part: ModelPart, choose: Callable[[PieceIndex], Sequence[Piece]]) -> tuple[Sequence[Piece], list[Piece]]:
    """The chosen pieces, and the missing ones among them."""
    chosen = choose(part.index)
    return chosen, part.missing(chosen, ProgressObserver())


def _checksum(part: ModelPart) -> bytes:
    return checksum_of(encode(part.index))


def _report(progress: Callable[[int, int], None], before: int, total: int, arrived: int) -> None:
    progress(min(before + arrived, total), total)  # capped, because a damaged piece is fetched and counted twice


def _incomplete_files(part: ModelPart, needed: Iterable[Piece]) -> tuple[str, ...]:
    """The names of the files that contain `needed` pieces which the part still lacks."""
    held = part.held
    return tuple(dict.fromkeys(piece.file for piece in needed if piece.number not in held))


def _not_stored(request: ModelChunkRequest | PiecesRequest) -> UnknownModel:
    return UnknownModel(f"this node has nothing of {request.model_id} with digest {request.digest[:16]}…")


async def _finish(part: ModelPart) -> None:
    """Let the engine read the fetched pieces, and sync them in the background.

    Syncing gigabytes takes seconds, and nothing waits for it: after a crash the pieces are found by their checksums.
    """
    await trio.to_thread.run_sync(part.list_ranges)
    threading.Thread(target=_sync, args=(part,), name="sync layers", daemon=True).start()


def _sync(part: ModelPart) -> None:
    try:
        part.sync()
    except FileNotFoundError:  # the part was deleted meanwhile
        pass
    except OSError as error:  # A failed sync is not fatal, because the pieces are verified again after the next start.
        log.warning("the layers in %s could not be synced to disk: %s", part.root, error)


async def fetch_from_all(
    server: PieceTransfers,
    holders: Sequence[Holder],
    part: ModelPart,
    pieces: Sequence[Piece],
    report: Callable[[int], None],
    network_share: Callable[[], float],
    is_spare: bool,
) -> DownloadOutcome:
    """Fetch pieces from all these nodes at once, as far as they have them.

    `report` is called at least once a second with the number of bytes that have arrived. At the same interval, the list
    of ranges that the engine may read is updated, and `network_share` is polled for the fraction of the time that may
    be spent receiving.

    Raises:
        NoRoom, BadInput: the pieces cannot be stored.
    """
    download = server.download(holders, part, pieces, network_share(), is_spare)
    download.start()
    try:
        is_over = False
        while not is_over:
            seconds = LOOK_SECONDS if download.network_share == 1 else SLOW_LOOK_SECONDS
            is_over = await trio.to_thread.run_sync(
                download.wait, seconds, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
            report(download.received_bytes)
            download.network_share = network_share()
            await trio.to_thread.run_sync(part.list_ranges)
    finally:
        download.stop()
    return download.outcome()


async def fetch_in_calls(
    info: ModelInfo, part: ModelPart, pieces: Sequence[Piece], read_chunk: ReadChunk, report: Callable[[int], None]
) -> None:
    """Fetch pieces in control messages."""
    waiting, data, arrived = deque(pieces), bytearray(), 0
    # Hash and write up to four pieces while more arrive. The limit bounds memory, as each takes up to 8 MiB.
    writers = trio.Semaphore(4)
    failures: list[MeshinferError | OSError] = []

    async def write(piece: Piece, content: bytearray) -> None:
        try:
            with disk_errors(part.root):
                if not await trio.to_thread.run_sync(part.write, piece, [memoryview(content)]):
                    failures.append(damaged(info, piece, "the node that sends it"))
                # Publish each new range at once, because a loading runner that sees none is considered stalled.
                await trio.to_thread.run_sync(part.list_ranges)
        except MeshinferError as error:
            failures.append(error)
        writers.release()
        if failures:
            nursery.cancel_scope.cancel()

    async def collect(chunk: bytes) -> None:
        nonlocal data, arrived
        data += chunk
        arrived += len(chunk)
        report(arrived)
        if len(data) == waiting[0].length:
            await writers.acquire()
            nursery.start_soon(write, waiting.popleft(), data)
            data = bytearray()

    ranges = (FileRange(each.file, each.offset, each.offset + each.length, each.divided is not None) for each in pieces)
    async with trio.open_nursery() as nursery:
        try:
            await read_ranges(info, ranges, read_chunk, collect)
        except ShortChunk as error:
            piece = next(each for each in waiting if each.file == error.file_name)
            failures.append(damaged(info, piece, "the node that sends it"))
        except (MeshinferError, OSError) as error:
            # Save the error and raise it after the nursery, so that it is not wrapped in an exception group.
            failures.append(error)
    if failures:
        raise failures[0]


def refuse_damage(
    outcome: DownloadOutcome, part: ModelPart, offers: Sequence[Holder], called: Callable[[NodeId], str]
) -> None:
    """Raise CorruptModel if a piece has arrived damaged from every node that stores it."""
    for number, senders in outcome.damaged.items():
        if all(holder.node_id in senders for holder in offers if number in numbers_in(holder.held, number + 1)):
            raise damaged(part.info, part.index.pieces[number], ", ".join(map(called, senders)))


def damaged(info: ModelInfo, piece: Piece, where: str) -> CorruptModel:
    return CorruptModel(
        f"{piece.file} of {info.card.model_id} is damaged on {where}",
        expected="the bytes that were verified when it was stored",
        do=f"`meshinfer models rm {info.card.model_id}` there, then pull it again",
    )
