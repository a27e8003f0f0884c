"""Which node asks the hub about a model that no node has."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import pytest
import trio

from meshinfer.base.errors import PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.models.progress import MeasuredDownload, ProgressObserver, remember_rate
from meshinfer.node.model_files.hub_models import HubModels
from meshinfer.planning.files.downloads import HubDownload
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Handler, Transport
from meshinfer.wire.messages import HubModel

MODEL = ModelId("owner/model")
FOUND = HubModel(model_card(model_id=MODEL), HubDownload("https://hub/owner/model", "c0ffee", 1000))


class Network:
    """Some nodes, and what the hub answers each of them."""

    def __init__(self, store: Path, **answers: HubModel | Exception) -> None:
        self.asked: list[str] = []
        self._handlers: dict[NodeId, Handler] = {}
        topology = Topology.of([node_card(name) for name in answers], [])
        self.nodes = {
            name: HubModels(self._transport(NodeId(name)), self._call, lambda: topology, store / name, self._ask(name))
            for name in answers
        }
        self._answers = answers

    def _transport(self, node_id: NodeId) -> Transport:
        class FakeTransport:
            def serve(_, method: str, handler: Handler) -> None:  # noqa: N805
                self._handlers[node_id] = handler

        transport: Any = FakeTransport()
        transport.node_id = node_id
        return cast("Transport", transport)

    async def _call(self, node: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
        del method, timeout_seconds
        return await self._handlers[node](NodeId("caller"), payload)

    def _ask(self, name: str) -> Callable[[ModelId, ProgressObserver, HubModel | None], HubModel]:
        def ask(model_id: ModelId, watch: ProgressObserver, known: HubModel | None) -> HubModel:
            assert model_id == MODEL
            self.asked.append(name)
            answer = self._answers[name]
            if isinstance(answer, Exception):
                raise answer
            return answer

        return ask


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    trio.run(scenario)


def test_only_one_node_needs_the_internet(tmp_path: Path) -> None:
    offline = PeerLost("the hub cannot be reached")
    network = Network(tmp_path, ada=offline, bob=offline, carl=FOUND)
    remember_rate(tmp_path / "carl", MeasuredDownload(100_000_000, 10.0))

    async def scenario() -> None:
        found = await network.nodes["ada"].get(MODEL)
        assert (found.node_id, found.model.card) == ("carl", FOUND.card)
        assert found.model.download.bytes_per_second == 10_000_000
        assert await network.nodes["ada"].get(MODEL) is found
        assert network.asked == ["ada", "bob", "carl"], "the second time, nobody is asked"

    run(scenario)


def test_the_hubs_refusal_is_final(tmp_path: Path) -> None:
    network = Network(tmp_path, ada=UnknownModel("no such repository"), bob=FOUND)

    async def scenario() -> None:
        with pytest.raises(UnknownModel, match="no such repository"):
            await network.nodes["ada"].get(MODEL)
        assert network.asked == ["ada"]

    run(scenario)


def test_without_any_internet_the_own_failure_is_told(tmp_path: Path) -> None:
    network = Network(tmp_path, ada=PeerLost("ada is offline"), bob=PeerLost("bob is offline"))

    async def scenario() -> None:
        with pytest.raises(PeerLost, match="ada is offline"):
            await network.nodes["ada"].get(MODEL)

    run(scenario)
