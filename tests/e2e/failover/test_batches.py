"""Real agents complete batches on split models, through a kill, a restart, a closed lid and a chat with another model."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

from meshinfer.base.units import MIB
from meshinfer.cli.agents.instances import is_answering
from meshinfer.models.pull import pull
from meshinfer.models.random_model import LlamaShape, write_random_model
from meshinfer.models.store import ModelStore
from tests.e2e.mesh import client
from tests.tools.real_agents.agent_group import HTTP, MODEL, agent_group, instances, wait_for
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

NAMES = [f"number {each}" for each in range(40)]


@pytest.mark.timeout(600)
def test_a_batch_outlives_its_laptop_and_a_chat_overtakes_it(model_store: Path) -> None:
    lines = [{"custom_id": name, "body": {"model": MODEL, "prompt": name, "max_tokens": 3}} for name in NAMES]
    with agent_group(OneMachine, model_store, 3) as group:
        group.place(group.node_ids()[1:])
        reader, _, taker = (client(agent.url) for agent in group.agents.values())
        chat = partial(reader.responses.create, model=MODEL, input="Hello", max_output_tokens=1, store=False)
        chat()  # a node's first request loads the tokenizer, and the batch would advance meanwhile
        file = taker.files.create(file=("numbers.jsonl", "\n".join(map(json.dumps, lines)).encode()), purpose="batch")
        batch = taker.batches.create(input_file_id=file.id, endpoint="/v1/completions", completion_window="24h")

        def completed() -> int:
            return taker.batches.retrieve(batch.id).request_counts.completed

        wait_for("the batch has results", 120, lambda: completed() > 0)
        before = completed()
        assert chat().usage
        assert completed() < before + 20, "the request has waited for the batch's queue"
        group.kill("n2")

        wait_for("the batch is complete", 300, lambda: reader.batches.retrieve(batch.id).status == "completed")
        output = reader.files.content(reader.batches.retrieve(batch.id).output_file_id).text
        results = [json.loads(line) for line in output.splitlines()]
        assert sorted(each["custom_id"] for each in results) == sorted(NAMES)
        assert {each["response"]["status_code"] for each in results} == {200}

        for name in group.live():
            group.kill(name)
        restarted = client(group.start("n0").url)
        assert restarted.files.content(restarted.batches.retrieve(batch.id).output_file_id).text == output


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.posix("a closed lid is a stopped process")
def test_a_batch_for_two_models_gives_way_to_a_chat_and_outwaits_a_closed_lid(tmp_path: Path) -> None:
    """Each model needs both laptops, and they hold only one at a time."""
    for number, name in enumerate(("one", "other")):
        source = write_random_model(tmp_path / name, LlamaShape(8, 1024, 4096, 8, 2, 256 + 64 * number))
        pull(str(source), ModelStore(tmp_path / "store"), lambda _: None, name)
    bodies = [
        {"model": "one", "prompt": "w1", "max_tokens": 200},
        {"model": "other", "prompt": "w1", "max_tokens": 4},
    ] * 3
    lines = "\n".join(json.dumps({"custom_id": str(number), "body": body}) for number, body in enumerate(bodies))
    with agent_group(OneMachine, tmp_path / "store", 2, 140 * MIB) as group:
        first = client(group.agents["n0"].url)
        HTTP.post(f"{group.agents['n1'].url}/tokenize", json={"model": "other", "prompt": "w1"}).raise_for_status()
        file = first.files.create(file=("rows.jsonl", lines.encode()), purpose="batch")
        batch_id = first.batches.create(input_file_id=file.id, endpoint="/v1/completions", completion_window="24h").id

        def busy() -> list[tuple[str, int]]:
            found = instances(group.agents["n0"])
            return [(each["model_id"], len(each["placement"]["seats"])) for each in found if is_answering(each)]

        wait_for("the batch runs", 120, lambda: busy() == [("one", 2)])
        chat = HTTP.post(f"{group.agents['n1'].url}/v1/completions", json=bodies[1] | {"priority": -100}, timeout=120)
        assert chat.json()["usage"]["completion_tokens"] == 4
        assert first.batches.retrieve(batch_id).request_counts.completed == 0, "the chat has waited for a row"

        group.stop("n1")
        wait_for(
            "the batch names the laptop", 120, lambda: "n1" in (first.batches.retrieve(batch_id).waiting_for or "")
        )
        group.wake("n1")
        wait_for("the batch is complete", 300, lambda: first.batches.retrieve(batch_id).status == "completed")
        output = first.files.content(first.batches.retrieve(batch_id).output_file_id).text
        results = {int(each["custom_id"]): each["response"]["body"] for each in map(json.loads, output.splitlines())}
        lengths = {number: result["usage"]["completion_tokens"] for number, result in results.items()}
        assert lengths == {number: body["max_tokens"] for number, body in enumerate(bodies)}
