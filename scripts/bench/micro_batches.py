"""Continuous batching, micro-batches and chunked prefill: SmolLM2-135M over one to three stages.

    python -m scripts.bench.micro_batches --virtual
    python -m scripts.bench.micro_batches --sessions 6,12 --rounds 3
    python -m scripts.bench.micro_batches --sessions 1,4 --only one-stage --skip-prompt --model HuggingFaceTB/SmolLM2-135M-Instruct

`--virtual` runs the scheduler in virtual time, with stages that take as long as measured ones. It needs one second, and no
quiet machine. Otherwise:

Runners are real processes with one thread each; two of them have a core each. Virtual cores often share a real one: two
independent stages, each with all layers and its own sessions, show the most that two of them can do. Between the three stages a
proxy delays everything by 20 ms. Speculative decoding is off. The setups alternate; the table shows medians and the range. It also
has the longest wait of the other sessions for a token while 2,000 tokens are prefilled. An idle machine with two cores is assumed.
"""

from __future__ import annotations

import argparse
import os
import queue
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise, product
from pathlib import Path
from typing import Any, cast

from meshinfer.wire.messages import ChannelOffer, ChannelRole
from meshinfer.wire.records import OpenSession, Prefilled, RunnerRecord, Token
from meshinfer.wire.runner_control import StepsInFlight
from scripts.bench import assets
from scripts.bench.tables import header, row, spread
from tests.pipeline.pipeline_kit import OriginUnderTest, PipelineUnderTest, session
from tests.pipeline.timed_pipeline import LARGE_MODEL, SMALL_MODEL, longest_wait, tokens_per_second

MODEL, LAYERS, CHUNK_TOKENS = "smollm2-135m", 30, 512
PROMPT_TOKENS, ANSWER_TOKENS, LONG_PROMPT_TOKENS = 32, 40, 2000


@dataclass(frozen=True)
class Setup:
    cuts: tuple[int, ...]
    in_flight: StepsInFlight | None = None
    """None: as many micro-batches as stages."""
    delay_seconds: float = 0.0
    has_cores: bool = True
    """Each stage has a core. Otherwise all share them."""
    copies: int = 1
    """This many of them run at the same time."""


SETUPS = {
    "one-stage": Setup(()),
    "two-independent-stages": Setup((), copies=2),
    "two-stages-one-micro-batch": Setup((19,), StepsInFlight(1, 2)),
    "two-stages": Setup((19,)),
    "three-stages-one-micro-batch": Setup((13, 25), StepsInFlight(1, 3), 0.02, has_cores=False),
    "three-stages": Setup((13, 25), StepsInFlight(6, 3), 0.02, has_cores=False),
}
"""The LM head has as many weights as eight layers, so the last stage gets fewer layers."""


class _TimedRecords(queue.Queue[RunnerRecord]):
    """The records of one session, with their times."""

    def __init__(self) -> None:
        super().__init__()
        self.times: list[tuple[float, RunnerRecord]] = []

    def put(self, item: RunnerRecord, block: bool = True, timeout: float | None = None) -> None:
        self.times.append((time.monotonic(), item))
        super().put(item, block, timeout)


class TimedOrigin(OriginUnderTest):
    def times(self, record: OpenSession, kind: type[Token | Prefilled]) -> list[float]:
        records = self._records[record.session_id]
        assert isinstance(records, _TimedRecords)
        return [at for at, got in records.times if isinstance(got, kind)]

    def open(self, record: OpenSession) -> OpenSession:
        with self._lock:
            self._records[record.session_id] = _TimedRecords()
        self.send(record)
        return record


class Pipeline(PipelineUnderTest):
    """An instance with a delay between its runners."""

    origin_type = TimedOrigin

    def __init__(
        self, model: Path, setup: Setup, sessions: int, layers: int = LAYERS, draft: str = "", first_core: int = 0
    ) -> None:
        self.setup = setup
        self.proxies: list[subprocess.Popen[bytes]] = []
        terms: dict[str, Any] = {"context": 4096, "concurrency": sessions + 1, "chunk": CHUNK_TOKENS}
        super().__init__(model, setup.cuts, layers=layers, in_flight=setup.in_flight, draft=draft, **terms)
        for core, runner in enumerate(self.runners if setup.has_cores else (), first_core):
            for thread in Path(f"/proc/{runner.process.pid}/task").iterdir():
                os.sched_setaffinity(int(thread.name), {core})

    def expect(self, seat: int, role: ChannelRole, from_seat: int, certificate_der: bytes) -> ChannelOffer:
        offer = super().expect(seat, role, from_seat, certificate_der)
        if from_seat < 0 or not self.setup.delay_seconds:
            return offer
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        addresses = ("--listen", f"127.0.0.1:{port}", "--to", f"127.0.0.1:{offer.port}")
        delay = ("--delay", str(self.setup.delay_seconds), "--only", "up")
        self.proxies.append(
            subprocess.Popen(
                [sys.executable, "-m", "tests.tools.real_agents.fault_proxy", *addresses, *delay],
                stdout=subprocess.DEVNULL,
            )
        )
        while True:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                return replace(offer, port=port)
            except ConnectionRefusedError:
                time.sleep(0.1)

    def close(self) -> None:
        super().close()
        for proxy in self.proxies:
            proxy.kill()
            proxy.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sessions", default="6")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="*", default=list(SETUPS), choices=SETUPS)
    parser.add_argument("--model", default=MODEL, help=f"one of {LAYERS} layers")
    parser.add_argument("--skip-prompt", action="store_true", help="do not measure how long others wait for a prompt")
    parser.add_argument("--virtual", action="store_true")
    options = parser.parse_args()
    if options.virtual:
        in_virtual_time()
        return
    os.environ["MESHINFER_THREADS"] = "1"
    model = assets.pulled(options.model)
    setups = {name.replace("-", " "): SETUPS[name] for name in options.only}
    counts = [int(count) for count in options.sessions.split(",")]
    pipelines = {
        name: [Pipeline(model, setup, max(counts), first_core=copy) for copy in range(setup.copies)]
        for name, setup in setups.items()
    }
    try:
        title = "SmolLM2-135M" if options.model == MODEL else options.model
        measure(title, pipelines, counts, options.rounds, reads_prompt=not options.skip_prompt)
    finally:
        for pipeline in chain.from_iterable(pipelines.values()):
            pipeline.close()


