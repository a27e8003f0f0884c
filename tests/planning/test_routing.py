"""A request goes where it ends first."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.planning.routing import RequestForecast, best_forecast

IDLE, BESIDE_ANOTHER = RequestForecast(10, 0, 10), RequestForecast(20, 10, 10)


def test_a_load_is_awaited_only_if_the_request_still_ends_sooner() -> None:
    assert [best_forecast([BESIDE_ANOTHER, IDLE.after(seconds)]) for seconds in (0, 9, 11)] == [1, 1, 0]


def test_a_slow_node_gets_no_request_that_would_end_last_there() -> None:
    assert [best_forecast([BESIDE_ANOTHER, RequestForecast(each, 0, each)]) for each in (15, 19, 25)] == [1, 0, 0]


def test_the_delay_of_others_decides_between_equal_ends() -> None:
    assert best_forecast([BESIDE_ANOTHER, replace(BESIDE_ANOTHER, delay_seconds=2)]) == 1


def test_a_chat_does_not_move_for_a_small_gain() -> None:
    assert best_forecast([IDLE, RequestForecast(9.8, 0, 9.8)]) == 0
    assert best_forecast([IDLE, IDLE], warmest=1) == 1
