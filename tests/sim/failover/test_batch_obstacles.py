"""A batch's row waits for what can pass, and fails at once otherwise. Real APIs of two agents, in virtual time."""

from __future__ import annotations

import json
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.batches.api.worker import BatchWorker
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.clocks import NodeClocks, later_clock, separate_clocks
from meshinfer.extras.simulator.exact_embedder import embedder_card
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.failover.absences import LONGEST_DELAY_SECONDS
from tests.tools.product.laptops import EMBEDDER, MODELS, HouseholdLaptop, SimHousehold

pytestmark = [pytest.mark.ci, pytest.mark.posix("simulated homes need POSIX permissions")]

COMPLETIONS, EMBEDDINGS = "/v1/completions", "/v1/embeddings"
LAPTOP_BYTES = 42 * MIB
TOO_LARGE = (
    model_card((LAPTOP_BYTES,) * 4, model_id=ModelId("phantom/huge"), digest="ab" * 24),
    embedder_card(weight_bytes=LAPTOP_BYTES + MIB, name="heavy"),
    embedder_card(working_bytes=LAPTOP_BYTES, name="wide"),
)


class Household(SimHousehold):
    def __init__(self) -> None:
        super().__init__(random.Random(1))
        self._memory_bytes = LAPTOP_BYTES
        self.models |= {each.model_id: each for each in TOO_LARGE}


def play(scenario: Callable[[Household], Awaitable[None]]) -> None:
    async def main() -> None:
        with NodeClocks().worn(), trio.fail_after(1000):
            async with (household := Household()).running(2):
                await trio.sleep(1)
                await scenario(household)

    with separate_clocks():
        run_repeatably(main, 1, later_clock())


async def submit(laptop: HouseholdLaptop, endpoint: str, *earlier: object, **body: object) -> str:
    """Start a batch of one row after any `earlier` ones, and return its path."""
    head = '--edge\r\nContent-Disposition: form-data; name="'
    rows = "\n".join(json.dumps({"custom_id": str(at), "body": each}) for at, each in enumerate((*earlier, body)))
    form = f'{head}purpose"\r\n\r\nbatch\r\n{head}file"; filename="a.jsonl"\r\n\r\n{rows}\r\n--edge--\r\n'
    headers = {"content-type": "multipart/form-data; boundary=edge"}
    file = await laptop.call("POST", "/v1/files", form.encode(), headers=headers)
    batch = await laptop.call("POST", "/v1/batches", {"input_file_id": file.json["id"], "endpoint": endpoint})
    return f"/v1/batches/{batch.json['id']}"


async def awaited(laptop: HouseholdLaptop, path: str) -> str:
    """The first thing that the batch waits for. Empty if it ends without waiting."""
    while (batch := (await laptop.call("GET", path)).json)["status"] != "completed" and not batch["waiting_for"]:  # noqa: ASYNC110
        await trio.sleep(0.5)
    return batch["waiting_for"] or ""


async def result(laptop: HouseholdLaptop, path: str) -> Any:
    while (batch := (await laptop.call("GET", path)).json)["status"] != "completed":  # noqa: ASYNC110
        await trio.sleep(2)
    file_id = batch["output_file_id"] or batch["error_file_id"]
    return (await laptop.call("GET", f"/v1/files/{file_id}/content")).json["response"]["body"]


def test_a_row_whose_model_can_never_fit_fails_without_waiting() -> None:
    async def scenario(household: Household) -> None:
        laptop = household.laptops[0]
        for card in TOO_LARGE:
            endpoint, field = (EMBEDDINGS, "input") if card.embedder else (COMPLETIONS, "prompt")
            path = await submit(laptop, endpoint, model=card.model_id, **{field: "cat"})
            assert await awaited(laptop, path) == ""
            assert (await result(laptop, path))["error"]["reason"] == "mesh_too_small"

    play(scenario)


def test_embeddings_wait_for_the_memory_of_other_programs() -> None:
    async def scenario(household: Household) -> None:
        laptop = household.laptops[0]
        for node in household.nodes:
            node.services.this_node.announce(memory_usable_bytes=MIB, memory_ceiling_bytes=LAPTOP_BYTES)
        path = await submit(laptop, EMBEDDINGS, model=EMBEDDER.model_id, input="cat")
        assert f"{EMBEDDER.model_id} needs memory that other programs use" in await awaited(laptop, path)
        laptop.node.services.this_node.announce(memory_usable_bytes=LAPTOP_BYTES)
        assert len((await result(laptop, path))["data"]) == 1

    play(scenario)


@pytest.mark.parametrize("option", ["nodes", "objective"])
def test_a_long_row_gets_all_laptops_that_the_load_allows(option: str) -> None:
    async def scenario(household: Household) -> None:
        (laptop, other), model_id = household.laptops, MODELS[0].model_id
        options = {"nodes": [laptop.name, other.name]} if option == "nodes" else {"objective": "throughput"}
        other.node.services.this_node.announce(memory_usable_bytes=MIB)
        await trio.sleep(1)
        loaded = await laptop.call("POST", "/instance", {"model_id": model_id, **options})
        assert len(loaded.json["seats"]) == 1
        other.node.services.this_node.announce(memory_usable_bytes=LAPTOP_BYTES)
        await trio.sleep(1)
        path = await submit(laptop, COMPLETIONS, model=model_id, prompt=[5] * 770, max_tokens=2)
        assert (await result(laptop, path))["usage"]["completion_tokens"] == 2
        await trio.sleep(90)
        assert [len(each.placement.seats) for each in laptop.node.instances()] == [2]
        assert not laptop.node.services.chosen_returns.reports()

    play(scenario)


