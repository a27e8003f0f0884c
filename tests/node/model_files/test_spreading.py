"""A model is brought to the mesh once, to each node its share, with a hub and channels on loopback."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncGenerator, Collection, Generator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from meshinfer.base.errors import CorruptModel, NoRoom, PeerLost, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.models import engine_jobs
from meshinfer.models.digests import digest_of
from meshinfer.models.formats.filenames import TENSOR_USES
from meshinfer.models.formats.safetensors import read_tensor_headers
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import ENDS, UNUSED
from meshinfer.models.progress import Progress, ProgressObserver, Stopped
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_staging import stage
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.whole_files import TextCache
from meshinfer.models.versions import announced_versions, is_superseded, observe_versions
from meshinfer.node.model_files import spreading
from meshinfer.node.model_files import spreading as shares
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.model_files.hub_models import FoundOnHub
from meshinfer.node.model_files.pulls import Transfers
from meshinfer.node.model_files.spreading import Spreading
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.files.downloads import HubDownload
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.workload import Constraints
from meshinfer.system.files import move
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.messages import HubModel
from tests.engine.llama.tiny_models import tiny_model
from tests.models import gguf_kit
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.models.layers_kit import Node
from tests.tools.hub_server import REVISION, HubServer, hub_server
from tests.tools.tiny_model import safetensors_bytes, write_tiny_model

MODEL = ModelId("owner/split")
LAYERS = 4
LAYER_BYTES = 4 * 128 * 1024


def weights(layer: int) -> str:
    return f"model-{layer + 1:05d}-of-{LAYERS:05d}.safetensors"


def describe(directory: Path, model_id: ModelId, watch: ProgressObserver, *, digest: str = ""):
    """Stands for the engine, which takes seconds."""
    files = sorted(directory.glob("model*.safetensors"))
    listed = [
        (path.name, tensor.name, int(tensor.name.split(".")[2]), 2)  # by rows
        if ".layers." in tensor.name
        else (path.name, tensor.name, UNUSED if tensor.name == "unused" else ENDS)
        for path in files
        for tensor in read_tensor_headers(path)
    ]
    (directory / TENSOR_USES).write_text(json.dumps(listed))
    digest = digest or digest_of(directory, files)
    sizes = (LAYER_BYTES,) * LAYERS
    return model_card(sizes, embedding_bytes=1024, model_id=model_id, digest=digest, tensor_degrees=(2,))


class MeshNode(Node):
    """A node that can spread models. A plan gives the first nodes of `shares` two layers each."""

    def __init__(self, name: str, home: Path, nodes: dict[NodeId, Node], shares: list[str]) -> None:
        super().__init__(name, home / "models", nodes)
        self.shares = shares
        self.main_node_id = ""
        self.most_sessions = 4
        self.revision = REVISION
        """The hub's newest one."""
        self.is_group = False
        """Whether plans are for a tensor group of two, instead of two stages."""
        self.is_alone = False
        """Whether plans give all layers to the first node."""
        self.mesh: Any = SimpleNamespace(topology=self.topology, call=self.call, doubtful=frozenset)
        wire: Any = self
        cards = ModelCards(wire, self.call, self.topology, self.store.info, 5.0, self._part_info)
        files = ModelFiles(
            self.store,
            TextCache(home / "text"),
            cards,
            wire,
            self.call,
            self.exchange,
            Transfers(),
            trio.lowlevel.checkpoint,
        )
        hub = SimpleNamespace(get=self._on_hub)
        missing: Any = None
        own: Any = ThisNode(
            Settings(home=home), wire, self.mesh, missing, cards, files.path, missing, missing, b"", hub_models=hub
        )
        self.files, self.cards = files, cards
        self.spreading = Spreading(own, self._preview, files, self.exchange, self.store, missing)

    def topology(self) -> Topology:
        return Topology.of(
            (
                node_card(
                    node.node_id,
                    holds=(),
                    main_node_id=getattr(node, "main_node_id", ""),
                    models=node.store.held(),
                    parts=node.parts.announced_parts(),
                    rank_parts=node.parts.announced_rank_parts(),
                    versions=announced_versions(node.store, node.parts),
                )
                for node in self.nodes.values()
            ),
            (),
        )

    def _part_info(self, model_id: ModelId):
        part = self.parts.find(model_id)
        return part.info if part else None

    async def _on_hub(self, model_id: ModelId, **_: float) -> FoundOnHub:
        await trio.lowlevel.checkpoint()
        card = model_card((LAYER_BYTES,) * LAYERS, model_id=model_id)
        return FoundOnHub(HubModel(card, HubDownload("hub", self.revision, 1)), self.node_id, 0.0)

    async def _preview(self, model_id: ModelId, workload: Any, constraints: Constraints) -> Preview:
        await trio.lowlevel.checkpoint()
        there = [name for name in self.shares if name in self.nodes and name not in constraints.exclude][:2]
        if len(there) < 2 or workload.concurrency > self.most_sessions:
            return Preview((), (Refusal("pipeline", DIRECT, (), "memory", "too little memory"),))
        seats = tuple(Seat(NodeId(name), 2 * index, 2 * index + 2) for index, name in enumerate(there))
        if self.is_group:
            seats = tuple(Seat(seat.node_id, 0, LAYERS, rank, 2) for rank, seat in enumerate(seats))
        if self.is_alone:
            seats = (Seat(seats[0].node_id, 0, LAYERS),)
        placement = Placement(model_id, "", LAYERS, "tensor" if self.is_group else "pipeline", DIRECT, 1, 1, seats)
        return Preview((Plan(placement, (), "", 0.0, "", ""),), ())


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    found = write_tiny_model(tmp_path / "repository")
    (found / "model.safetensors").unlink()
    for layer in range(LAYERS):
        shapes = {f"model.layers.{layer}.mlp.up_proj.weight": (128, 1024)}
        if layer == 0:
            shapes["model.embed_tokens.weight"] = shapes["unused"] = (64, 4)
        (found / weights(layer)).write_bytes(safetensors_bytes(shapes, fill=bytes([layer + 1])))
    return found


