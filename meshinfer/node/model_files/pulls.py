"""Tracks the model transfers to this node, including the pulls that clients request.

Any node can display these transfers. Several clients may watch the same pull. It is cancelled when the last client
disconnects, unless it is a background pull. Downloaded data is kept, so the next pull resumes.

A catalogue model can have an MLX and a GGUF form (`models.forms`). If the hub refuses the chosen form, the pull falls
back to the other form, and its model id changes.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace

import trio

from meshinfer.base.errors import MeshinferError, NodeLeaving, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.nurseries import TaskHost
from meshinfer.models.forms import ChosenForm, error_of_both, fallback_note, is_unavailable
from meshinfer.models.progress import RATE_SECONDS, Progress, Stopped, TransferMeter
from meshinfer.topology.card import TransferReport
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import CANCEL_PULL, ModelInfoRequest, PullCancelled

log = logging.getLogger(__name__)

Get = Callable[[ModelId, Callable[[Progress], None]], Awaitable[None]]
"""A function that fetches a model to this node from any source, and reports progress to a callback."""
CALL_SECONDS = 10.0
"""Timeout for cancelling a pull on another node. It covers the five seconds that the pull's process has to stop."""


class Transfer:
    """Tracks the progress and rate of one transfer of a model's files to this node."""

    def __init__(self, model_id: ModelId) -> None:
        self.model_id = model_id
        self._meter, self._noted_at = TransferMeter(), 0.0

    def note(self, progress: Progress) -> None:
        self._noted_at = trio.current_time()
        self._meter.measure(progress, self._noted_at)

    @property
    def is_stopping(self) -> bool:
        """Whether it was cancelled. A stalled download takes seconds to end."""
        return False

    @property
    def progress(self) -> Progress:
        """The transfer's progress. The byte counts are those of the download, even while verifying or indexing."""
        return self._meter.progress

    @property
    def step(self) -> Progress:
        """Progress of the transfer's current step, such as verifying, with byte counts for that step alone."""
        return self._meter.step

    @property
    def share(self) -> float | None:
        """The completed fraction, from 0 to 1, which never decreases. None until a download begins."""
        return self._meter.share

    @property
    def has_begun(self) -> bool:
        """Whether the transfer has started work on the model's files."""
        return bool(self.progress.total_bytes or self.step.total_bytes)

    @property
    def bytes_per_second(self) -> float:
        """The download rate, or 0 if it is not known yet or the download has stalled."""
        rate = self._meter.bytes_per_second
        return rate if rate and trio.current_time() < self._noted_at + RATE_SECONDS else 0.0

    def report(self) -> TransferReport:
        return replace(self._meter.report(self.model_id), bytes_per_second=round(self.bytes_per_second))


class Transfers:
    """Lists the running transfers of model files to this node, so that its card can show their progress."""

    def __init__(self) -> None:
        self._running: list[Transfer] = []

    @contextmanager
    def running[T: Transfer](self, transfer: T) -> Generator[T]:
        """List `transfer` as running while this context is open."""
        self._running.append(transfer)
        try:
            yield transfer
        finally:
            self._running.remove(transfer)

    def has(self, model_id: ModelId) -> bool:
        return any(each.model_id == model_id for each in self._running)

    def is_stopping(self, model_id: ModelId) -> bool:
        return any(each.model_id == model_id and each.is_stopping for each in self._running)

    def reports(self) -> tuple[TransferReport, ...]:
        """The transfers that have received bytes, one per model."""
        found = {each.model_id: each.report() for each in self._running if each.has_begun and not each.is_stopping}
        return tuple(found.values())


class Pull(Transfer):
    """A download of one model, which several clients can follow."""

    def __init__(self, model_id: ModelId, *, spreads: bool) -> None:
        super().__init__(model_id)
        self.spreads = spreads
        """Whether each node receives only the layers that it would run. Otherwise this node gets the whole model."""
        self.error: MeshinferError | None = None
        self.notes: list[str] = []
        """Messages for the user about which format (MLX or GGUF) and quantisation of the model is downloaded."""
        self.fallback_id: ModelId | None = None
        self.afterwards: list[Callable[[ModelId], Awaitable[None]]] = []
        """Callbacks that run once the model is stored, before the pull ends."""
        self.in_background = False
        self.is_optional = False
        """Whether the pull started without a user's request. The failure of such a pull is not shown."""
        self.ended = trio.Event()
        self.followers = 0
        self.scope = trio.CancelScope()

    @property
    def is_stopping(self) -> bool:
        return self.scope.cancel_called

    async def wait(self) -> None:
        """Wait until the model is here. Raises the error of the pull."""
        await self.ended.wait()
        if self.error is not None:
            raise self.error


