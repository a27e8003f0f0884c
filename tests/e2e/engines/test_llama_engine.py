"""SmolLM2's GGUF file on real agents with llama.cpp: the greedy text of llama.cpp alone, split, across a kill, and mixed with MLX."""

# Needs llama.cpp.
from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshinfer.base.units import GIB
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.store import ModelStore
from meshinfer_testing.real_agents.agent_group import MODEL, AgentGroup, agent_group, instances
from meshinfer_testing.real_agents.machines import OneMachine
from tests.e2e.mesh import FRANCE, RunningAnswer, ask

pytestmark = pytest.mark.ci

TOKENS = 48
STORY = "Write a story about a laptop."
ALONE = """
from meshinfer.system.native.llama_binding import import_binding
import_binding()  # the agents' CPU library, because another rounds differently
import json, sys, llama_cpp
model = llama_cpp.Llama(sys.argv[1], n_threads=1, n_threads_batch=1, flash_attn=True, verbose=False)
chats = ([{"role": "user", "content": question}] for question in sys.argv[3:])
replies = (model.reset() or model.create_chat_completion(chat, temperature=0, max_tokens=int(sys.argv[2])) for chat in chats)
print(json.dumps([reply["choices"][0]["message"]["content"] for reply in replies]))
"""


@pytest.fixture(scope="module")
def alone(model_store: Path) -> dict[str, str]:
    """The answers of the binding's own generation loop, with its own template and tokenizer."""
    (file,) = stored_gguf(ModelStore(model_store).path(MODEL))
    questions = (STORY, FRANCE)
    done = subprocess.run([sys.executable, "-c", ALONE, file, str(TOKENS), *questions], capture_output=True, check=True)
    return dict(zip(questions, json.loads(done.stdout), strict=True))


@pytest.fixture(scope="module")
def group(model_store: Path) -> Iterator[AgentGroup[OneMachine]]:
    with agent_group(OneMachine, model_store, 3, GIB) as started:
        yield started


def engines(group: AgentGroup[OneMachine]) -> list[str]:
    (instance,) = instances(group.agents["n0"])
    placement = instance["placement"]
    return [seat.get("engine") or placement.get("engine", "mlx") for seat in placement["seats"]]


@pytest.mark.parametrize(
    "order", [("mlx", "llama"), pytest.param(("llama", "mlx"), marks=pytest.mark.slow)], ids="-".join
)
def test_a_stage_of_each_engine_answers_together(
    group: AgentGroup[OneMachine], alone: dict[str, str], order: tuple[str, str]
):
    group.engines = order
    group.place(group.node_ids()[:2])
    assert ask(group.agents["n2"].url, FRANCE, TOKENS) == alone[FRANCE]
    assert engines(group) == list(order)


@pytest.mark.slow
def test_three_stages_give_the_text_of_llama_cpp_also_if_one_is_killed(
    group: AgentGroup[OneMachine], alone: dict[str, str]
):
    group.engines = ("llama",)
    group.place(group.node_ids())
    url = group.agents["n0"].url
    assert ask(url, FRANCE, TOKENS) == alone[FRANCE]
    assert engines(group) == ["llama"] * 3
    running = RunningAnswer(url, STORY, TOKENS)
    assert running.started.wait(120), "no first tokens"
    group.kill("n1")
    assert running.answer() == alone[STORY]
    assert set(engines(group)) == {"llama"}
    (instance,) = instances(group.agents["n0"])
    assert group.agents["n1"].node_id not in {seat["node_id"] for seat in instance["seats"]}, "no failover"
