"""Many requests at once, over HTTP and without flags, against the last release and llama.cpp's server.

    python -m scripts.bench.crowd one  [--rounds 3]      16 requests on one node, with the hybrid mixture of experts
    python -m scripts.bench.crowd two  [--rounds 3]      32 requests on two nodes with a core each, on an emulated Wi-Fi (needs root)
    python -m scripts.bench.crowd chat [--rounds 5]      a chat beside a batch

All requests of a job arrive together. Each has 4 to 12 random tokens, and gets 32 to 64 at temperature 0.7. The sides alternate, and
a speed-up is the median of the ratios within each round. Between rounds, our instances return to their four slots.
llama.cpp's server gets the number of slots that was fastest in a trial, and on two nodes an RPC server for half of the layers.
An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import numpy as np

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from scripts.bench import assets
from scripts.bench.gguf_shapes import WHOLE_DEPTH, whole_depth_gguf
from scripts.bench.rivals_wifi import rival_server
from scripts.bench.second_laptop import WORDS, PinnedLaptops
from scripts.bench.tables import header, note, row, spread
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.tools.real_agents.agent_group import AgentGroup, agent_group, instances, wait_for
from tests.tools.real_agents.machines import OneMachine

OURS = "meshinfer"
SAMPLING = {"temperature": 0.7, "top_k": 20, "top_p": 0.8, "ignore_eos": True}
TRIAL_LAYERS, TRIAL_SHARE = 4, 4
"""The trials of llama.cpp's slots use this many layers, and responses that are shorter by this factor."""
BATCH_LINES, CHAT_TOKENS = 2000, 24
HTTP = httpx.Client(timeout=1200, trust_env=False)