@pytest.fixture
def hub(tmp_path: Path, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    forget_hub_settings(monkeypatch, tmp_path)
    monkeypatch.setattr(engine_jobs, "describe", describe)

    async def stage_here(model_id: ModelId, root: Path, names: Collection[str], report: Any) -> None:
        def show(moment: Progress) -> None:
            trio.from_thread.run_sync(report, moment)

        await trio.to_thread.run_sync(stage, model_id, ModelStore(root), names, ProgressObserver(show))

    monkeypatch.setattr(spreading, "stage_in_process", stage_here)
    monkeypatch.setattr(spreading, "ANNOUNCE_SECONDS", 0.5)
    with hub_server({MODEL: directory}) as started:
        use_hub(monkeypatch, started.url)
        yield started


@pytest.fixture
async def nodes(tmp_path: Path, nursery: trio.Nursery) -> AsyncGenerator[dict[NodeId, Node]]:
    found: dict[NodeId, Node] = {}
    for name in ("anna", "ben", "chris"):
        made = MeshNode(name, tmp_path / name, found, ["anna", "ben", "chris"])
        nursery.start_soon(made.spreading.run)
    yield found
    for node in list(found.values()):
        node.server.close()


def node(nodes: dict[NodeId, Node], name: str) -> MeshNode:
    found = nodes[NodeId(name)]
    assert isinstance(found, MeshNode)
    return found


def layers(node: Node) -> tuple[tuple[int, int], ...]:
    return tuple(span for part in node.parts.announced_parts() for span in part.layers)


def downloads(hub: HubServer) -> list[str]:
    """Weight files that were downloaded, without the requests for their headers."""
    return sorted(name for method, name, span in hub.served if method == "GET" and "safetensors" in name and not span)


async def test_each_node_gets_its_share_and_the_hub_sends_each_file_once(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spreading, "FILES_AT_ONCE", 2)
    anna, ben, seen = node(nodes, "anna"), node(nodes, "ben"), list[Progress]()
    most = 0

    def report(moment: Progress) -> None:
        nonlocal most
        most = max(most, len(list((anna.store.root / ".partial").rglob("model-*"))))
        seen.append(moment)

    await anna.spreading.spread(MODEL, report)
    assert (layers(anna), layers(ben)) == (((0, 2),), ((2, 4),))
    assert downloads(hub) == [weights(layer) for layer in range(LAYERS)]
    assert most == 2, "not all weight files at once are here"
    assert not (anna.store.root / ".partial" / "owner--split").exists()
    assert max(moment.total_bytes for moment in seen) > LAYERS * LAYER_BYTES
    part = ben.parts.find(MODEL)
    assert part is not None
    assert (part.files / weights(3)).read_bytes() == (directory / weights(3)).read_bytes()
    assert part.size_bytes < 2.1 * LAYER_BYTES

    # The parts make a whole, in the same pieces as those of a pulled model.
    hub.served.clear()
    await anna.spreading.spread(MODEL, report)
    assert hub.served == []
    whole = ModelStore(directory.parent / "whole")
    pull(str(directory), whole, report, MODEL, describe=describe)
    indexed = whole.with_index(MODEL)
    assert indexed is not None
    assert indexed.index == part.index


@pytest.mark.ci
async def test_a_gguf_file_larger_than_the_disk_is_spread_in_windows(
    hub: HubServer, nodes: dict[NodeId, Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gguf_kit.run_jobs_here(monkeypatch)
    file, model_id = tiny_model("qwen35", tmp_path, layers=LAYERS), ModelId("owner/gguf__Q8_0")
    hub.repositories["owner/gguf"] = {"gguf-Q8_0.gguf": file}
    anna, ben, size = node(nodes, "anna"), node(nodes, "ben"), file.stat().st_size
    monkeypatch.setattr(spreading, "free_for_models", lambda _: 1.9 * size)

    await anna.spreading.spread(model_id, lambda _: None)

    assert (layers(anna), layers(ben)) == (((0, 2),), ((2, 4),))
    spans = [span.removeprefix("bytes=").split("-") for method, _, span in hub.served if method == "GET"]
    assert max(int(last) + 1 - int(first) for first, last in spans) < size / 2
    whole = ModelStore(tmp_path / "whole")
    pull(str(file), whole, lambda _: None, model_id, describe=gguf_kit.describe)
    indexed, part = whole.with_index(model_id), ben.parts.find(model_id)
    assert indexed
    assert part
    assert (indexed.info, indexed.index) == (part.info, part.index)


async def test_the_ranks_of_a_tensor_group_get_their_shares(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path
) -> None:
    anna, ben, chris = (node(nodes, name) for name in ("anna", "ben", "chris"))
    anna.is_group = True
    await anna.spreading.spread(MODEL, lambda _: None)
    assert downloads(hub) == [weights(layer) for layer in range(LAYERS)]
    for rank, holder in enumerate((anna, ben)):
        part = holder.parts.find(MODEL)
        assert part is not None
        assert part.size_bytes < 0.6 * LAYERS * LAYER_BYTES
        assert [(held.layers, held.rank) for held in part.of_ranks()] == [(((0, LAYERS),), rank)]
    hub.served.clear()
    copied = await chris.fetch(part.info, 0, LAYERS)
    assert (copied.files / weights(3)).read_bytes() == (directory / weights(3)).read_bytes()
    assert hub.served == []


@pytest.mark.ci
async def test_a_lost_node_is_replaced_and_only_its_files_come_again(hub: HubServer, nodes: dict[NodeId, Node]) -> None:
    anna = node(nodes, "anna")
    await anna.spreading.spread(MODEL, lambda _: None)
    del nodes[NodeId("ben")]
    hub.served.clear()
    await anna.spreading.spread(MODEL, lambda _: None)
    assert layers(node(nodes, "chris")) == ((2, 4),)
    assert layers(anna) == ((0, 2),)
    assert downloads(hub) == [weights(2), weights(3)]


async def test_an_interrupted_spread_fetches_only_the_rest(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spreading, "FILES_AT_ONCE", 2)
    anna, stage_here = node(nodes, "anna"), spreading.stage_in_process

    async def stop_at_the_third(model_id: ModelId, root: Path, names: Collection[str], report: Any) -> None:
        if weights(2) in names:
            raise PeerLost("the hub does not answer")
        await stage_here(model_id, root, names, report)

    with monkeypatch.context() as patched:
        patched.setattr(spreading, "OUTAGE_SECONDS", 0)
        patched.setattr(spreading, "stage_in_process", stop_at_the_third)
        with pytest.raises(PeerLost, match="the hub does not answer"):
            await anna.spreading.spread(MODEL, lambda _: None)
    assert layers(anna) == (), "a part without all headers is not announced"
    hub.served.clear()
    await anna.spreading.spread(MODEL, lambda _: None)
    assert downloads(hub) == [weights(2), weights(3)]
    assert (layers(anna), layers(node(nodes, "ben"))) == (((0, 2),), ((2, 4),))


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["hub", "router", "channel", "stop"])
async def test_an_interruption_between_downloads_costs_no_bytes(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    anna, ben, stage_here, faults = node(nodes, "anna"), node(nodes, "ben"), spreading.stage_in_process, [fault]

    async def interrupt(model_id: ModelId, root: Path, names: Collection[str], report: Any) -> None:
        await stage_here(model_id, root, names, report)
        if weights(2) in names and faults:
            if faults.pop() == "router":
                del nodes[ben.node_id]
            elif fault == "channel":
                vars(ben.exchange)["_fetch_pieces"] = break_once
            else:
                raise PeerLost("no line") if fault == "hub" else Stopped("Ctrl-C")

    async def break_once(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        del vars(ben.exchange)["_fetch_pieces"]

    def report(moment: Progress) -> None:
        if moment.what.startswith("waiting"):
            nodes[ben.node_id] = ben

    monkeypatch.setattr(spreading, "FILES_AT_ONCE", 2)
    monkeypatch.setattr(spreading, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(spreading, "stage_in_process", interrupt)
    if fault == "stop":
        with pytest.raises(Stopped):
            await anna.spreading.spread(MODEL, report)
    await anna.spreading.spread(MODEL, report)
    assert (layers(ben), downloads(hub)) == (((2, 4),), [weights(layer) for layer in range(LAYERS)])


async def test_a_node_that_is_lost_while_a_model_is_spread(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spreading, "RETRY_SECONDS", 0.01)
    anna = node(nodes, "anna")

    async def call(peer: NodeId, method: str, payload: bytes, seconds: float) -> bytes:
        if peer == "ben":
            nodes.pop(peer, None)
            raise PeerLost("ben is gone")
        return await Node.call(anna, peer, method, payload, seconds)

    monkeypatch.setattr(anna.mesh, "call", call)
    await anna.spreading.spread(MODEL, lambda _: None)
    assert (layers(anna), layers(node(nodes, "chris"))) == (((0, 2),), ((2, 4),))


async def test_a_node_with_a_full_disk_gets_no_share(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise NoRoom("the disk of ben is full")

    monkeypatch.setattr(node(nodes, "ben").parts, "evict_to_fit", full)
    anna = node(nodes, "anna")
    await anna.spreading.spread(MODEL, lambda _: None)
    assert (layers(anna), layers(node(nodes, "ben")), layers(node(nodes, "chris"))) == (((0, 2),), (), ((2, 4),))
    assert downloads(hub) == [weights(layer) for layer in range(LAYERS)]


async def test_full_disks_are_named_if_the_other_nodes_do_not_suffice(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise NoRoom("the disk is full")

    del nodes[NodeId("chris")]
    monkeypatch.setattr(node(nodes, "ben").parts, "evict_to_fit", full)
    with pytest.raises(NoRoom, match="ben: the disk is full"):
        await node(nodes, "anna").spreading.spread(MODEL, lambda _: None)


async def test_a_share_that_takes_long_is_asked_for_again(
    hub: HubServer, nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, "ANSWER_SECONDS", 0.001)
    await node(nodes, "anna").spreading.spread(MODEL, lambda _: None)
    assert layers(node(nodes, "ben")) == ((2, 4),)


async def test_a_whole_copy_becomes_a_share(hub: HubServer, nodes: dict[NodeId, Node], directory: Path) -> None:
    chris = node(nodes, "chris")
    pull(str(directory), chris.store, lambda _: None, MODEL, describe=describe)
    await chris.spreading.spread(MODEL, lambda _: None)
    assert hub.served == [], "a node of the mesh has the files"
    assert chris.store.held() == ()
    assert [layers(node(nodes, name)) for name in ("anna", "ben", "chris")] == [((0, 2),), ((2, 4),), ()]


async def test_the_gpus_of_a_machine_share_its_whole_copy(
    tmp_path: Path, hub: HubServer, nodes: dict[NodeId, Node], directory: Path, nursery: trio.Nursery
) -> None:
    anna, further = node(nodes, "anna"), MeshNode("anna-gpu1", tmp_path / "anna", nodes, [])
    further.main_node_id, anna.shares = "anna", ["anna-gpu1", "ben"]
    nursery.start_soon(further.spreading.run)
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    await anna.spreading.spread(MODEL, lambda _: None)
    assert [held.model_id for held in further.store.held()] == [MODEL]
    assert (layers(further), layers(node(nodes, "ben")), hub.served) == ((), ((2, 4),), [])


async def test_each_gpu_keeps_its_own_part_and_removing_deletes_all(nodes: dict[NodeId, Node], directory: Path) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    info, main_parts = anna.store.info(MODEL), ben.parts
    assert info is not None
    ben.exchange.parts = PartStore(ben.store.root, gpu="GPU-1a")
    part = await ben.fetch(info, 0, 2)
    await trio.to_thread.run_sync(part.sync)
    assert (main_parts.all(), ben.store.unfinished()) == ((), {MODEL: part.size_bytes})
    ben.store.remove(MODEL)
    assert ben.exchange.parts.all() == ()


async def test_a_model_that_would_run_on_one_other_node_goes_there(hub: HubServer, nodes: dict[NodeId, Node]) -> None:
    chris = node(nodes, "chris")
    chris.is_alone = True
    await chris.spreading.spread(MODEL, lambda _: None)
    assert downloads(hub) == [weights(layer) for layer in range(LAYERS)]
    assert chris.store.held() == ()
    assert [layers(node(nodes, name)) for name in ("anna", "ben", "chris")] == [((0, LAYERS),), (), ()]
    texts = await node(nodes, "anna").files.text_directory(MODEL)  # no other node has them
    assert (texts / "config.json").is_file()


async def test_the_same_weights_under_two_ids_are_two_models(nodes: dict[NodeId, Node], directory: Path) -> None:
    ids = [MODEL, ModelId("mine")]
    for model_id in ids:
        pull(str(directory), node(nodes, "chris").store, lambda _: None, model_id, describe=describe)
    assert [(await node(nodes, "anna").cards.get(model_id)).card.model_id for model_id in ids] == ids


async def test_a_model_that_the_mesh_cannot_run_is_not_fetched(hub: HubServer, nodes: dict[NodeId, Node]) -> None:
    del nodes[NodeId("ben")], nodes[NodeId("chris")]
    with pytest.raises(NoRoom, match="too little memory"):
        await node(nodes, "anna").spreading.spread(MODEL, lambda _: None)
    assert hub.served == []


async def test_loading_can_begin_before_the_layers_are_here(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path
) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    seats = (Seat(anna.node_id, 0, 2), Seat(ben.node_id, 2, 4))
    placement = Placement(MODEL, anna.store.held()[0].digest, LAYERS, "pipeline", DIRECT, 1, 1, seats)
    seen: list[tuple[bool, object]] = []

    def can_load(path: Path) -> None:
        seen.append(((path / "config.json").read_bytes() == (directory / "config.json").read_bytes(), layers(ben)))

    path = await ben.files.layers_path(placement, 2, 4, lambda _done, _total: None, can_load)
    assert seen == [(True, ())]
    assert (path / weights(3)).read_bytes() == (directory / weights(3)).read_bytes()


async def test_layers_that_were_damaged_while_the_agent_ran_are_fetched_again(
    nodes: dict[NodeId, Node], directory: Path
) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    digest = pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe).card.digest
    placement = Placement(MODEL, digest, LAYERS, "pipeline", DIRECT, 1, 1, (Seat(ben.node_id, 0, LAYERS),))
    whole = (directory / weights(3)).read_bytes()
    for _ in range(2):  # after its fetch, and after it was verified
        path = await ben.files.layers_path(placement, 2, 4, lambda *_: None)
        (path / "damaged").write_bytes(whole[:-6] + b"damage")
        await trio.to_thread.run_sync(move, path / "damaged", path / weights(3))  # it waits for readers
        assert await ben.files.layers_path(placement, 2, 4, lambda *_: None) == path
        assert (path / weights(3)).read_bytes() == whole


async def test_a_seat_never_loads_another_revision(hub: HubServer, nodes: dict[NodeId, Node], directory: Path) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    seats = (Seat(anna.node_id, 0, 2), Seat(ben.node_id, 2, 4))
    placement = Placement(MODEL, anna.store.held()[0].digest, LAYERS, "pipeline", DIRECT, 1, 1, seats)
    anna.store.remove(MODEL)
    (directory / weights(3)).unlink()
    (directory / weights(3)).write_bytes(safetensors_bytes({"model.layers.3.mlp.up_proj.weight": (128, 1024)}))
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    for there in (anna, ben):
        with pytest.raises(Refused, match="another version"):
            await there.files.layers_path(placement, 2, 4, lambda _done, _total: None)


async def test_a_model_that_fits_with_fewer_sessions_is_spread(hub: HubServer, nodes: dict[NodeId, Node]) -> None:
    anna = node(nodes, "anna")
    anna.most_sessions = 1
    await anna.spreading.spread(MODEL, lambda _: None)
    assert layers(anna) == ((0, 2),)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_the_mesh_keeps_tensors_that_no_stage_reads(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path, is_stored: bool
) -> None:
    chris = node(nodes, "chris")
    if is_stored:
        pull(str(directory), chris.store, lambda _: None, MODEL, describe=describe)
    await chris.spreading.spread(MODEL, lambda _: None)
    first, second = (node(nodes, name).parts.find(MODEL) for name in ("anna", "ben"))
    assert len(first.held | second.held) == len(first.index.pieces)


async def test_damaged_layers_of_a_whole_model_are_not_loaded(nodes: dict[NodeId, Node], directory: Path) -> None:
    anna = node(nodes, "anna")
    digest = pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe).card.digest
    placement = Placement(MODEL, digest, LAYERS, "pipeline", DIRECT, 1, 1, (Seat(anna.node_id, 0, LAYERS),))
    path = await anna.files.layers_path(placement, 0, LAYERS, lambda *_: None)
    (path / "damaged").write_bytes((path / weights(3)).read_bytes()[:-6] + b"damage")
    (path / "damaged").replace(path / weights(3))
    assert await anna.files.layers_path(placement, 0, 3, lambda *_: None) == path
    with pytest.raises(CorruptModel, match=weights(3)):
        await anna.files.layers_path(placement, 0, LAYERS, lambda *_: None)


# --- new versions ---------------------------------------------------------------------------------


def train_again(directory: Path) -> None:
    shapes = {"model.layers.3.mlp.up_proj.weight": (128, 1024)}
    (directory / weights(3)).write_bytes(safetensors_bytes(shapes, fill=b"\x09"))


async def test_spreading_again_brings_the_hubs_new_revision(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path
) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    await anna.spreading.spread(MODEL, lambda _: None)
    train_again(directory)
    hub.repositories[MODEL][weights(3)] = (directory / weights(3)).read_bytes()
    hub.revision = anna.revision = "1" * 40
    await anna.spreading.spread(MODEL, lambda _: None)
    part = ben.parts.find(MODEL)
    assert part is not None
    assert (part.files / weights(3)).read_bytes() == (directory / weights(3)).read_bytes()
    assert await node(nodes, "chris").cards.get(MODEL) == part.info


async def test_a_node_with_an_old_copy_uses_the_new_weights(
    hub: HubServer, nodes: dict[NodeId, Node], directory: Path
) -> None:
    del hub  # its fixture replaces the engine
    anna, ben = node(nodes, "anna"), node(nodes, "ben")

    def pulled() -> Placement:
        digest = pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe).card.digest
        return Placement(MODEL, digest, LAYERS, "pipeline", DIRECT, 128, 1, (Seat(ben.node_id, 0, LAYERS),))

    old = pulled()
    ben.store.root.mkdir(parents=True)
    shutil.copytree(anna.store.path(MODEL), ben.store.root / "owner--split")
    train_again(directory)
    new = pulled()
    assert [ben.cards.is_replaced(each) for each in (old, new)] == [True, False]
    assert [is_superseded(ben.topology().nodes, MODEL, each.model_digest) for each in (old, new)] == [True, False]
    files = await ben.files.layers_path(new, 2, 4, lambda _done, _total: None)
    assert (files / weights(3)).read_bytes() == (directory / weights(3)).read_bytes()


async def test_the_later_pull_wins_although_another_clock_is_ahead(
    nodes: dict[NodeId, Node], directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    with monkeypatch.context() as ahead:
        ahead.setattr("time.time_ns", lambda: 2**62)
        pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    observe_versions(ben.store, ben.topology().nodes)
    train_again(directory)
    new = pull(str(directory), ben.store, lambda _: None, MODEL, describe=describe)
    assert await anna.cards.get(MODEL) == new


async def test_a_node_with_an_old_copy_uses_the_new_template(
    nodes: dict[NodeId, Node], directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.transfer.whole_files.describe_in_engine", describe)
    anna, ben, chris = (node(nodes, name) for name in ("anna", "ben", "chris"))
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    await ben.files.get(MODEL, lambda _: None)
    await chris.files.text_directory(MODEL)
    (directory / "chat_template.jinja").write_text("{{ messages[1].content }}")
    pull(MODEL, anna.store, lambda _: None, describe=describe)
    for each in (ben, chris):
        assert (
            await each.files.text_directory(MODEL) / "chat_template.jinja"
        ).read_text() == "{{ messages[1].content }}"
    await ben.files.get(MODEL, lambda _: None)
    assert ben.store.info(MODEL) == anna.store.info(MODEL)


@pytest.mark.parametrize("template", ["1", "33", "4444"], ids=["shorter", "as long", "longer"])
async def test_an_update_that_gossip_has_not_announced_is_not_damage(
    nodes: dict[NodeId, Node], directory: Path, monkeypatch: pytest.MonkeyPatch, template: str
) -> None:
    anna, ben = node(nodes, "anna"), node(nodes, "ben")
    (directory / "chat_template.jinja").write_text("22")
    pull(str(directory), anna.store, lambda _: None, MODEL, describe=describe)
    await ben.cards.get(MODEL)
    stale = ben.topology()
    monkeypatch.setattr(ben.cards, "_topology", lambda: stale)
    (directory / "chat_template.jinja").write_text(template)
    pull(MODEL, anna.store, lambda _: None, describe=describe)
    assert (await ben.files.text_directory(MODEL) / "chat_template.jinja").read_text() == template
