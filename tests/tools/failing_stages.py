"""Measures the speed of an answer while its stages fail: resuming the answer, against starting it over.

Each stage fails with a given probability at each step. The result, in steps per second, can be compared with published ones
(Borzunov et al. 2023, table 1).

    deaths(rate, seed) ──► play: one answer with one method ──► Cell: many seeds ──► figure: a table of all cells

**Seeds.** Both methods use the same seeds. A seed determines the steps after which a runner dies (the 212th, the 6450th…),
so the first failure is the same for both. The number of answers in a cell depends only on its rate: enough to expect
FAILURES failures, and at least ANSWERS.

**Saving time.**
- If the first death of a seed comes after the last step, the answer has no failure and is identical to one at rate 0 with
  both methods (a test checks this). Rate 0 is measured with ten answers per method, and that result is reused. At 1e-4 and
  128 tokens this saves 96 of 100 answers.
- A client that starts over waits for the repair as long as it has no token, because it has nothing to discard. If it is
  refused, it asks again after ASK_AGAIN_SECONDS. Asking at once would run the planner hundreds of times per virtual second
  without getting the answer sooner.

**Unfinished answers.** Starting over may never succeed: with three stages, 1024 tokens and 1e-2, one attempt in 2.6e13 does.
So every answer ends after GIVE_UP_SECONDS. Its time is then counted and its tokens are not: the useful speed of a cell is
the tokens of its finished answers divided by the time of all its answers.

**Back-off.** Both methods use the product's repair, including its back-off: a seat that fails repeatedly and that no other
node can take waits for 2, 4, 8, then 16 s (`failover.failed_runners`). At 1e-2 a runner dies after about every second of steps, so
much of the time is back-off.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from statistics import median

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.extras.simulator.churn import STAGES
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED, run_repeatably
from meshinfer.planning.workload import Workload
from meshinfer.wire.requests import Generated, Waiting

RATES = (0.0, 1e-4, 1e-3, 1e-2)
"""Probabilities of failure, per stage and step."""
LENGTHS = (128, 1024)
"""Lengths of answers in tokens."""
FAILURES = 32
"""Expected failures per cell. Only one cell in a hundred then has fewer than LEAST."""
LEAST = 20
"""Minimum number of failures for a meaningful cell."""
ANSWERS = 10
"""Minimum number of answers per cell, for a meaningful spread."""
GIVE_UP_SECONDS = 300.0
"""Time limit for an answer in virtual time: nine times the duration of 1024 tokens without failures, and twice the duration
of a resumed answer at 1e-2."""
ASK_AGAIN_SECONDS = 0.25
"""Pause after a refusal: half the start time of a runner, so it adds little to the client's wait."""
PROMPT, SEED = (1, 2), 7


@dataclass(frozen=True, slots=True)
class AnswerPace:
    """The result of one answer."""

    tokens: int
    seconds: float
    failures: int
    """Number of runners that died during the answer."""
    attempts: int
    """Number of requests: more than one if the client started over or got an error."""
    finished: bool
    correct: bool

    @property
    def steps_per_second(self) -> float:
        """0 if the answer did not finish."""
        return self.tokens / self.seconds if self.finished else 0.0


@dataclass(frozen=True, slots=True)
class Cell:
    """All answers with the same rate, length and method."""

    paces: tuple[AnswerPace, ...]

    @property
    def failures(self) -> int:
        return sum(pace.failures for pace in self.paces)

    @property
    def finished(self) -> int:
        return sum(pace.finished for pace in self.paces)

    @property
    def attempts(self) -> int:
        return sum(pace.attempts for pace in self.paces)

    @property
    def useful_steps_per_second(self) -> float:
        """Tokens of finished answers divided by the time of all answers."""
        return sum(pace.tokens for pace in self.paces if pace.finished) / sum(pace.seconds for pace in self.paces)

    def cells(self) -> str:
        """The last columns of the cell's table row."""
        each = [pace.steps_per_second for pace in self.paces]
        spread = f"{median(each):.2f} ({min(each):.2f} to {max(each):.2f})"
        few = "" if self.failures >= LEAST or not self.failures else " (few)"
        return (
            f"{self.failures}{few} | {self.finished} of {len(self.paces)} | {self.attempts} | {spread} "
            f"| {self.useful_steps_per_second:.2f} |"
        )


def deaths(rate: float, tokens: int, seed: int) -> Iterator[int]:
    """The stage steps after which a runner dies, counted from 1. Each step has the probability `rate`."""
    rng = random.Random(f"{rate} {tokens} {seed}")
    step = 0
    while rate:
        step += 1 + int(math.log(1.0 - rng.random()) / math.log1p(-rate))
        yield step


def answers(rate: float, tokens: int) -> int:
    """The number of answers in a cell."""
    return max(ANSWERS, math.ceil(FAILURES / (STAGES * tokens * rate)) if rate else 0)


