"""A coding agent's whole task on emulated GPUs: meshinfer from a fresh home, beside `llama-server`, both over HTTP.

    python -m scripts.bench.gpu_task [TASK] [--turns N] [--places one cable wifi] [--slowdown 4 1] [--no-head] [--rounds 3]

The GPU computes nothing, but takes a real one's time, and its logits favour the task's tokens (`paced_gpu.c`). So every side
generates the same text, which is checked, and prompt lookup is accepted as on the real text. The MTP head's accuracy is an
assumption (`coding_task.py`, which also makes tasks). Templates, grammars and parsers are not timed.

The place `wifi` needs root. meshinfer has no flags but the engine and the split. The rival runs once with each set of
`--flags`, and the best one runs in the further rounds.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from scripts.bench import assets, gpu
from scripts.bench.coding_task import FIRST_ID, Turn, read_task, script_of, text_of
from scripts.bench.gguf_shapes import HYBRID_MOE, whole_depth_gguf
from scripts.bench.rivals_wifi import HTTP
from scripts.bench.tables import header, note, processor, row, spread
from tests.tools.real_agents.machines import OneMachine
from tests.tools.real_agents.wifi import WifiLaptops

PLACES: dict[str, tuple[str, Callable[[Path], OneMachine], int]] = {
    "one": ("one GPU", OneMachine, 1),
    "cable": ("two on a cable", OneMachine, 2),
    "wifi": ("two on Wi-Fi", partial(WifiLaptops, radio=gpu.WIFI), 2),
}
FLAGS = "-ub 2048 -cram 0 -ctxcp 0"
DRAFTS = "--spec-type draft-mtp", "--spec-type draft-mtp,ngram-mod"
DRAFTS_WITHOUT_HEAD = "", "--spec-type ngram-mod"
STORED_EXPERTS = 16


class Times(NamedTuple):
    """Of a whole task, in seconds."""

    whole: float
    first_tokens: float
    """The waits for each turn's first token."""


def replay(side: gpu.Side, turns: Sequence[Turn], client: int = 0) -> Times:
    """Each client's conversation begins with a token of its own, so that they share no cache."""
    so_far, whole, waited = list[int](), 0.0, 0.0
    for new, answer in turns:
        so_far += new
        so_far[0] = FIRST_ID + client
        body = json.dumps(
            {"model": side.model, "prompt": so_far, "max_tokens": len(answer), "stream": True} | gpu.SAMPLING
        )
        began, first, chunks = time.monotonic(), 0.0, list[bytes]()
        with HTTP.stream("POST", f"{side.url}/v1/completions", content=body) as response:
            for chunk in response.raise_for_status().iter_bytes():  # parsing would hold up the emulated Wi-Fi
                first = first or time.monotonic() * (b"word" in chunk)
                chunks.append(chunk)
        whole, waited = whole + time.monotonic() - began, waited + first - began
        events = (json.loads(line[6:]) for line in b"".join(chunks).splitlines() if line.startswith(b"data: {"))
        text = "".join(event["choices"][0]["text"] for event in events)
        if text != text_of(answer):
            raise SystemExit(f"{side.url} generated another text after {len(so_far)} tokens: {text[:200]}")
        so_far += answer
    return Times(whole, waited)


def run(bench: gpu.Bench, place: str, turns: Sequence[Turn], flags: str | None) -> Times:
    """Start a side, and replay the task. Without `flags`, the side is meshinfer."""
    (_, machines, nodes), clients = PLACES[place], bench.given.clients
    with bench.mesh(machines, nodes) as group, ExitStack() as running:
        if flags is None:
            side = bench.ours(group)
        else:
            tokens = clients * (sum(len(new) + len(answer) for new, answer in turns) + 4096)
            side = running.enter_context(bench.rival(group, nodes, f"-c {tokens} -np {clients} {flags}"))
        side.stream(gpu.text(64), 8)
        with ThreadPoolExecutor(clients) as threads:
            times = max(threads.map(partial(replay, side, turns), range(clients)))
    note(
        f"  {place}, {gpu.OURS if flags is None else flags}: {times.whole:.1f} s, {times.first_tokens:.1f} s until first tokens"
    )
    return times


def compare(bench: gpu.Bench, place: str, turns: Sequence[Turn], title: str) -> None:
    given = bench.given
    drafts = DRAFTS_WITHOUT_HEAD if given.no_head else DRAFTS
    candidates = [f"{FLAGS} {each}".strip() for each in drafts] if given.flags is None else given.flags
    ours = [run(bench, place, turns, None)]
    tried = {flags: [run(bench, place, turns, flags)] for flags in candidates}
    best = min(tried, key=tried.__getitem__, default=None)
    theirs = tried[best] if best is not None else []
    for _ in range(given.rounds - 1):
        theirs += [run(bench, place, turns, best)] if theirs else []
        ours.append(run(bench, place, turns, None))
    generated = given.clients * sum(len(answer) for _, answer in turns)
    cells: list[str] = []
    for times in (ours, theirs):
        cells.append(spread(each.whole for each in times))
        if times:
            whole, waited = (statistics.median(column) for column in zip(*times, strict=True))
            cells[-1] += f"; {waited:.1f} until first tokens, then {generated / (whole - waited):.0f} tokens/s"
    gains = (other.whole / own.whole for own, other in zip(ours, theirs, strict=False))
    row(f"{PLACES[place][0]}, {title}", *cells, spread(gains, 2), f"`{best}`" if best else "")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", nargs="?", type=Path, help="default: one from this repository's history")
    parser.add_argument("--turns", type=int, default=0, help="only the first ones")
    parser.add_argument("--places", nargs="+", default=list(PLACES), choices=PLACES)
    parser.add_argument(
        "--slowdown", nargs="+", type=float, default=[4, 1], help="1 is an RTX 5090, and 4 a good laptop"
    )
    parser.add_argument("--no-head", action="store_true", help="a file without an MTP head")
    parser.add_argument("--clients", type=int, default=1, help="that all work on the task at once")
    parser.add_argument("--flags", nargs="*", help="of the rival; none: measure only meshinfer")
    gpu.add_options(parser)
    given = parser.parse_args()
    given.model, given.engine, turns = "hybrid-moe", "llama", read_task(given.task, given.turns)
    file = whole_depth_gguf(given.model, experts=STORED_EXPERTS, mtp=not given.no_head)
    gpu.emulate_gpu(HYBRID_MOE.experts)
    bench = gpu.Bench(given, file, assets.imported(file)[0], gpu.find_gpu()["id"])
    given_tokens, generated = (sum(map(len, side)) for side in zip(*turns, strict=True))
    print(
        f"Emulated GPUs; {processor()}. {len(turns)} turns, {given_tokens:,} tokens in and {generated:,} generated.\n"
    )
    header(f"{HYBRID_MOE.title}, seconds", gpu.OURS, "llama-server", "our speed-up", "its best flags")
    with tempfile.NamedTemporaryFile() as script:
        Path(script.name).write_bytes(script_of(turns))
        for slowdown in given.slowdown:
            os.environ |= {"PACED_GPU_SCRIPT": script.name, "PACED_GPU_SLOWDOWN": str(slowdown)}
            for place in given.places:
                compare(bench, place, turns, "an RTX 5090's pace" if slowdown == 1 else f"1/{slowdown:g} of that GPU")


if __name__ == "__main__":
    main()
