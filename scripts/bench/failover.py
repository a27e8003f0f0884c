"""Failover on real agents: the longest wait for a token of a response that is streamed while a fault happens.

    python -m scripts.bench.failover short [--rounds 3]
    python -m scripts.bench.failover long [--rounds 3] [--words 3000]
    python -m scripts.bench.failover cost [--rounds 3]
    python -m scripts.bench.failover busy [--rounds 3] [--words 3500] [--agents 3]
    python -m scripts.bench.failover compare [--rounds 3] [--words 3500] [--against COMMIT]

    short   SmolLM2-135M on three of five agents, with three clients and prompts of one sentence. The faults are scenarios of
            `./scripts/chaos`, with all its checks; they hit the middle stage.
    long    1.1 billion random 4-bit weights on three of four agents, with one client and a long prompt. The node of the middle
            stage is killed: with the prefix cache on disk off, with a replica, and with a replica and a standby.
    cost    The same model on one of two agents, with one thread, so that a core is free. The other agent holds the replica.
            Requests that are stored alternate with requests that forbid it.
    busy    SmolLM2-135M on two agents, with a busy loop for each core and a new long prompt in each round. The node of the last
            stage is killed. A third agent takes over or, with `--agents 2`, the first one.
    compare This code and the last release take turns, each with SmolLM2-135M on two of three agents: a new long prompt, a kill
            of the last stage's node, and the same prompt from disk. This model has much KV cache for its arithmetic, so a
            cost of the cache on disk, such as its encryption, shows most.

All agents share this machine's cores and its model files, so no layers are transferred.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tokenizers import Tokenizer

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.system.agent_process import RunningAgent
from scripts.bench import assets
from scripts.bench.prefix_cache import WORDS
from scripts.bench.tables import header, note, row, spread
from tests.releases.code import LAST_RELEASE, git, unpack_release
from tests.tools.chaos import scenarios
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, agent_group, get, wait_for
from tests.tools.real_agents.chaos_agents import AgentChaos
from tests.tools.real_agents.machines import OneMachine, busy_cores

FAULTS = {
    "a node is killed (`kill -9`)": "kill middle at token k",
    "a node is suspended": "stop middle for 2 s",
    "a node leaves (Ctrl-C)": "middle leaves",
}
"""The scenario of each row."""
NO_STANDBY = "--set=standby=false"
SETUPS = {"no cache on disk": ("--no-disk-cache", NO_STANDBY), "replica": (NO_STANDBY,), "replica and standby": ()}
"""The options of all agents, for each row."""
OUTPUT_TOKENS, KILL_AT_EVENT = 64, 32
FREE_TOKENS = 1024
"""Of the KV pool. In a full pool the stage before the lost one has no replay log, and computes the last block too."""
COST_TOKENS = 256
PATIENCE_SECONDS = 900.0
MEMORY_BYTES = 768 * MIB
"""Of each agent with the large model. With much more, the planner could move all layers to one node."""


class Machines(OneMachine):
    """Gives all agents further options."""

    def __init__(self, directory: Path, options: Sequence[str]) -> None:
        super().__init__(directory)
        self._options = options

    def options(self, name: str) -> tuple[str, ...]:
        return (*super().options(name), *self._options)


class EarlierMachines(Machines):
    """Runs all agents with the code of `commit`."""

    def __init__(self, directory: Path, commit: str) -> None:
        super().__init__(directory, ())
        unpack_release(commit, directory / "release")

    def prefix(self, name: str) -> tuple[str, ...]:
        del name
        return "env", "PYTHONSAFEPATH=1", f"PYTHONPATH={self.directory / 'release'}"


@dataclass
class Response:
    text: str = ""
    cached_tokens: int = 0
    times: list[float] = field(default_factory=list[float])
    """Seconds from the request to each event with text."""

    @property
    def pause(self) -> float:
        return max(after - before for before, after in itertools.pairwise(self.times))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("prompt", choices=("short", "long", "cost", "busy", "compare"))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--words", type=int, help="of the long prompt; each is one token")
    parser.add_argument("--agents", type=int, choices=(2, 3), default=3, help="for `busy`")
    parser.add_argument("--against", default=LAST_RELEASE, metavar="COMMIT", help="for `compare`")
    given = parser.parse_args()
    if given.prompt == "short":
        short_prompt(given.rounds)
    elif given.prompt == "long":
        long_prompt(given.rounds, given.words or 3000)
    elif given.prompt == "busy":
        busy_machine(given.rounds, given.words or 3500, given.agents)
    elif given.prompt == "compare":
        compare(given.rounds, given.words or 3500, git("rev-parse", given.against).decode().strip())
    else:
        cost_of_storing(given.rounds)


def short_prompt(rounds: int) -> None:
    assets.pulled()
    by_name = {scenario.name: scenario for scenario in scenarios()}
    header(
        "SmolLM2-135M, short prompts", "pause, s", "without recomputing the KV cache, s", "runs that pass all checks"
    )
    with agent_group(OneMachine, assets.STORE, 5) as group:
        group.wait_for_probes()
        chaos = AgentChaos(group)
        for fault, name in FAULTS.items():
            outcomes = [chaos.play(by_name[name], seed) for seed in range(rounds)]
            for outcome in outcomes:
                note(f"{outcome.replay}: " + ", ".join(f"{phase} {at:.2f} s" for phase, at in outcome.phases))
                for violation in outcome.violations:
                    note(f"{outcome.replay}: {violation}")
            pauses = [outcome.answers[0].pause_seconds for outcome in outcomes]
            rest = [
                max(0.0, pause - outcome.recompute_seconds)
                for pause, outcome in zip(pauses, outcomes, strict=True)
                if not math.isnan(outcome.recompute_seconds)
            ]
            passed = sum(not outcome.violations for outcome in outcomes)
            row(fault, spread(pauses), spread(rest), f"{passed} of {rounds}")


def long_prompt(rounds: int, words: int) -> None:
    assets.large()
    # Rounds share their beginning, which saves its prefill. Their last block differs, so no round has another's unfinished one.
    beginning = random_prompt(words - BLOCK_TOKENS, seed=0)
    prompts = [beginning + random_prompt(BLOCK_TOKENS, seed) for seed in range(1, rounds + 1)]
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = words + FREE_TOKENS, 1
    title = f"{assets.LARGE_TITLE}, prompt of {words:,} words"
    header(title, "pause, s", "tokens computed again", "first token of a new prompt, s")
    texts: set[str] = set()
    for setup, options in SETUPS.items():
        runs: list[Response] = []
        recomputed: list[int] = []
        with agent_group(partial(Machines, options=options), assets.STORE, 4, MEMORY_BYTES) as group:
            for prompt in prompts[: 1 if "--no-disk-cache" in options else rounds]:  # without it, a round takes minutes
                group.restart()
                group.wait_settled()
                group.place(group.node_ids()[:3], ModelId(assets.LARGE))
                origin, victim = (group.name_of(node) for node in stages(group)[:2])
                wait_for_backup(group, options)
                fault = partial(kill_second, group, stages(group))
                runs.append(stream(group.agents[origin], prompt, OUTPUT_TOKENS, fault))
                assert group.agents[victim].node_id not in stages(group), "the response ended before the fault"
                recomputed.append(recomputed_tokens(group))
                note(f"{setup}: pause {runs[-1].pause:.2f} s, first token {runs[-1].times[0]:.1f} s")
        texts.add(runs[0].text)
        row(setup, spread(run.pause for run in runs), spread(recomputed, 0), f"{runs[0].times[0]:.1f}")
    note(f"The first rounds gave {len(texts)} different texts.")


def busy_machine(rounds: int, words: int, count: int) -> None:
    prompts = [random_prompt(words, seed) for seed in range(rounds)]
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = words + FREE_TOKENS, 1
    runs: list[Response] = []
    recomputed: list[int] = []
    with agent_group(partial(Machines, options=()), assets.STORE, count, 2 * GIB) as group:
        for prompt in prompts:
            group.restart()
            group.wait_settled()
            group.place(nodes := group.node_ids()[:2])
            wait_for_backup(group, ())
            fault = partial(kill_second, group, nodes)
            with busy_cores():
                runs.append(stream(group.agents["n0"], prompt, OUTPUT_TOKENS, fault, model=assets.SMALL))
            assert nodes[1] not in stages(group), "the response ended before the fault"
            recomputed.append(recomputed_tokens(group))
            note(f"pause {runs[-1].pause:.2f} s, first token {runs[-1].times[0]:.1f} s")
    title = f"SmolLM2-135M, prompt of {words:,} words, busy cores"
    header(title, "pause, s", "first token, s", "pause / first token", "tokens computed again")
    times = spread((run.pause for run in runs), 2), spread(run.times[0] for run in runs)
    row(f"{count} nodes", *times, spread((run.pause / run.times[0] for run in runs), 2), spread(recomputed, 0))


def compare(rounds: int, words: int, commit: str) -> None:
    assets.pulled()
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = words + FREE_TOKENS, 1
    sides = {commit[:8]: partial(EarlierMachines, commit=commit), "this code": partial(Machines, options=())}
    runs: dict[str, list[tuple[float, float, float]]] = {side: [] for side in sides}
    with ExitStack() as stack:
        groups = {
            side: stack.enter_context(agent_group(each, assets.STORE, 3, 2 * GIB)) for side, each in sides.items()
        }
        for group in groups.values():
            group.wait_for_probes()
            compared_round(group, random_prompt(2 * BLOCK_TOKENS, seed=0))  # warm-up
        for number in range(1, rounds + 1):
            for side in list(sides)[:: 1 if number % 2 else -1]:  # ABBA, against drift
                runs[side].append(compared_round(groups[side], random_prompt(words, number)))
                note(f"{side}: " + ", ".join(f"{seconds:.3f} s" for seconds in runs[side][-1]))
    header(f"SmolLM2-135M, prompt of {words:,} words", *(f"{side}, s" for side in sides), "ratio in each round")
    for index, title in enumerate(("first token of a new prompt", "pause of a failover", "first token from disk")):
        before, now = ([run[index] for run in each] for each in runs.values())
        row(title, spread(before, 3), spread(now, 3), spread((b / a for a, b in zip(before, now, strict=True)), 3))


def compared_round(group: AgentGroup[Machines], prompt: Sequence[int]) -> tuple[float, float, float]:
    """The seconds until a new prompt's first token, of a failover's pause, and until the first token from disk."""

    def place() -> list[NodeId]:
        group.place(nodes := group.node_ids()[:2])  # new runners have no cache in memory
        wait_for_backup(group, ())
        return nodes

    nodes = place()
    new = stream(group.agents["n0"], prompt, OUTPUT_TOKENS, partial(kill_second, group, nodes), model=assets.SMALL)
    assert nodes[1] not in stages(group), "the response ended before the fault"
    group.restart()
    group.wait_settled()
    place()
    hit = stream(group.agents["n0"], prompt, KILL_AT_EVENT, model=assets.SMALL)
    assert hit.cached_tokens >= len(prompt) - BLOCK_TOKENS, "the prompt was computed again"
    group.free()
    return new.times[0], new.pause, hit.times[0]


def recomputed_tokens(group: AgentGroup[Machines]) -> int:
    runners = (runner for agent in group.live().values() for runner in get(agent, "/state")["runners"])
    return max(runner["recomputed_tokens"] for runner in runners)


def kill_second(group: AgentGroup[Machines], nodes: Sequence[NodeId]) -> None:
    assert stages(group) == nodes, "a failover happened before the fault; is the machine idle?"
    group.kill(group.name_of(nodes[1]))


def wait_for_backup(group: AgentGroup[Machines], options: Sequence[str]) -> None:
    """Wait until the backup has a standby for the second stage or, if standbys are off, a spare runner."""
    agent, middle = next(iter(group.live().values())), stages(group)[1]

    def has_standby() -> bool:
        return any(
            each["node_id"] == middle and each["seats"][0]["standby"] == "ready"
            for each in get(agent, "/topology/losses")["failovers"]
        )

    if NO_STANDBY not in options:
        wait_for("a standby is loaded", agents.PLACE_SECONDS, has_standby)
    group.wait_for_spares()


def cost_of_storing(rounds: int) -> None:
    assets.large()
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = 2 * COST_TOKENS + OUTPUT_TOKENS, 1
    os.environ["MESHINFER_THREADS"] = "1"
    runs: dict[bool, list[Response]] = {False: [], True: []}
    with agent_group(partial(Machines, options=(NO_STANDBY,)), assets.STORE, 2, 2 * GIB) as group:
        group.place(group.node_ids()[:1], ModelId(assets.LARGE))
        group.wait_for_spares()
        agent = group.agents["n0"]
        stream(agent, random_prompt(COST_TOKENS, seed=0), OUTPUT_TOKENS)  # warm-up
        for number in range(1, 2 * rounds + 1):
            stores = number % 4 in (1, 0)  # ABBA, against drift
            runs[stores].append(stream(agent, random_prompt(COST_TOKENS, number), COST_TOKENS, stores=stores))
        assert all(node["size_bytes"] for node in get(agent, "/cache")["nodes"]), "nothing was replicated"
    header(
        f"{assets.LARGE_TITLE}, one thread, {COST_TOKENS} + {COST_TOKENS} tokens",
        "prefill, tokens/s",
        "decode, tokens/s",
    )
    for stores, each in runs.items():
        prefill = spread(COST_TOKENS / run.times[0] for run in each)
        decode = spread(((len(run.times) - 1) / (run.times[-1] - run.times[0]) for run in each), 2)
        row("written and replicated" if stores else "`Cache-Control: no-store`", prefill, decode)


def random_prompt(words: int, seed: int) -> list[int]:
    tokenizer = Tokenizer.from_file(str(assets.pulled() / "tokenizer.json"))
    return tokenizer.encode(" ".join(random.Random(seed).choices(WORDS, k=words))).ids


def stages(group: AgentGroup[Machines]) -> list[NodeId]:
    """The node of each stage."""
    instances = agents.instances(next(iter(group.live().values())))
    return [seat["node_id"] for instance in instances for seat in instance["placement"]["seats"]]


def stream(
    agent: RunningAgent,
    prompt: Sequence[int],
    tokens: int,
    fault: Callable[[], None] = lambda: None,
    *,
    stores: bool = True,
    model: str = assets.LARGE,
) -> Response:
    """Stream a completion, and call `fault` at its event `KILL_AT_EVENT`. Measurements of `/bench` would never be stored."""
    # Sampled, because the greedy token of random weights may have no text, and then causes no event.
    sampling = {"temperature": 1, "seed": 0, "ignore_eos": True}
    body = {"model": model, "prompt": prompt, "max_tokens": tokens, "stream": True, **sampling}
    body["stream_options"] = {"include_usage": True}
    url, headers = f"{agent.url}/v1/completions", {} if stores else {"Cache-Control": "no-store"}
    result, began = Response(), time.monotonic()
    with HTTP.stream("POST", url, json=body, headers=headers, timeout=PATIENCE_SECONDS) as response:
        if response.is_error:
            raise SystemExit(response.read().decode())
        for line in filter(lambda line: line.startswith("data: {"), response.iter_lines()):
            event = json.loads(line.removeprefix("data: "))
            assert "error" not in event, event
            if usage := event.get("usage"):
                result.cached_tokens = usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
            if text := "".join(choice["text"] for choice in event["choices"]):
                result.text += text
                result.times.append(time.monotonic() - began)
                if len(result.times) == KILL_AT_EVENT:
                    fault()
    return result


if __name__ == "__main__":
    main()
