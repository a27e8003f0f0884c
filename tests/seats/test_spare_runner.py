"""When a spare runner is started: not while the seat that took the last one needs the core."""

from typing import cast

import trio
from trio.testing import MockClock

from meshinfer.node.runner import Runner
from meshinfer.seats.spare_runner import LOOK_SECONDS, REFILL_SECONDS, SpareRunner
from meshinfer.wire.runner_control import AgentMessage, PrepareEngine


class Idle:
    """A fake runner that does nothing."""

    is_alive = True

    def __init__(self) -> None:
        self.messages: list[AgentMessage] = []

    async def send(self, message: AgentMessage) -> None:
        self.messages.append(message)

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


async def test_a_seat_takes_only_a_spare_of_its_engine(autojump_clock: MockClock) -> None:
    started: list[Idle] = []

    async def start() -> Runner:
        started.append(Idle())
        return cast(Runner, started[-1])

    spares = SpareRunner(start, may_start=lambda: True, may_keep=lambda: True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(spares.run)
        await trio.sleep(3 * LOOK_SECONDS)
        assert await spares.take("llama") is started[1]
        assert not started[0].is_alive
        await trio.sleep(REFILL_SECONDS + 2 * LOOK_SECONDS)
        assert await spares.take("llama") is started[2]
        nursery.cancel_scope.cancel()
    assert [each.messages for each in started] == [[PrepareEngine("mlx")], [], [PrepareEngine("llama")]]