def figure(say: Callable[[str], None], lengths: tuple[int, ...] = LENGTHS, rates: tuple[float, ...] = RATES) -> bool:
    """Measure all cells and pass the table to `say`, line by line.

    Returns whether every token was correct and every cell had enough failures.
    """
    say(
        "Three stages; after each step of each stage its runner dies (SIGKILL) with the given probability. It is replaced "
        f"on the same node, or on another if it dies again. Virtual time, exact engine, assumed speeds: {SPEED}. "
        "'Starting over' is a client that asks again from the first token after every failure; both methods have the same "
        f"seeds. Finished: within {GIVE_UP_SECONDS:.0f} s. Median, slowest and fastest refer to single answers, and an "
        "unfinished one counts as 0; useful steps/s are the tokens of finished answers divided by the time of all.\n"
    )
    say(
        "| tokens | rate | | failures met | finished | times asked | steps/s of an answer | useful steps/s |\n|---|---|---|---|---|---|---|---|"
    )
    fine = True
    for tokens in lengths:
        quiet = Cell(tuple(play(0.0, tokens, seed, resume=True) for seed in range(ANSWERS)))
        for rate in rates:
            for name, resume in (("meshinfer resumes", True), ("starting over", False)):
                cell = play_cell(rate, tokens, quiet.paces[0], resume=resume) if rate or not resume else quiet
                fine = fine and all(pace.correct for pace in cell.paces) and (not rate or cell.failures >= LEAST)
                say(f"| {tokens} | {rate:g} | {name} | {cell.cells()}")
    return fine


def play_cell(rate: float, tokens: int, quiet: AnswerPace, *, resume: bool) -> Cell:
    """Measure one cell. `quiet` is the result of an answer without failures."""
    paces: list[AnswerPace] = []
    for seed in range(answers(rate, tokens)):
        is_quiet = bool(rate) and next(deaths(rate, tokens, seed)) > STAGES * tokens
        paces.append(quiet if is_quiet else play(rate, tokens, seed, resume=resume))
    return Cell(tuple(paces))


def play(rate: float, tokens: int, seed: int, *, resume: bool) -> AnswerPace:
    """Measure one answer while runners die.

    Args:
        rate: probability of a failure per stage and step.
        tokens: length of the answer.
        seed: determines the failures and all other random choices.
        resume: True: the product resumes the answer. False: the client starts over whenever it learns of a failure.
    """
    workload = Workload(context_tokens=tokens + 64, concurrency=1)
    dying = deaths(rate, tokens, seed)
    failures = steps = attempts = 0
    dies_at = next(dying, math.inf)

    async def main() -> AnswerPace:
        nonlocal attempts
        cluster = Cluster(random.Random(seed), memory_bytes=NODE_BYTES, speed=SPEED)
        async with cluster.running(2 * STAGES):
            origin = cluster.nodes[0]
            await cluster.ask(
                origin, cluster.request(PROMPT, 1, SEED, workload=workload)
            )  # so that the instance is placed and connected

            def fail(step: Step) -> None:
                nonlocal failures, steps, dies_at
                steps += step.start + step.tokens >= len(PROMPT)  # not the prefill: an answer has a step per token
                if steps >= dies_at:
                    failures += 1
                    dies_at = next(dying)
                    for runner in cluster.fabric.runners_of(step.node_id):
                        runner.die("killed by SIGKILL")

            cluster.fabric.witness = fail
            began, got, finished = trio.current_time(), list[int](), False
            with trio.move_on_after(GIVE_UP_SECONDS):
                while not finished:
                    attempts += 1
                    got, finished = await _attempt(cluster, origin, tokens, workload, resume=resume)
            seconds = trio.current_time() - began
            cluster.fabric.witness = lambda _: None
            correct = tuple(got) == exact_answer(PROMPT, SEED, len(got))
            return AnswerPace(tokens, seconds, failures, attempts, finished, correct)
        raise AssertionError

    return run_repeatably(main, seed)


async def _attempt(
    cluster: Cluster, origin: SimNode, tokens: int, workload: Workload, *, resume: bool
) -> tuple[list[int], bool]:
    """One request: (its tokens, whether they are complete). Without `resume`, it ends at the first failure after a token."""
    request = cluster.request(PROMPT, tokens, SEED, deadline_seconds=GIVE_UP_SECONDS, workload=workload)
    got: list[int] = []
    try:
        async with origin.services.sessions.generate(request) as events:
            async for event in events:
                if isinstance(event, Generated):
                    got.append(event.token_id)
                elif isinstance(event, Waiting) and event.phase == "repairing" and got and not resume:
                    return got, False
    except MeshinferError:
        await trio.sleep(ASK_AGAIN_SECONDS)
        return got, False
    return got, len(got) == tokens