def test_a_row_names_the_load_that_leaves_it_no_room() -> None:
    async def scenario(household: Household) -> None:
        laptop, model_id = household.laptops[0], MODELS[0].model_id
        loaded = await laptop.call("POST", "/instance", {"model_id": model_id, "nodes": [laptop.name]})
        path = await submit(laptop, COMPLETIONS, model=model_id, prompt=[5] * 770, max_tokens=2)
        assert f"options of its load on {laptop.name}. Run `meshinfer unload" in await awaited(laptop, path)
        await laptop.call("DELETE", f"/instance/{loaded.json['instance_id']}")
        assert (await result(laptop, path))["usage"]["completion_tokens"] == 2

    play(scenario)


def test_a_response_that_an_absence_cuts_short_is_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.extras.batches.api.job._CUT_FACTOR", 0.1)
    monkeypatch.setattr("meshinfer.placement.moves.pool_growth.LONGEST_DELAY_SECONDS", 0)

    async def scenario(household: Household) -> None:
        (laptop, away), model_id = household.laptops, MODELS[0].model_id
        household.crash(away)
        await trio.sleep(20)
        tokens = await laptop.node.services.placer.growth.usable_context(model_id)
        path = await submit(laptop, COMPLETIONS, model=model_id, prompt=[65] * (tokens - 3), max_tokens=6, seed=1)
        assert away.name in await awaited(laptop, path)
        assert household.last_step_at, "the row has run up to the shorter context"
        await household.boot(away)
        assert (await result(laptop, path))["usage"]["completion_tokens"] == 6

    play(scenario)


def test_a_chat_loses_no_turn_to_an_absence() -> None:
    async def scenario(household: Household) -> None:
        (laptop, away), model_id = household.laptops, MODELS[0].model_id
        turns = [{"role": role, "content": "x" * 60} for _ in range(5) for role in ("user", "assistant")]
        body = {"model": model_id, "messages": turns[:-1], "stream": False, "options": {"num_predict": 2}}
        before = (await laptop.call("POST", "/api/chat", body)).json
        household.crash(away)
        await trio.sleep(LONGEST_DELAY_SECONDS + 20)
        assert await laptop.node.services.placer.growth.usable_context(model_id) < before["prompt_eval_count"]
        for path, more in (("/api/chat", {}), ("/v1/chat/completions", {"options": None, "truncation": "auto"})):
            refused = await laptop.call("POST", path, body | more)
            assert (refused.status, f"bring {away.name} back" in str(refused.json)) == (400, True)
        await household.boot(away)
        await trio.sleep(90)
        assert (await laptop.call("POST", "/api/chat", body)).json["prompt_eval_count"] == before["prompt_eval_count"]

    play(scenario)


def test_a_new_origin_waits_for_the_model_of_a_later_row(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unknown(*_: object) -> None:
        return None

    async def not_found(*_: object) -> tuple[int, bytes]:
        return 404, json.dumps({"error": {"code": UnknownModel.code, "message": "no node has it"}}).encode()

    async def scenario(household: Household) -> None:
        origin, other = household.laptops
        with monkeypatch.context() as absence:
            absence.setattr(BatchWorker, "_send", not_found)
            path = await submit(origin, COMPLETIONS, {}, model=MODELS[2].model_id, prompt="cat", max_tokens=1)
            await trio.sleep(5)
            absence.setattr("meshinfer.extras.batches.api.worker.known_model", unknown)
            household.crash(origin)
            await trio.sleep(60)
            assert await awaited(other, path) == "no node has it"
        assert (await other.call("GET", path)).json["request_counts"] == {"total": 2, "completed": 0, "failed": 1}

    play(scenario)


def test_stop_and_rm_name_a_preempted_response() -> None:
    async def scenario(household: Household) -> None:
        (laptop, other), model_id = household.laptops, MODELS[0].model_id
        other.node.services.this_node.announce(memory_usable_bytes=MIB)
        body = {"prompt": "cat", "max_tokens": 100, "ignore_eos": True}
        async with trio.open_nursery() as nursery:
            for more in ({"model": model_id, "service_tier": "flex"}, {"model": MODELS[1].model_id}):
                nursery.start_soon(laptop.call, "POST", COMPLETIONS, body | more)
                await trio.sleep(10)
            assert laptop.name in (await other.call("DELETE", f"/loads/{model_id}")).json["warning"]
            assert (await other.call("DELETE", f"/models/{model_id}")).json["error"]["reason"] == "needed_by_request"
            nursery.cancel_scope.cancel()
        await trio.sleep(5)
        assert "warning" not in (await other.call("DELETE", f"/loads/{model_id}")).json

    play(scenario)
