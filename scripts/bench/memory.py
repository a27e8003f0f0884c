"""The memory that a seat is promised, and what its runner takes at most.

    python -m scripts.bench.memory [--only smollm2-135m] [--nodes 2] [--shapes 4x1024]

Each model is loaded on one agent, or in equal parts on several, with several contexts and numbers of sessions. Then all
sessions come at once, each with a prompt that fills its context but for a few tokens. Afterwards the same number of clients ask
again and again. Their answers have different lengths and fill the context too, so sessions join and leave while others run.
Then one request has a choice for each session: these grow together, and end together with full caches.
At last one client asks alone: its prompts are prefilled in the largest chunks, while the prefix cache holds its earlier ones.

*Arrays* are weights, KV cache and the activations of a prefill chunk, as promised and as the engine counted them
(`peak_engine_bytes`). The whole promise adds the runner's overhead, and is compared with the peak of the process. With several
sessions it includes a second copy of one layer's KV cache, which a stage needs only when sessions end in the same step.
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
from scripts.bench import assets
from scripts.bench.large_model import make_in_process
from scripts.bench.tables import header, row
from tests.e2e.mesh import LocalMesh, local_mesh

DIRECTORY = assets.ASSETS / "memory"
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
    parser.add_argument("--shapes", nargs="+", default=["1x512", "1x2048", "4x1024"], help="sessions x context")
    parser.add_argument("--only", nargs="*", default=list(MODELS))
    parser.add_argument("--nodes", type=int, default=1)
    given = parser.parse_args()
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    header(
        "model", "layers", "reserved tokens", "arrays: promised, MiB", "peak", "process: promised, MiB", "peak", "error"
    )
    for name in given.only:
        with tempfile.TemporaryDirectory(dir=DIRECTORY) as home:
            store = ModelStore(Path(home, "models"))
            pull(MODELS[name](DIRECTORY), store, lambda _: None, f"bench/{name}")
            names = [f"node{number}" for number in range(given.nodes)]
            with local_mesh(Path(home), store.root, names, "--memory", "8GiB") as mesh:
                for shape in given.shapes:
                    sessions, context = map(int, shape.split("x"))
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
        sizes = (round(count / MIB) for count in (*arrays, promised, peak))
        held = f"{seat['start']} to {seat['end'] - 1}"
        row(
            name.replace(assets.SMALL, "SmolLM2-135M"),
            held,
            f"{sessions} × {context}",
            *sizes,
            f"{promised / peak - 1:+.1%}",
        )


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
