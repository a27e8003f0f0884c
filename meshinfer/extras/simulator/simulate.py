"""Compares the true performance of planners on simulated networks, given identical noisy measurements.

The same arguments give the same table. `meshinfer simulate` prints it; a benchmark and a test use it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from statistics import median

from meshinfer.extras.simulator.other_planners import PLANNERS, PlannerOutcome, compare
from meshinfer.extras.simulator.phantoms import SMALL_PHANTOMS, Phantom, PhantomModel, dense_model
from meshinfer.planning.workload import Workload

MODELS: Mapping[str, PhantomModel] = {
    "8b": dense_model(32, 4096, 14_336),
    "30b": dense_model(60, 6656, 17_920),
    "70b": dense_model(),
}
"""Models with 4-bit weights."""
ROUNDING = 1e-3
"""Relative differences below this are ignored, because planners round measurements to two digits and may confuse machines
that are almost equal."""
COLUMNS = (*PLANNERS, "optimum")


@dataclass(frozen=True, slots=True)
class Round:
    """The outcomes of all planners for one phantom, model and seed."""

    phantom: str
    model: str
    seed: int
    outcomes: tuple[PlannerOutcome, ...]

    def seconds(self, planner: str, objective: str) -> float | None:
        """The duration that `objective` optimises, for one planner; None if it found no placement."""
        for outcome in self.outcomes:
            if outcome.planner == planner:
                return outcome.all_requests_seconds if objective == "throughput" else outcome.request_seconds
        return None


def rounds(
    seeds: Sequence[int],
    noise: float,
    workload: Workload,
    phantoms: Mapping[str, Callable[[Random], Phantom]] = SMALL_PHANTOMS,
    models: Mapping[str, PhantomModel] = MODELS,
    *,
    optimum: bool = True,
) -> list[Round]:
    """Compare the planners for every phantom, model and seed. `noise` is the maximum relative error of measurements.

    Computing the `optimum` takes a second for six nodes, and ten seconds if prompts have several chunks.
    """
    results: list[Round] = []
    for name, make in phantoms.items():
        for seed in seeds:
            phantom = make(Random(seed))  # noqa: S311 - no secret
            measured = phantom.measured(Random(seed + 1), noise)  # noqa: S311
            for model_name, model in models.items():
                outcomes = compare(phantom, measured, model.card, workload, optimum=optimum)
                results.append(Round(name, model_name, seed, tuple(outcomes)))
    return results


def table(results: Sequence[Round], workload: Workload) -> list[tuple[str, str, dict[str, float | None]]]:
    """Return rows of (phantom, model, tokens per second by planner).

    Each rate is the median over the seeds, and includes prefill time.
    """
    crowd = workload.concurrency if workload.objective == "throughput" else 1
    tokens = crowd * workload.typical[1]
    rows: list[tuple[str, str, dict[str, float | None]]] = []
    for name, model in dict.fromkeys((each.phantom, each.model) for each in results):
        ours = [each for each in results if (each.phantom, each.model) == (name, model)]
        rates: dict[str, float | None] = {}
        for column in COLUMNS:
            seconds = [s for each in ours if (s := each.seconds(column, workload.objective)) is not None]
            rates[column] = tokens / median(seconds) if len(seconds) == len(ours) else None
        rows.append((name, model, rates))
    return rows


def worse_than(results: Sequence[Round], objective: str) -> list[tuple[Round, str, float]]:
    """List the rounds in which a rival planner beats meshinfer's, as (round, rival, relative slowdown).

    The optimum does not count as a rival.
    """
    slower: list[tuple[Round, str, float]] = []
    for each in results:
        ours = each.seconds("ours", objective)
        for planner in PLANNERS:
            other = each.seconds(planner, objective)
            if other is not None and (ours is None or ours > other * (1 + ROUNDING)):
                slower.append((each, planner, float("inf") if ours is None else ours / other - 1))
    return slower


def against_best(results: Sequence[Round], objective: str) -> dict[str, tuple[float, float]]:
    """For each phantom, return the (mean, worst) ratio of meshinfer's request time to the best other planner's.

    The best other planner is chosen for each round. Below 1, meshinfer's is faster. With noise n, a single round may be
    up to (1 + n) / (1 − n) slower by chance, if the measurements of two machines have opposite errors.
    """
    ratios: dict[str, list[float]] = {}
    for each in results:
        ours = each.seconds("ours", objective)
        others = [s for name in PLANNERS if name != "ours" and (s := each.seconds(name, objective)) is not None]
        if ours is not None and others:
            ratios.setdefault(each.phantom, []).append(ours / min(others))
    return {name: (sum(each) / len(each), max(each)) for name, each in ratios.items()}
