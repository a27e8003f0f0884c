"""Fetching a model, or only its tokenizer, from another node."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import CorruptModel, DeadlineExceeded, PeerLost, ProtocolError, Refused, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.progress import Progress, ProgressObserver, Stopped
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.chunks import CHUNK_BYTES, FileRange, read_ranges
from meshinfer.models.transfer.exchange import NotShared
from meshinfer.models.transfer.whole_files import TextCache, cancellable, fetch_from_peer
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.model_files.pulls import Transfers
from meshinfer.text.model import TextModel
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelFile, ModelInfo
from tests.tools.text import tiny_tokenizer, write_tiny_text
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

TINY = ModelId("owner/tiny")


@pytest.fixture
def there(tmp_path: Path) -> ModelStore:
    """The peer's store, with a model of about 40 chunks."""
    directory = write_tiny_model(tmp_path / "tiny")
    weights = safetensors_bytes({"model.layers.0.weight": (1024, 1900)}, fill=b"\7")
    (directory / "model.safetensors").write_bytes(weights)
    assert len(weights) > 39 * CHUNK_BYTES
    store = ModelStore(tmp_path / "there")
    pull(str(directory), store, lambda _: None, TINY, describe=describe_tiny)
    return store


@pytest.fixture
def here(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "here")


def info_of(store: ModelStore) -> ModelInfo:
    info = store.info(TINY)
    assert info is not None
    return info


class Wire:
    """Answers requests from a store as a peer does, and lets a test change single answers."""

    def __init__(self, store: ModelStore, harm: Callable[[int, ModelChunkRequest, bytes], bytes] | None = None) -> None:
        self.store, self.harm = store, harm or (lambda _number, _request, data: data)
        self.requests: list[ModelChunkRequest] = []
        self.at_once = self.most_at_once = 0

    async def __call__(self, request: ModelChunkRequest) -> ModelChunk:
        self.requests.append(request)
        number = len(self.requests)
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        try:
            await trio.lowlevel.checkpoint()
            return ModelChunk(self.harm(number, request, self.store.read_chunk(request).data))
        finally:
            self.at_once -= 1


async def fetch(there: ModelStore, here: ModelStore, wire: Wire, watch: ProgressObserver | None = None) -> ModelInfo:
    return await fetch_from_peer(info_of(there), wire, here, watch, describe_tiny)


async def test_a_model_is_fetched_with_few_chunks_in_flight(there: ModelStore, here: ModelStore) -> None:
    wire, seen = Wire(there), list[Progress]()
    info = await fetch(there, here, wire, ProgressObserver(seen.append))
    assert info == info_of(there) == here.info(TINY)
    here.verify(TINY, deep=True)
    assert 1 < wire.most_at_once <= 8
    fetching = [moment.done_bytes for moment in seen if moment.what.startswith("fetching")]
    assert fetching == sorted(fetching)
    assert fetching[-1] == sum(file.size_bytes for file in info.files)


async def test_chunks_do_not_queue_up_on_a_slow_link(there: ModelStore, autojump_clock: MockClock) -> None:
    link, queued = trio.Lock(), list[int]()

    async def read(request: ModelChunkRequest) -> ModelChunk:
        async with link:
            await trio.sleep(1)
            queued.append(link.statistics().tasks_waiting)
        return there.read_chunk(request)

    await read_ranges(info_of(there), [FileRange("model.safetensors", 0, 30 * CHUNK_BYTES)], read, AsyncMock())
    assert len(queued) == 30
    assert max(queued) <= 2


async def test_fetching_a_stored_model_sends_no_requests(there: ModelStore, here: ModelStore) -> None:
    await fetch(there, here, Wire(there))
    wire = Wire(there)
    assert await fetch(there, here, wire) == info_of(there)
    assert wire.requests == []


async def test_another_version_of_a_stored_model_is_refused(
    there: ModelStore, here: ModelStore, tmp_path: Path
) -> None:
    pull(str(write_tiny_model(tmp_path / "other")), here, lambda _: None, TINY, describe=describe_tiny)
    with pytest.raises(Refused, match=r"is here with digest.*models rm owner/tiny"):
        await fetch(there, here, Wire(there))


async def test_a_stopped_fetch_is_resumed(there: ModelStore, here: ModelStore) -> None:
    moments = 0

    def enough() -> bool:
        nonlocal moments
        moments += 1
        return moments > 20

    wire = Wire(there)
    with pytest.raises(Stopped):
        await fetch(there, here, wire, ProgressObserver(should_stop=enough))
    assert here.held() == ()
    first = {(request.name, request.offset) for request in wire.requests}
    again = Wire(there)
    await fetch(there, here, again)
    second = {(request.name, request.offset) for request in again.requests}
    assert len(first & second) <= 6, "only what was in flight is asked for again"
    here.verify(TINY, deep=True)


