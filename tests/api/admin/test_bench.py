"""Answers of exact length over a real port, and `meshinfer bench` as their client."""

import json
from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.bench import measuring
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import Place
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import NODE_IDS, Script

PATH = "/bench/completions"


async def ask(server: Server, **body: Any) -> Any:
    answer = await server.http("POST", PATH, json={"model": MODEL, **body})
    return answer.status_code, answer.json()


async def test_prompt_and_answer_have_the_lengths_asked_for(tmp_path: Path):
    async with running(tmp_path) as server:
        status, told = await ask(server, prompt_tokens=100, output_tokens=7)

        (request,) = server.backend.requests
        assert (status, told["prompt_tokens"], told["output_tokens"], told["finish_reason"]) == (200, 100, 7, "length")
        assert (len(request.prompt_ids), request.max_new_tokens, request.stop_token_ids) == (100, 7, ())
        assert len(told["token_seconds"]) == 7
        assert told["token_seconds"] == sorted(told["token_seconds"])
        assert told["node_ids"] == list(NODE_IDS)


async def test_tokens_are_guessed_only_on_request(tmp_path: Path):
    async with running(tmp_path) as server:
        await ask(server, prompt_tokens=10, output_tokens=2)
        await ask(server, prompt_tokens=10, output_tokens=2, guesses=True)
        assert [request.guesses for request in server.backend.requests] == [False, True]


async def test_prompts_differ_unless_their_seed_is_the_same(tmp_path: Path):
    async with running(tmp_path) as server:
        for seed in (None, None, 1, 1, 2):
            await ask(server, prompt_tokens=50, output_tokens=1, seed=seed)

        drawn, other, one, again, two = (request.prompt_ids for request in server.backend.requests)
        assert one == again
        assert len({drawn, other, one, two}) == 4


async def test_given_token_ids_are_the_prompt(tmp_path: Path):
    async with running(tmp_path) as server:
        status, _ = await ask(server, prompt_ids=[5, 6, 7], output_tokens=1)

        assert (status, server.backend.requests[0].prompt_ids) == (200, (5, 6, 7))


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({"output_tokens": 1}, "prompt_tokens"),
        ({"prompt_tokens": 1, "prompt_ids": [1], "output_tokens": 1}, "prompt_tokens"),
        ({"prompt_tokens": 0, "output_tokens": 1}, "prompt_tokens"),
        ({"prompt_tokens": 1, "output_tokens": -1}, "output_tokens"),
        ({"prompt_tokens": 1}, "output_tokens"),
        ({"prompt_ids": [2**30], "output_tokens": 1}, "prompt_ids"),
        ({"prompt_tokens": 1, "output_tokens": 1, "tokens": 1}, "tokens"),
        ({"prompt_tokens": 500, "output_tokens": 13}, "output_tokens"),
    ],
)
async def test_what_cannot_be_exact_is_refused_by_name(tmp_path: Path, body: dict[str, Any], named: str):
    async with running(tmp_path) as server:
        status, told = await ask(server, **body)

        assert (status, told["error"]["param"]) == (400, named)
        assert server.backend.requests == []


async def test_the_last_event_of_a_stream_has_the_times(tmp_path: Path):
    async with running(tmp_path) as server:
        answer = await server.http(
            "POST", PATH, json={"model": MODEL, "prompt_tokens": 9, "output_tokens": 3, "stream": True}
        )

        *pieces, result, done = [line.removeprefix("data: ") for line in answer.text.splitlines() if line]
        assert sum(json.loads(piece)["tokens"] for piece in pieces) == 3
        assert len(json.loads(result)["token_seconds"]) == 3
        assert done == "[DONE]"


# --- the command --------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def memory_is_told_at_once(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(measuring, "OWN_CARD_SECONDS", 0.0)
    monkeypatch.setattr(measuring, "OTHER_CARDS_SECONDS", 0.0)


async def bench(server: Server, *arguments: str) -> Any:
    command = ["bench", MODEL, *arguments, "--api", server.url]
    return await trio.to_thread.run_sync(lambda: CliRunner().invoke(app, command, env={"COLUMNS": "120"}))


@pytest.mark.ci
async def test_a_sweep_measures_every_combination(tmp_path: Path):
    async with running(tmp_path) as server:
        result = await bench(server, "-p", "10,20", "-n", "4", "-c", "1,2", "-r", "2", "--json")

        assert result.exit_code == 0, result.output
        told = json.loads(result.stdout)
        points = [(each["prompt_tokens"], each["output_tokens"], each["concurrency"]) for each in told["points"]]
        assert points == [(10, 4, 1), (20, 4, 1), (10, 4, 2), (20, 4, 2)]
        assert all(len(each["measured"]["ttft_seconds"]["values"]) == 2 for each in told["points"])
        prompts = [request.prompt_ids for request in server.backend.requests]
        assert len(prompts) == len(set(prompts)) == 3 * (1 + 1 + 2 + 2)  # a warm-up and two runs


async def test_what_was_placed_for_it_is_gone_afterwards(tmp_path: Path):
    async with running(tmp_path) as server:
        result = await bench(server, "-p", "10", "-n", "2", "-r", "1")

        assert result.exit_code == 0, result.output
        assert server.backend.instances() == ()


async def test_what_was_there_before_is_there_again(tmp_path: Path):
    async with running(tmp_path) as server:
        before = await server.backend.place(Place(before_id(server), Workload(64, 1), Constraints()))

        enough = await bench(server, "-p", "10", "-n", "2", "-r", "1", "--json")
        too_small = await bench(server, "-p", "100", "-n", "2", "-r", "1", "--json")

        assert json.loads(enough.stdout)["placement_id"] == before.placement.placement_id
        assert json.loads(too_small.stdout)["placement"]["context_tokens"] == 102
        assert [each.placement for each in server.backend.instances()] == [before.placement]


def before_id(server: Server) -> Any:
    return server.backend.models()[0].model_id


async def test_a_failed_request_is_the_commands_failure_and_the_mesh_is_restored(tmp_path: Path):
    from meshinfer.base.errors import PeerLost

    async with running(tmp_path) as server:
        server.backend.script = Script(fail=PeerLost("ben is gone"), fail_after_tokens=1)
        result = await bench(server, "-p", "10", "-n", "4")

        assert result.exit_code == 1
        assert "ben is gone" in result.stderr
        assert server.backend.instances() == ()


@pytest.mark.ci
async def test_two_placements_take_turns(tmp_path: Path):
    async with running(tmp_path) as server:
        previews = (await server.http("GET", "/instance/previews", params={"model_id": MODEL})).json()["previews"]
        one, two = (preview["placement"]["placement_id"][:8] for preview in previews[:2])

        result = await bench(server, "-p", "10", "-n", "4", "-r", "2", "--compare", one, two, "--json")

        assert result.exit_code == 0, result.output
        told = json.loads(result.stdout)
        assert [len(told[side]["nodes"]) for side in "ab"] == [1, 2]
        assert {each["metric"] for each in told["compared"]} >= {"ttft_seconds", "generated_tokens_per_second"}


async def test_plain_and_speculative_decode_alternate_on_the_same_prompt(tmp_path: Path):
    async with running(tmp_path) as server:
        result = await bench(server, "--speculation", "prose", "-n", "4", "-r", "2")

        assert result.exit_code == 0, result.output
        assert "no drafts  equal" in result.stdout
        _warm_up, *requests = server.backend.requests
        assert [each.guesses for each in requests] == [False, True, True, False]
        assert len({each.prompt_ids for each in requests}) == 1
        assert all(each.stop_token_ids and not each.shares_caches for each in requests)
        assert server.backend.instances() == ()
