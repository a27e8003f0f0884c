"""The hub sends pieces too when the other nodes are slow."""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from huggingface_hub import constants

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.pull import pull
from meshinfer.models.sources import hub_pieces
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer import piece_queue
from meshinfer.models.transfer.download import Download
from meshinfer.models.transfer.hub_sender import BACK_OFF_SECONDS, HubSender
from tests.models.divided_model import describe, write_divided_model
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.models.layers_kit import TINY, Node, info_of, named
from tests.tools.hub_server import PAGE, REVISION, HubServer, Reply, hub_server

WEIGHTS = "model.safetensors"
SOURCE = f"{TINY}@{REVISION}"


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_divided_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(scope="module")
def pulled(tmp_path_factory: pytest.TempPathFactory, files: Path) -> ModelStore:
    store = ModelStore(tmp_path_factory.mktemp("pulled"))
    with hub_server({TINY: files}) as hub, pytest.MonkeyPatch.context() as patch:
        forget_hub_settings(patch, tmp_path_factory.mktemp("cache"))
        use_hub(patch, hub.url)
        pull(TINY, store, lambda _: None, describe=describe)
    return store


@pytest.fixture
def hub(files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HubServer]:
    with hub_server({TINY: files}) as server:
        forget_hub_settings(monkeypatch, tmp_path)
        use_hub(monkeypatch, server.url)
        monkeypatch.setattr(hub_pieces, "RANGE_BYTES", 5 * MIB)
        yield server


@pytest.fixture
def nodes(tmp_path: Path, pulled: ModelStore, hub: HubServer) -> Iterator[dict[NodeId, Node]]:
    """Anna has pulled the model from the hub."""
    shutil.copytree(pulled.root, tmp_path / "anna")
    (manifest,) = (tmp_path / "anna").rglob(MANIFEST)  # each test has a hub on another port
    manifest.write_text(manifest.read_text().replace(pulled.manifest(TINY).hub, hub.url))
    found: dict[NodeId, Node] = {}
    for name in ("anna", "ben"):
        Node(name, tmp_path / name, found)
    yield found
    for node in found.values():
        node.server.close()


