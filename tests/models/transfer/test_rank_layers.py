"""The nodes of a tensor group fetch and store only their part of each matrix."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from pathlib import Path

import pytest

from meshinfer.base.errors import CorruptModel, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.models.formats.safetensors import read_tensor_headers
from meshinfer.models.parts import ModelPart
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.chunks import CHUNK_BYTES
from meshinfer.models.transfer.whole_files import fetch_from_peer
from meshinfer.system.files import allocated_bytes
from meshinfer.wire.messages import ChannelOffer
from tests.models.divided_model import MATRIX, describe, write_divided_model
from tests.models.layers_kit import TINY, Node, info_of, named
from tests.tools.tiny_model import describe_tiny


@pytest.fixture(scope="module")
def pulled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store with the model."""
    directory = write_divided_model(tmp_path_factory.mktemp("tiny"))
    store = ModelStore(tmp_path_factory.mktemp("pulled"))
    pull(str(directory), store, lambda _: None, TINY, describe=describe)
    return store.root


@pytest.fixture
def nodes(tmp_path: Path, pulled: Path) -> Iterable[dict[NodeId, Node]]:
    """Anna has the whole model, Ben and Chris have nothing."""
    shutil.copytree(pulled, tmp_path / "anna")
    found: dict[NodeId, Node] = {}
    for name in ("anna", "ben", "chris"):
        Node(name, tmp_path / name, found)
    yield found
    for node in list(found.values()):
        node.server.close()


def weights(directory: Path) -> bytes:
    return (directory / "model.safetensors").read_bytes()


def weights_of(part: ModelPart) -> bytes:
    """The model's own file, made of what is in the part."""
    target = part.root / "model.safetensors"
    target.unlink(missing_ok=True)
    part.provide(target.name, target)
    return target.read_bytes()


