"""How an embedder's inputs are divided into steps."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.engine.embedder_steps import plan_steps


@given(st.lists(st.integers(1, 300)), st.booleans())
def test_every_input_is_in_one_step_that_fits(lengths: list[int], pads: bool) -> None:
    steps = plan_steps(lengths, 256, pads=pads, most_inputs=8)
    assert sorted(index for step in steps for index in step) == list(range(len(lengths)))
    for step in steps:
        own = [lengths[index] for index in step]
        assert own == sorted(own, reverse=True)
        assert len(step) == 1 or (len(step) <= 8 and (own[0] * len(own) if pads else sum(own)) <= 256)


def test_short_inputs_are_not_padded_to_a_long_one() -> None:
    assert plan_steps([10, 200, 10, 9], 1024, pads=True) == [[1], [0, 2, 3]]
    assert plan_steps([10, 200, 10, 9], 1024, pads=False) == [[1, 0, 2, 3]]
