"""Model cards by model id: from this node's store, or from a peer that holds the model and then cached by digest.

A node that stores only some layers of a model knows its card too. It is asked if no node has all of the model.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from meshinfer.base.errors import MeshinferError, PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.catalogue import not_in_mesh
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import MODEL_INFO, ModelInfo, ModelInfoRequest

REMEMBERED_CARDS = 64
"""Model cards of peers that are cached; one takes about 10 KB."""


class ModelCards:
    """Finds the `ModelInfo` of every model that a live node holds."""

    def __init__(
        self,
        transport: Transport,
        call: Call,
        topology: Callable[[], Topology],
        local: Callable[[ModelId], ModelInfo | None],
        timeout_seconds: float,
        local_part: Callable[[ModelId], ModelInfo | None] = lambda _: None,
    ) -> None:
        self._node_id = transport.node_id
        self._local_part = local_part
        self._call = call
        self._topology = topology
        self._local = local
        self._timeout_seconds = timeout_seconds
        self._remembered: OrderedDict[tuple[ModelId, str], ModelInfo] = OrderedDict()
        """By id and digest: the same weights may be stored under several ids."""
        transport.serve(MODEL_INFO, self._answer)

    def holders(self, model_id: ModelId) -> dict[NodeId, str]:
        """Live nodes that stay in the mesh and hold `model_id`, each with its digest of the model.

        Nodes with all of the model come first, then those with some of its layers.
        """
        staying = [card for card in self._topology().nodes if not card.leaving]
        whole = {card.node_id: held.digest for card in staying for held in card.models if held.model_id == model_id}
        parts = {
            card.node_id: held.digest
            for card in staying
            for held in (*card.parts, *card.rank_parts)
            if held.model_id == model_id
        }
        return whole | {node: digest for node, digest in parts.items() if node not in whole}

    async def get(self, model_id: ModelId) -> ModelInfo:
        """The card and file list of `model_id`.

        Raises:
            UnknownModel: no live node holds it.
            PeerLost: the nodes that hold it do not answer.
        """
        local = self._local(model_id)
        if local is not None:
            return local
        holders = self.holders(model_id)
        if not holders:
            raise not_in_mesh(model_id, (held.model_id for card in self._topology().nodes for held in card.models))
        failure: MeshinferError | None = None
        for node_id, digest in holders.items():
            if (model_id, digest) in self._remembered:
                self._remembered.move_to_end((model_id, digest))
                return self._remembered[model_id, digest]
            if node_id == self._node_id:
                if part := self._local_part(model_id):
                    return part
                continue
            try:
                request = encode(ModelInfoRequest(model_id))
                info = decode(ModelInfo, await self._call(node_id, MODEL_INFO, request, self._timeout_seconds))
            except MeshinferError as error:
                failure = error
                continue
            self._remembered[model_id, info.card.digest] = info
            while len(self._remembered) > REMEMBERED_CARDS:
                self._remembered.popitem(last=False)
            return info
        raise PeerLost(f"no node that holds {model_id} answers: {failure}", do="try again in a moment")

    async def _answer(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        model_id = decode(ModelInfoRequest, payload).model_id
        local = self._local(model_id) or self._local_part(model_id)
        if local is None:
            raise UnknownModel(f"this node does not hold {model_id[:128]!r}")
        return encode(local)
