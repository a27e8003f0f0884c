"""Changes of a seat are announced at once; progress and counters must not delay them."""

from dataclasses import replace

from meshinfer.base.ids import InstanceId, NodeId, PlacementId
from meshinfer.seats.service import PROGRESS_SECONDS, SeatAnnouncements
from meshinfer.topology.card import SeatReport
from meshinfer.topology.speculation import SpeculationReport

LOADING = SeatReport(InstanceId("0" * 16), 1, PlacementId("p" * 16), 0, "loading", promised_bytes=9)


def news_of(*reports: SeatReport) -> SeatAnnouncements:
    """`SeatAnnouncements` after these reports were announced at 0 s."""
    news = SeatAnnouncements()
    assert news.is_due(reports, (), 0.0)
    news.announced(reports, (), 0.0)
    return news


def test_state_change_is_announced_at_once_and_only_once() -> None:
    news, ready = news_of(LOADING), (replace(LOADING, state="ready", progress=1.0),)
    assert not news.is_due((LOADING,), (), 9.0)
    assert news.is_due(ready, (), 0.01)
    news.announced(ready, (), 0.01)
    assert not news.is_due(ready, (), 9.0)


def test_progress_alone_is_delayed() -> None:
    news, further = news_of(LOADING), (replace(LOADING, progress=0.5),)
    assert not news.is_due(further, (), PROGRESS_SECONDS / 2)
    assert news.is_due(further, (), PROGRESS_SECONDS)


def test_counters_are_announced_only_on_request() -> None:
    news, more = news_of(LOADING), (replace(LOADING, resident_bytes=7),)
    assert not news.is_due(more, (), 9.0)
    assert news.is_due(more, (), 9.0, counters=True)
    assert not news.is_due((LOADING,), (), 9.0, counters=True)


def test_removal_of_the_last_seat_is_announced() -> None:
    assert news_of(LOADING).is_due((), (), 0.01)


def test_change_of_blocked_paths_is_announced() -> None:
    news, blocked = news_of(LOADING), (NodeId("n"),)
    assert news.is_due((LOADING,), blocked, 0.01)
    news.announced((LOADING,), blocked, 0.01)
    assert not news.is_due((LOADING,), blocked, 9.0)
    assert news.is_due((LOADING,), (), 9.0)


def test_draft_counts_reach_the_card_when_a_response_ends_and_cause_no_gossip() -> None:
    ready = replace(LOADING, state="ready", speculation=SpeculationReport())
    news, ended = news_of(ready), replace(ready, speculation=SpeculationReport(8, 5))
    assert not news.is_due((replace(ended, sessions=1),), (), 0.01)
    assert news.is_due((ended,), (), 0.01)
    assert ended.substance == ready.substance
