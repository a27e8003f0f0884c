"""Background responses on real agents: the pause when the asked laptop is lost, and what the second copy costs.

python -m scripts.bench.detached loss [--rounds 3] [--words 3000]
python -m scripts.bench.detached cost [--rounds 10]                    (needs root, for namespaces)

loss    1.1 billion random 4-bit weights on two agents. A third one, which has no layers, gets the request and is
        killed or suspended. The client resumes the stream at one of the others at once.
cost    SmolLM2-135M on two agents on an emulated Wi-Fi. Ordinary and background responses alternate with those of
        a second mesh, which runs the last release.
"""

from __future__ import annotations

import argparse
import json
import random
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from typing import Any

import psutil

from meshinfer.base.ids import ModelId
from scripts.bench import assets
from scripts.bench.failover import FREE_TOKENS, MEMORY_BYTES, PATIENCE_SECONDS, recomputed_tokens
from scripts.bench.prefix_cache import WORDS
from scripts.bench.tables import header, note, row, spread
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group
from tests.tools.real_agents.machines import OneMachine
from tests.tools.real_agents.wifi import WifiLaptops

# Sampled, because the greedy token of random weights may have no text, and then causes no event.
SAMPLING = {"temperature": 1, "seed": 0, "ignore_eos": True, "stream": True}
DELTA = "response.output_text.delta"
LOSS_AT_EVENT, COST_TOKENS = 32, 128


class LastRelease(WifiLaptops):
    def prefix(self, name: str) -> tuple[str, ...]:
        if not (release := self.directory / "release").exists():
            unpack_release(LAST_RELEASE, release)
        return *super().prefix(name), "env", "PYTHONSAFEPATH=1", f"PYTHONPATH={release}"


def events(method: str, url: str, **options: Any) -> Iterator[dict[str, Any]]:
    """The events of a stream, each with its time of arrival as `at`."""
    with HTTP.stream(method, url, timeout=PATIENCE_SECONDS, **options) as response:
        if response.is_error:
            raise SystemExit(response.read().decode())
        for line in response.iter_lines():
            if line.startswith("data: "):
                yield json.loads(line.removeprefix("data: ")) | {"at": time.monotonic()}


def pause_after_loss(group: AgentGroup[OneMachine], prompt: str, *, is_killed: bool) -> float:
    """Seconds from the loss to the first token that the new origin generates."""
    body = {"model": assets.LARGE, "input": prompt, "max_output_tokens": 96, "background": True, **SAMPLING}
    with closing(events("POST", f"{group.agents['n2'].url}/v1/responses", json=body)) as stream:
        seen = list(islice(stream, LOSS_AT_EVENT))
        lost_at = time.monotonic()
        (group.kill if is_killed else group.stop)("n2")
    url = f"{group.agents['n0'].url}/v1/responses/{seen[0]['response']['id']}"
    seen += events("GET", url, params={"stream": True, "starting_after": seen[-1]["sequence_number"]})
    assert [each["sequence_number"] for each in seen] == list(range(len(seen)))
    assert seen[-1]["type"] == "response.incomplete", seen[-1]
    # The first events may come from the copy, so the pause lasts until the end of the longest gap.
    times = [lost_at, *(each["at"] for each in seen[LOSS_AT_EVENT:] if each["type"] == DELTA)]
    gaps = ((times[index] - times[index - 1], times[index]) for index in range(1, len(times)))
    if not is_killed:
        group.kill("n2")
    return max(gaps)[1] - lost_at


def loss(rounds: int, words: int) -> None:
    assets.large()
    beginning = " ".join(random.Random(0).choices(WORDS, k=words))
    agents.CONTEXT_TOKENS, agents.CONCURRENCY = words + FREE_TOKENS, 1
    header(f"{assets.LARGE_TITLE}, prompt of {words:,} words", "until the next new token, s", "tokens computed again")
    with agent_group(OneMachine, assets.STORE, 3, MEMORY_BYTES) as group:
        group.place(group.node_ids()[:2], ModelId(assets.LARGE))
        for title, is_killed in (("the asked laptop is killed", True), ("it is suspended", False)):
            pauses, recomputed = list[float](), list[int]()
            for number in range(rounds):
                group.restart()
                group.wait_settled()
                group.wait_for_spares()
                before = recomputed_tokens(group)
                pauses.append(pause_after_loss(group, f"{beginning} {number}", is_killed=is_killed))
                recomputed.append(recomputed_tokens(group) - before)
                note(f"{title}: {pauses[-1]:.2f} s")
            row(title, spread(pauses), spread(recomputed, 0))


def decode_speed(group: AgentGroup[Any], *, is_background: bool) -> float:
    body = {"model": MODEL, "input": "Tell a long story.", "max_output_tokens": COST_TOKENS, **SAMPLING}
    seen = list(events("POST", f"{group.agents['n0'].url}/v1/responses", json=body | {"background": is_background}))
    first = next(each["at"] for each in seen if each["type"] == DELTA)
    return (seen[-1]["response"]["usage"]["output_tokens"] - 1) / (seen[-1]["at"] - first)


def agents_cpu_seconds(group: AgentGroup[Any]) -> float:
    """The processor time of the agents so far, without their runners."""
    return sum(sum(psutil.Process(each.process.pid).cpu_times()[:2]) for each in group.agents.values())


def cost(rounds: int) -> None:
    assets.pulled()
    speeds, loads = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    with agent_group(WifiLaptops, assets.STORE, 2) as new, agent_group(LastRelease, assets.STORE, 2) as old:
        sides = [("background", new, True), ("ordinary", new, False), ("ordinary, last release", old, False)]
        for group in (new, old):
            group.place(group.node_ids())
            group.wait_for_probes()
            group.wait_for_spares()
            decode_speed(group, is_background=False)  # warm-up
        for number in range(rounds):
            for title, group, is_background in sides[:: 1 if number % 2 == 0 else -1]:  # reversed, against drift
                used, began = agents_cpu_seconds(group), time.monotonic()
                speeds[title].append(decode_speed(group, is_background=is_background))
                loads[title].append(100 * (agents_cpu_seconds(group) - used) / (time.monotonic() - began))
    header(
        "SmolLM2-135M on two nodes, emulated Wi-Fi",
        "decode, tokens/s",
        "of the same round's ordinary one",
        "both agents, % of a core",
    )
    for title, each in speeds.items():
        ratios = (speed / ordinary for speed, ordinary in zip(each, speeds["ordinary"], strict=True))
        row(title, spread(each), spread(ratios, 2), spread(loads[title], 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("loss", "cost"))
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--words", type=int, default=3000, help="of the prompt; each is one token")
    given = parser.parse_args()
    if given.part == "loss":
        loss(given.rounds or 3, given.words)
    else:
        cost(given.rounds or 10)


if __name__ == "__main__":
    main()
