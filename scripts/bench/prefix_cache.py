"""What the prefix cache saves: time to the first token of a conversation's next turn, on two and three agents.

    python -m scripts.bench.prefix_cache [--rounds 3] [--failover]

All agents are on this machine. In each round a new conversation begins with a long text. Its second turn repeats that text,
as every chat client does, and adds a short question. With `--failover`, an agent with a part of the model is then killed, and a
third turn follows the repair. Finally the model is loaded again, with an empty cache, and the second turns are repeated. Their
texts should be equal, unless two tokens nearly tie.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from meshinfer.system.agent_process import RunningAgent
from scripts.bench import assets
from scripts.bench.tables import header, note, row, spread
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group
from tests.tools.real_agents.machines import OneMachine

WORDS = [
    "river",
    "stone",
    "cloud",
    "paper",
    "light",
    "field",
    "house",
    "green",
    "water",
    "north",
    "music",
    "glass",
    "table",
    "seven",
    "story",
    "winter",
]
ANSWER_TOKENS = 24
AFTER_REPAIR_SECONDS = 12.0
"""From the repair to the next turn: 3 s in which interrupted answers go first, and the time to recompute the KV cache."""


@dataclass
class Turn:
    text: str
    first_token_seconds: float
    prompt_tokens: int
    cached_tokens: int


def ask(agent: RunningAgent, messages: Sequence[dict[str, str]]) -> Turn:
    body = {"model": MODEL, "messages": list(messages), "temperature": 0, "max_tokens": ANSWER_TOKENS}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    began, first, text, usage = time.monotonic(), 0.0, "", dict[str, Any]()
    with HTTP.stream("POST", f"{agent.url}/v1/chat/completions", json=body, timeout=120) as response:
        for line in response.iter_lines():
            if not line.startswith("data: {"):
                continue
            event = json.loads(line.removeprefix("data: "))
            usage = event.get("usage") or usage
            for choice in event["choices"]:
                if new := choice["delta"].get("content"):
                    first = first or time.monotonic()
                    text += new
    cached = usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
    return Turn(text, first - began, usage["prompt_tokens"], cached)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--words", type=int, default=600)
    parser.add_argument("--failover", action="store_true")
    parser.add_argument("--stages", default="2,3")
    options = parser.parse_args()
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = 4096, 2
    assets.pulled()
    counts = [int(count) for count in options.stages.split(",")]
    header("SmolLM2-135M", "first token, s", "prompt tokens", "cache hits, tokens")
    with agent_group(OneMachine, assets.STORE, max(counts) + options.failover, 1200 * 1024**2) as group:
        for stages in counts:
            measure(group, stages, options.rounds, options.words, fails=options.failover)


def measure(group: AgentGroup[OneMachine], stages: int, rounds: int, words: int, *, fails: bool) -> None:
    origin = next(iter(group.live().values()))
    dice = random.Random(stages)
    turns: dict[str, list[Turn]] = {"first turn": [], "second turn": []}
    if fails:
        turns["third turn, after a failover"] = []
    talks: list[list[dict[str, str]]] = []
    place(group, stages)
    ask(origin, [{"role": "user", "content": "Hello"}])
    for _ in range(rounds):
        talk = [{"role": "user", "content": f"Continue: {' '.join(dice.choices(WORDS, k=words))}"}]
        for name, of_name in turns.items():
            if "failover" in name:
                lose_one(group)
            turn = ask(origin, talk)
            of_name.append(turn)
            talk += [{"role": "assistant", "content": turn.text}, {"role": "user", "content": "And then?"}]
            if name == "first turn":
                talks.append(list(talk))
        group.restart()
        group.wait_settled()
    for name, each in turns.items():
        tokens = [
            statistics.median(getattr(turn, what) for turn in each) for what in ("prompt_tokens", "cached_tokens")
        ]
        row(f"{stages} stages, {name}", spread((turn.first_token_seconds for turn in each), 2), *map(round, tokens))
    place(group, stages)
    equal = sum(ask(origin, talk).text == turn.text for talk, turn in zip(talks, turns["second turn"], strict=True))
    note(f"{equal} of {rounds} second turns have the same text without the prefix cache")


def place(group: AgentGroup[OneMachine], stages: int) -> None:
    """Place the model again on some agents, with an empty prefix cache."""
    group.wait_settled()
    group.place(group.node_ids()[:stages])
    HTTP.delete(f"{next(iter(group.live().values())).url}/cache").raise_for_status()


def lose_one(group: AgentGroup[OneMachine]) -> None:
    """Kill an agent that has a part of the model, and wait for the repair."""
    origin = next(iter(group.live().values()))
    (instance,) = agents.instances(origin)
    lost = group.name_of(instance["placement"]["seats"][-1]["node_id"])
    group.kill(lost)
    agents.wait_for(
        "the instance is repaired",
        60,
        lambda: (
            [(one["state"], one["epoch"] > instance["epoch"]) for one in agents.instances(origin)] == [("ready", True)]
        ),
    )
    time.sleep(AFTER_REPAIR_SECONDS)


if __name__ == "__main__":
    main()
