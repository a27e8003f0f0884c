"""The progress of a load, and its time left."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.seats.runner_facts import RunnerFacts
from meshinfer.wire.runner_control import Listening, Loaded, Loading

LISTENING = Listening(7, b"certificate")
COUNTS = st.tuples(st.sampled_from(["prepare", "fetch", "read"]), st.integers(0, 100), st.sampled_from([0, 50, 100]))


@given(st.lists(COUNTS | st.none()))
def test_progress_never_falls_and_ends_only_when_loaded(events: list) -> None:
    facts = RunnerFacts(0.0)
    for now, event in enumerate(events):
        before, facts = facts.progress, facts.counted(*event, now) if event else facts.heard(LISTENING, now)
        assert before <= facts.progress <= 0.99
        assert facts.seconds_left >= 0
    loaded = facts.heard(Loaded(1, 1, 1.0), len(events)).counted("fetch", 1, 2, len(events))
    assert (loaded.progress, loaded.seconds_left) == (1, 0)


def test_a_fetch_follows_its_bytes_and_a_change_of_the_rate() -> None:
    facts, done, total = RunnerFacts(0.0).heard(LISTENING, 0.0), 0, 60 * 10**9
    for seconds, rate in ((range(300), 36_000_000), (range(300, 345), 9_000_000)):
        for now in seconds:
            done += rate
            facts = facts.counted("fetch", done, total, now).heard(Loading(done // 2, total), now)  # as llama.cpp
        assert facts.progress == pytest.approx(done / total, rel=0.06)
        assert facts.seconds_left == pytest.approx((total - done) / rate, rel=0.1)
    for now in range(345, 390):
        facts = facts.counted("fetch", done, total, now)
    assert facts.seconds_left == 0, "a stalled fetch has no estimate"


def test_files_defer_the_deadline_until_the_runner_listens() -> None:
    facts = RunnerFacts(0.0).counted("prepare", 90, 90, 1.0).counted("prepare", 1, 5, 2.0)  # then a draft model
    assert facts.counted("prepare", 1, 5, 3.0).last_progress_at == 2.0
    assert facts.heard(LISTENING, 4.0).counted("fetch", 9, 90, 5.0).last_progress_at == 4.0