async def test_a_cancelled_fetch_releases_its_lock_and_is_resumed(there: ModelStore, here: ModelStore) -> None:
    with trio.CancelScope() as scope:

        def cancel_midway(number: int, _request: ModelChunkRequest, data: bytes) -> bytes:
            if number == 25:
                scope.cancel()
            return data

        await fetch(there, here, Wire(there, cancel_midway))
    assert scope.cancelled_caught
    await fetch(there, here, Wire(there))
    here.verify(TINY, deep=True)


async def test_a_worker_thread_ends_when_its_task_is_cancelled() -> None:
    with trio.CancelScope() as scope:

        def endless() -> None:
            watch = cancellable(ProgressObserver())
            while True:
                watch("working")
                trio.from_thread.run_sync(scope.cancel)

        await trio.to_thread.run_sync(endless)
    assert scope.cancelled_caught


async def test_a_file_with_a_corrupt_chunk_is_fetched_again(there: ModelStore, here: ModelStore) -> None:
    harmed = False

    def flip_one(_number: int, request: ModelChunkRequest, data: bytes) -> bytes:
        nonlocal harmed
        if request.name == "model.safetensors" and request.offset > 0 and not harmed:
            harmed = True
            return bytes([data[0] ^ 1]) + data[1:]
        return data

    await fetch(there, here, Wire(there, flip_one))
    assert harmed
    here.verify(TINY, deep=True)


async def test_a_peer_with_a_damaged_copy_is_reported(there: ModelStore, here: ModelStore) -> None:
    def flip_all(_number: int, request: ModelChunkRequest, data: bytes) -> bytes:
        return data if request.name != "tokenizer.json" else bytes(len(data))

    with pytest.raises(CorruptModel, match=r"tokenizer\.json of owner/tiny arrived with sha256"):
        await fetch(there, here, Wire(there, flip_all))
    assert here.held() == ()


async def test_a_short_chunk_is_a_protocol_error(there: ModelStore, here: ModelStore) -> None:
    with pytest.raises(ProtocolError, match="bytes for"):
        await fetch(there, here, Wire(there, lambda _number, _request, data: data[:-1]))


async def test_a_lost_chunk_is_requested_again_and_a_lost_peer_is_an_error(
    there: ModelStore, here: ModelStore, autojump_clock: MockClock
) -> None:
    lost: list[ModelChunkRequest] = []

    def lose_some(number: int, request: ModelChunkRequest, data: bytes) -> bytes:
        if number % 3 == 0 and lost.count(request) < 3:  # a chunk has four attempts
            lost.append(request)
            raise PeerLost("gone for a moment")
        return data

    await fetch(there, here, Wire(there, lose_some))
    here.verify(TINY, deep=True)
    here.remove(TINY)

    def lose_all(_number: int, _request: ModelChunkRequest, data: bytes) -> bytes:
        raise PeerLost("gone for good")

    with pytest.raises(PeerLost, match="for good"):
        await fetch(there, here, Wire(there, lose_all))
    assert here.held() == ()


async def test_a_silent_peer_is_a_timeout(there: ModelStore, here: ModelStore, autojump_clock: MockClock) -> None:
    async def silent(_: ModelChunkRequest) -> ModelChunk:
        await trio.sleep_forever()

    with pytest.raises(DeadlineExceeded, match="did not arrive within"):
        await fetch_from_peer(info_of(there), silent, here, None, describe_tiny)


async def test_other_errors_of_the_peer_are_passed_on(there: ModelStore, here: ModelStore) -> None:
    info = info_of(there)
    there.remove(TINY)
    with pytest.raises(UnknownModel):
        await fetch_from_peer(info, Wire(there), here, None, describe_tiny)


async def test_invalid_file_names_are_refused_before_any_request(there: ModelStore, here: ModelStore) -> None:
    info, wire = info_of(there), Wire(there)
    for name in ("../../.bashrc.json", "/etc/cron.json", "run.sh"):
        lie = ModelInfo(info.card, (*info.files, ModelFile(name, 3, "0" * 64)))
        with pytest.raises(ProtocolError):
            await fetch_from_peer(lie, wire, here, None, describe_tiny)
    assert wire.requests == []
    assert not here.root.exists()


async def test_a_wrong_model_digest_is_detected(there: ModelStore, here: ModelStore) -> None:
    def another(directory, model_id, watch):
        (directory / "config.json").write_text('{"model_type": "llama"}')
        return describe_tiny(directory, model_id, watch)

    with pytest.raises(CorruptModel, match="digest"):
        await fetch_from_peer(info_of(there), Wire(there), here, None, another)
    assert here.held() == ()


