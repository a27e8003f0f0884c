"""The models on a node's own card."""

from __future__ import annotations

import threading
from pathlib import Path

import trio
from trio.testing import wait_all_tasks_blocked

from meshinfer.agent.card import announce_models
from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.own_card import OwnCard
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.topology.card import HeldModel


class SlowStore(ModelStore):
    """Its first scan returns only after `may_return`."""

    models: tuple[HeldModel, ...] = (HeldModel(ModelId("old"), "a", 1),)

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.has_read, self.may_return = threading.Event(), threading.Event()

    def held(self) -> tuple[HeldModel, ...]:
        found = self.models
        if not self.has_read.is_set():
            self.has_read.set()
            self.may_return.wait()
        return found


async def test_a_scan_never_overwrites_the_announcement_of_a_rename(tmp_path: Path) -> None:
    store = SlowStore(tmp_path)
    terms = OwnCard(node_card("a"), tmp_path), store, PartStore(tmp_path)

    async def rename() -> None:
        async with terms[0].changing_models():
            store.models = (HeldModel(ModelId("new"), "a", 1),)
            await announce_models(*terms)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(announce_models, *terms)
        await trio.to_thread.run_sync(store.has_read.wait)
        nursery.start_soon(rename)
        await wait_all_tasks_blocked(0.1)
        store.may_return.set()
    assert [each.model_id for each in terms[0].card.models] == ["new"]
