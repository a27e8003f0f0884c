"""`cli.bench`: figures computed from known token times, comparisons and sweeps."""

from types import SimpleNamespace
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.cli.bench import measuring
from meshinfer.cli.bench.figures import figures_of, percentile, summarise
from meshinfer.cli.bench.measuring import predicted_figures, seed_of
from meshinfer.cli.bench.points import Point, parse_counts, sweep
from meshinfer.cli.bench.report import compare
from tests.cli.bench_reports import answer, report


def test_figures_of_one_request():
    figures = figures_of([answer(100, ttft=2.0, gap=0.5, tokens=5)])

    assert figures == pytest.approx(
        {
            "prompt_tokens_per_second": 50,
            "generated_tokens_per_second": 2,  # four tokens in the two seconds after the first
            "served_tokens_per_second": 5 / 4,
            "ttft_seconds": 2,
            "itl_p50_seconds": 0.5,
            "itl_p90_seconds": 0.5,
            "itl_p99_seconds": 0.5,
        }
    )


def test_figures_of_concurrent_requests():
    figures = figures_of([answer(100, 1.0, 0.5, 3), answer(100, 1.5, 0.5, 3, started_at=0.5)])

    assert figures["prompt_tokens_per_second"] == pytest.approx(200 / 2)
    assert figures["generated_tokens_per_second"] == pytest.approx(5 / 2)
    assert figures["served_tokens_per_second"] == pytest.approx(6 / 3)
    assert figures["ttft_seconds"] == pytest.approx(1.25)


def test_answer_with_one_token_has_no_time_between_tokens():
    assert figures_of([answer(10, 1.0, 0.0, 1)]).keys() == {
        "prompt_tokens_per_second",
        "served_tokens_per_second",
        "ttft_seconds",
    }


def test_percentiles_are_interpolated():
    assert [percentile([4, 1, 3, 2], share) for share in (0, 0.5, 1)] == [1, 2.5, 4]
    assert percentile([7], 0.99) == 7


def test_repeated_runs_have_a_median_and_a_spread():
    (summary,) = summarise([{"x": 1.0}, {"x": 2.0}, {"x": 6.0}]).values()

    assert (summary.median, summary.mean, summary.lowest, summary.highest) == (2, 3, 1, 6)
    assert summary.stdev == pytest.approx(7**0.5)
    assert summarise([{"x": 1.0}])["x"].stdev == 0


def test_sweep_has_every_combination_once():
    assert parse_counts("128, 512,128") == (128, 512)
    assert sweep((1, 2), (3,), (1, 4)) == (Point(1, 3), Point(2, 3), Point(1, 3, 4), Point(2, 3, 4))


@pytest.mark.parametrize("text", ["0", "-1", "", "1,,2", "1.5", "many", "²", "9999999999"])
def test_invalid_counts_are_refused(text: str):
    with pytest.raises(BadInput, match="not a count"):
        parse_counts(text)


def test_every_request_has_a_different_seed():
    seeds = {
        seed_of(1, kind, turn, request) for kind in ("run", "warm-up") for turn in range(3) for request in range(3)
    }

    assert len(seeds) == 18
    assert all(0 <= seed < 2**63 for seed in seeds)
    assert seed_of(1, "run", 0) == seed_of(1, "run", 0) != seed_of(2, "run", 0)


def test_differences_within_the_spread_are_marked():
    slow, fast, like_slow = report(gaps=(0.1, 0.12)), report(gaps=(0.05, 0.06)), report(gaps=(0.11, 0.13))

    assert {each.verdict for each in compare(slow, fast)} == {"better"}
    assert {each.verdict for each in compare(fast, slow)} == {"worse"}
    assert {each.verdict for each in compare(slow, like_slow)} == {"within spread"}
    assert compare(report(gaps=(0.1,)), report(gaps=(0.05,)))[0].ratio == pytest.approx(2)


def test_runs_without_common_points_are_not_compared():
    with pytest.raises(BadInput, match=r"8\+8 against 9\+9"):
        compare(report(Point(8, 8)), report(Point(9, 9)))


def test_prediction_is_converted_to_the_measured_figures():
    prediction = {"ttft_seconds": 2.0, "tpot_seconds": 0.1, "tokens_per_second_alone": 10.0, "request_seconds": 4.0,
            "tokens_per_second": 20.0, "served_tokens_per_second": 15.0}  # fmt: skip

    alone = predicted_figures(prediction, Point(100, 20))
    together = predicted_figures(prediction, Point(100, 20, 4))

    assert (alone["prompt_tokens_per_second"], alone["served_tokens_per_second"]) == (50, 5)
    assert together == {"generated_tokens_per_second": 20, "served_tokens_per_second": 15, "itl_p50_seconds": 0.2}


def test_a_tensor_group_has_a_prediction_in_any_order_of_its_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    def placement(*node_ids: str) -> Any:
        seats = [{"node_id": each, "start": 0, "end": 4, "rank": rank} for rank, each in enumerate(node_ids)]
        return {"model_id": "m", "context_tokens": 64, "strategy": "tensor", "channel": "libp2p", "seats": seats}

    prediction = {"tokens_per_second": 4.0, "served_tokens_per_second": 3.0, "is_measured": True}
    answer = {"previews": [{"placement": placement("b", "a"), "prediction": prediction}]}
    monkeypatch.setattr(measuring, "get", lambda *_: answer)
    agent: Any = SimpleNamespace(url="", api_key="")
    assert measuring.predicted(agent, placement("a", "b"), Point(8, 4, 2))[0]["generated_tokens_per_second"] == 4.0
    assert measuring.predicted(agent, placement("a", "c"), Point(8, 4, 2)) == ({}, False)
