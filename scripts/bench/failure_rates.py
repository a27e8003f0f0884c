"""Speed of one answer while stages fail, by failure rate and length: resuming against starting over.

    PYTHONHASHSEED=0 python scripts/bench/failure_rates.py [--tokens 128 1024] [--rates 0 1e-4 1e-3 1e-2]

The same measurement as in `./scripts/chaos` (`meshinfer_testing/failing_stages.py`), alone. It runs in virtual time, so the
result does not depend on the machine. With PYTHONHASHSEED, the same seed gives the same run. Exit code 0 only if every token was
right and every cell met enough failures.

Last line: the result as JSON.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
import time
from functools import partial

from meshinfer_testing import failing_stages


def main() -> int:
    parser = argparse.ArgumentParser(description="Steps a second of an answer while stages fail.")
    parser.add_argument("--tokens", type=int, nargs="+", default=failing_stages.LENGTHS)
    parser.add_argument("--rates", type=float, nargs="+", default=failing_stages.RATES)
    given = parser.parse_args()
    logging.basicConfig(level=logging.CRITICAL)
    began = time.monotonic()
    fine = failing_stages.figure(partial(print, flush=True), tuple(given.tokens), tuple(given.rates))
    minutes, cpu_minutes = (time.monotonic() - began) / 60, time.process_time() / 60
    print(json.dumps({"fine": fine, "minutes": round(minutes, 1), "cpu_minutes": round(cpu_minutes, 1)}))
    return 0 if fine else 1


if __name__ == "__main__":
    sys.exit(main())