@pytest.fixture
def from_hub(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The pieces that the hub has sent. Nodes send nothing until it has finished."""
    stored: set[int] = set()
    finished, first_call = threading.Event(), iter([True])
    run, receive = HubSender.run, Download._receive

    def run_first(sender: HubSender) -> None:
        run(sender)
        stored.update(sender._part.held)
        finished.set()

    monkeypatch.setattr(HubSender, "should_start", lambda *_: next(first_call, False))
    monkeypatch.setattr(HubSender, "run", run_first)
    monkeypatch.setattr(Download, "_receive", lambda *arguments: finished.wait(60) and receive(*arguments))
    return stored


@pytest.fixture
def part(tmp_path: Path, pulled: ModelStore) -> ModelPart:
    whole = pulled.with_index(TINY)
    return PartStore(tmp_path).begin(whole.info, whole.index)


@pytest.mark.usefixtures("hub")
async def test_the_hub_sends_the_weights(nodes: dict[NodeId, Node], from_hub: set[int], files: Path):
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    assert from_hub == {piece.number for piece in part.index.pieces if piece.file == WEIGHTS}
    assert (part.files / WEIGHTS).read_bytes() == (files / WEIGHTS).read_bytes()


@pytest.mark.usefixtures("hub")
async def test_a_rank_gets_its_rows_from_the_hub_and_its_columns_from_nodes(
    nodes: dict[NodeId, Node], from_hub: set[int]
):
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2, rank=1, ranks=2)
    needed = part.index.needed_by(0, 2, 2, 1, 2)
    assert part.held == {piece.number for piece in needed}
    assert from_hub == {piece.number for piece in needed if piece.file == WEIGHTS and not piece.divided}


@pytest.mark.parametrize("fault", ["refusal", "login page", "other bytes", "cut", "offline", "another hub"])
async def test_nodes_send_what_the_hub_does_not(
    hub: HubServer,
    nodes: dict[NodeId, Node],
    from_hub: set[int],
    files: Path,
    fault: str,
    monkeypatch: pytest.MonkeyPatch,
):
    right = (files / WEIGHTS).read_bytes()
    hub.files = {"refusal": [Reply(403)], "login page": [PAGE]}.get(fault, [])
    hub.cut_at = 10 if fault == "cut" else 0
    hub.repositories[TINY][WEIGHTS] = right[::-1] if fault == "other bytes" else right
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", fault == "offline")
    if fault == "another hub":
        use_hub(monkeypatch, hub.url.replace("127.0.0.1", "localhost"))
    anna, ben = named(nodes, "anna", "ben")
    part = await ben.fetch(info_of(anna), 0, 2)
    assert not from_hub
    assert (part.files / WEIGHTS).read_bytes() == right


def test_only_models_of_the_hub_name_it_as_their_source(tmp_path: Path, files: Path, pulled: ModelStore):
    store = ModelStore(tmp_path)
    pull(str(files), store, lambda _: None, TINY, describe=describe)
    assert store.manifest(TINY).hub_source == ""
    assert re.fullmatch(rf"http://127.0.0.1:\d+ {SOURCE}", pulled.manifest(TINY).hub_source)


async def test_a_download_does_not_wait_for_the_hub_to_connect(
    nodes: dict[NodeId, Node], files: Path, monkeypatch: pytest.MonkeyPatch
):
    connecting, done, first_call, receive = threading.Event(), threading.Event(), iter([True]), Download._receive
    monkeypatch.setattr(HubSender, "should_start", lambda *_: next(first_call, False))
    monkeypatch.setattr(hub_pieces.HubPieces, "connect", lambda *_: connecting.set() or done.wait())
    monkeypatch.setattr(Download, "_receive", lambda *arguments: connecting.wait(60) and receive(*arguments))
    anna, ben = named(nodes, "anna", "ben")
    try:
        part = await ben.fetch(info_of(anna), 0, 2)
    finally:
        done.set()
    assert (part.files / WEIGHTS).read_bytes() == (files / WEIGHTS).read_bytes()


@pytest.mark.parametrize(
    ("rate", "copies", "is_urgent", "starts"),
    [(5e6, 100, True, 1), (5e6, 10, True, 0), (100e6, 1000, True, 0), (5e6, 100, False, 0)],
    ids=["slow and long", "over soon", "fast cable", "spare copy"],
)
def test_the_hub_is_asked_only_in_long_waits(part: ModelPart, rate: float, copies: int, is_urgent: bool, starts: int):
    pieces = part.index.pieces * copies  # 13 MB each
    sender = HubSender([SOURCE], part, pieces, piece_queue.PieceQueue(()), lambda: is_urgent, count().__next__)
    assert sum(sender.should_start(int(rate * second)) for second in range(20)) == starts


@pytest.mark.parametrize(("rate_of_nodes", "is_kept"), [(1, True), (100_000, False)])
def test_a_hub_that_is_slower_than_the_nodes_is_dropped(
    hub: HubServer, part: ModelPart, rate_of_nodes: int, is_kept: bool
):
    pieces = [piece for piece in part.index.pieces if piece.file == WEIGHTS]
    queue = piece_queue.PieceQueue(pieces)
    sources = [f"{hub.url}/mirror {SOURCE}", f"{hub.url} {SOURCE}"]
    sender = HubSender(sources, part, pieces, queue, lambda: True, count().__next__)  # up to 64 KiB/s
    assert any(sender.should_start(rate_of_nodes * second) for second in range(20))
    sender.run()
    assert len(part.held) == (len(pieces) if is_kept else 0)
    assert sender.received_bytes == sum(piece.length for piece in pieces if is_kept)
    assert ("slower" in sender.state) != is_kept
    assert queue.take_all(NodeId("anna"), pieces) != is_kept


@pytest.mark.parametrize(("fault", "is_tried_again"), [("refusal", True), ("other bytes", False)])
def test_a_hub_that_failed_is_tried_again_later_unless_it_sent_wrong_bytes(
    hub: HubServer, files: Path, part: ModelPart, fault: str, is_tried_again: bool
):
    pieces, now = [piece for piece in part.index.pieces if piece.file == WEIGHTS], 0
    queue = piece_queue.PieceQueue(pieces)
    sender = HubSender([f"{hub.url} {SOURCE}"], part, pieces, queue, lambda: True, lambda: now)

    def starts_within(seconds: float) -> bool:
        """The nodes send a byte per second."""
        nonlocal now
        for _ in range(int(seconds)):
            now += 1
            if sender.should_start(now):
                return True
        return False

    right = (files / WEIGHTS).read_bytes()
    hub.files = [Reply(403)] if fault == "refusal" else []
    hub.repositories[TINY][WEIGHTS] = right[::-1]
    assert starts_within(20)
    sender.run()
    assert not part.held
    hub.files, hub.repositories[TINY][WEIGHTS] = [], right
    assert not starts_within(BACK_OFF_SECONDS)
    assert starts_within(BACK_OFF_SECONDS) == is_tried_again
    if is_tried_again:
        sender.run()
        assert len(part.held) == len(pieces)
        assert sender.received_bytes == sum(piece.length for piece in pieces)


def test_stored_pieces_need_no_further_disk_space(hub: HubServer, part: ModelPart, monkeypatch: pytest.MonkeyPatch):
    pieces = [piece for piece in part.index.pieces if piece.file == WEIGHTS]
    *stored, missing = hub_pieces.contiguous_runs(pieces)
    part.count_as_held(piece.number for run in stored for piece in run)
    usage = shutil.disk_usage(part.root)._replace(free=sum(piece.length for piece in pieces))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    HubSender([f"{hub.url} {SOURCE}"], part, pieces, piece_queue.PieceQueue(missing), lambda: True).run()
    assert len(part.held) == len(pieces)
