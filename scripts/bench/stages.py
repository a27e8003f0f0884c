"""What the agent and a split cost on one machine: a model over HTTP with one to three stages, and in one process.

    python -m scripts.bench.stages --threads 1,2 --rounds 3
    python -m scripts.bench.stages --threads 1 --stages 1,2 --within 150
    python -m scripts.bench.stages --threads 2 --large

The model is SmolLM2-135M, or one of 1.1 billion random 4-bit weights.

One process is mlx-lm on our CPU kernels (`scripts/bench/cpu.py`). It does not guess tokens, so the agents do not either. They
run on loopback and share this machine's cores. Each round measures all of them in turn. The table shows medians, the range, and the speed as
a share of that of one process. The last columns have the planner's prediction, made before the model is placed. A quiet machine
is assumed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import platformdirs

from meshinfer.base.ids import ModelId
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import tensor
from scripts.bench.prediction import SETTLE_SECONDS, Client, wait_calm
from tests.e2e.mesh import MODEL, PLACE_SECONDS, LocalMesh, get, local_mesh, wait_until

PROMPT_TOKENS, ANSWER_TOKENS = 128, 40
CONTEXT = 512
NAMES = ("alpha", "beta", "gamma")


@dataclass(frozen=True)
class Tried:
    """A model and how it is split."""

    model: str
    store: Path
    memory: str
    """For each agent."""
    layers: dict[int, dict[str, int]]
    """Layers of each node, by the number of stages."""


@dataclass
class Figures:
    first_token: list[float] = field(default_factory=list[float])
    decode: list[float] = field(default_factory=list[float])
    predicted_first_token: list[float] = field(default_factory=list[float])
    predicted_decode: list[float] = field(default_factory=list[float])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", default="1,2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--stages", default="1,3")
    parser.add_argument("--large", action="store_true")
    parser.add_argument("--within", type=float, default=float("inf"), help="seconds after which no round begins")
    options = parser.parse_args()
    began = time.monotonic()
    wanted = [int(count) for count in options.stages.split(",")]
    tried = large() if options.large else small()
    print("| threads | | first token | tokens/s | of one process | predicted: first token | tokens/s |")
    print("|---|---|---|---|---|---|---|", flush=True)
    for threads in options.threads.split(","):
        os.environ["MESHINFER_THREADS"] = threads
        measured: dict[str | int, Figures] = {"one process": Figures()} | {stages: Figures() for stages in wanted}
        with (
            tempfile.TemporaryDirectory() as homes,
            local_mesh(Path(homes), tried.store, (), "--memory", tried.memory) as mesh,
        ):
            start(mesh)
            wait_calm(Client(mesh.url(NAMES[0])))
            for stages in wanted:
                predict(mesh, tried, stages, measured[stages])
            for number in range(options.rounds):
                if number and time.monotonic() - began > options.within:
                    break
                measure_process(ModelStore(tried.store).path(ModelId(tried.model)), measured["one process"])
                for stages in wanted:
                    measure_stages(mesh, tried, stages, measured[stages])
        alone = statistics.median(measured["one process"].decode)
        for name, figures in measured.items():
            shown = name if isinstance(name, str) else f"{name} over HTTP"
            share = statistics.median(figures.decode) / alone
            print(
                f"| {threads} | {shown} | {_range(figures.first_token, 's')} | {_range(figures.decode)} | {share:.2f} "
                f"| {_error(figures.predicted_first_token, figures.first_token)} "
                f"| {_error(figures.predicted_decode, figures.decode)} |",
                flush=True,
            )


def small() -> Tried:
    store = platformdirs.user_cache_path("meshinfer", appauthor=False) / "bench-assets" / "models"
    pull(MODEL, ModelStore(store), lambda _: None)
    return Tried(MODEL, store, "700MiB", {count: dict.fromkeys(NAMES[:count], 30 // count) for count in (1, 2, 3)})


def large() -> Tried:
    tensor.prepare(tensor.DIRECTORY)
    layers = {1: {"alpha": 22}, 2: {"alpha": 11, "beta": 11}, 3: {"alpha": 8, "beta": 7, "gamma": 7}}
    return Tried(tensor.MODEL, tensor.DIRECTORY / "store", "2GiB", layers)


def start(mesh: LocalMesh) -> None:
    """Start one agent after the other: each measures its speed first, and they share the cores."""
    for name in NAMES:
        url = mesh.start(name).url

        def has_speed(name: str = name, url: str = url) -> bool:
            return any(node["name"] == name and node["speeds"] for node in get(url, "/topology")["nodes"].values())

        wait_until(has_speed, 240, f"{name} has measured its speed")
    mesh.wait_settled()

    def links_measured() -> bool:
        nodes = get(mesh.url(NAMES[0]), "/topology")["nodes"].values()
        return all(link["channel_rtt_us"] for node in nodes for link in node["links"].values())

    wait_until(links_measured, 240, "the links are measured")


def measure_process(model: Path, figures: Figures) -> None:
    script = Path(__file__).with_name("cpu.py")
    command = [sys.executable, str(script), "--child", "mlx-lm on our kernels", str(model)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    told = json.loads(done.stdout.splitlines()[-1])
    figures.first_token.append(PROMPT_TOKENS / told["prefill"])
    figures.decode.append(told["decode"])


def predict(mesh: LocalMesh, tried: Tried, stages: int, figures: Figures) -> None:
    """Ask the planner. It counts the load of the last half minute, so ask before anything else is measured."""
    layers = [f"{name}={count}" for name, count in tried.layers[stages].items()]
    query: dict[str, Any] = {"model_id": tried.model, "context": CONTEXT, "concurrency": 1, "layers": layers}
    lengths = {"prompt_tokens": PROMPT_TOKENS, "output_tokens": ANSWER_TOKENS}
    best = next(
        each
        for each in get(mesh.url(NAMES[0]), "/instance/previews", **query, **lengths)["previews"]
        if not each["error"]
    )
    figures.predicted_first_token.append(best["prediction"]["ttft_seconds"])
    figures.predicted_decode.append(best["prediction"]["tokens_per_second_alone"])


def measure_stages(mesh: LocalMesh, tried: Tried, stages: int, figures: Figures) -> None:
    url = mesh.url(NAMES[0])
    mesh.place(NAMES[0], stages, CONTEXT, tried.layers[stages], model_id=tried.model)
    time.sleep(SETTLE_SECONDS)
    for tokens in (8, ANSWER_TOKENS):  # the first one warms up
        body = {"model": tried.model, "prompt_tokens": PROMPT_TOKENS, "output_tokens": tokens}
        answer = httpx.post(f"{url}/bench/completions", json=body, timeout=PLACE_SECONDS).raise_for_status().json()
    times = answer["token_seconds"]
    figures.first_token.append(times[0])
    figures.decode.append(1 / statistics.median(b - a for a, b in itertools.pairwise(times)))
    mesh.delete_all(NAMES[0])


def _range(values: list[float], unit: str = "") -> str:
    digits = 2 if unit else 1
    shown = [f"{value:.{digits}f}" for value in (statistics.median(values), min(values), max(values))]
    return f"{shown[0]}{unit and ' ' + unit} ({shown[1]} to {shown[2]})"


def _error(predicted: list[float], measured: list[float]) -> str:
    if not predicted:
        return ""
    return f"{statistics.median(predicted) / statistics.median(measured) - 1:+.0%}"


if __name__ == "__main__":
    main()
