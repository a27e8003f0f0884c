"""Laptops that pull one model download it once. Their cards reach each other late, in virtual time."""

from collections.abc import Callable
from dataclasses import replace

import pytest
import trio

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.models.progress import Progress
from meshinfer.node.model_files import single_download
from meshinfer.node.model_files.pulls import Transfer
from meshinfer.node.model_files.single_download import SingleDownload
from meshinfer.topology.card import HeldModel
from meshinfer.topology.graph import Topology

MODEL, SIZE, RATE = ModelId("owner/model"), 20 * 10**9, 10**7


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(function: Callable[..., object], *_: object) -> None:
        assert function is single_download.find_model
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)  # the clock would jump while a thread works


class Room:
    def __init__(self) -> None:
        self.cards = {name: node_card(name, 1) for name in "abc"}
        self.downloaded = dict.fromkeys(self.cards, 0)
        self.finished: set[str] = set()

    async def pull(self, name: str, start: float, leaves_after: float = 1e6, offline_from: int = SIZE) -> None:
        transfer = Transfer(MODEL)

        async def get(_model: ModelId, progress: Callable[[Progress], None]) -> None:
            is_copy = bool(self.finished)
            while not is_copy and self.downloaded[name] < SIZE:
                await trio.sleep(1)
                is_online = self.downloaded[name] < offline_from
                self.downloaded[name] += RATE * is_online
                progress(Progress("hub", self.downloaded[name], SIZE, "downloading" if is_online else "waiting"))

        async def announce() -> None:
            while True:
                reports = (transfer.report(),) * transfer.has_begun
                await trio.sleep(3)
                self.cards[name] = replace(self.cards[name], transfers=reports)

        await trio.sleep(start)
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = leaves_after
            nursery.start_soon(announce)
            await SingleDownload(NodeId(name), lambda: Topology.of(self.cards.values(), ()), get).get(
                MODEL, transfer.note
            )
            self.finished.add(name)
            nursery.cancel_scope.cancel()
        card = self.cards.pop(name)
        if name in self.finished:
            self.cards[name] = replace(card, transfers=(), models=(HeldModel(MODEL, "digest", SIZE),))


@pytest.mark.ci
@pytest.mark.parametrize("starts", [(0, 0, 0), (2, 1, 0), (0, 500, 1900), (900, 5, 0)])
async def test_only_one_laptop_downloads(starts: tuple[int, ...], autojump_clock) -> None:
    room = Room()
    async with trio.open_nursery() as nursery:
        for name, start in zip("abc", starts, strict=True):
            nursery.start_soon(room.pull, name, start)
    assert room.finished == {*"abc"}
    assert sum(room.downloaded.values()) < 1.02 * SIZE


@pytest.mark.ci
@pytest.mark.parametrize(("fault", "finished"), [((200,), "bc"), ((1e6, SIZE // 10), "abc")], ids=["leaves", "offline"])
async def test_one_laptop_takes_over_from_a_lost_leader(
    fault: tuple[float, ...], finished: str, autojump_clock
) -> None:
    room = Room()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(room.pull, "a", 0, *fault)
        for name in "bc":
            nursery.start_soon(room.pull, name, 30)
    assert room.finished == {*finished}
    assert room.downloaded["b"] + room.downloaded["c"] < 1.02 * SIZE


async def test_a_failure_keeps_its_class() -> None:
    async def get(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        raise UnknownModel("the hub has no such model")

    with pytest.raises(UnknownModel):
        await SingleDownload(NodeId("a"), lambda: Topology.of((), ()), get).get(MODEL, lambda _: None)
