"""Tasks with the same key wait for each other, and locks that nobody holds are dropped."""

from __future__ import annotations

import trio

from meshinfer.base.locks import Locks


async def test_only_tasks_with_the_same_key_wait_for_each_other(autojump_clock: trio.abc.Clock) -> None:
    locks, done = Locks[str](), dict[str, float]()

    async def hold(name: str) -> None:
        async with locks.hold(name[0]):
            await trio.sleep(1)
            assert locks.is_held(name[0])
        done[name] = trio.current_time()

    begun = trio.current_time()
    async with trio.open_nursery() as nursery:
        for name in ("a1", "a2", "a3", "b1"):
            nursery.start_soon(hold, name)
    assert sorted(seconds - begun for seconds in done.values()) == [1, 1, 2, 3]
    assert not locks.is_held("a")