class Pulls(TaskHost):
    """Starts and tracks this node's pulls. Failed background pulls stay listed, so that users can see the error."""

    def __init__(
        self,
        get: Get,
        transfers: Transfers | None = None,
        spread: Get | None = None,
        companion: Callable[[ModelId], ModelId | None] = lambda _: None,
    ) -> None:
        """`companion` returns the draft model or MTP head to pull along with a model, if any (`models.companions`)."""
        self._companion = companion
        self._get, self._spread = get, spread
        self._transfers = transfers or Transfers()
        self._by_model: dict[ModelId, Pull] = {}

    def all(self) -> tuple[Pull, ...]:
        return tuple(each for each in self._by_model.values() if not each.is_stopping)

    def begin(
        self, model_id: ModelId, *, in_background: bool, spread: bool = False, chosen: ChosenForm | None = None
    ) -> Pull:
        """Start a pull of `model_id`, or return the running one. With `spread`, each node stores only its layers.

        `chosen` says why `model_id` was chosen among the model's formats and quantisations.

        Raises:
            NodeLeaving: this node is shutting down.
            Refused: the model is already being pulled with a different value of `spread`.
            NoRoom: no form of the model fits.
        """
        pull = self._by_model.get(model_id)
        if pull is None or pull.ended.is_set() or pull.scope.cancel_called:
            if self._nursery is None:
                raise NodeLeaving("this node is leaving and pulls no models", do="ask another node")
            if chosen:
                chosen.require_fit()
            pull = self._by_model[model_id] = Pull(model_id, spreads=spread)
            if chosen and chosen.note:
                pull.notes, pull.fallback_id = [chosen.note], chosen.fallback_id
            self._nursery.start_soon(self._run, pull, name=f"pull {model_id}")
        elif pull.spreads != spread:
            how = "over the mesh" if pull.spreads else "to this node"
            raise Refused(f"{model_id} is being pulled {how} now", do="wait, or cancel that first")
        pull.in_background |= in_background
        pull.is_optional = False
        return pull

    @asynccontextmanager
    async def follow(
        self, model_id: ModelId, *, spread: bool = False, chosen: ChosenForm | None = None
    ) -> AsyncGenerator[Pull]:
        """Start or join the pull of `model_id`. A foreground pull is cancelled when its last client leaves."""
        pull = self.begin(model_id, in_background=False, spread=spread, chosen=chosen)
        pull.followers += 1
        try:
            yield pull
        finally:
            pull.followers -= 1
            if not (pull.followers or pull.in_background):
                pull.scope.cancel()

    async def cancel(self, model_id: ModelId) -> bool:
        """Cancel the pull of `model_id`, or clear its recorded failure. Returns False if there is no such pull."""
        pull = self._by_model.get(model_id)
        if pull is None:
            return False
        pull.scope.cancel()
        await pull.ended.wait()
        if self._by_model.get(model_id) is pull:  # a background pull that had already failed is still listed
            del self._by_model[model_id]
        return True

    async def _get_with_companion(self, pull: Pull) -> None:
        companion = self._companion(pull.model_id)

        def bring() -> None:
            nonlocal companion
            if companion and companion not in self._by_model and self._nursery:
                self.begin(companion, in_background=True).is_optional = True
            companion = None

        def note(progress: Progress) -> None:
            pull.note(progress)
            if progress.done_bytes and trio.lowlevel.in_trio_task():
                bring()

        await (self._spread if pull.spreads and self._spread else self._get)(pull.model_id, note)
        bring()

    async def _get_some_form(self, pull: Pull) -> None:
        try:
            await self._get_with_companion(pull)
        except MeshinferError as first:
            other = pull.fallback_id
            if other is None or not is_unavailable(first) or self._by_model.get(pull.model_id) is not pull:
                raise
            if (known := self._by_model.get(other)) and not known.ended.is_set():
                raise
            pull.notes.append(fallback_note(first, other))
            log.warning("%s", pull.notes[-1])
            self._by_model[other], pull.model_id = self._by_model.pop(pull.model_id), other
            try:
                await self._get_with_companion(pull)
            except MeshinferError as second:
                raise error_of_both(first, second) from None

    async def _run(self, pull: Pull) -> None:
        error: MeshinferError | None = Stopped(
            f"the pull of {pull.model_id} was cancelled", do="pull again to continue"
        )
        try:
            with pull.scope, self._transfers.running(pull):
                await self._get_some_form(pull)
                for step in pull.afterwards:
                    await step(pull.model_id)
                error = None
        except MeshinferError as failure:
            error = failure
        except Exception:  # a bug must only end this pull
            log.exception("pulling %s failed", pull.model_id)
            error = MeshinferError("internal error", do="`meshinfer logs` on that laptop shows it")
        finally:
            pull.error = error
            pull.ended.set()
            # A failed background pull stays listed until it is dismissed or retried, so that the user can see the
            # error.
            can_forget = error is None or pull.scope.cancelled_caught or not pull.in_background or pull.is_optional
            if can_forget and self._by_model.get(pull.model_id) is pull:
                del self._by_model[pull.model_id]


class RemotePulls:
    """Sends requests to cancel a pull to other nodes, and serves such requests for this node's pulls."""

    def __init__(self, transport: Transport, call: Call, own: Pulls) -> None:
        self._call, self._own = call, own
        transport.serve(CANCEL_PULL, self._on_request)

    async def cancel(self, model_id: ModelId, node_id: NodeId) -> bool:
        """Cancel the pull of `model_id` on another node. Returns False if that node has no such pull."""
        reply = await self._call(node_id, CANCEL_PULL, encode(ModelInfoRequest(model_id)), CALL_SECONDS)
        return decode(PullCancelled, reply).was_running

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(PullCancelled(await self._own.cancel(decode(ModelInfoRequest, payload).model_id)))
