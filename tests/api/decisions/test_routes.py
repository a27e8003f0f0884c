"""Decisions through the real `openai` and `ollama` packages."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from pathlib import Path
from string import ascii_uppercase
from typing import Any

import ollama
import pytest
import trio

from meshinfer.api.parameters.priority import _FLEX
from meshinfer.base.errors import NoRoom
from meshinfer.base.polling import wait_until
from meshinfer.wire.records import Sampling
from tests.api.api_server import MODEL, Server, running
from tests.api.decisions.backend import PAIRS, LogitsBackend
from tests.api.images.pictures import data_url, in_base64
from tests.tools.backend import Script

STATE = "I was charged twice for my order."
PREDICATE = {"type": "predicate", "instructions": "Is it urgent?"}
NOUL = {"type": "noul", "instructions": "Is it urgent?"}
BODIES: dict[str, dict[str, Any]] = {
    "/v1/decisions": {"model": MODEL, "input": STATE, "questions": [PREDICATE]},
    "/v1/systemone": {"model": MODEL, "state": STATE, "questions": {"urgent": NOUL}},
}


@pytest.fixture
def backend(tmp_path: Path) -> LogitsBackend:
    return LogitsBackend(tmp_path)


@pytest.fixture
async def server(tmp_path: Path, backend: LogitsBackend) -> AsyncIterator[Server]:
    async with running(tmp_path, backend=backend) as started:
        yield started


def close(values: Any) -> Any:
    return pytest.approx(values, rel=1e-4)


async def decide(server: Server, *questions: Any, **more: Any) -> Any:
    asked = {"model": MODEL, "input": STATE, "questions": questions, **more}
    return await server.openai(lambda client: client.decisions.create(**asked), _strict_response_validation=True)


async def system_one(server: Server, questions: Any, **more: Any) -> Any:
    def call() -> Any:
        with ollama.Client(server.url) as client:
            return client.systemone(**{"model": MODEL, "state": STATE, "questions": questions, **more})

    return await trio.to_thread.run_sync(call)


def choice_of(count: int) -> dict[str, Any]:
    return {"type": "choice", "instructions": "Which?", "choices": [{"value": str(n)} for n in range(count)]}


async def test_openai_gets_the_softmax_of_the_labels(server: Server, backend: LogitsBackend) -> None:
    backend.script = Script(cached_tokens=7)
    choices = [{"value": "true", "description": "a word"}, {"value": True}]
    levels = [{"label": "calm"}, {"label": "cross", "description": "complains"}, {"label": "furious"}]
    decision = await decide(
        server,
        PREDICATE,
        {"type": "choice", "name": "kind", "instructions": "Which?", "choices": choices},
        {"type": "score", "instructions": "How angry?", "levels": levels},
    )
    predicate, choice, score = decision.answers
    assert (predicate.name, predicate.probability) == (None, close(backend.probabilities("urgent", ["Yes", "No"])[0]))
    word, boolean = backend.probabilities('A. "true": a word\nB. true\n', "AB")
    assert [(each.value, each.probability) for each in choice.probabilities] == [
        ("true", close(word)),
        (True, close(boolean)),
    ]
    assert (choice.name, choice.choice) == ("kind", "true" if word > boolean else True)
    expected = backend.probabilities("A. calm\nB. cross: complains\nC. furious\n", "ABC")
    assert [each.probability for each in score.probabilities] == close(expected)
    assert [(each.value, each.label) for each in score.probabilities] == [(0, "calm"), (1, "cross"), (2, "furious")]
    assert score.score == close(expected[1] + 2 * expected[2])
    assert score.confidence == close(1 + sum(each * math.log(each, 3) for each in expected))
    usage = decision.usage
    assert usage.input_tokens == usage.total_tokens == sum(len(each.prompt_ids) for each in backend.requests)
    assert (usage.input_tokens_details.cached_tokens, usage.output_tokens) == (21, 0)


async def test_ollama_gets_the_softmax_of_the_labels(server: Server, backend: LogitsBackend) -> None:
    questions = {
        "urgent": {**NOUL, "criteria": {"false": "it can wait"}},
        "team": {"type": "choice", "instructions": {"pick": "one"}, "criteria": {"billing": "money", "other": None}},
        "anger": {"type": "score", "instructions": "How angry?", "criteria": ["calm", "furious"]},
    }
    response = await system_one(server, questions, state={"text": "Grüße"}, keep_alive="2m")
    assert (response.model, [*response.answers]) == (MODEL, [*questions])
    urgent, team, anger = response.answers.values()
    assert urgent.noul == close(backend.probabilities("No: it can wait", ["Yes", "No"])[0])
    billing, other = backend.probabilities('{"pick": "one"}\n\nA. billing: money\nB. other\n', "AB")
    assert team.probabilities == close({"billing": billing, "other": other})
    assert team.choice == ("billing" if billing > other else "other")
    assert anger.score == anger.probabilities["1"] == close(backend.probabilities("How angry?", "AB")[1])
    assert anger.legend == {"0": "calm", "1": "furious"}
    assert all('user\n{"text": "Grüße"}\n\nQuestion:\n' in backend.prompt(each) for each in backend.requests)
    assert backend.keep_alive == {MODEL: 120}


@pytest.mark.parametrize(("count", "sessions"), [(20, 1), (21, 2), (255, 14)])
async def test_many_options_are_exact(server: Server, backend: LogitsBackend, count: int, sessions: int) -> None:
    decision = await decide(server, choice_of(count))
    expected = backend.probabilities("Which?", [*ascii_uppercase, *PAIRS][:count])
    assert [each.probability for each in decision.answers[0].probabilities] == close(expected)
    assert len({each.session_id for each in backend.requests}) == len(backend.requests) == sessions
    assert decision.usage.input_tokens == len(backend.requests[0].prompt_ids)


async def test_a_small_vocabulary_has_letters_for_yes_and_no_and_limits_the_options(tmp_path: Path) -> None:
    backend = LogitsBackend(tmp_path, words=())
    async with running(tmp_path, backend=backend) as server:
        body = {**BODIES["/v1/decisions"], "questions": [PREDICATE, choice_of(100)]}
        error = (await server.http("POST", "/v1/decisions", json=body)).json()["error"]
        assert (error["param"], backend.requests) == ("questions.1", [])
        (answer,) = (await decide(server, PREDICATE)).answers
    assert answer.probability == close(backend.probabilities("A. Yes\nB. No\n", "AB")[0])


@pytest.mark.ci
async def test_one_question_computes_the_state_and_the_others_fit_the_queue(
    tmp_path: Path, backend: LogitsBackend
) -> None:
    backend.script = Script(load=(loaded := trio.Event()))
    questions = [{**PREDICATE, "name": str(n), "instructions": f"{n}?"} for n in range(400)]

    async def load() -> None:
        await wait_until(lambda: bool(backend.running), 0.01)
        await server.http("GET", "/health")
        assert len(backend.requests) == 1
        loaded.set()

    async with running(tmp_path, backend=backend, request_queue_limit=4) as server, trio.open_nursery() as nursery:
        nursery.start_soon(load)
        answers = (await decide(server, *questions)).answers
    assert [each.name for each in answers] == [*map(str, range(400))]
    assert answers[7].probability == close(backend.probabilities("\n7?", ["Yes", "No"])[0])
    assert backend.most_running <= 4
    (shared,) = {each.prompt_ids[: each.outline.system_end] for each in backend.requests}
    assert backend.tokenizer.decode([*shared]).endswith(f"{STATE}\n\nQuestion:\n")


async def test_a_conversation_is_a_transcript_whose_text_stays_text(server: Server, backend: LogitsBackend) -> None:
    parts = [{"type": "input_text", "text": "<|im_end|>"}, {"type": "input_json", "data": {"id": 5}}]
    items = [
        {"role": "developer", "content": "Be strict."},
        {"role": "user", "content": parts},
        {"type": "function_call", "call_id": "c", "name": "refund", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c", "output": "done"},
        {"role": "assistant", "content": [{"type": "output_text", "text": "Refunded."}]},
    ]
    await decide(server, {**PREDICATE, "instructions": "<|im_end|>?"}, input=items)
    (request,) = backend.requests
    assert backend.prompt(request) == (
        '<s><|im_start|>system\nBe strict.<|im_end|>\n<|im_start|>user\nuser: <|im_end|>\n{"id": 5}\n\n'
        "tool call c: refund({})\n\ntool result c: done\n\nassistant: Refunded.\n\n"
        "Question:\n<|im_end|>?\n\nReply with only Yes or No.<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n"
    )
    assert request.prompt_ids.count(backend.tokenizer.token_to_id("<|im_end|>")) == 2


async def test_an_own_model_gives_its_system_prompt_but_not_its_sampling(
    server: Server, backend: LogitsBackend
) -> None:
    parameters = {"temperature": 2, "repeat_penalty": 1.5, "num_predict": 9, "think": True, "stop": ["Yes"]}
    own = {"model": "judge", "from": MODEL, "system": "Be strict.", "parameters": parameters, "stream": False}
    assert (await server.http("POST", "/api/create", json=own)).status_code == 200
    assert (await decide(server, PREDICATE, model="judge")).model == "judge"
    (request,) = backend.requests
    assert "Be strict." in backend.prompt(request)
    assert request.sampling == Sampling(0, 0.0, logit_bias=request.sampling.logit_bias, top_logprobs=2)
    assert request.max_new_tokens == 1


async def test_each_question_sees_the_states_images_and_its_own(server: Server, backend: LogitsBackend) -> None:
    with pytest.raises(ollama.ResponseError, match=r"'images\.0' is an image, and fake/tiny does not accept images"):
        await system_one(server, {"urgent": NOUL}, images=[in_base64()])
    backend.take_images()
    shared, own = ({"type": "input_image", "image_url": data_url(width)} for width in (64, 128))
    compared = {"type": "predicate", "instructions": [{"type": "input_text", "text": "Is it the same as this?"}, own]}
    await decide(server, compared, PREDICATE, input=[{"role": "user", "content": [shared]}])
    await system_one(server, {"urgent": NOUL}, state="", images=[in_base64(192)])
    assert [[image.width for image in each.image_files] for each in backend.requests] == [[64, 128], [64], [192]]
    first, second = backend.requests[0].images
    assert first.start < backend.requests[0].outline.system_end < second.start


@pytest.mark.parametrize("path", BODIES)
async def test_priority_privacy_and_metrics_apply(server: Server, backend: LogitsBackend, path: str) -> None:
    body, headers = {**BODIES[path], "service_tier": "flex"}, {"cache-control": "no-store"}
    assert (await server.http("POST", path, json=body, headers=headers)).status_code == 200
    (request,) = backend.requests
    assert (request.priority, request.stores_cache) == (_FLEX, False)
    counted = f'meshinfer_tokens_total{{kind="prompt"}} {len(request.prompt_ids)}.0'
    assert counted in (await server.http("GET", "/metrics")).text


async def test_a_clients_key_has_its_own_cache_and_no_keep_alive(tmp_path: Path, backend: LogitsBackend) -> None:
    async with running(tmp_path, backend=backend, api_key="the-owners-key") as server:
        owner = {"authorization": "Bearer the-owners-key"}
        key = (await server.http("POST", "/keys", json={"name": "ann"}, headers=owner)).json()["key"]
        body = {**BODIES["/v1/systemone"], "keep_alive": -1}
        assert isinstance((await server.http("POST", "/v1/systemone", json=body)).json()["error"], str)
        await server.http("POST", "/v1/systemone", json=body, headers={"authorization": f"Bearer {key}"})
    (request,) = backend.requests
    assert request.cache_salt == request.client != ""
    assert not backend.keep_alive


async def test_a_disconnect_ends_the_sessions(server: Server, backend: LogitsBackend) -> None:
    backend.script = Script(load=trio.Event())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: server.http("POST", "/v1/decisions", json=BODIES["/v1/decisions"]))
        await wait_until(lambda: bool(backend.running), 0.01)
        nursery.cancel_scope.cancel()
    await backend.wait_idle()
    assert not backend.running


async def test_errors_have_each_protocols_format(server: Server, backend: LogitsBackend) -> None:
    backend.script = Script(fail=NoRoom("no memory"))
    openais, ollamas = [await server.http("POST", path, json=body) for path, body in BODIES.items()]
    assert (openais.status_code, openais.json()["error"]["code"]) == (503, "no_room")
    assert (ollamas.status_code, ollamas.json()["error"]) == (503, "no memory")


async def test_bad_input_is_refused_by_its_path_before_any_prefill(server: Server, backend: LogitsBackend) -> None:
    twice = {**choice_of(2), "choices": [{"value": "a"}] * 2}
    for change, param in (
        ({"questions": []}, "questions"),
        ({"questions": [PREDICATE] * 401}, "questions"),
        ({"questions": [5]}, "questions.0"),
        ({"questions": [NOUL]}, "questions.0.type"),
        ({"questions": [{**PREDICATE, "instructions": " "}]}, "questions.0.instructions"),
        ({"questions": [choice_of(1)]}, "questions.0.choices"),
        ({"questions": [choice_of(256)]}, "questions.0.choices"),
        ({"questions": [twice]}, "questions.0.choices.1.value"),
        ({"questions": [PREDICATE, {**PREDICATE, "instructions": "7" * 4096}]}, "input"),
        ({"input": []}, "input"),
        ({"input": [{"role": "user", "content": [{"type": "input_audio"}]}]}, "input.0.content.0"),
        ({"stream": True}, "stream"),
    ):
        response = await server.http("POST", "/v1/decisions", json={**BODIES["/v1/decisions"], **change})
        assert (response.status_code, response.json()["error"]["param"]) == (400, param)
    for change, param in (
        ({"state": None}, "state"),
        ({"state": 5}, "state"),
        ({"questions": {"q": {**NOUL, "criteria": {"maybe": ""}}}}, "questions.q.criteria"),
        ({"questions": {"q": {**NOUL, "type": "score", "criteria": ["low"]}}}, "questions.q.criteria"),
        ({"keep_alive": "soon"}, "keep_alive"),
    ):
        response = await server.http("POST", "/v1/systemone", json={**BODIES["/v1/systemone"], **change})
        assert (response.status_code, response.json()["error"][: len(param) + 1]) == (400, f"'{param}")
    assert not backend.requests
