"""Short runs of the code that produces the published churn figures."""

import math

import pytest

from meshinfer.extras.simulator import churn


@pytest.mark.slow
def test_answers_are_correct_under_churn() -> None:
    quiet = churn.goodput(math.inf, 1, seconds=5.0)
    churned = churn.goodput(20.0, 1, seconds=20.0)
    assert quiet.answers > 0
    assert quiet.errors == {}
    assert churned.deaths > 0
    assert churned.answers > 0
    assert quiet.wrong == churned.wrong == 0
    assert quiet.violations == churned.violations == []


@pytest.mark.ci
def test_failure_of_another_instance_does_not_delay_an_answer() -> None:
    assert max(churn.gaps(1, failure=True)) <= max(churn.gaps(1, failure=False)) + 0.001