def in_virtual_time() -> None:
    print("| | sessions | micro-batches | tokens/s |\n|---|---|---|---|")
    for name, times, stages, sessions, hop_seconds, counts in (
        ("135M, one stage", SMALL_MODEL, 1, 6, 0.0, (1,)),
        ("135M, two stages", SMALL_MODEL, 2, 6, 0.0, (1, 2)),
        ("1.1B, three stages with 20 ms between them", LARGE_MODEL, 3, 12, 0.02, (1, 3)),
        ("135M, three stages with 20 ms between them", SMALL_MODEL, 3, 24, 0.02, (1, 6)),
    ):
        for count in counts:
            rate = tokens_per_second(times, stages, sessions, count, hop_seconds=hop_seconds)
            print(f"| {name} | {sessions} | {count} | {rate:.1f} |")
    print("\n| 135M, a prompt of 2,000 tokens | longest wait of three others for a token |\n|---|---|")
    for stages in (1, 2, 3):
        print(f"| stages: {stages} | {longest_wait(SMALL_MODEL, stages, 4, prompt_tokens=2000):.2f} s |")
    print(f"| one chunk alone | {CHUNK_TOKENS * SMALL_MODEL.prompt_token_seconds:.2f} s |")


def measure(
    title: str, pipelines: dict[str, list[Pipeline]], counts: Sequence[int], rounds: int, *, reads_prompt: bool
) -> None:
    origins = {name: [cast("TimedOrigin", each.origin()) for each in copies] for name, copies in pipelines.items()}
    rows = list(product(counts, pipelines))
    rates: dict[tuple[int, str], list[float]] = {case: [] for case in rows}
    waits: dict[tuple[int, str], list[tuple[float, float]]] = {case: [] for case in rows}
    for number in range(rounds + 1):
        for sessions, name in rows:
            copies = origins[name]
            with ThreadPoolExecutor(len(copies)) as pool:
                rate = sum(pool.map(partial(together, sessions=sessions), copies))
            if number:  # the first round warms up
                rates[sessions, name].append(rate)
                if reads_prompt and len(copies) == 1 and sessions > 1:
                    waits[sessions, name].append(wait_for_prompt(copies[0], sessions))
    during_prefill = ("longest wait during a prefill, s", "one chunk alone, s") if reads_prompt else ()
    header(
        f"{title}, one core for each stage",
        "sessions",
        "decode of all sessions, tokens/s",
        "relative to the first row",
        *during_prefill,
    )
    for case in rows:
        ratios = [rate / first for rate, first in zip(rates[case], rates[rows[0]], strict=True)]
        waited = (spread((times[column] for times in waits[case]), 2) for column in range(len(during_prefill)))
        row(case[1], case[0], spread(rates[case]), "1" if case == rows[0] else spread(ratios, 2), *waited)


def together(origin: TimedOrigin, sessions: int) -> float:
    """Tokens per second of all sessions, once each has its first one."""
    records = [origin.open(session([7 + n] * PROMPT_TOKENS, ANSWER_TOKENS, guesses=False)) for n in range(sessions)]
    for record in records:
        origin.ids(record)
    times = [origin.times(record, Token) for record in records]
    start, end = max(each[0] for each in times), min(each[-1] for each in times)
    return sum(start < at <= end for each in times for at in each) / (end - start)


def wait_for_prompt(origin: TimedOrigin, sessions: int) -> tuple[float, float]:
    """(longest time between two tokens of other sessions while a long prompt is read, time of a full chunk's tokens alone)."""
    alone = origin.open(session([5] * (CHUNK_TOKENS + 1), 1, shares_caches=False))
    began = time.monotonic()
    origin.ids(alone)
    chunk_seconds = origin.times(alone, Prefilled)[-1] - began
    others = [origin.open(session([7 + n] * PROMPT_TOKENS, 400, guesses=False)) for n in range(sessions - 1)]
    for record in others:
        origin.next_token(record)
    began = time.monotonic()
    origin.ids(origin.open(session([9] * LONG_PROMPT_TOKENS, 1, shares_caches=False)))
    ended = time.monotonic()
    for record in others:
        origin.cancel(record)
    gaps = [b - a for record in others for a, b in pairwise(origin.times(record, Token)) if b > began and a < ended]
    return max(gaps), chunk_seconds


if __name__ == "__main__":
    main()
