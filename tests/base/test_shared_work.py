"""Work outlives the task that began it."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import NoRoom
from meshinfer.base.shared_work import SharedWork

pytestmark = pytest.mark.usefixtures("autojump_clock")


@pytest.mark.parametrize("has_owner", [False, True])
async def test_impatient_tasks_get_the_result_of_one_job(
    autojump_clock: MockClock, nursery: trio.Nursery, has_owner: bool
) -> None:
    shared, begun, found = SharedWork[str](), list[float](), None
    if has_owner:
        nursery.start_soon(shared.run)
        await trio.sleep(1)

    async def work() -> str:
        begun.append(trio.current_time())
        await trio.sleep(10)
        return "done"

    while found is None:
        with trio.move_on_after(0.3):
            found = await shared.result("key", work)
    assert (found, len(begun)) == ("done", 1)


async def test_own_work_waits_for_an_abandoned_job_and_does_not_get_its_error(autojump_clock: MockClock) -> None:
    shared, began = SharedWork[str](), trio.current_time()

    async def fail() -> None:
        await trio.sleep(10)
        raise NoRoom("too large")

    async def now() -> float:
        await trio.lowlevel.checkpoint()
        return round(trio.current_time() - began)

    with trio.move_on_after(1):
        await shared.own_result("key", fail)
    assert (await shared.own_result("other", now), await shared.own_result("key", now)) == (1, 10)
    with pytest.raises(NoRoom):
        await shared.own_result("key", fail)
