"""Plays seeds of the simulation of the whole product (`tests.tools.product`), and prints what they exercised.

The first failure of each promise is shrunk, and printed as a script for `tests/sim/test_product.py`.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import logging
import os
import random
import signal
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from itertools import combinations

from tests.tools.product.history import ACTIONS
from tests.tools.product.run import RunResult, RunScript, play, shrunk

LIVELOCK_SECONDS = 120


def play_seed(seed: int) -> RunResult:
    """A loop that never awaits stops the virtual clock, so only a real timer can report it.

    The timer counts processor time, so that a busy machine causes no report.
    """

    def report_livelock(*_: object) -> None:
        print(f"seed {seed}: no end after {LIVELOCK_SECONDS} s", flush=True)
        faulthandler.dump_traceback()

    signal.signal(signal.SIGVTALRM, report_livelock)
    signal.setitimer(signal.ITIMER_VIRTUAL, LIVELOCK_SECONDS)
    try:
        return play(RunScript.drawn(seed))
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def prepare_process() -> None:
    gc.freeze()
    gc.set_threshold(50_000)  # with Python's 700, collections take a tenth of the time
    logging.getLogger("meshinfer").addHandler(logging.NullHandler())


def report(results: list[RunResult]) -> None:
    def show(title: str, counts: Counter[str]) -> None:
        print(f"\n{title}: " + ", ".join(f"{name} {count}" for name, count in counts.most_common()))

    show("Actions", Counter(span.name for each in results for span in each.spans))
    show("Outcomes", Counter(outcome for each in results for outcome in each.outcomes))
    pairs, names = Counter(pair for each in results for pair in each.pairs), sorted(ACTIONS)
    print("\nRuns in which two actions ran at the same time:")
    for row, name in enumerate(names):
        print(f"{row:2} {name:20}" + "".join(f"{pairs[other, name]:4}" for other in names[: row + 1]))
    print(" " * 23 + "".join(f"{column:4}" for column in range(len(names))))
    unmet = [pair for pair in combinations(names, 2) if not pairs[pair]]
    print(f"\n{len(unmet)} of {len(names) * (len(names) - 1) // 2} pairs never met.")


def main() -> int:
    parser = argparse.ArgumentParser(prog="./scripts/simulate", description=__doc__)
    parser.add_argument("--count", type=int, default=200, help="a seed takes about three seconds on one core")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="by default a random seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--no-shrink", action="store_true", help="only list the failing seeds")
    parser.add_argument("--show", type=int, metavar="SEED", help="shrink one seed, and print it with the agents' logs")
    given = parser.parse_args()
    prepare_process()
    if given.show is not None:
        logging.getLogger("meshinfer").setLevel(logging.INFO)
        result = play_seed(given.show)
        print(shrunk(result) if result.violations and not given.no_shrink else result)
        return int(bool(result.violations))
    results = list[RunResult]()
    with ProcessPoolExecutor(given.jobs, initializer=prepare_process) as pool:
        for result in pool.map(play_seed, range(given.first, given.first + given.count)):
            results.append(result)
            for topic, what in result.violations:
                print(f"seed {result.script.seed}: {topic}: {what[:400]}", flush=True)
        failed = [each for each in results if each.violations]
        firsts = {each.violations[0][0]: each for each in reversed(failed)}
        for result in () if given.no_shrink else pool.map(shrunk, firsts.values()):
            print(f"\n{result}")
    report(results)
    print(f"\nSeeds {given.first} to {given.first + given.count - 1}: {len(results) - len(failed)} kept every promise.")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
