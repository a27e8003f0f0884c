"""`pipeline.scheduling.scheduler`, one action at a time."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, groupby
from typing import Any

import pytest

from meshinfer.pipeline.caching.resume import ResumedSession
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.scheduling.actions import AwaitMessage, RunStep
from tests.pipeline.caching.test_disk_lookup import BOTH, PROMPT, SAMPLING, StoringPipeline
from tests.pipeline.resume_kit import Origin, wanted


def with_a_session(*, is_stored: bool, is_recurrent: bool = False) -> StoringPipeline:
    pipeline = StoringPipeline(is_recurrent=is_recurrent)
    if is_stored:
        pipeline.put([550], [550], [550])
    record = replace(wanted(1000, PROMPT, 3, SAMPLING), epoch=pipeline.load.epoch)
    origin: Any = Origin([record])
    pipeline._link(origin)
    pipeline.head.open(record, origin)
    return pipeline


@pytest.mark.parametrize(("is_stored", "resuming"), [(False, []), (True, ["resuming"])])
def test_a_session_passes_its_phases_in_order(is_stored: bool, resuming: list[str]) -> None:
    scheduler, phases = with_a_session(is_stored=is_stored).head, []
    while scheduler.has_work:
        phases += ["resuming" if isinstance(one.phase, ResumedSession) else one.phase for one in scheduler.sessions]
        scheduler.turn()
    assert [phase for phase, _ in groupby(phases)] == ["waiting", *resuming, "prefilling", "decoding"]


@BOTH
def test_a_session_can_be_cancelled_between_any_two_actions(is_recurrent: bool) -> None:
    for actions in count():
        pipeline = with_a_session(is_stored=True, is_recurrent=is_recurrent)
        scheduler = pipeline.head
        for _ in range(actions):
            scheduler.turn()
        if not scheduler.sessions:
            break
        (session,) = scheduler.sessions
        scheduler.cancel(session.record.session_id, session.channel)
        while scheduler.has_work:
            scheduler.turn()
        assert [stage.sessions.positions() for stage in pipeline.stages] == [{}] * 3
        assert pipeline.ask() >= 550
    assert any(control.restore for control in pipeline.log)


def test_a_step_times_out_unless_this_process_was_stopped() -> None:
    pipeline = with_a_session(is_stored=True)
    scheduler = pipeline.head
    assert isinstance(scheduler.next_action(), RunStep)
    assert pipeline.log == [], "choosing a step does not run it"
    scheduler.sent()
    wait = scheduler.next_action()
    assert isinstance(wait, AwaitMessage)
    began_at = pipeline.clock() - wait.seconds
    scheduler.timed_out(replace(wait, began_at=began_at - 60))
    with pytest.raises(PipelineBroken, match="step 1 was not answered"):
        scheduler.timed_out(replace(wait, began_at=began_at))
