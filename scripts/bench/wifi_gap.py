"""Time from the return of a laptop's Wi-Fi to the next token, for a model that needs that laptop.

    python -m scripts.bench.wifi_gap [--gaps 3 20] [--rounds 3]         (needs root, for namespaces)

Two agents on an emulated Wi-Fi share SmolLM2-135M. The one that was not asked loses its address in the middle of a response.
The gaps grow by a fraction of a second in each round, so that they end at different points between two dials.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from scripts.bench.tables import header, row, spread
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, AgentGroupError, agent_group, wait_for
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import WifiLaptops
from tests.tools.small_model import small_model_store

STORY = Question("Tell a long story.", 80, temperature=1.0, seed=1).body(MODEL) | {"logit_bias": {"0": -100, "2": -100}}


def resume_seconds(group: AgentGroup[WifiLaptops], gap_seconds: float) -> float:
    """Until the second token after the return: the first may have waited in a socket."""
    answer = ObservedAnswer("story", (), 120.0, 0.0)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(ask, group.agents["n0"].url, STORY, answer)
        wait_for("the story has begun", 120, lambda: len(answer.times) > 10)
        group.machines.switch_off("n1")
        time.sleep(gap_seconds)
        group.machines.switch_on("n1")
        returned_at = time.monotonic()
    if not answer.succeeded:
        raise AgentGroupError(answer.said)
    return [at for at in answer.times if at > returned_at][1] - returned_at


def main() -> None:
    """Print one row for each gap, without a firewall and with one."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gaps", type=float, nargs="+", default=[3.0, 20.0])
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    with agent_group(WifiLaptops, small_model_store(), 2, 170 * MIB) as group:
        header("inbound connections", "gap, s", "next token, s")
        for inbound in ("allowed", "dropped"):
            if inbound == "dropped":
                group.machines.block_inbound("n1")
            for gap in given.gaps:
                row(
                    inbound, f"{gap:g}", spread(resume_seconds(group, gap + 0.7 * each) for each in range(given.rounds))
                )


if __name__ == "__main__":
    main()
