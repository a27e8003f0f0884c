"""Nodes fetch and store the layers that they run, over real channels on loopback."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base import threads
from meshinfer.base.errors import CorruptModel, MeshinferError, NoRoom, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.models.formats.filenames import STORED_RANGES
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.stored_pieces import read_stored_ranges
from meshinfer.models.transfer.exchange import NotShared, fetch_in_calls
from meshinfer.system.files import allocated_bytes
from meshinfer.transport.piece_channel import PieceChannel
from meshinfer.wire.messages import MODEL_PIECES, ChannelOffer
from tests.models.layers_kit import TINY, Node, info_of, named
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

SHAPES = {
    "model.embed_tokens.weight": (64, 1024),
    "model.layers.0.mlp.up_proj.weight": (256, 1024),
    "model.layers.0.mlp.down_proj.weight": (1024, 256),
    "model.layers.1.mlp.up_proj.weight": (512, 1024),
}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterable[dict[NodeId, Node]]:
    """Anna has the whole model, Ben and Chris have nothing."""
    directory = write_tiny_model(tmp_path / "tiny")
    (directory / "model.safetensors").write_bytes(safetensors_bytes(SHAPES, fill=b"\7"))
    found: dict[NodeId, Node] = {}
    for name in ("anna", "ben", "chris"):
        Node(name, tmp_path / name, found)
    pull(str(directory), found[NodeId("anna")].store, lambda _: None, TINY, describe=describe_tiny)
    yield found
    for node in list(found.values()):
        node.server.close()


def disk_bytes(directory: Path) -> int:
    return sum(allocated_bytes(path) for path in directory.rglob("*") if path.is_file())


async def test_a_node_stores_only_its_layers(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    seen: list[tuple[int, int]] = []
    part = await ben.fetch(info_of(anna), 1, 2, lambda done, total: seen.append((done, total)))
    assert part.layers() == ((1, 2),)
    assert seen[-1][0] == seen[-1][1] == part.size_bytes
    whole = anna.store.path(TINY)
    weights, original = ((place / "model.safetensors").read_bytes() for place in (part.files, whole))
    assert len(weights) == len(original)
    layer_bytes = 4 * 512 * 1024
    assert weights[-layer_bytes:] == original[-layer_bytes:]
    assert weights.count(b"\0") > 4 * 512 * 1024, "the other layer is a hole"
    assert disk_bytes(part.files) < disk_bytes(whole) * 0.7
    assert (part.files / "config.json").read_bytes() == (whole / "config.json").read_bytes()
    assert ben.store.held() == ()
    assert [(held.model_id, held.layers) for held in ben.parts.announced_parts()] == [(TINY, ((1, 2),))]


async def test_more_layers_are_added_and_come_from_any_node_that_has_them(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    info = info_of(anna)
    await ben.fetch(info, 0, 1)
    await chris.fetch(info, 1, 2)
    del nodes[anna.node_id]
    part = await ben.fetch(info, 0, 2)
    assert part.layers() == ((0, 2),)
    assert (part.files / "model.safetensors").read_bytes() == (anna.store.path(TINY) / "model.safetensors").read_bytes()


async def test_a_killed_fetch_continues_where_it_was(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info = info_of(anna)
    part = await ben.fetch(info, 0, 1)
    (part.root / "held").unlink(missing_ok=True)  # as if the agent was killed before it noted what it had
    again = Node("ben", ben.parts.root.parent, nodes)
    known = again.parts.find(TINY, info.card.digest)
    assert known is not None
    del nodes[anna.node_id]
    assert (await again.fetch(info, 0, 1)).layers() == ((0, 1),)
    assert known.missing(known.index.pieces, ProgressObserver()) != []


@pytest.mark.not_wine("punching holes is untried there")
async def test_a_freed_layer_gives_its_space_back_and_can_be_fetched_again(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    before = disk_bytes(part.files)
    assert part.free([0]) == 4 * 512 * 1024
    assert disk_bytes(part.files) < 0.6 * before
    assert [each.layers for each in PartStore(ben.parts.root.parent).announced_parts()] == [((1, 2),)]
    await ben.fetch(info_of(anna), 0, 1)
    assert (part.files / "model.safetensors").read_bytes() == (anna.store.path(TINY) / "model.safetensors").read_bytes()


async def test_pulled_layers_are_not_freed(nodes: dict[NodeId, Node], tmp_path: Path) -> None:
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    part.claim(part.index.needed_by(0, 1, 2))
    assert part.free([0]) == 0
    part.provide("model.safetensors", tmp_path / "whole")
    assert part.free([1]) == 0
    assert part.layers() == ((0, 2),)


async def test_layers_of_an_earlier_release_are_not_freed(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    (part.root / "pulled").unlink()
    assert part.free([0]) == 0


def damage_last_layer(directory: Path) -> None:
    with (directory / "model.safetensors").open("r+b") as file:
        file.seek(-100, os.SEEK_END)
        file.write(b"damage")


async def test_a_layer_damaged_on_disk_is_hidden_from_the_engine_and_fetched_again(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    part.sync()
    all_ranges = (part.files / STORED_RANGES).read_bytes()
    damage_last_layer(part.files)
    ben.server.close()
    restarted = Node("ben", ben.parts.root.parent, nodes)
    await restarted.fetch(info_of(anna), 0, 1)
    assert (part.files / STORED_RANGES).read_bytes() != all_ranges
    await restarted.fetch(info_of(anna), 0, 2)
    assert (part.files / STORED_RANGES).read_bytes() == all_ranges
    assert (part.files / "model.safetensors").read_bytes() == (anna.store.path(TINY) / "model.safetensors").read_bytes()


def test_pulling_a_damaged_model_again_repairs_it(nodes: dict[NodeId, Node], tmp_path: Path) -> None:
    (anna,) = named(nodes, "anna")
    damage_last_layer(anna.store.path(TINY))
    pull(str(tmp_path / "tiny"), anna.store, lambda _: None, TINY, describe=describe_tiny)
    anna.store.verify(TINY, deep=True)


async def test_transfers_are_slower_only_beside_an_answer(
    nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = named(nodes, "anna", "ben")
    pauses: list[float] = []
    monkeypatch.setattr(threads, "pause", pauses.append)
    await ben.fetch(info_of(anna), 0, 1)
    assert pauses == []
    ben.answering = {anna.node_id}
    await ben.fetch(info_of(anna), 1, 2)
    assert len(pauses) > 1


async def test_a_damaged_piece_comes_from_another_node(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    info = info_of(anna)
    await chris.fetch(info, 0, 2)
    weights = anna.store.path(TINY) / "model.safetensors"
    original = weights.read_bytes()
    weights.unlink()
    weights.write_bytes(original[:-100] + b"\1" * 100)
    part = await ben.fetch(info, 0, 2)
    assert (part.files / "model.safetensors").read_bytes() == original


async def test_weights_that_are_damaged_everywhere_are_refused(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    weights = anna.store.path(TINY) / "model.safetensors"
    original = weights.read_bytes()
    weights.unlink()
    weights.write_bytes(original[:-100] + b"\1" * 100)
    with pytest.raises(CorruptModel, match=r"model.safetensors of owner/tiny is damaged on anna.*models rm"):
        await ben.fetch(info_of(anna), 1, 2)
    assert ben.parts.announced_parts() == ()


async def test_a_holder_that_leaves_is_replaced_in_the_middle(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")
    info = info_of(anna)
    await chris.fetch(info, 0, 2)
    dial = ben.server.dial

    def leave_after_the_first(offer: ChannelOffer) -> PieceChannel:
        channel = dial(offer)
        if offer.certificate_der == anna.server.certificate_der:
            del nodes[anna.node_id]
            anna.server.close()
        return channel

    ben.server.dial = leave_after_the_first
    part = await ben.fetch(info, 0, 2)
    assert part.layers() == ((0, 2),)
    assert anna.node_id not in nodes


async def test_without_a_direct_channel_pieces_come_in_calls(
    nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = named(nodes, "anna", "ben")

    def no_route(_: object) -> None:
        raise PeerLost("nothing comes back")

    listed: list[object] = []

    async def observed(info: Any, part: Any, *others: Any) -> None:
        await fetch_in_calls(info, part, *others)
        listed.append(read_stored_ranges(part.files))

    monkeypatch.setattr(ben.server, "dial", no_route)
    monkeypatch.setattr("meshinfer.models.transfer.exchange.fetch_in_calls", observed)
    part = await ben.fetch(info_of(anna), 0, 1)
    assert listed == [read_stored_ranges(part.files)], "a loading runner sees the pieces as they arrive"
    assert part.layers() == ((0, 1),)
    assert ben.chunks > 2


async def test_a_damaged_piece_in_calls_is_refused(nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch) -> None:
    anna, ben = named(nodes, "anna", "ben")

    def no_route(_: object) -> None:
        raise PeerLost("nothing comes back")

    monkeypatch.setattr(ben.server, "dial", no_route)
    damage_last_layer(anna.store.path(TINY))
    with pytest.raises(CorruptModel, match=r"model\.safetensors of .* is damaged"):
        await ben.fetch(info_of(anna), 0, 2)


async def test_a_full_disk_ends_the_fetch_with_advice(
    nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = named(nodes, "anna", "ben")

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(ModelPart, "write", full)
        with pytest.raises(NoRoom, match="disk"):
            await ben.fetch(info_of(anna), 0, 1)
    assert (await ben.fetch(info_of(anna), 0, 1)).layers() == ((0, 1),)


async def test_unused_parts_make_room(nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch) -> None:
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 1)
    free = {"bytes": 10}
    monkeypatch.setattr("shutil.disk_usage", lambda _: type("Usage", (), {"free": free["bytes"]}))
    with pytest.raises(NoRoom):
        ben.parts.evict_to_fit(100, "a test", {info_of(anna).card.digest})
    assert part.root.exists()
    with pytest.raises(NoRoom):
        ben.parts.evict_to_fit(100, "a test", ())
    assert not part.root.exists()


async def test_a_part_deleted_during_its_sync_stays_deleted(
    nodes: dict[NodeId, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben = named(nodes, "anna", "ben")
    fetched = await ben.fetch(info_of(anna), 0, 1)
    part = ModelPart(fetched.root, fetched.info, fetched.index, is_new=True)
    part.count_as_held(fetched.held)
    monkeypatch.setattr("meshinfer.models.parts.sync", lambda _: ben.parts.remove(TINY))
    with pytest.raises(FileNotFoundError):
        part.sync()
    assert not part.root.exists()


async def test_the_last_holder_is_lost(nodes: dict[NodeId, Node]) -> None:
    anna, ben = named(nodes, "anna", "ben")
    info = info_of(anna)
    del nodes[anna.node_id]
    with pytest.raises(NotShared):
        await ben.fetch(info, 0, 1)
    with pytest.raises(MeshinferError):
        await ben.fetch(info, 0, 1)


@pytest.mark.ci
@pytest.mark.usefixtures("autojump_clock")
async def test_the_last_holder_is_lost_while_it_is_asked(nodes: dict[NodeId, Node]) -> None:
    anna, ben, chris = named(nodes, "anna", "ben", "chris")

    async def end(_peer: NodeId, _request: bytes) -> bytes:
        del nodes[anna.node_id], nodes[chris.node_id]
        raise PeerLost("the connection ended")

    anna.handlers[MODEL_PIECES] = end
    with pytest.raises(
        PeerLost, match=r"the nodes that have owner/tiny have stopped responding.*what has arrived is kept"
    ):
        await ben.fetch(info_of(anna), 0, 1)


async def test_layers_of_two_revisions_are_never_mixed(nodes: dict[NodeId, Node], tmp_path: Path) -> None:
    anna, ben = named(nodes, "anna", "ben")
    before = await ben.fetch(info_of(anna), 0, 1)
    anna.store.remove(TINY)
    changed = write_tiny_model(tmp_path / "changed")
    (changed / "model.safetensors").write_bytes(safetensors_bytes(SHAPES, fill=b"\5"))
    pull(str(changed), anna.store, lambda _: None, TINY, describe=describe_tiny)
    after = await ben.fetch(info_of(anna), 0, 1)
    assert after.root != before.root
    assert (before.files / "model.safetensors").read_bytes().count(b"\5") < 1000
    assert (after.files / "model.safetensors").read_bytes().count(b"\7") < 1000
    ben.parts.remove(TINY)
    assert ben.parts.all() == ()
