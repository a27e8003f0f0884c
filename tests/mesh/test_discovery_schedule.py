"""When discovery announces this node and asks for others."""

from __future__ import annotations

from meshinfer.mesh.discovery import DiscoverySchedule

HERE, ELSEWHERE = ("192.0.2.1:1",), ("198.51.100.1:1",)


def steps(schedule: DiscoverySchedule, begin: int, end: int, *, is_alone: bool) -> list[tuple[int, str]]:
    """The steps of a node that looks every 5 s."""
    looks = ((now, schedule.next(HERE, 100.0, now, is_alone=is_alone)) for now in range(begin, end, 5))
    return [(now, step) for now, step in looks if step]


def test_a_node_that_is_alone_repeats_itself_at_least_twice_in_30_seconds() -> None:
    assert steps(DiscoverySchedule(), 0, 50, is_alone=True) == [
        (0, "open"),
        (15, "repeat"),
        (30, "repeat"),
        (45, "repeat"),
    ]


def test_a_node_in_company_seldom_repeats_itself() -> None:
    assert steps(DiscoverySchedule(), 0, 700, is_alone=False) == [(0, "open"), (300, "repeat"), (600, "repeat")]


def test_a_change_of_network_a_suspension_and_an_error_open_discovery_anew() -> None:
    schedule = DiscoverySchedule()
    assert schedule.next(HERE, 100.0, 0, is_alone=False) == "open"
    assert schedule.next(ELSEWHERE, 100.0, 5, is_alone=False) == "open"
    assert schedule.next(ELSEWHERE, 100.5, 10, is_alone=False) is None
    assert schedule.next(ELSEWHERE, 4000.0, 15, is_alone=False) == "open"
    assert schedule.next(ELSEWHERE, 4000.0, 20, is_alone=False) is None
    schedule.failed()
    assert schedule.next(ELSEWHERE, 4000.0, 25, is_alone=False) == "open"