# --- tokenizer only -------------------------------------------------------------------------------


async def test_an_origin_fetches_text_files_without_weights(there: ModelStore, tmp_path: Path) -> None:
    cache, wire, info = TextCache(tmp_path / "text"), Wire(there), info_of(there)
    directory = await cache.fetch(info, wire)
    assert sorted(path.name for path in directory.iterdir()) == [
        "chat_template.jinja",
        "config.json",
        "tokenizer.json",
        "tokenizer_config.json",
    ]
    assert directory.parent == tmp_path / "text"
    asked = len(wire.requests)
    assert await cache.fetch(info, wire) == directory
    assert len(wire.requests) == asked
    (directory / "tokenizer.json").write_text("")
    await cache.fetch(info, wire)
    assert (directory / "tokenizer.json").read_bytes() == (there.path(TINY) / "tokenizer.json").read_bytes()


TEMPLATE = "{{ messages[0].content }}"
TEMPLATES = {
    "chat_template.jinja": TEMPLATE,
    "chat_template.json": json.dumps({"chat_template": TEMPLATE}),
    "tokenizer_config.json": json.dumps({"chat_template": TEMPLATE}),
    "additional_chat_templates/tool_use.jinja": TEMPLATE,
}


@pytest.mark.parametrize("name", TEMPLATES)
async def test_an_origin_gets_the_chat_template_wherever_it_stands(tmp_path: Path, name: str) -> None:
    directory = write_tiny_model(write_tiny_text(tmp_path / "tiny"))
    tiny_tokenizer().save(str(directory / "tokenizer.json"))
    for old in ("chat_template.jinja", "tokenizer_config.json"):
        (directory / old).unlink()
    (directory / name).parent.mkdir(exist_ok=True)
    (directory / name).write_text(TEMPLATES[name])
    store = ModelStore(tmp_path / "there")
    pull(str(directory), store, lambda _: None, TINY, describe=describe_tiny)
    fetched = await TextCache(tmp_path / "text").fetch(info_of(store), Wire(store))
    asked = [{"role": "user", "content": "hello"}]
    assert TextModel.load(fetched).render_chat(asked) == TextModel.load(directory).render_chat(asked)


async def test_two_text_fetches_at_once_end_with_one_directory(there: ModelStore, tmp_path: Path) -> None:
    cache, info = TextCache(tmp_path / "text"), info_of(there)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(cache.fetch, info, Wire(there))
    found, wire = [path for path in (tmp_path / "text").iterdir() if path.name != ".partial"], Wire(there)
    assert found == [await cache.fetch(info, wire)]
    assert wire.requests == [], "the cached directory is complete"
    assert list((tmp_path / "text" / ".partial").iterdir()) == []


async def test_a_damaged_text_file_is_never_cached(there: ModelStore, tmp_path: Path) -> None:
    cache, info = TextCache(tmp_path / "text"), info_of(there)
    with pytest.raises(CorruptModel):
        await cache.fetch(info, Wire(there, lambda _number, _request, data: bytes(len(data))))
    assert list((tmp_path / "text").iterdir()) == [tmp_path / "text" / ".partial"]
    assert list((tmp_path / "text" / ".partial").iterdir()) == []


async def test_a_request_gets_its_tokenizer_while_the_model_is_copied(
    there: ModelStore, here: ModelStore, tmp_path: Path
) -> None:
    info, copies_weights = info_of(there), trio.Event()

    async def call(_node: NodeId, _method: str, payload: bytes, _timeout: float) -> bytes:
        await trio.lowlevel.checkpoint()
        request = decode(ModelChunkRequest, payload)
        if request.name == "model.safetensors":
            copies_weights.set()
            await trio.sleep_forever()
        return encode(there.read_chunk(request))

    async def info_in_mesh(_model: ModelId) -> ModelInfo:
        await trio.lowlevel.checkpoint()
        return info

    cards: Any = SimpleNamespace(get=info_in_mesh, holders=lambda _: {NodeId("there"): info.card.digest})
    transport: Any = SimpleNamespace(node_id=NodeId("here"), serve=lambda *_: None)
    exchange: Any = SimpleNamespace(fetch=AsyncMock(side_effect=NotShared("no node has indexed it")))
    files = ModelFiles(here, TextCache(tmp_path / "text"), cards, transport, call, exchange, Transfers(), AsyncMock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(files.get, TINY, lambda _: None)
        with trio.fail_after(10):
            await copies_weights.wait()
            assert (await files.text_directory(TINY) / "tokenizer.json").is_file()
        nursery.cancel_scope.cancel()
