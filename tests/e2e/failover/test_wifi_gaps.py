"""Two real agents on an emulated Wi-Fi serve a model that needs both, and one is away for a while."""

# Needs llama.cpp.
from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from meshinfer.failover.absences import STALL_SECONDS
from tests import slow_except
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group, get, instances, wait_for
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(600),
]

Room = AgentGroup[WifiLaptops]
MEMORY_BYTES = {"mlx": 180 * MIB, "llama": 230 * MIB}
PROMPT = f"Tell a story about these numbers: {' '.join(map(str, range(100, 170)))}"
"""More than the 256 tokens that may be computed again."""
STORY = Question(PROMPT, 90, temperature=1.0, seed=1).body(MODEL) | {"logit_bias": {"0": -100, "2": -100}}
"""Token 96 is a near tie: a recomputed KV cache shifts log-probabilities by up to 0.005."""


@pytest.fixture(scope="module", params=slow_except(list(MEMORY_BYTES), ["mlx"]))
def room(request: pytest.FixtureRequest, model_store: Path) -> Iterator[Room]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MESHINFER_ENGINE", request.param)
        with agent_group(WifiLaptops, model_store, 2, MEMORY_BYTES[request.param]) as group:
            yield group


@contextmanager
def _within_a_story(room: Room) -> Generator[list[str]]:
    """Yields the stream's comments after its first tokens. The text must equal that of an undisturbed run."""
    url, comments = room.agents["n0"].url, list[str]()
    cold, undisturbed, answer = (ObservedAnswer(name, (), 120.0, 0.0) for name in ("cold", "undisturbed", "disturbed"))
    ask(url, STORY | {"max_tokens": 1}, cold)  # both further runs then hit the prefix cache
    ask(url, STORY, undisturbed)
    assert undisturbed.succeeded, undisturbed.said
    assert len({seat["node_id"] for seat in instances(room.agents["n0"])[0]["seats"]}) == 2
    with ThreadPoolExecutor(1) as thread:
        thread.submit(ask, url, STORY, answer, on_sign=comments.append)
        wait_for("the story has begun", 60, lambda: len(answer.times) > 3)
        yield comments
    assert (answer.said, "".join(map(str, answer.got))) == ("", "".join(map(str, undisturbed.got)))


def _runners(room: Room) -> dict[int, Any]:
    return {each["pid"]: each for agent in room.agents.values() for each in get(agent, "/state")["runners"]}


def _await_absence(room: Room, seconds: float) -> None:
    def has_passed() -> bool:
        awaited = get(room.agents["n0"], "/instance").get("waiting_for", ())
        return any(each["missing_seconds"] > seconds for each in awaited)

    wait_for(f"n1 is missing for {seconds} s", seconds + 30, has_passed)


@pytest.mark.parametrize("seconds", slow_except([STALL_SECONDS + 5, 60], [STALL_SECONDS + 5]))
def test_a_response_outlasts_a_gap_in_the_wifi(room: Room, seconds: float) -> None:
    url = room.agents["n0"].url
    with _within_a_story(room) as comments:
        room.machines.switch_off("n1")
        before = _runners(room)
        _await_absence(room, STALL_SECONDS)  # busy cores may have caused a false alarm before
        with ThreadPoolExecutor(6) as threads:
            refused = list(threads.map(lambda _: HTTP.post(f"{url}/v1/chat/completions", json=STORY), range(6)))
        status = subprocess.check_output([sys.executable, "-m", "meshinfer", "status", "--api", url], text=True)
        _await_absence(room, seconds)
        room.machines.switch_on("n1")
    assert comments.count("waiting for n1") > 3
    assert f"{MODEL} is waiting for n1" in status
    assert {(each.status_code, each.headers.get("retry-after")) for each in refused} == {(503, "5")}
    assert "needs n1, which has been missing since" in refused[0].text
    after = _runners(room)
    assert after.keys() == before.keys()
    assert sum(after[pid]["recomputed_tokens"] - before[pid]["recomputed_tokens"] for pid in after) <= 256


@pytest.mark.slow
def test_a_response_outlasts_sleep(room: Room) -> None:
    with _within_a_story(room):
        before = _runners(room)
        room.stop("n1")
        _await_absence(room, 25)
        room.wake("n1")
    assert _runners(room).keys() == before.keys()


@pytest.mark.slow
def test_a_response_outlasts_a_crash_behind_a_firewall(room: Room) -> None:
    with _within_a_story(room):
        before = _runners(room)
        room.kill("n1")
        room.machines.block_inbound("n1")
        _await_absence(room, 15)
        room.start("n1")
    assert len(_runners(room).keys() & before.keys()) == 1


@pytest.mark.slow
def test_run_downloads_nothing_while_the_laptop_with_the_files_is_away(model_store: Path) -> None:
    with agent_group(WifiLaptops, model_store, 1) as group:
        (group.machines.move_in("n1") / "models").mkdir()
        asked = group.start("n1")
        wait_for("n1 knows the model", 60, lambda: bool(get(asked, "/models")["models"]))
        group.machines.switch_off("n0")
        wait_for("it is away", 60, lambda: get(asked, "/models").get("away") == [MODEL])
        command = [sys.executable, "-m", "meshinfer", "run", "--api", asked.url, MODEL, "Hello"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert "needs n0, which has been missing since" in " ".join(done.stderr.split())


@pytest.mark.slow
@pytest.mark.parametrize("words", [("load", MODEL), ("run", MODEL, "Say yes.")], ids=["load", "run"])
def test_a_command_outlasts_a_gap_in_the_transfer_of_the_layers(
    model_store: Path, words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHINFER_ENGINE", "mlx")  # an earlier test's `room` may still have set another
    slow_wifi = partial(WifiLaptops, radio=Radio(bits_per_second=20e6))
    with agent_group(slow_wifi, model_store, 1, MEMORY_BYTES["mlx"]) as group, ThreadPoolExecutor(1) as thread:
        (group.machines.move_in("n1") / "models").mkdir()
        asked, fetching = group.agents["n0"], group.start("n1")
        group.wait_settled()
        command = [sys.executable, "-m", "meshinfer", *words, "--api", asked.url]
        done = thread.submit(subprocess.run, command, input="", capture_output=True, text=True, timeout=300)
        wait_for("n1 fetches", 120, lambda: any(each["progress"] > 0.1 for each in instances(fetching)))
        group.machines.switch_off("n1")
        _await_absence(group, 20)
        group.machines.switch_on("n1")
        assert done.result().returncode == 0, done.result().stderr
        assert "waiting for n1" in done.result().stderr.lower()
