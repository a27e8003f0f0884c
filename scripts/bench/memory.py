"""The memory that a seat is promised, and what its runner takes at most.

    python -m scripts.bench.memory DIRECTORY [--only smollm2-135m] [--nodes 2]

Each model is loaded on one agent, or in equal parts on several, with several contexts and numbers of sessions. Then all
sessions come at once, each with a prompt that fills its context but for a few tokens. Afterwards the same number of clients ask
again and again. Their answers have different lengths and fill the context too, so sessions join and leave while others run.
Then one request has a choice for each session: these grow together, and end together with full caches.
At last one client asks alone: its prompts are read in the largest chunks, beside the kept caches of its earlier ones.
Models with random weights are made and stored in DIRECTORY.
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import httpx

from meshinfer.base.units import MIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench.large_model import make_in_process
from tests.e2e.mesh import LocalMesh, local_mesh

SHAPES = ((512, 1), (2048, 1), (1024, 4))
"""Contexts and sessions."""
ANSWER_TOKENS = 16
MORE_TOKENS = 48
"""By which the answers of the clients differ."""
END_TOKENS = (0, 2)
"""Those that end an answer, in the tokenizer of both models."""
REQUESTS = 3
"""Of each client."""
PATIENCE_SECONDS = 900.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--only", nargs="*", default=list(MODELS))
    parser.add_argument("--nodes", type=int, default=1)
    given = parser.parse_args()
    given.directory.mkdir(parents=True, exist_ok=True)
    print("| model | layers | reserved | arrays: promised | peak | in all: promised | peak | difference |")
    print("|---|---|---|---|---|---|---|---|")
    for name in given.only:
        with tempfile.TemporaryDirectory(dir=given.directory) as home:
            store = ModelStore(Path(home, "models"))
            pull(MODELS[name](given.directory), store, lambda _: None, f"bench/{name}")
            names = [f"node{number}" for number in range(given.nodes)]
            with local_mesh(Path(home), store.root, names, "--memory", "8GiB") as mesh:
                for context, sessions in SHAPES:
                    _measure(mesh, name, context, sessions)


MODELS: dict[str, Callable[[Path], str]] = {
    "smollm2-135m": lambda _: "smollm2-135m",
    "llama-8b-2-layers": lambda directory: str(make_in_process(directory, layers=2)),
}
LAYERS = {"smollm2-135m": 30, "llama-8b-2-layers": 2}


def _measure(mesh: LocalMesh, name: str, context: int, sessions: int) -> None:
    model, url = f"bench/{name}", next(iter(mesh.agents.values())).url
    each = LAYERS[name] // len(mesh.agents)
    layers = [f"{mesh.node_id(node)}={each}" for node in mesh.agents]
    query: dict[str, Any] = {"model_id": model, "context": context, "concurrency": sessions, "layers": layers}
    previews = httpx.get(f"{url}/instance/previews", params=query, timeout=PATIENCE_SECONDS).json()["previews"]
    plan = next(each for each in previews if not each["error"])
    placed = httpx.post(f"{url}/instance", json=plan, timeout=PATIENCE_SECONDS)
    assert placed.status_code == 201, placed.text
    _all_ask(url, model, context, [[ANSWER_TOKENS]] * sessions)
    if sessions > 1:
        lengths = [ANSWER_TOKENS + MORE_TOKENS * number for number in range(sessions)]
        _all_ask(url, model, context, [(lengths[client:] + lengths)[:REQUESTS] for client in range(sessions)])
        _ask_for_choices(url, model, context, sessions)
        _all_ask(url, model, context, [[ANSWER_TOKENS] * sessions])
    time.sleep(3)  # until the last heartbeat is announced
    instance = f"{url}/instance/{placed.json()['instance_id']}"
    seats = httpx.get(instance).json()["seats"]
    httpx.delete(instance, timeout=PATIENCE_SECONDS).raise_for_status()
    for seat, terms in zip(seats, plan["memory"], strict=True):
        promised, peak = seat["promised_bytes"], seat["peak_process_bytes"]
        arrays = promised - terms["overhead_bytes"], seat["peak_engine_bytes"]
        shown = " | ".join(f"{count / MIB:.0f} MiB" for count in (*arrays, promised, peak))
        reserved = f"{seat['start']} to {seat['end'] - 1} | {sessions} × {context} tokens"
        print(f"| {name} | {reserved} | {shown} | {promised / peak - 1:+.1%} |", flush=True)


def _ask_for_choices(url: str, model: str, context: int, choices: int) -> None:
    body = {"model": model, "prompt": [100], "n": choices, "max_tokens": context - 1, "temperature": 1}
    body["logit_bias"] = dict.fromkeys(END_TOKENS, -100)
    httpx.post(f"{url}/v1/completions", json=body, timeout=PATIENCE_SECONDS).raise_for_status()


def _all_ask(url: str, model: str, context: int, clients: Sequence[Sequence[int]]) -> None:
    """Let clients ask at once. Each has the lengths of its answers, one after the other."""
    asking = [threading.Thread(target=_ask, args=(url, model, context, lengths)) for lengths in clients]
    for thread in asking:
        thread.start()
    for thread in asking:
        thread.join()


def _ask(url: str, model: str, context: int, lengths: Sequence[int]) -> None:
    for length in lengths:
        body = {"model": model, "prompt_tokens": context - length, "output_tokens": length}
        httpx.post(f"{url}/bench/completions", json=body, timeout=PATIENCE_SECONDS).raise_for_status()


if __name__ == "__main__":
    main()
