"""Failover on real agents: the longest wait for a token of a response that is streamed while a fault happens.

    python -m scripts.bench.failover short [--rounds 3]
    python -m scripts.bench.failover long [--rounds 2] [--words 3000]

    short   SmolLM2-135M on three of five agents, with three clients and prompts of one sentence. The faults are scenarios of
            `./scripts/chaos`, with all its checks; they hit the middle stage.
    long    1.1 billion random 4-bit weights on three of four agents, with one client and a long prompt. The node of the middle
            stage is killed. Nearly all of this pause is the recomputation of the lost KV cache.

All agents share this machine's cores and its model files, so no layers are transferred.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
from collections.abc import Sequence

from tokenizers import Tokenizer

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer_testing.chaos import scenarios
from meshinfer_testing.real_agents import agent_group as agents
from meshinfer_testing.real_agents.agent_group import HTTP, AgentGroup, agent_group
from meshinfer_testing.real_agents.chaos_agents import AgentChaos
from meshinfer_testing.real_agents.machines import OneMachine
from scripts.bench import assets
from scripts.bench.prefix_cache import WORDS
from scripts.bench.tables import header, note, row, spread

FAULTS = {
    "a node is killed (`kill -9`)": "kill middle at token k",
    "a node is suspended": "stop middle for 2 s",
    "a node leaves (Ctrl-C)": "middle leaves",
}
"""The scenario of each row."""
OUTPUT_TOKENS, KILL_AT_EVENT = 32, 4
PATIENCE_SECONDS = 900.0
MEMORY_BYTES = 768 * MIB
"""Of each agent with the large model. With much more, the planner could move all layers to one node."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("prompt", choices=("short", "long"))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--words", type=int, default=3000, help="of the long prompt; each is one token")
    given = parser.parse_args()
    if given.prompt == "short":
        short_prompt(given.rounds)
    else:
        long_prompt(given.rounds, given.words)


def short_prompt(rounds: int) -> None:
    assets.pulled()
    by_name = {scenario.name: scenario for scenario in scenarios()}
    header(
        "SmolLM2-135M, short prompts", "pause, s", "without recomputing the KV cache, s", "runs that pass all checks"
    )
    with agent_group(OneMachine, assets.STORE, 5) as group:
        chaos = AgentChaos(group)
        for fault, name in FAULTS.items():
            outcomes = [chaos.play(by_name[name], seed) for seed in range(rounds)]
            for outcome in outcomes:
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
    tokenizer = Tokenizer.from_file(str(assets.large() / "tokenizer.json"))
    prompt = tokenizer.encode(" ".join(random.Random(0).choices(WORDS, k=words))).ids
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = len(prompt) + 2 * OUTPUT_TOKENS, 1
    prefills, pauses = list[float](), list[float]()
    with agent_group(OneMachine, assets.STORE, 4, MEMORY_BYTES) as group:
        for _ in range(rounds):
            group.restart()
            group.wait_settled()
            is_cached = len(stages(group)) == 3  # then the prefix cache saves this round its prefill
            if not is_cached:
                group.place(group.node_ids()[:3], ModelId(assets.LARGE))
            group.wait_for_spares()
            times = token_times(group, prompt)
            pauses.append(max(after - before for before, after in itertools.pairwise(times)))
            if not is_cached:
                prefills.append(times[0])
    header(f"{assets.LARGE_TITLE}, prompt of {words:,} words", "pause, s", "first token without a fault, s")
    row("a node is killed (`kill -9`)", spread(pauses), spread(prefills))


def stages(group: AgentGroup[OneMachine]) -> list[NodeId]:
    """The node of each stage."""
    instances = agents.instances(next(iter(group.live().values())))
    return [seat["node_id"] for instance in instances for seat in instance["placement"]["seats"]]


def token_times(group: AgentGroup[OneMachine], prompt: Sequence[int]) -> list[float]:
    """Stream a response and kill the middle stage meanwhile. Returns the seconds from the request to each token."""
    nodes = stages(group)
    url, victim = group.agents[group.name_of(nodes[0])].url, group.name_of(nodes[1])
    # Sampled, because the greedy token of random weights may have no text, and then causes no event.
    body = {
        "model": assets.LARGE,
        "prompt_ids": prompt,
        "output_tokens": OUTPUT_TOKENS,
        "temperature": 1,
        "stream": True,
    }
    with HTTP.stream("POST", f"{url}/bench/completions", json=body, timeout=PATIENCE_SECONDS) as response:
        if response.is_error:
            raise SystemExit(response.read().decode())
        events = (
            json.loads(line.removeprefix("data: ")) for line in response.iter_lines() if line.startswith("data: {")
        )
        for number, event in enumerate(events, 1):
            assert "error" not in event, event
            if "token_seconds" in event:
                note(f"{event}")
                assert nodes[1] not in event["node_ids"], "the response ended before the fault"
                return event["token_seconds"]
            if number == KILL_AT_EVENT:
                assert stages(group) == nodes, "a failover happened before the fault; is the machine idle?"
                group.kill(victim)
    raise SystemExit("The response ended without its result.")


if __name__ == "__main__":
    main()
