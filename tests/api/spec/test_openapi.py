"""The description of the HTTP API at /openapi.json."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, get_args

import httpx
import pytest
from anthropic.types import Message, RawMessageStreamEvent
from jsonschema_rs import validator_for
from openai.types import Completion
from openai.types.chat import ChatCompletion, ChatCompletionChunk
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter
from starlette.applications import Starlette
from starlette.routing import Route

from meshinfer.api.admin.plan_schemas import (
    FailoverAnswer,
    PlacementAnswer,
    PredictionAnswer,
    PreviewAnswer,
    RemarkAnswer,
)
from meshinfer.api.admin.previews import preview_to_json
from meshinfer.api.app import make_app
from meshinfer.api.http.protocols import error_body
from meshinfer.api.spec.openapi import document
from meshinfer.base.errors import BadInput
from meshinfer.config import Settings
from meshinfer.planning.plan import Failover
from meshinfer.planning.reports.slow_nodes import NodeRemark
from tests.api.api_server import ASK, MODEL, running
from tests.planning.test_embedders import MAC, PC, SMALL, preview
from tests.tools.backend import FakeBackend

RELEASED_SCHEMAS = {
    "anthropic_request": "AnthropicMessage Format MessagesBody OutputConfig Thinking TokenCount ToolChoice",
    "bench": "BenchBody BenchResult",
    "control": (
        "DeletedInstance InstanceAnswer InstancesAnswer LatestPlacements LossesAnswer LostModels ModelEntry "
        "PlaceOptions Placement PreviewsAnswer RunnerEntry Seat SeatAnswer StateAnswer TopologyAnswer "
        "WithPlacement"
    ),
    "errors": "AnthropicDetails AnthropicError OllamaError OpenAiDetails OpenAiError",
    "fetching": "FetchBody",
    "invitation": "InvitationAnswer",
    "models": "CatalogueAnswer KnownModel ModelAnswer ModelEntry ModelsAnswer TransferAnswer",
    "ollama_models": "NamedModel PullBody",
    "ollama_response": (
        "CalledFunction ChatBody FunctionDefinition GenerateBody Message OllamaChat OllamaText Options ToolCall "
        "ToolDefinition"
    ),
    "openai_chat": (
        "ChatBody ChatChoice ChatCompletion ChatMessage Function FunctionDefinition Message OpenAiUsage Reasoning "
        "StreamOptions StructuredOutputs Thinking ToolCall ToolDefinition"
    ),
    "openai_completions": "CompletionRequest OpenAiUsage StreamOptions StructuredOutputs TextChoice TextCompletion",
    "openai_responses": "OpenAiResponse Reasoning ResponsesBody Text",
    "pulling": "CancelledPull DeletedModel PullAnswer PullBody PullsAnswer",
    "sign_in": "SignInBody",
}
"""By prefix. Generated clients name their types after them."""


def _routes(app: Any) -> list[Route]:
    """The routes inside the middleware."""
    while not isinstance(app, Starlette):
        app = app._app
    return [route for route in app.routes if isinstance(route, Route)]


@pytest.fixture
def routes(tmp_path: Path) -> list[Route]:
    return _routes(make_app(FakeBackend(tmp_path), Settings(home=tmp_path)))


async def test_the_description_has_every_route_with_a_summary(tmp_path: Path) -> None:
    app = make_app(FakeBackend(tmp_path), Settings(home=tmp_path))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
        described = (await client.get("/openapi.json")).json()
    for route in _routes(app):
        path = re.sub(r":\w+}", "}", route.path)
        for method in (route.methods or set()) - {"HEAD"}:
            assert described["paths"][path][method.lower()]["summary"], f"{method} {path} has no docstring"


def test_references_lead_to_schemas(routes: list[Route]) -> None:
    described = document(routes, needs_key=False)
    for name in re.findall(r"#/components/schemas/([^'\"]+)", str(described)):
        assert name in described["components"]["schemas"]


def test_released_schemas_keep_their_names(routes: list[Route]) -> None:
    released = {f"{prefix}.{name}" for prefix, names in RELEASED_SCHEMAS.items() for name in names.split()}
    assert released - document(routes, needs_key=False)["components"]["schemas"].keys() == set()


def test_each_route_that_reads_json_describes_its_body(routes: list[Route]) -> None:
    paths = document(routes, needs_key=False)["paths"]
    without = {path for path, methods in paths.items() if "post" in methods and "requestBody" not in methods["post"]}
    cancelling = {"/v1/cancel/{request_id}", "/v1/responses/{response_id}/cancel", "/v1/batches/{batch_id}/cancel"}
    others = {"/v1/files", "/documents", "/invitation", "/page/sign-out", "/page/failover"}
    assert without == {*cancelling, *others, "/instance/{instance_id}/check", "/instance/{instance_id}/drop/{node}"}


@pytest.mark.ci
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/api/chat", "/instance"])
def test_errors_have_the_described_form(routes: list[Route], path: str) -> None:
    described = document(routes, needs_key=False)
    answers = described["paths"][path]["post"]["responses"]
    schema = {**answers["default"]["content"]["application/json"]["schema"], "components": described["components"]}
    assert validator_for(schema).is_valid(error_body(path, BadInput("wrong")))
    assert not validator_for(schema).is_valid({})


async def test_a_query_may_name_as_many_nodes_as_described(tmp_path: Path) -> None:
    names = [f"{number:052}" for number in range(256)]
    async with running(tmp_path) as server:
        answer = await server.http(
            "GET", "/instance/previews", params={"model_id": MODEL, "nodes": names, "exclude": names}
        )
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, "nodes")


async def test_whole_numbers_may_have_a_decimal_point(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        body = {"model": MODEL, "prompt_tokens": 4.0, "output_tokens": 2.0}
        answer = await server.http("POST", "/bench/completions", json=body)
    assert answer.json()["output_tokens"] == 2


def _events(text: str) -> list[Any]:
    data = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith("data: ")]
    return [json.loads(event) for event in data if event not in ("[DONE]", '{"type":"ping"}')]


@pytest.mark.parametrize(
    ("path", "body", "answer", "event"),
    [
        ("/v1/chat/completions", ASK, ChatCompletion, ChatCompletionChunk),
        ("/v1/completions", {"model": MODEL, "prompt": "hello"}, Completion, None),
        ("/v1/responses", {"model": MODEL, "input": "hello"}, Response, ResponseStreamEvent),
        ("/v1/messages", {**ASK, "max_tokens": 5}, Message, RawMessageStreamEvent),
    ],
)
async def test_answers_have_every_field_that_clients_require(
    tmp_path: Path, path: str, body: dict[str, Any], answer: Any, event: Any
) -> None:
    """The clients themselves do not check this, but programs with strict types do."""
    async with running(tmp_path) as server:
        TypeAdapter(answer).validate_python((await server.http("POST", path, json=body)).json())
        streamed = _events((await server.http("POST", path, json={**body, "stream": True})).text)
    assert len(streamed) > 1
    if event:
        TypeAdapter(list[event]).validate_python(streamed)


@pytest.mark.ci
async def test_answers_have_the_described_form(tmp_path: Path) -> None:
    prompt, turns = {"model": MODEL, "prompt": "hello"}, {**ASK, "max_tokens": 5}
    async with running(tmp_path) as server:
        described = (await server.http("GET", "/openapi.json")).json()
        instance = (await server.http("POST", "/instance", json={"model_id": MODEL})).json()["instance_id"]
        for method, path, body in (
            *(("POST", path, turns) for path in ("/v1/chat/completions", "/v1/messages", "/v1/messages/count_tokens")),
            ("POST", "/v1/completions", prompt),
            ("POST", "/v1/responses", {"model": MODEL, "input": "hello"}),
            ("POST", "/api/chat", {**ASK, "stream": False}),
            ("POST", "/api/generate", {**prompt, "stream": False}),
            ("POST", "/api/generate", {"model": MODEL, "stream": False}),
            ("POST", "/bench/completions", {"model": MODEL, "prompt_tokens": 3, "output_tokens": 2}),
            ("POST", "/instance", {"model_id": MODEL}),
            *(
                ("GET", path, None)
                for path in ("/instance", "/instance/{instance_id}", "/state", "/topology", "/models")
            ),
            *(("GET", path, None) for path in ("/topology/losses", "/v1/models", "/pulls", "/node_id", "/readyz")),
            ("GET", f"/instance/previews?model_id={MODEL}", None),
            ("POST", "/invitation", None),
            ("DELETE", "/instance/{instance_id}", None),
        ):
            answer = await server.http(method, path.replace("{instance_id}", instance), json=body)
            about = described["paths"][path.partition("?")[0]][method.lower()]["responses"][str(answer.status_code)]
            schema = {**about["content"]["application/json"]["schema"], "components": described["components"]}
            assert len(schema) > 1, path
            validator_for(schema).validate(answer.json())


def test_real_plans_have_the_fields_that_the_cli_reads() -> None:
    best = json.loads(json.dumps(preview_to_json(SMALL.model_id, preview(SMALL, MAC, PC))))[0]
    TypeAdapter(PreviewAnswer).validate_python(best)
    for kind, value in ((PlacementAnswer, best["placement"]), (PredictionAnswer, best["prediction"])):
        TypeAdapter(get_args(kind)[0]).validate_python(value, strict=True)


@pytest.mark.parametrize(("kind", "source"), [(FailoverAnswer, Failover), (RemarkAnswer, NodeRemark)])
def test_the_cli_reads_only_fields_of_the_dataclass(kind: Any, source: type) -> None:
    assert get_args(kind)[0].__annotations__.keys() <= source.__annotations__.keys()
