"""What a node shows of the models that it is getting."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import trio
import trio.testing
from trio.testing import MockClock

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.progress import Progress, noted, running_pulls
from meshinfer.node.model_files.pulls import Pulls, RemotePulls, Transfer, Transfers

MODEL = ModelId("owner/tiny")


def test_a_pull_of_any_process_is_shown_until_it_is_killed(tmp_path: Path) -> None:
    root, seen = tmp_path / ".partial" / "owner--tiny", list[Progress]()
    root.mkdir(parents=True)
    moment = Progress("downloading owner/tiny", 3, 10)
    noted(MODEL, root, seen.append)(moment)
    assert seen == [moment]
    (report,) = running_pulls(tmp_path)
    assert (report.model_id, report.done_bytes, report.total_bytes) == (MODEL, 3, 10)
    os.utime(root / "progress", (0, 0))
    assert running_pulls(tmp_path) == ()
    (root / "progress").write_bytes(b"damaged")
    assert running_pulls(tmp_path) == ()


async def test_the_rate_is_that_of_the_last_seconds(autojump_clock: MockClock) -> None:
    transfers = Transfers()
    with transfers.running(Transfer(MODEL)) as transfer:
        assert transfers.reports() == ()
        for second in range(20):
            transfer.note(Progress("fetching", 10 * second if second < 10 else 100 * second, 10_000))
            await trio.sleep(1)
        (report,) = transfers.reports()
        assert report.bytes_per_second == 100
    assert transfers.reports() == ()


async def test_a_pull_of_another_node_is_cancelled() -> None:
    handlers: dict[str, Callable[..., Any]] = {}

    class Wire:
        def serve(self, method: str, handler: Callable[..., Any]) -> None:
            handlers[method] = handler

    async def call(peer: NodeId, method: str, payload: bytes, _timeout_seconds: float) -> bytes:
        return await handlers[method](peer, payload)

    async def get(_model_id: ModelId, _progress: object) -> None:
        await trio.sleep_forever()

    theirs = Pulls(get)
    remote = RemotePulls(cast("Any", Wire()), call, theirs)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(theirs.run)
        await trio.testing.wait_all_tasks_blocked()
        pull = theirs.begin(MODEL, in_background=True)
        assert await remote.cancel(MODEL, NodeId("ben"))
        assert pull.ended.is_set()
        assert not await remote.cancel(MODEL, NodeId("ben"))
        nursery.cancel_scope.cancel()


async def test_a_failing_companion_neither_delays_a_pull_nor_stays_listed() -> None:
    head, fails = ModelId("owner/head"), trio.Event()

    async def get(model_id: ModelId, _progress: object) -> None:
        if model_id == head:
            await fails.wait()
            raise UnknownModel("the hub has no such repository")

    pulls = Pulls(get, companion={MODEL: head}.get)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pulls.run)
        await trio.testing.wait_all_tasks_blocked()
        await pulls.begin(MODEL, in_background=True).wait()
        assert [each.model_id for each in pulls.all()] == [head]
        fails.set()
        await trio.testing.wait_all_tasks_blocked()
        assert pulls.all() == ()
        nursery.cancel_scope.cancel()
