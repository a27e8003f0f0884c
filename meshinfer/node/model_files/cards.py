"""Looks up model cards by model id, in this node's store or on a peer. Peers' cards are cached by digest.

A node that stores only some of a model's layers also has its card, and is queried if no node has the whole model. If
nodes have different versions of a model, the newest version's card is returned (`models.versions`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from meshinfer.base.errors import MeshinferError, PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.catalogue import not_in_mesh
from meshinfer.models.formats.extras import LLAMA, VLM
from meshinfer.models.manifest import files_digest
from meshinfer.models.versions import are_namesakes, version_of, versions_in
from meshinfer.topology.card import ModelVersion
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import MODEL_INFO, ModelInfo, ModelInfoRequest

REMEMBERED_CARDS = 1024
"""Maximum number of cached model cards from peers, about 10 KB each.

The limit is high because listing the models reads every model's card.
"""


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
        """LRU cache of peers' model cards, keyed by model id and digest (of the model or its files).

        The digest alone would not do as a key, because the same weights may have several ids.
        """
        transport.serve(MODEL_INFO, self._on_request)

    def holders(self, model_id: ModelId) -> dict[NodeId, str]:
        """Map each live node that stores `model_id`, and is not leaving, to the digest of its copy.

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
        holders = whole | {node: digest for node, digest in parts.items() if node not in whole}
        versions = self._versions(model_id)
        newest = next(iter(versions.values()), None)
        for card in staying:
            if newest is None or (own := versions.get(card.node_id)) is None or card.node_id not in holders:
                continue
            # Skip a node that has the newest weights but other outdated files, such as an old chat template.
            if own.digest == newest.digest and own.files != newest.files:
                del holders[card.node_id]
                continue
            # Use the node's newest version; it may also have an older one.
            for held in (*card.models, *card.parts, *card.rank_parts):
                if held.model_id == model_id and held.digest.startswith(own.digest):
                    holders[card.node_id] = held.digest
        return holders

    def mesh_extras(self) -> tuple[str, ...]:
        """Return the optional extras, of `LLAMA` and `VLM`, that are installed on at least one live node."""
        return tuple(extra for extra in (LLAMA, VLM) if any(extra in card.extras for card in self._topology().nodes))

    def is_replaced(self, placement: Placement) -> bool:
        """Whether a later pull has replaced the weights that this placement uses."""
        newest = next(iter(self._versions(placement.model_id).values()), None)
        if newest is None or placement.model_digest.startswith(newest.digest):
            return False
        try:
            # Check the local store too, because its copy may be too new to have been announced.
            local = self._local(placement.model_id)
        except MeshinferError, OSError:  # a damaged copy is reported when it is used
            local = None
        return not (local and local.card.digest == placement.model_digest and local.pulled_at_ms >= newest.pulled_at_ms)

    def _versions(self, model_id: ModelId) -> dict[NodeId, ModelVersion]:
        return versions_in((card for card in self._topology().nodes if not card.leaving), model_id)

    async def get(self, model_id: ModelId) -> ModelInfo:
        """The card and file list of the newest version of `model_id`.

        Raises:
            UnknownModel: no live node holds it.
            PeerLost: the nodes that hold it do not reply.
        """
        local, versions = self._local(model_id), self._versions(model_id)
        newest = next(iter(versions.values()), None)
        # Ignore the local copy if it is a different model with the same name. It is about to be renamed.
        if local and newest and are_namesakes(version_of(local), newest):
            local = None
        if local and (
            not newest or local.pulled_at_ms >= newest.pulled_at_ms or files_digest(local.files) == newest.files
        ):
            return local
        holders = self.holders(model_id)
        if newest and (holders or local):
            holders = {node: each.files for node, each in versions.items() if each.files == newest.files}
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
            self._remembered[model_id, files_digest(info.files) if newest else info.card.digest] = info
            while len(self._remembered) > REMEMBERED_CARDS:
                self._remembered.popitem(last=False)
            return info
        raise PeerLost(f"no node that holds {model_id} responds: {failure}", do="try again in a moment")

    def forget(self, model_id: ModelId) -> None:
        """Drop the model's cached cards, so that `get` asks a holder again."""
        self._remembered = OrderedDict((key, info) for key, info in self._remembered.items() if key[0] != model_id)

    async def _on_request(self, _peer: NodeId, payload: bytes) -> bytes:
        model_id = decode(ModelInfoRequest, payload).model_id
        stored = list(filter(None, (self._local(model_id), self._local_part(model_id))))
        local = max(stored, key=lambda info: info.pulled_at_ms, default=None)
        if local is None:
            raise UnknownModel(f"this node does not hold {model_id[:128]!r}")
        return encode(local)
