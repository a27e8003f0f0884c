"""Describes models of the hub that no node has, so that they can be planned before they are pulled.

This node asks the hub itself. If that fails, it asks other nodes: perhaps only one of them has internet access.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from meshinfer.base.errors import (
    BadInput,
    CorruptModel,
    DeadlineExceeded,
    MeshinferError,
    MissingExtra,
    PeerLost,
    UnknownModel,
)
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.models.catalogue import form_with_id
from meshinfer.models.progress import ProgressObserver, remembered_rate
from meshinfer.models.transfer.whole_files import cancellable
from meshinfer.planning.files.downloads import HubDownload
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import HUB_MODEL, HubModel, ModelInfoRequest

REMEMBERED_MODELS = 64
FRESH_SECONDS = 60.0
"""How long a Hugging Face model's description is cached before the hub is checked for a newer revision."""
HEAD_START_SECONDS = 5.0
"""Delay before also asking the next node to look a model up on Hugging Face. A reply usually takes 3 to 10 s."""
NODES_ASKED = 8
ANSWER_SECONDS = 50.0
"""Timeout for another node to describe a hub model.

It is below the 60 s that the command line waits for its response.
"""
DESCRIPTIONS_AT_ONCE = 2
"""Maximum number of models described concurrently. Each description runs an engine process, which takes 300 MB."""

DescribeOnHub = Callable[[ModelId, ProgressObserver, HubModel | None], HubModel]
"""Describes a model on Hugging Face without downloading its weights (`hub_headers.describe_on_hub`, or a fake)."""


@dataclass(frozen=True, slots=True)
class FoundOnHub:
    """The description of a hub model, with the node that could reach the hub to get it."""

    model: HubModel
    node_id: NodeId
    asked_at: float


class HubModels:
    """Looks up and caches the descriptions of hub models.

    Args:
        transport, call, topology: this node's transport, remote call function and view of the mesh.
        store: the model store's directory, where the last measured download rate is saved.
        describe: queries the hub. It blocks, so it is run in a thread.
    """

    def __init__(
        self,
        transport: Transport,
        call: Call,
        topology: Callable[[], Topology],
        store: Path,
        describe: DescribeOnHub,
    ) -> None:
        self._node_id, self._call, self._topology = transport.node_id, call, topology
        self._store, self._describe = store, describe
        self._found: OrderedDict[ModelId, FoundOnHub] = OrderedDict()
        self._estimates: dict[ModelId, FoundOnHub] = {}
        self._asking = Locks[ModelId]()
        self._descriptions = trio.CapacityLimiter(DESCRIPTIONS_AT_ONCE)
        transport.serve(HUB_MODEL, self._on_request)

    async def get(self, model_id: ModelId, *, fresh_seconds: float | None = None) -> FoundOnHub:
        """Describe a hub model's newest revision. The result is cached for `fresh_seconds` (default FRESH_SECONDS).

        Raises:
            UnknownModel, BadInput, CorruptModel: as a pull would.
            MeshinferError: neither this node nor another one reaches the hub.
        """
        return await self._get(model_id, self._other_nodes(), fresh_seconds)

    async def get_or_estimate(self, model_id: ModelId) -> FoundOnHub:
        """Like `get`, but fall back to the model card in the built-in catalogue if no node reaches the hub."""
        # Reuse a recent catalogue card: one plan calls this many times, and each failed hub lookup can take seconds.
        if (known := self._estimates.get(model_id)) and trio.current_time() < known.asked_at + FRESH_SECONDS:
            return known
        try:
            return await self.get(model_id)
        except MeshinferError as error:
            is_cut_off = isinstance(error, PeerLost | DeadlineExceeded) or error.reason == "proxy"
            if not is_cut_off or (form := form_with_id(model_id)) is None:
                raise
        card = await trio.to_thread.run_sync(lambda: form.card)
        model = HubModel(card, HubDownload(model_id, "unknown", form.size_bytes, is_offline=True))
        self._estimates[model_id] = FoundOnHub(model, self._node_id, trio.current_time())
        return self._estimates[model_id]

    async def _get(self, model_id: ModelId, others: list[NodeId], fresh_seconds: float | None = None) -> FoundOnHub:
        async with self._asking.hold(model_id):
            known, seconds = self._found.get(model_id), FRESH_SECONDS if fresh_seconds is None else fresh_seconds
            if known and trio.current_time() < known.asked_at + seconds:
                return known
            found = await self._first_reply(model_id, [self._node_id, *others])
            self._found[model_id] = found
            while len(self._found) > REMEMBERED_MODELS:
                self._found.popitem(last=False)
            return found

    def _other_nodes(self) -> list[NodeId]:
        """List the other nodes to query.

        Nodes with models come first, because they may have pulled them from the hub.
        """
        others = [card for card in self._topology().nodes if card.node_id != self._node_id and not card.takes_nothing]
        others.sort(key=lambda card: (not card.models, card.node_id))
        return [card.node_id for card in others[: NODES_ASKED - 1]]

    async def _first_reply(self, model_id: ModelId, nodes: list[NodeId]) -> FoundOnHub:
        """Send hedged requests: ask the next node when the previous one has failed or is slow."""
        replies: list[FoundOnHub | MeshinferError] = []
        failures: list[MeshinferError] = []

        async def ask(node: NodeId, failed: trio.Event) -> None:
            try:
                replies.append(FoundOnHub(await self._ask(node, model_id), node, trio.current_time()))
            except MeshinferError as error:
                # Try the next node: it may reach the hub, or have the missing optional dependency.
                if isinstance(error, MissingExtra) or not isinstance(error, UnknownModel | BadInput | CorruptModel):
                    failures.append(error)
                    failed.set()
                    return
                replies.append(error)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for node in nodes:
                failed = trio.Event()
                nursery.start_soon(ask, node, failed)
                with trio.move_on_after(HEAD_START_SECONDS):
                    await failed.wait()
        reply = replies[0] if replies else failures[0]
        if isinstance(reply, MeshinferError):
            raise reply
        return reply

    async def _ask(self, node: NodeId, model_id: ModelId) -> HubModel:
        if node != self._node_id:
            request = encode(ModelInfoRequest(model_id))
            return decode(HubModel, await self._call(node, HUB_MODEL, request, ANSWER_SECONDS))
        known = self._found.get(model_id)

        def describe() -> HubModel:
            model = self._describe(model_id, cancellable(ProgressObserver()), known.model if known else None)
            rate = remembered_rate(self._store)
            return replace(model, download=replace(model.download, bytes_per_second=rate))

        return await trio.to_thread.run_sync(describe, abandon_on_cancel=True, limiter=self._descriptions)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        # Do not forward the request: the caller asks the other nodes itself.
        return encode((await self._get(decode(ModelInfoRequest, payload).model_id, [])).model)
