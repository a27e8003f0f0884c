"""Objects that refer to each other are freed when little happens, and in a crowd only when many may have come together."""

from __future__ import annotations

import gc
import weakref

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base import garbage


class Knot:
    """Refers to itself."""

    def __init__(self) -> None:
        self.itself = self


@pytest.mark.parametrize(
    ("tasks", "overdue", "is_freed"),
    [(0, 10**6, True), (garbage.CALM_TASKS, 10**6, False), (garbage.CALM_TASKS, 0, True)],
)
async def test_garbage_is_searched_for_at_a_calm_moment(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tasks: int, overdue: int, is_freed: bool
) -> None:
    del autojump_clock
    monkeypatch.setattr(garbage, "WORTHWHILE", 0)
    monkeypatch.setattr(garbage, "OVERDUE", overdue)
    usual, knot = gc.get_threshold(), Knot()
    lost = weakref.ref(knot)
    gc.collect()  # it is old now
    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(trio.sleep_forever)
        nursery.start_soon(garbage.collect_when_calm)
        del knot
        await trio.sleep(5.5 * garbage.LOOK_SECONDS)
        assert (lost() is None) == is_freed
        nursery.cancel_scope.cancel()
    assert gc.get_threshold() == usual


async def test_old_garbage_is_freed_also_by_the_incremental_collector(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """In Python 3.14.2, the second number of `gc.get_count` stays 0."""
    del autojump_clock
    monkeypatch.setattr(gc, "get_count", lambda: (0, 0, 0))
    knot = Knot()
    lost = weakref.ref(knot)
    gc.collect()  # it is old now
    async with trio.open_nursery() as nursery:
        nursery.start_soon(garbage.collect_when_calm)
        del knot
        await trio.sleep(2.5 * garbage.LOOK_SECONDS)
        assert lost() is not None
        new = [Knot() for _ in range(2 * garbage.WORTHWHILE * garbage.NEW_OBJECTS)]
        await trio.sleep(3 * garbage.LOOK_SECONDS)
        assert lost() is None
        del new
        nursery.cancel_scope.cancel()
