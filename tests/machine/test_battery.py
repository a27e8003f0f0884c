"""A laptop leaves the mesh before its battery is empty, and for no other state of its battery."""

from collections.abc import Iterator
from types import SimpleNamespace

import psutil
import pytest
import trio
import trio.testing

from meshinfer.system.hardware.power import LOOK_SECONDS, Battery, battery, until_low

Clock = trio.testing.MockClock

FULL = Battery(100.0, plugged_in=False)
LOW = Battery(4.0, plugged_in=False)
CHARGING = Battery(4.0, plugged_in=True)


async def looks_until_low(*readings: Battery | None) -> int:
    """How many looks `until_low` took; after the last of `readings`, that one repeats."""
    seen: list[Battery | None] = []
    remaining: Iterator[Battery | None] = iter(readings)

    async def look() -> Battery | None:
        seen.append(next(remaining, readings[-1]))
        return seen[-1]

    with trio.move_on_after(20 * LOOK_SECONDS):
        assert (await until_low(5.0, look)) == LOW
        return len(seen)
    return 0


async def test_two_low_readings_in_a_row_count_as_low(autojump_clock: Clock) -> None:
    assert await looks_until_low(FULL, FULL, LOW, LOW) == 4
    assert await looks_until_low(LOW, CHARGING, LOW, FULL, LOW, LOW) == 6


@pytest.mark.parametrize("reading", [FULL, CHARGING, None])
async def test_a_charged_charging_or_unknown_battery_is_never_low(
    reading: Battery | None, autojump_clock: Clock
) -> None:
    assert await looks_until_low(reading) == 0


@pytest.mark.parametrize(
    ("reading", "expected"),
    [
        (None, None),
        (SimpleNamespace(percent=float("nan"), power_plugged=False), None),
        (SimpleNamespace(percent=7.0, power_plugged=None), Battery(7.0, plugged_in=True)),
        (SimpleNamespace(percent=7.0, power_plugged=False), Battery(7.0, plugged_in=False)),
    ],
)
def test_readings_of_the_platform(reading: object, expected: Battery | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psutil, "sensors_battery", lambda: reading, raising=False)
    assert battery() == expected


def test_an_unreadable_battery_counts_as_none(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken() -> None:
        raise OSError("energy_now: no such device")

    monkeypatch.setattr(psutil, "sensors_battery", broken, raising=False)
    assert battery() is None
