"""If a node or runner is lost during an answer, the answer continues unchanged and all nodes notice within seconds."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests import slow_except
from tests.e2e.command import meshinfer
from tests.e2e.mesh import (
    FRANCE,
    STORY_TIE_AT,
    LocalMesh,
    RunningAnswer,
    ask,
    assert_same_text,
    get,
    instances,
    local_mesh,
    long_answer,
    memory_for_two,
    wait_repaired,
    wait_until,
)
from tests.tools.real_agents.machine_faults import kill_for_memory, kills_for_memory_work

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

NAMES = ("alpha", "beta", "gamma")
STORY = "Write a story about a laptop."
TOKENS = 48


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> Iterator[LocalMesh]:
    with local_mesh(tmp_path_factory.mktemp("local_mesh"), model_store, NAMES, *memory_for_two(model_store)) as here:
        yield here


@pytest.fixture(scope="module")
def story(mesh: LocalMesh) -> str:
    """The answer without a loss."""
    return ask(mesh.url("alpha"), STORY, TOKENS)


def assert_story(answer: str, story: str) -> None:
    assert_same_text(answer, story, tie_at=STORY_TIE_AT)
    assert len(answer) > len(story) / 2


def lose(mesh: LocalMesh, how: Callable[[psutil.Process], None]) -> tuple[str, str, RunningAnswer]:
    """Signal a node with a seat during an answer. Returns the names of origin and lost node, and the running answer."""
    ask(mesh.url("alpha"), FRANCE, 1)
    holders = [mesh.names_by_id()[seat["node_id"]] for seat in instances(mesh.url("alpha"))[0]["seats"]]
    origin = next((name for name in NAMES if name not in holders), holders[0])
    victim = next(name for name in holders if name != origin)
    running_answer = RunningAnswer(mesh.url(origin), STORY, TOKENS)
    assert running_answer.started.wait(120), "no first tokens"
    signal_node(mesh, victim, how)
    rest = [name for name in NAMES if name != victim]
    wait_until(lambda: all(victim not in mesh.sees(name) for name in rest), 90, "the survivors know")
    return origin, victim, running_answer


def signal_node(mesh: LocalMesh, name: str, how: Callable[[psutil.Process], None]) -> None:
    """Do this to the agent and its runners, like a closed lid or a power cut."""
    for process in [*mesh.agents[name].runners(), psutil.Process(mesh.agents[name].process.pid)]:
        with suppress(psutil.NoSuchProcess):  # on Windows, a launcher ends with its interpreter
            how(process)


def lives(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_answer_survives_a_suspended_node_and_the_node_returns(mesh: LocalMesh, story: str) -> None:
    origin, victim, running_answer = lose(mesh, psutil.Process.suspend)
    assert_story(running_answer.answer(), story)
    placed = instances(mesh.url(origin))[0]
    assert all(seat["node_id"] != mesh.node_id(victim) for seat in placed["seats"])
    signal_node(mesh, victim, psutil.Process.resume)
    mesh.wait_settled()
    # It notices that its seats are stale, frees them, and can serve again.
    wait_until(lambda: not mesh.runners(victim), 90, "the woken node freed its seat")
    assert_story(ask(mesh.url(victim), STORY, TOKENS), story)
    mesh.delete_all(origin)


def test_answer_survives_a_killed_node_and_the_node_returns(mesh: LocalMesh, story: str) -> None:
    origin, victim, running_answer = lose(mesh, psutil.Process.kill)
    answer = running_answer.answer()
    assert_story(answer, story)
    placed = instances(mesh.url(origin))[0]
    assert all(seat["node_id"] != mesh.node_id(victim) for seat in placed["seats"])
    before = mesh.node_id(victim)
    mesh.agents[victim].process.wait(10)
    assert mesh.start(victim).started["node_id"] == before
    mesh.wait_settled()
    mesh.delete_all(origin)


def test_arguments_of_a_call_stream_across_a_killed_runner(mesh: LocalMesh) -> None:
    text = " ".join(map(str, range(20)))
    properties = {"text": {"type": "string", "enum": [text]}}
    schema = {"type": "object", "properties": properties, "required": ["text"], "additionalProperties": False}
    tools = [{"type": "function", "function": {"name": "write", "parameters": schema}}]
    ask(mesh.url("alpha"), FRANCE, 1)
    before = instances(mesh.url("alpha"))[0]
    sampler = mesh.runners(mesh.names_by_id()[before["seats"][-1]["node_id"]])[0]
    running_answer = RunningAnswer(
        mesh.url("alpha"), "Count.", 150, tools=tools, tool_choice="required", parallel_tool_calls=False
    )
    assert running_answer.started.wait(120)
    killed_by_hand(sampler["pid"])
    assert text not in running_answer.text
    assert json.loads(running_answer.answer()) == {"text": text}
    assert instances(mesh.url("alpha"))[0]["epoch"] > before["epoch"]


def killed_by_hand(pid: int) -> None:
    psutil.Process(pid).kill()


def killed_for_memory(pid: int) -> None:
    """Let the kernel kill the process, as if other programs needed all memory."""
    if not kills_for_memory_work():
        pytest.skip("no control group for memory can be made here")
    assert kill_for_memory(pid) >= 1


@pytest.mark.parametrize("kill", slow_except([killed_by_hand, killed_for_memory], [killed_for_memory]))
def test_killed_runner_is_restarted_without_moving_other_seats(
    mesh: LocalMesh, story: str, kill: Callable[[int], None]
) -> None:
    ask(mesh.url("alpha"), FRANCE, 1)
    running_answer = long_answer(mesh.url("gamma"), STORY)
    before = instances(mesh.url("gamma"))[0]
    victim = mesh.names_by_id()[before["seats"][-1]["node_id"]]
    kill(mesh.runners(victim)[0]["pid"])
    assert_story(running_answer.beginning(len(story)), story)
    assert all(mesh.sees(name) == set(NAMES) for name in NAMES)
    after = wait_repaired(mesh.url("alpha"), before)
    assert after["instance_id"] == before["instance_id"]
    # The seat that did not crash was not moved.
    assert after["seats"][0]["node_id"] == before["seats"][0]["node_id"]


def test_leaving_node_finishes_its_answers_and_hands_over_its_seats(mesh: LocalMesh, story: str) -> None:
    ask(mesh.url("alpha"), FRANCE, 1)
    before = instances(mesh.url("alpha"))[0]
    leaving = mesh.names_by_id()[before["seats"][-1]["node_id"]]
    rest = [name for name in NAMES if name != leaving]
    own = RunningAnswer(mesh.url(leaving), STORY, TOKENS)
    assert own.started.wait(120)
    running_answer = RunningAnswer(mesh.url(rest[0]), STORY, TOKENS)
    agent, runners = mesh.agents[leaving], mesh.agents[leaving].runners()
    # The epochs that other nodes see while it is leaving.
    epochs: list[int] = []
    with ThreadPoolExecutor(1) as pool:
        leave = pool.submit(meshinfer, "leave", home=agent.home)
        while agent.is_alive and not leave.done():
            epochs += [instance["epoch"] for instance in instances(mesh.url(rest[0]))]
    left = leave.result()
    assert left.returncode == 0, left.stderr
    assert agent.process.wait(60) == 0
    assert_story(own.answer(), story)
    assert_story(running_answer.answer(), story)
    assert max(epochs) > before["epoch"], "others had its seats before it went"
    wait_until(lambda: not any(lives(runner) for runner in runners), 10, "its runners are gone")
    wait_until(lambda: all(mesh.sees(name) == set(rest) for name in rest), 10, "the others know")
    for name in rest:
        news = [line for line in mesh.agents[name].log().splitlines() if f" {leaving} " in line]
        assert any("has left" in line for line in news), news
        assert not any(f"{leaving} is lost" in line for line in news[-3:]), news
    assert get(mesh.url(rest[0]), "/readyz")
