"""The progress of a pull only rises, whatever its steps count."""

from __future__ import annotations

from meshinfer.models.progress import Progress, TransferMeter

PULL = (
    Progress("downloading the config", 9, 9, "preparing"),
    Progress("downloading m", 100, 1000),
    Progress("downloading m", 600, 1000),
    Progress("waiting for the hub", 0, 1000, "waiting"),
    Progress("downloading m", 1000, 1000),
    Progress("verifying m", 250, 500, "verifying"),
    Progress("reading the layers of m", 0, 1009, "reading"),
    Progress("indexing m", 1, 1000, "indexing"),
    Progress("indexing m", 2, 1000, "indexing"),
)


def _measured(*steps: Progress) -> list[tuple[int, int, float | None, float]]:
    meter, seen = TransferMeter(), list[tuple[int, int, float | None, float]]()
    for second, step in enumerate(steps):
        meter.measure(step, second)
        assert (meter.step, meter.progress.what, meter.progress.phase) == (step, step.what, step.phase)
        seen.append((meter.progress.done_bytes, meter.progress.total_bytes, meter.share, meter.bytes_per_second))
    return seen


def test_later_steps_keep_the_bytes_of_the_download_and_have_no_rate():
    assert _measured(*PULL) == [
        (0, 0, None, 0),
        (100, 1000, 0.1, 0),
        (600, 1000, 0.6, 500),
        (600, 1000, 0.6, 0),
        *[(1000, 1000, 0.99, 0)] * 5,
    ]


def test_a_second_download_is_added_to_the_first():
    seen = _measured(Progress("a", 50, 100), Progress("b", 0, 950), Progress("b", 700, 950))
    assert [each[:3] for each in seen] == [(50, 100, 0.5), (50, 1000, 0.5), (750, 1000, 0.75)]
