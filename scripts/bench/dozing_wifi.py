"""What filler gains on a Wi-Fi whose radios doze, and what it costs on one whose radios do not.

    python -m scripts.bench.dozing_wifi [--rounds 6] [--tokens 20] [--layers 54]         (needs root, for namespaces)

Two meshes of three agents, one with `wifi_filler` and one without, each split a Llama with random weights into equal
stages of one thread. A stage must wait over 100 ms for its radio to doze, so choose `--layers` for 4.5 to 6 tokens/s.
Each round measures all four cases, in alternating order, and the ratios are taken within a round. The goals are 0.9
with dozing, 0.98 without, and no further frames from a dormant mesh.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from meshinfer.base.units import GIB
from scripts.bench.assets import ASSETS, ROOT
from scripts.bench.gguf_shapes import SHAPES
from scripts.bench.large_model_wifi import MODEL, stored
from scripts.bench.tables import header, note, row, spread
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, agent_group, wait_for
from tests.tools.real_agents.wifi import LINUX_DOZE_SECONDS, Radio, WifiLaptops

Laptops = AgentGroup[WifiLaptops]
AWAKE = Radio(loss=0)
"""Without loss, because one retransmission takes 5 % of a short response."""
RADIOS = {"awake": AWAKE, "dozing": replace(AWAKE, doze_seconds=LINUX_DOZE_SECONDS)}
DORMANT_SECONDS = 25
"""Longer than a mesh waits for its next turn."""
SKIPPED_TOKENS = 1
WINDOWS = 3
FASTEST_RATE = 6.3
"""In tokens/s. Each of three stages then waits for 106 ms."""


def start(stack: ExitStack, layers: int, *, has_filler: bool) -> Laptops:
    store = stored(ASSETS / f"dense-{layers}" / "models", replace(SHAPES["dense"], layers=layers))
    group = stack.enter_context(agent_group(partial(WifiLaptops, radio=AWAKE), store.root, 0, 2 * GIB))
    settings = (f"wifi_filler={has_filler}".lower(), f"dormant_after_seconds={DORMANT_SECONDS}", "disk_cache=false")
    group.options = tuple(word for each in (*settings, "standby=false") for word in ("--set", each))
    for name in ("n0", "n1", "n2"):
        group.start(name)
    group.wait_settled()
    group.engines = ("llama",)
    group.place(group.node_ids(), MODEL)
    return group


def measure(group: Laptops, radio: Radio, tokens: int) -> tuple[float, float]:
    """Tokens per second, and how often per token a frame had to wait for a dozing radio."""
    medium = group.machines.medium
    medium.radio, waits = radio, medium.beacon_waits
    body = {"model": MODEL, "prompt_tokens": 4, "output_tokens": tokens, "seed": 1}
    response = HTTP.post(f"{group.agents['n0'].url}/bench/completions", json=body, timeout=300)
    times = response.raise_for_status().json()["token_seconds"][SKIPPED_TOKENS:]
    return (len(times) - 1) / (times[-1] - times[0]), (medium.beacon_waits - waits) / tokens


def dormant_frames(meshes: dict[bool, Laptops], seconds: float) -> dict[bool, tuple[list[float], int]]:
    """For each mesh, its frames per second in each of some windows, and its filler in all of them."""
    for group in meshes.values():
        measure(group, AWAKE, 3)  # so that both become dormant together
    since = time.time()

    def are_dormant() -> bool:  # by their logs, because a request would wake them
        lines = (line for group in meshes.values() for _, line in group.story(since))
        return sum("this node is dormant" in line for line in lines) >= 3 * len(meshes)

    wait_for("both meshes are dormant", 120, are_dormant)
    time.sleep(8)  # the announcements of that change are repeated
    media = {has_filler: group.machines.medium for has_filler, group in meshes.items()}
    filler = {key: medium.filler.total() for key, medium in media.items()}
    rates = {key: list[float]() for key in media}
    for _ in range(WINDOWS):
        before = {key: medium.frames.total() for key, medium in media.items()}
        time.sleep(seconds / WINDOWS)
        for key, medium in media.items():
            rates[key].append((medium.frames.total() - before[key]) * WINDOWS / seconds)
    return {key: (rates[key], medium.filler.total() - filler[key]) for key, medium in media.items()}


def main() -> None:
    """Print the speeds with their ratios, and the traffic of the dormant meshes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--tokens", type=int, default=20)
    parser.add_argument("--layers", type=int, default=54, help="a multiple of 3")
    parser.add_argument("--dormant", type=float, default=30.0, help="seconds in which frames are counted")
    given = parser.parse_args()
    if why := WifiLaptops.why_not():
        sys.exit(why)
    os.environ |= {"PYTHONPATH": str(ROOT / "tests" / "e2e" / "without_probes"), "MESHINFER_THREADS": "1"}
    with ExitStack() as stack:
        meshes = {has_filler: start(stack, given.layers, has_filler=has_filler) for has_filler in (False, True)}
        cases = [("dozing", False), ("awake", False), ("awake", True), ("dozing", True)]
        runs = {case: list[tuple[float, float]]() for case in cases}
        for group in meshes.values():
            measure(group, AWAKE, 4)
        for number in range(given.rounds):
            note(f"round {number + 1}")
            for radios, has_filler in cases[:: -1 if number % 2 else 1]:
                runs[radios, has_filler].append(measure(meshes[has_filler], RADIOS[radios], given.tokens))
        dormant = dormant_frames(meshes, given.dormant)
    header("radios", "filler", "decode, tokens/s", "of awake radios without filler", "waits for a beacon per token")
    for radios, has_filler in sorted(cases):
        rates, waits = zip(*runs[radios, has_filler], strict=True)
        ratios = (rate / plain for rate, (plain, _) in zip(rates, runs["awake", False], strict=True))
        row(radios, "on" if has_filler else "off", spread(rates, 2), spread(ratios, 3), spread(waits, 2))
    if min(rate for rate, _ in runs["awake", False]) > FASTEST_RATE:
        note("The stages wait too briefly for their radios to doze. Raise --layers.")
    print()
    header("dormant mesh", "frames a second", "filler frames")
    for has_filler, (frames, filler) in dormant.items():
        row(f"filler {'on' if has_filler else 'off'}", spread(frames), filler)


if __name__ == "__main__":
    main()
