"""Three agents that each have too little memory for the model serve it together."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import openai
import pytest

from tests.e2e.mesh import (
    FRANCE,
    IS_EXACT,
    MODEL,
    LocalMesh,
    ask,
    client,
    get,
    instances,
    local_mesh,
    memory_for_two,
    wait_until,
)

pytestmark = pytest.mark.ci

NAMES = ("alpha", "beta", "gamma")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> Iterator[LocalMesh]:
    with local_mesh(tmp_path_factory.mktemp("local_mesh"), model_store, NAMES, *memory_for_two(model_store)) as here:
        yield here


@pytest.fixture(scope="module")
def whole_answers(tmp_path_factory: pytest.TempPathFactory, model_store: Path) -> dict[str, str]:
    """The answers of a single node with the whole model."""
    with local_mesh(
        tmp_path_factory.mktemp("alone"), model_store, ("solo",), "--memory", "2GiB", "--no-discovery"
    ) as here:
        return {question: ask(here.url("solo"), question) for question in QUESTIONS}


QUESTIONS = (FRANCE, "Name three colors.", "What is 2 + 2?") if IS_EXACT else (FRANCE,) * 3
"""Where near ties fall either way, only the question without one."""


def test_single_nodes_are_refused_with_the_missing_memory(mesh: LocalMesh) -> None:
    previews = get(mesh.url("alpha"), "/instance/previews", model_id=MODEL, context=512, concurrency=1)["previews"]
    assert all(len(p["placement"]["seats"]) > 1 for p in previews if not p["error"])
    alone = [p for p in previews if p["error"] and len(p["nodes"]) == 1]
    assert len(alone) == 3
    for refused in alone:
        assert "short" in refused["error"]
        assert refused["memory"][0]["shortfall_bytes"] > 0


@pytest.mark.parametrize("layers", [None, dict.fromkeys(NAMES, 10)], ids=["planned over two", "ten layers each"])
def test_split_model_gives_the_same_answers_on_every_node(
    mesh: LocalMesh, whole_answers: dict[str, str], layers: dict[str, int] | None
) -> None:
    stages = len(layers) if layers else 2
    placed = mesh.place("beta", stages, layers=layers)
    try:
        assert [seat["state"] for seat in placed["seats"]] == ["ready"] * stages
        for name, question in zip(NAMES, QUESTIONS, strict=True):
            assert ask(mesh.url(name), question) == whole_answers[question]
        assert "Paris" in whole_answers[FRANCE]
        if layers:
            _check_memory_of_the_middle_runner(mesh, placed)
    finally:
        mesh.delete_all("gamma")
    # After the deletion no runner is left, and every node sees that all memory is free.
    wait_until(lambda: all(not mesh.runners(name) for name in NAMES), 10, "runners are gone")
    for name in NAMES:
        nodes = get(mesh.url(name), "/topology")["nodes"].values()
        assert all(node["memory_free_bytes"] == node["memory_bytes"] for node in nodes)


def _check_memory_of_the_middle_runner(mesh: LocalMesh, placed: dict[str, Any]) -> None:
    """Compares with the model's size, and with the other runners, which also hold the embedding (29 MiB)."""
    seats = sorted(placed["seats"], key=lambda seat: seat["start"])
    assert [seat["end"] - seat["start"] for seat in seats] == [10, 10, 10]
    # A third of the 111 MiB model, and a cache for 512 tokens.
    assert seats[1]["resident_bytes"] < 111 * 1024**2 / 3 * 1.1 + 12 * 1024**2
    names = mesh.names_by_id()
    head, middle, last = (mesh.runners(names[seat["node_id"]])[0]["resident_bytes"] for seat in seats)
    assert middle < head
    assert middle < last


def test_concurrent_requests_on_all_nodes_create_one_instance(mesh: LocalMesh, whole_answers: dict[str, str]) -> None:
    with ThreadPoolExecutor(6) as pool:
        asked = [(name, question) for name in NAMES for question in QUESTIONS[:2]]
        answers = list(pool.map(lambda pair: ask(mesh.url(pair[0]), pair[1]), asked))
    assert answers == [whole_answers[question] for _, question in asked]
    assert {tuple(i["instance_id"] for i in instances(mesh.url(name))) for name in NAMES} == {
        (instances(mesh.url("alpha"))[0]["instance_id"],)
    }
    assert sum(len(mesh.runners(name)) for name in NAMES) == len(instances(mesh.url("alpha"))[0]["seats"])


def test_stream_from_a_node_without_the_first_stage(mesh: LocalMesh, whole_answers: dict[str, str]) -> None:
    ask(mesh.url("alpha"), FRANCE)
    head = instances(mesh.url("alpha"))[0]["seats"][0]["node_id"]
    origin = next(name for name in NAMES if mesh.node_id(name) != head)
    stream = client(mesh.url(origin)).chat.completions.create(
        model=MODEL,
        messages=[{"role": "user", "content": FRANCE}],
        temperature=0,
        max_tokens=24,
        stream=True,
        stream_options={"include_usage": True},
    )
    chunks = list(stream)
    assert "".join(c.choices[0].delta.content or "" for c in chunks if c.choices) == whole_answers[FRANCE]
    assert [c.choices[0].finish_reason for c in chunks if c.choices][-1] == "stop"
    assert chunks[-1].usage is not None
    assert chunks[-1].usage.completion_tokens == 8


@pytest.mark.skipif(not IS_EXACT, reason="the self-test judges near ties")
def test_seed_gives_the_same_text_alone_and_in_a_batch(mesh: LocalMesh) -> None:
    def say(seed: int) -> str:
        answer = client(mesh.url("beta")).chat.completions.create(
            model=MODEL, messages=[{"role": "user", "content": "Tell me a story."}], seed=seed, max_tokens=16
        )
        return answer.choices[0].message.content or ""

    alone = [say(seed) for seed in (1, 2, 3)]
    with ThreadPoolExecutor(3) as pool:
        together = list(pool.map(say, (1, 2, 3)))
    assert together == alone
    assert len(set(alone)) == 3


def test_invalid_requests_are_refused_without_side_effects(mesh: LocalMesh) -> None:
    ask(mesh.url("alpha"), FRANCE, tokens=1)
    before = [instances(mesh.url(name)) for name in NAMES]
    with pytest.raises(openai.NotFoundError, match="meshinfer models pull"):
        client(mesh.url("alpha")).chat.completions.create(model="no/such", messages=[{"role": "user", "content": "x"}])
    with pytest.raises(openai.BadRequestError, match="maximum context length"):
        ask(mesh.url("alpha"), "word " * 9000)
    nowhere = {"model_id": MODEL, "context": 8192, "concurrency": 64}
    refused = httpx.post(f"{mesh.url('alpha')}/instance", json=nowhere, timeout=30)
    assert refused.status_code in {409, 503}, refused.text
    assert "MiB" in refused.text or "GiB" in refused.text
    placement = before[0][0]["placement"]
    gap = {**placement, "seats": placement["seats"][1:]}
    gap.pop("placement_id")
    assert httpx.post(f"{mesh.url('alpha')}/instance", json=gap, timeout=30).status_code == 422
    assert [[i["instance_id"] for i in instances(mesh.url(name))] for name in NAMES] == [
        [i["instance_id"] for i in found] for found in before
    ]