async def test_each_of_two_ranks_stores_half_of_its_layers(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    info, fetched = info_of(anna), list[int]()
    for rank, node in enumerate((ben, chris)):
        part = await node.fetch(info, 0, 2, lambda done, _total: fetched.append(done), rank=rank, ranks=2)
        assert 3 * MATRIX < fetched[-1] == part.size_bytes < 3.2 * MATRIX, "of six matrices"
        on_disk = allocated_bytes(part.files / "model.safetensors")
        assert on_disk < 3.3 * MATRIX
        assert part.layers() == ()
        assert [(held.layers, held.rank, held.ranks) for held in part.of_ranks()] == [(((0, 2),), rank, 2)]


async def test_later_plans_fetch_only_what_is_missing(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info, fetched = info_of(anna), list[tuple[int, int]]()
    part = await ben.fetch(info, 0, 2, rank=1, ranks=2)
    before = part.size_bytes
    await ben.fetch(info, 0, 2, lambda done, total: fetched.append((done, total)), rank=0, ranks=2)
    assert 3 * MATRIX <= fetched[-1][0] < 3.2 * MATRIX, "the other rank's part"
    assert part.size_bytes - before == 3 * MATRIX
    assert part.layers() == ((0, 2),)
    assert part.of_ranks() == ()
    assert weights_of(part) == weights(anna.store.path(TINY))


async def test_a_node_with_some_layers_takes_a_ranks_part_of_others(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info = info_of(anna)
    await ben.fetch(info, 0, 1)
    part = await ben.fetch(info, 0, 2, rank=1, ranks=2)
    assert 4.5 * MATRIX < part.size_bytes < 4.7 * MATRIX
    assert part.layers() == ((0, 1),)
    assert [(held.layers, held.rank, held.ranks) for held in part.of_ranks()] == [(((0, 2),), 1, 2)]
    await ben.fetch(info, 0, 2)
    assert weights(part.files) == weights(anna.store.path(TINY)), (
        "as the model has them, since it began with whole layers"
    )


async def test_the_ranks_have_the_whole_model_together(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    info, original = info_of(anna), weights(anna.store.path(TINY))
    await ben.fetch(info, 0, 2, rank=0, ranks=2)
    await chris.fetch(info, 0, 2, rank=1, ranks=2)
    del nodes[anna.node_id]
    part = await ben.fetch(info, 0, 2)
    assert weights_of(part) == original


async def test_a_rank_gets_its_part_also_in_control_messages(
    nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = named(nodes, "anna", "ben")

    def refuse(_offer: ChannelOffer) -> None:
        raise PeerLost("a firewall")

    monkeypatch.setattr(ben.server, "dial", refuse)
    part = await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    assert part.of_ranks()
    assert part.size_bytes < 3.2 * MATRIX
    assert ben.chunks > 3 * MATRIX // CHUNK_BYTES
    await ben.fetch(info_of(anna), 0, 2)
    assert weights_of(part) == weights(anna.store.path(TINY))


async def test_a_node_with_a_ranks_part_can_store_the_whole_model(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info = info_of(anna)
    await ben.fetch(info, 0, 2, rank=1, ranks=2)
    part = await ben.exchange.fetch(
        info, lambda index: index.pieces, lambda: list(nodes), ben.read_chunk, lambda _done, _total: None
    )
    chunks = ben.chunks
    await fetch_from_peer(info, ben.read_chunk, ben.store, describe=describe, fetched=part)
    ben.store.verify(TINY, deep=True)
    assert ben.chunks == chunks
    assert weights(ben.store.path(TINY)) == weights(anna.store.path(TINY))


async def test_damaged_rows_are_refused_and_concern_one_rank_only(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    place = anna.store.path(TINY) / "model.safetensors"
    original = place.read_bytes()
    place.unlink()
    place.write_bytes(original[:-100] + b"\1" * 100)  # the last rows
    with pytest.raises(CorruptModel, match="is damaged on anna"):
        await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    assert (await chris.fetch(info_of(anna), 0, 2, rank=0, ranks=2)).of_ranks()
    place.write_bytes(original)
    assert (await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)).of_ranks()


async def test_damaged_columns_concern_one_rank_only_and_are_fetched_again(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    place = anna.store.path(TINY) / "model.safetensors"
    original = place.read_bytes()
    (down, *_) = (tensor for tensor in read_tensor_headers(place) if "down_proj" in tensor.name)
    end_of_row = len(original) - 6 * MATRIX - 4 * 64 * 1024 + down.begin + 4 * 1024
    place.unlink()
    place.write_bytes(original[: end_of_row - 4] + b"oops" + original[end_of_row:])
    assert (await chris.fetch(info_of(anna), 0, 2, rank=0, ranks=2)).of_ranks()
    with pytest.raises(CorruptModel, match="is damaged on anna"):
        await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    place.write_bytes(original)
    part = await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    assert part.of_ranks()
    await ben.fetch(info_of(anna), 0, 2)
    assert weights_of(part) == original


async def test_a_killed_fetch_of_a_rank_continues_where_it_was(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info = info_of(anna)
    part = await ben.fetch(info, 0, 2, rank=0, ranks=2)
    (part.root / "held").unlink(missing_ok=True)  # as if the agent was killed before it noted what it had
    again = Node("ben", ben.parts.root.parent, nodes)
    del nodes[anna.node_id]
    assert (await again.fetch(info, 0, 2, rank=0, ranks=2)).of_ranks() == part.of_ranks()


async def test_layers_of_an_undivided_index_are_found_again(nodes: dict[NodeId, Node], tmp_path: Path) -> None:
    """Earlier releases do not divide matrices by rows. What nodes have stored since then stays useful."""
    anna, ben = named(nodes, "anna", "ben")
    source, seen = shutil.copytree(anna.store.path(TINY), tmp_path / "source"), list[int]()
    anna.store.remove(TINY)
    pull(str(source), anna.store, lambda _: None, TINY, describe=describe_tiny)
    part = await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    assert part.layers() == ((0, 2),)
    anna.store.remove(TINY)
    pull(str(source), anna.store, lambda _: None, TINY, describe=describe)
    del nodes[NodeId("chris")]
    divided = await ben.fetch(info_of(anna), 0, 2, lambda done, _total: seen.append(done), rank=0, ranks=2)
    assert (divided.root, seen) == (part.root, [])
