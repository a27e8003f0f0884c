"""`meshinfer simulate --agents N`: runs whole agents in one process, on a simulated network in virtual time.

All code is real except transport and engine. Their fakes are exact and deterministic, so every response can be checked
and a seed repeats the same run. A simulated failure is equivalent to `kill -9` on a node's agent and runners. The node
returns ten seconds later.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from dataclasses import asdict

from rich.text import Text

from meshinfer.base.errors import BadInput
from meshinfer.cli.output.terminal import Table, out, print_json
from meshinfer.extras.simulator.churn import STAGES, Goodput, goodput
from meshinfer.extras.simulator.guarantees import percentile

MAX_AGENTS = 64
"""Upper limit for `--agents`. Simulating one minute with this many agents takes a few minutes."""
HEADINGS = (
    "SEED",
    "DEATHS",
    "ANSWERS",
    "WRONG",
    "ERRORS",
    "NODE DIED",
    "TOKENS/S",
    "PAUSE P50",
    "P95",
    "WORST",
)


def simulate_agents(
    agents: int, mean_life_seconds: float, clients: int, seconds: float, seeds: Iterable[int], *, as_json: bool
) -> None:
    """Run each seed and print what clients observed. With an infinite mean life, no node fails."""
    if not STAGES <= agents <= MAX_AGENTS:
        raise BadInput(f"--agents {agents}", expected=f"{STAGES} (which the model needs) to {MAX_AGENTS}")
    with _quiet():
        played = [
            (seed, goodput(mean_life_seconds, seed, seconds=seconds, nodes=agents, clients=clients)) for seed in seeds
        ]
    if as_json:
        print_json({"runs": [_as_json(seed, found) for seed, found in played]})
        return
    shown = Table(*HEADINGS, right=HEADINGS)
    for seed, found in played:
        errors = ", ".join(f"{count} {code}" for code, count in sorted(found.errors.items())) or "none"
        counts = (seed, found.deaths, found.answers, found.wrong, errors, found.with_their_origin)
        pauses = (f"{percentile(found.pauses, share):.2f} s" if found.pauses else "–" for share in (0.5, 0.95, 1.0))
        shown.add_row(*map(str, counts), f"{found.tokens_per_second:.1f}", *pauses)
    out.print(shown, crop=False)
    failures = (
        "no failures" if math.isinf(mean_life_seconds) else f"each fails after {mean_life_seconds:g} s on average"
    )
    out.print(
        Text(
            f"{agents} agents for {seconds:g} s of virtual time, {failures}. {clients} clients continuously request "
            f"60 tokens from a model that needs {STAGES} nodes. NODE DIED: responses lost because their origin failed. "
            "TOKENS/S counts correct responses. PAUSE is the longest wait for a token in each response.",
            style="dim",
        )
    )


@contextmanager
def _quiet() -> Generator[None]:
    """Hide log lines about failed nodes. The table has the summary."""
    log = logging.getLogger("meshinfer")
    before = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    finally:
        log.setLevel(before)


def _as_json(seed: int, found: Goodput) -> dict[str, object]:
    pauses = found.pauses
    fields = {name: value for name, value in asdict(found).items() if name != "pauses"}
    return {
        "seed": seed,
        **fields,
        "tokens_per_second": round(found.tokens_per_second, 2),
        "pause_seconds": {
            name: round(percentile(pauses, share), 3) if pauses else None
            for name, share in (("p50", 0.5), ("p95", 0.95), ("worst", 1.0))
        },
    }