def job_rate(url: str, model: str, requests: int, seed: int, shorter: int = 1) -> float:
    """Generated tokens per second of a whole job."""
    rng = random.Random(seed)
    prompts = [rng.choices(range(200, 40_000), k=rng.randint(4, 12)) for _ in range(requests)]
    bodies = [{"model": model, "prompt": each, "max_tokens": rng.randint(32, 64) // shorter} for each in prompts]

    def ask(body: dict[str, Any]) -> int:
        response = HTTP.post(f"{url}/v1/completions", json=body | SAMPLING).raise_for_status()
        return response.json()["usage"]["completion_tokens"]

    began = time.monotonic()
    with ThreadPoolExecutor(requests) as clients:
        return sum(clients.map(ask, bodies)) / (time.monotonic() - began)


@contextmanager
def mesh(code: Path, model: ModelId, nodes: int) -> Generator[AgentGroup[Any]]:
    """Agents that run the package in `code`, with the model's layers divided equally."""

    class Machines(PinnedLaptops if nodes > 1 else OneMachine):
        def prefix(self, name: str) -> tuple[str, ...]:
            return (*super().prefix(name), "env", f"PYTHONPATH={code}", "PYTHONSAFEPATH=1")

    with agent_group(Machines, assets.STORE, 0, 8 * GIB) as group:
        group.reserve, group.options = (), ("--engine", "mlx")
        for index in range(nodes):
            group.start(f"n{index}")
            group.wait_for_probes()
        group.wait_settled()
        url, layers = group.agents["n0"].url, WHOLE_DEPTH["dense"].layers // nodes
        split = {"layers": [f"{node}={layers}" for node in group.node_ids()]} if nodes > 1 else {}
        HTTP.post(f"{url}/instance", json={"model_id": model, **split}).raise_for_status()
        job_rate(url, model, 1, 0, shorter=16)
        yield group


def rate_from_rest(group: AgentGroup[Any], model: ModelId, requests: int, seed: int) -> float:
    agent = group.agents["n0"]
    wait_for("the slots are freed", 120, lambda: all("extra_slots" not in it["placement"] for it in instances(agent)))
    rate = job_rate(agent.url, model, requests, seed)
    note(f"  extra slots: {[each['placement'].get('extra_slots', 0) for each in instances(agent)]}")
    return rate


@contextmanager
def llama_server(file: Path, layers: int, slots: int, laptops: PinnedLaptops | None) -> Generator[str]:
    with rival_server(
        assets.llama_cpp("llama-server", "ggml-rpc-server"), file, layers, f"-np {slots} -c {256 * slots}", laptops
    ) as url:
        yield url


def best_slots(shape: str, requests: int, laptops: PinnedLaptops | None) -> int:
    rates: dict[int, float] = {}
    for slots in (requests // 4, requests // 2, requests):
        with llama_server(whole_depth_gguf(shape, TRIAL_LAYERS), TRIAL_LAYERS, slots, laptops) as url:
            rates[slots] = job_rate(url, shape, requests, 0, TRIAL_SHARE)
    note(f"llama.cpp's tokens/s in the trial, by slots: {rates}")
    return max(rates, key=rates.__getitem__)


def compare(title: str, sides: Mapping[str, Callable[[int], float]], rounds: int) -> None:
    rates = {name: list[float]() for name in sides}
    for turn in range(rounds):
        for name in sides:
            rates[name].append(sides[name](turn + 1))
            note(f"  round {turn}, {name}: {rates[name][-1]:.1f}")
    header(title, "whole job, tokens/s", "our speed-up")
    for name, found in rates.items():
        row(name, spread(found), "" if name == OURS else spread(np.divide(rates[OURS], found), 2))


def jobs(shape: str, requests: int, nodes: int, given: argparse.Namespace) -> None:
    file = whole_depth_gguf(shape)
    model, _ = assets.imported(file)
    with ExitStack() as running:
        earlier = Path(running.enter_context(tempfile.TemporaryDirectory()))
        unpack_release(given.against, earlier)
        codes = {OURS: assets.ROOT, f"{OURS} at {given.against[:8]}": earlier}
        groups = {title: running.enter_context(mesh(code, model, nodes)) for title, code in codes.items()}
        sides = {title: partial(rate_from_rest, group, model, requests) for title, group in groups.items()}
        if not given.no_llama_cpp:
            laptops = groups[OURS].machines if nodes > 1 else None
            slots = best_slots(shape, requests, laptops)
            url = running.enter_context(llama_server(file, WHOLE_DEPTH[shape].layers, slots, laptops))
            sides[f"llama.cpp's server{' with RPC' * (nodes > 1)}, {slots} slots"] = partial(
                job_rate, url, model, requests
            )
        compare(
            f"{WHOLE_DEPTH[shape].title}, {requests} requests, {('one node', 'two nodes')[nodes > 1]}",
            sides,
            given.rounds,
        )


def chat_times(url: str, model: ModelId, seed: int) -> tuple[float, float]:
    """The seconds until a chat's first token, and its tokens per second after that."""
    messages = [{"role": "user", "content": " ".join(random.Random(seed).choices(WORDS, k=20))}]
    body = {"model": model, "messages": messages, "max_tokens": CHAT_TOKENS, "stream": True, "logprobs": True}
    began = time.monotonic()
    with HTTP.stream("POST", f"{url}/v1/chat/completions", json=body | SAMPLING) as response:
        events = (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))
        times = [time.monotonic() for each in events if each["choices"] and each["choices"][0].get("logprobs")]
    return times[0] - began, (CHAT_TOKENS - 1) / (times[-1] - times[0])


def start_batch(url: str, model: ModelId) -> None:
    rng = random.Random(0)
    texts = (" ".join(rng.choices(WORDS, k=rng.randint(10, 60))) for _ in range(BATCH_LINES))
    bodies = (
        {"model": model, "messages": [{"role": "user", "content": each}], "max_tokens": rng.randint(32, 64), **SAMPLING}
        for each in texts
    )
    endpoint = "/v1/chat/completions"
    lines = ({"custom_id": str(at), "method": "POST", "url": endpoint, "body": it} for at, it in enumerate(bodies))
    content = "\n".join(map(json.dumps, lines))
    file = HTTP.post(f"{url}/v1/files", data={"purpose": "batch"}, files={"file": ("lines.jsonl", content)})
    batch = {"input_file_id": file.raise_for_status().json()["id"], "endpoint": endpoint, "completion_window": "24h"}
    HTTP.post(f"{url}/v1/batches", json=batch).raise_for_status()


def chat_beside_batch(rounds: int) -> None:
    model, _ = assets.imported(whole_depth_gguf("dense"))
    with mesh(assets.ROOT, model, 1) as group:
        url = group.agents["n0"].url

        def chats(seeds: Sequence[int], pause_seconds: float) -> list[tuple[float, float]]:
            found: list[tuple[float, float]] = []
            for seed in seeds:
                time.sleep(pause_seconds)
                found.append(chat_times(url, model, seed))
            return found

        alone = chats(range(rounds + 1), 0.5)[1:]
        start_batch(url, model)
        time.sleep(10)
        beside = chats(range(100, 100 + rounds), 4.0)
    header(WHOLE_DEPTH["dense"].title, "a chat's first token, s", "its decode, tokens/s")
    for title, found in (("alone", alone), ("beside a batch", beside)):
        row(title, spread((each[0] for each in found), 2), spread(each[1] for each in found))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=["one", "two", "chat"])
    parser.add_argument("--rounds", type=int, default=0)
    parser.add_argument("--against", default=LAST_RELEASE, help="a commit; by default the last release")
    parser.add_argument("--no-llama-cpp", action="store_true")
    given = parser.parse_args()
    given.rounds = given.rounds or (5 if given.case == "chat" else 3)
    if given.case == "chat":
        chat_beside_batch(given.rounds)
    else:
        jobs(*(("hybrid-moe", 16, 1) if given.case == "one" else ("dense", 32, 2)), given)


if __name__ == "__main__":
    main()
