"""SmolLM2's GGUF file on real agents with llama.cpp: greedy text when split, across a kill, and mixed with MLX."""

# Needs llama.cpp.
from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshinfer.base.units import GIB
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.store import ModelStore
from tests.e2e.mesh import FRANCE, RunningAnswer, ask
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, agent_group, instances
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

TOKENS = 48
PARIS = "The capital of France is Paris."
STORY = "Write a story about a laptop."
NEAR_TIE = 1.0
"""Our kernels and a failover's prefill round differently from llama.cpp, which moves this model's logits by about 0.3."""
SHORTFALL = """
import sys, llama_cpp
file, question, answer = sys.argv[1:]
model = llama_cpp.Llama(file, n_threads=1, n_threads_batch=1, logits_all=True, verbose=False)
model.create_chat_completion([{"role": "user", "content": question}], max_tokens=1)
start, tokens = model.n_tokens, model.tokenize(answer.encode(), add_bos=False)
model.eval(tokens)
print(max(row.max() - row[token] for row, token in zip(model.scores[start - 1 :], tokens)))
"""


def shortfall(model_store: Path, question: str, answer: str) -> float:
    """The largest gap between the top logit and that of the answer's token, according to plain llama-cpp-python."""
    (file,) = stored_gguf(ModelStore(model_store).path(MODEL))
    return float(subprocess.check_output([sys.executable, "-c", SHORTFALL, file, question, answer]))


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
def test_a_stage_of_each_engine_answers_together(group: AgentGroup[OneMachine], order: tuple[str, str]):
    group.engines = order
    group.place(group.node_ids()[:2])
    assert ask(group.agents["n2"].url, FRANCE, TOKENS) == PARIS
    assert engines(group) == list(order)


@pytest.mark.slow
def test_three_stages_give_the_text_of_llama_cpp_also_if_one_is_killed(
    group: AgentGroup[OneMachine], model_store: Path
):
    group.engines = ("llama",)
    group.place(group.node_ids())
    url = group.agents["n0"].url
    assert ask(url, FRANCE, TOKENS) == PARIS
    assert engines(group) == ["llama"] * 3
    running = RunningAnswer(url, STORY, TOKENS)
    assert running.started.wait(120), "no first tokens"
    group.kill("n1")
    story = running.answer()
    assert len(story.split()) > TOKENS / 2
    assert shortfall(model_store, STORY, story) < NEAR_TIE
    assert set(engines(group)) == {"llama"}
    (instance,) = instances(group.agents["n0"])
    assert group.agents["n1"].node_id not in {seat["node_id"] for seat in instance["seats"]}, "no failover"
