"""When a spare runner is started: not while the seat that took the last one needs the core."""

from typing import cast

import trio
from trio.testing import MockClock

from meshinfer.serving.seats.runner_process import Runner
from meshinfer.serving.seats.spare_runner import LOOK_SECONDS, REFILL_SECONDS, SpareRunner


class Idle:
    """A fake runner that does nothing."""

    is_alive = True

    async def stop(self) -> None:
        self.is_alive = False


async def test_next_spare_starts_some_time_after_the_last_was_taken(autojump_clock: MockClock) -> None:
    started: list[float] = []

    async def start() -> Runner:
        started.append(trio.current_time())
        return cast(Runner, Idle())

    spares = SpareRunner(start, may_start=lambda: True, may_keep=lambda: True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(spares.run)
        await trio.sleep(3 * LOOK_SECONDS)
        assert len(started) == 1
        await spares.take()
        taken = trio.current_time()
        await trio.sleep(REFILL_SECONDS + 2 * LOOK_SECONDS)
        assert len(started) == 2
        assert taken + REFILL_SECONDS <= started[1]
        nursery.cancel_scope.cancel()
