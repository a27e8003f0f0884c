"""Compares a mesh one or two minutes after it got a cable with a mesh that started with one. The goal is 0.9 of the speed.

    python -m scripts.bench.plugged_cable [--rounds 7] [--wait 60]         (needs root, for namespaces)

Each mesh has two agents on an emulated Wi-Fi with a round trip of 16 ms, which share SmolLM2-135M. The meshes take turns,
so that a change in the machine's load affects both.

It also compares the gain of the cable with what `meshinfer plan --assume cable` predicted on Wi-Fi. The goal is an error
of at most 25 %.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from functools import partial
from statistics import median

import httpx

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from scripts.bench.tables import header, row, spread
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, AgentGroupError, agent_group
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import Radio, WifiLaptops
from tests.tools.small_model import small_model_store

RADIO = Radio(rtt_seconds=0.016)
MEMORY_BYTES = 180 * MIB
TOKENS = 64
PROMPT_TOKENS = 280
"""About the length of the prompt in `measure`, with the chat template."""


class CabledLaptops(WifiLaptops):
    """The cable is there before the second agent starts."""

    def _furnish(self, name: str) -> None:
        super()._furnish(name)
        if name == "n1":
            self.plug_cable("n0", "n1")


def measure(group: AgentGroup[WifiLaptops] | AgentGroup[CabledLaptops], number: int) -> tuple[float, float]:
    """Seconds to the first token, and tokens per second. Each `number` has its own prompt, to avoid cache hits."""
    prompt = f"{number}. Tell a story about these numbers: {' '.join(map(str, range(100, 160)))}"
    body = Question(prompt, TOKENS, temperature=1.0, seed=1).body(MODEL) | {"logit_bias": {"0": -100, "2": -100}}
    answer, began = ObservedAnswer("story", (), 120.0, 0.0), time.monotonic()
    ask(group.agents["n0"].url, body, answer)
    if not answer.succeeded:
        raise AgentGroupError(answer.said)
    return answer.times[0] - began, (TOKENS - 1) / (answer.times[-1] - answer.times[0])


def predicted_gain(group: AgentGroup[WifiLaptops]) -> float:
    """How many times as fast a request like that of `measure` would be with a cable."""
    query = {
        "model_id": MODEL,
        "assume": "cable",
        "replace": True,
        "prompt_tokens": PROMPT_TOKENS,
        "output_tokens": TOKENS,
    }
    reply = httpx.get(f"{group.agents['n0'].url}/instance/previews", params=query, timeout=120, trust_env=False)
    return reply.raise_for_status().json()["assumed"]["gain"]


def request_seconds(runs: Sequence[tuple[float, float]]) -> float:
    return median(first + (TOKENS - 1) / rate for first, rate in runs)


def main() -> None:
    """Print a row for each mesh, and the ratio of their rates within a round."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--wait", type=float, default=60.0)
    given, store = parser.parse_args(), small_model_store()
    with agent_group(partial(WifiLaptops, radio=RADIO), store, 2, MEMORY_BYTES) as later:
        measure(later, 0)  # loads the model
        later.wait_for_probes()
        wifi = [measure(later, 1 + each) for each in range(min(5, given.rounds))]
        predicted = predicted_gain(later)
        later.machines.plug_cable("n0", "n1")
        due = time.monotonic() + given.wait
        with agent_group(partial(CabledLaptops, radio=RADIO), store, 2, MEMORY_BYTES) as first:
            measure(first, 0)
            first.wait_for_probes()
            time.sleep(max(0.0, due - time.monotonic()))
            waited = given.wait + time.monotonic() - due
            pairs = [(measure(later, 10 + each), measure(first, 10 + each)) for each in range(given.rounds)]
    plugged, cabled = zip(*pairs, strict=True)
    header("mesh", "first token, s", "decode, tokens/s")
    for title, runs in (("on Wi-Fi", wifi), (f"{waited:.0f} s after the cable", plugged), ("started with it", cabled)):
        row(title, spread((seconds for seconds, _ in runs), 2), spread(rate for _, rate in runs))
    prefill, decode = (other[0] / one[0] for one, other in pairs), (one[1] / other[1] for one, other in pairs)
    row("ratio of the rates", spread(prefill, 2), spread(decode, 2))
    gain = request_seconds(wifi) / request_seconds(plugged)
    header("gain of the cable", "predicted", "measured", "error")
    row("a whole request", f"{predicted:.2f}", f"{gain:.2f}", f"{predicted / gain - 1:+.0%}")


if __name__ == "__main__":
    main()
