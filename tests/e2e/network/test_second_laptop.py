"""Two real agents on an emulated Wi-Fi, one behind a firewall, and a model that fits either. No flags ask for help."""

# Needs llama.cpp.
from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.units import GIB
from meshinfer.machine.speed_book import KeptSpeeds, SpeedBook
from meshinfer.topology.speed import NodeSpeed
from meshinfer.wire.speed_probe import MeasuredKind
from scripts.bench.second_laptop import WORDS
from tests import slow_except
from tests.e2e.command import meshinfer
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group, get, wait_for
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(900),
]

Room = AgentGroup[WifiLaptops]
COPIED = " frozen bananas on the moon"
FLOPS = 40e9
_PRINT_FINGERPRINT = """
import os, pathlib, sys, trio
from meshinfer.config import Settings
from meshinfer.machine import facts, speed_process
settings = Settings(home=pathlib.Path(sys.argv[1]))
os.environ[speed_process.PREFILL_VARIABLE] = settings.prefill_activations
machine = trio.run(facts.measure_with, settings)
print(speed_process.machine_fingerprint(machine.main_device.name, machine.kernels))
"""


@pytest.fixture(scope="module", params=slow_except(["mlx", "llama"], ["mlx"]))
def room(request: pytest.FixtureRequest, model_store: Path) -> Iterator[Room]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHINFER_ENGINE", request.param)
        with agent_group(partial(WifiLaptops, radio=Radio(300e6)), model_store, 0, 2 * GIB) as group:
            for name in ("n0", "n1"):
                _write_speeds(group.machines, name)
            group.start("n0")
            _text(group, "Hello")
            group.start("n1")
            group.wait_settled()
            group.machines.block_inbound("n1")

            def has_standby() -> bool:
                failovers = get(group.agents["n0"], "/topology/losses")["failovers"]
                return [each["seats"][0]["standby"] for each in failovers] == ["ready"]

            wait_for("n1 has a standby", 180, has_standby)
            yield group


def _write_speeds(machines: WifiLaptops, name: str) -> None:
    """Equal speeds for MLX. On a busy machine, often only one node gets to measure, and the plan would depend on which."""
    home = machines.move_in(name)
    command = *machines.prefix(name), sys.executable, "-c", _PRINT_FINGERPRINT, home
    fingerprint = subprocess.check_output(command, text=True).strip()
    kinds = tuple(MeasuredKind(kind, NodeSpeed(4e9, FLOPS, 2e-3), 0.0, 100) for kind in ("q4_1", "q8_0"))
    (home / "speed.json").write_bytes(SpeedBook(fingerprint, {fingerprint: KeptSpeeds(fingerprint, kinds)}).to_bytes())


def _document(seed: int, words: int) -> str:
    """The response copies from its first line. Free text has near ties: on llama.cpp, chunk sizes shift logits by 0.2."""
    motto, filler = "Motto: Seven purple walruses juggle", " ".join(random.Random(seed).choices(WORDS, k=words))
    return f"{seed}\n{motto}{COPIED}.\n{filler}\n{motto}"


def _text(room: Room, prompt: str) -> str:
    body = {"model": MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 5}
    response = HTTP.post(f"{room.agents['n0'].url}/v1/completions", json=body, timeout=300)
    assert response.is_success, response.text
    return response.json()["choices"][0]["text"]


def _latest(room: Room) -> dict[str, Any]:
    """The latest request, as the page gets it."""
    with HTTP.stream("GET", f"{room.agents['n0'].url}/events") as events:
        state = json.loads(next(events.iter_lines()).removeprefix("data: "))
    return max(state["changed"]["requests"].values(), key=lambda each: each["started"])


@pytest.mark.slow
def test_bench_compares_the_mesh_with_one_node(room: Room) -> None:
    done = meshinfer(
        "bench", MODEL, "--mesh", "-p", "100", "-n", "4", "-c", "3", "-r", "2", "--json", "--api", room.agents["n0"].url
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["a"]["placement_id"] == result["b"]["placement_id"]
    assert result["compared"]


def test_both_laptops_work_and_the_text_is_right(room: Room) -> None:
    try:
        _share_work_and_lose_a_laptop(room)
    except Exception as error:  # the agents' logs are deleted afterwards
        story = [line for _, line in room.story(0) if " DEBUG " not in line]
        error.add_note("\n".join([f"ended: {room.ended_by_themselves()}", *story[-25:]]))
        raise


def _share_work_and_lose_a_laptop(room: Room) -> None:
    first, second = room.agents.values()
    documents = [_document(seed, 1400) for seed in (1, 2)]
    assert get(first, "/topology")["nodes"][second.node_id]["speeds"]["q4_1"]["gflops"] == FLOPS / 1e9
    plan = partial(meshinfer, "plan", MODEL, "--api", first.url)
    wait_for("a plan shares the prefill", 120, lambda: "Shared prefill with n1" in plan().stdout)

    shared = [_text(room, documents[0])]
    assert (_latest(room)["helper_ids"], _latest(room)["node_ids"]) == ([second.node_id], [first.node_id])

    def sub_agent(_: int) -> str:
        body = {"model": MODEL, "prompt_tokens": 300, "output_tokens": 4, "mesh": True}
        return HTTP.post(f"{first.url}/bench/completions", json=body, timeout=300).json()["node_ids"][0]

    with ThreadPoolExecutor(3) as threads:
        wait_for("both serve a burst", 120, lambda: {*threads.map(sub_agent, range(3))} == {*room.node_ids()})
    wait_for(
        "both are idle",
        30,
        lambda: not any(each["seats"][0]["sessions"] for each in get(first, "/instance")["instances"]),
    )

    def is_in_mid_prompt() -> bool:
        """Not from the stream's signs: a fast machine ends the prefill before the first of them."""
        latest = _latest(room)
        return latest["phase"] == "prefill" and latest["phase_done"] > 0.05

    with ThreadPoolExecutor(1) as threads:
        answer = threads.submit(_text, room, documents[1])
        wait_for("the prefill has begun", 120, is_in_mid_prompt)
        room.kill("n1")
        shared.append(answer.result())
    assert "its shared prefill goes on without n1" in first.log(), (room.killed, _latest(room))
    assert shared == [COPIED] * 2
