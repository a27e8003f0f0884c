"""The real `ollama` client talks to a node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import ollama
import pytest
import trio

from meshinfer.base.errors import NoRoom, PeerLost
from meshinfer.base.polling import wait_until
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import FakeBackend, Script

HELLO = [{"role": "user", "content": "hello"}]


async def ask[T](server: Server, call: Callable[[ollama.Client], T]) -> T:
    """Run `call` with a real client in a thread, and return its result."""

    def run() -> T:
        with ollama.Client(server.url, timeout=30) as client:
            return call(client)

    return await trio.to_thread.run_sync(run)


@pytest.mark.parametrize(
    "options", [{"seed": 7}, {"temperature": 0, "num_predict": 5}, {"seed": 7, "stop": ["e", "a"]}]
)
async def test_streamed_and_whole_answers_are_equal(tmp_path: Path, options: dict[str, Any]):
    def chat(client: ollama.Client) -> tuple[Any, list[Any]]:
        common = {"options": options}
        return client.chat(MODEL, HELLO, **common), list(client.chat(MODEL, HELLO, **common, stream=True))

    async with running(tmp_path) as server:
        whole, lines = await ask(server, chat)
    assert "".join(line.message.content for line in lines) == whole.message.content
    assert [line.done for line in lines] == [False] * (len(lines) - 1) + [True]
    assert lines[-1].done_reason == whole.done_reason
    assert lines[-1].eval_count == whole.eval_count > 0
    assert whole.total_duration >= whole.eval_duration > 0


def add(a: int, b: int) -> int:
    """Add two numbers.

    Args:
        a: the first
        b: the second
    """
    return a + b


async def test_model_thinks_and_calls_a_function_and_gets_its_result(tmp_path: Path):
    call = '<tool_call>{"name": "add", "arguments": {"a": 1, "b": 2}}</tool_call>'
    backend = FakeBackend(tmp_path, script=Script(answer=f"<think>hm</think>Let me see.{call}"))

    def talk(client: ollama.Client) -> list[Any]:
        first = client.chat(MODEL, HELLO, tools=[add], think=True)
        lines = list(client.chat(MODEL, HELLO, tools=[add], think=True, stream=True))
        (asked,) = first.message.tool_calls
        result = {"role": "tool", "tool_name": "add", "content": str(add(**asked.function.arguments))}
        client.chat(MODEL, [*HELLO, first.message, result], tools=[add])
        return [first, *lines]

    async with running(tmp_path, backend=backend) as server:
        first, *lines = await ask(server, talk)
    message = first.message
    assert (message.thinking, message.content) == ("hm", "Let me see.")
    assert "".join(line.message.thinking or "" for line in lines) == "hm"
    assert "".join(line.message.content for line in lines) == "Let me see."
    (streamed,) = [each for line in lines for each in line.message.tool_calls or ()]
    assert streamed.function == message.tool_calls[0].function
    assert streamed.function.arguments == {"a": 1, "b": 2}


async def test_answer_is_held_to_its_format(tmp_path: Path):
    async with running(tmp_path) as server:
        for given in ("json", {"type": "object", "properties": {"age": {"type": "integer"}}}, None):
            await ask(server, lambda client, given=given: client.chat(MODEL, HELLO, format=given))
        assert [bool(request.grammar) for request in server.backend.requests] == [True, True, False]


async def test_names_in_ollamas_form_mean_the_models_of_the_mesh(tmp_path: Path):
    async with running(tmp_path) as server:
        for name in ("fake/tiny:latest", "tiny", "tiny:latest"):
            assert (await ask(server, lambda client, name=name: client.generate(name, "hello"))).model == name
        body = {"model": "tiny:latest", "messages": HELLO}
        assert (await server.http("POST", "/v1/chat/completions", json=body)).status_code == 200


@pytest.mark.parametrize("suffix", ["/", "/v1", "/api"])
async def test_any_spelling_of_the_address_works(tmp_path: Path, suffix: str):
    async with running(tmp_path) as server:
        assert (await ask(Server(server.backend, server.url + suffix), lambda client: client.list())).models


async def test_generate_continues_a_conversation_by_its_context(tmp_path: Path):
    def twice(client: ollama.Client) -> tuple[Any, Any]:
        first = client.generate(MODEL, "hello")
        return first, client.generate(MODEL, "and", context=first.context)

    async with running(tmp_path) as server:
        first, second = await ask(server, twice)
    assert second.prompt_eval_count > first.prompt_eval_count + first.eval_count


async def test_raw_prompt_is_continued_as_it_is(tmp_path: Path):
    async with running(tmp_path) as server:
        answer = await ask(server, lambda client: client.generate(MODEL, "hello", raw=True))
    assert (answer.prompt_eval_count, answer.context) == (1, None)


async def test_empty_prompt_loads_the_model_and_keep_alive_0_frees_it(tmp_path: Path):
    async with running(tmp_path) as server:
        loaded = await ask(server, lambda client: client.generate(MODEL))
        assert server.backend.instances()
        freed = await ask(server, lambda client: client.chat(MODEL, keep_alive=0))
        assert not server.backend.instances()
    assert [(each.done, each.done_reason) for each in (loaded, freed)] == [(True, "load"), (True, "unload")]


async def test_requested_context_is_reserved_but_never_less_than_the_agents(tmp_path: Path):
    async with running(tmp_path) as server:
        for tokens in (1024, 64):
            await ask(server, lambda client, tokens=tokens: client.chat(MODEL, HELLO, options={"num_ctx": tokens}))
            await ask(server, lambda client: client.chat(MODEL, keep_alive=0))
        assert [request.workload.context_tokens for request in server.backend.requests] == [1024, 512]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("model", "options", "status"),
    [
        ("nobody/none", {}, 404),
        ("no such:model", {}, 404),
        (MODEL, {"format": "xml"}, 400),
        (MODEL, {"think": "x"}, 400),
    ],
)
async def test_early_errors_have_their_status(
    tmp_path: Path, stream: bool, model: str, options: dict[str, Any], status: int
):
    async with running(tmp_path) as server:
        answer = await server.http(
            "POST", "/api/chat", json={"model": model, "messages": HELLO, "stream": stream, **options}
        )
    assert answer.status_code == status
    assert isinstance(answer.json()["error"], str)


async def test_failure_in_mid_stream_raises_the_clients_own_exception(tmp_path: Path):
    script = Script(answer="1234", fail=PeerLost("a node left"), fail_after_tokens=3)
    backend = FakeBackend(tmp_path, script=script)
    texts: list[str] = []

    def chat(client: ollama.Client) -> None:
        texts.extend(line.message.content for line in client.chat(MODEL, HELLO, stream=True))

    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(ollama.ResponseError, match="a node left"):
            await ask(server, chat)
    assert texts == ["1", "2", "3"]


async def test_no_room_is_a_503(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(fail=NoRoom("2 GB are missing")))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(ollama.ResponseError, match="2 GB are missing") as caught:
            await ask(server, lambda client: client.chat(MODEL, HELLO))
    assert caught.value.status_code == 503


async def test_waiting_is_shown_by_empty_pieces(tmp_path: Path):
    load = trio.Event()
    backend = FakeBackend(tmp_path, script=Script(load=load))
    async with running(tmp_path, backend=backend, api_first_token_wait_seconds=0.01) as server:
        client = ollama.AsyncClient(server.url)
        first = None
        async for line in await client.chat(MODEL, HELLO, stream=True):
            if first is None:
                first = line
                load.set()
        await client.close()
    assert first is not None
    assert (first.message.content, first.done) == ("", False)


async def test_a_client_that_leaves_cancels_its_answer(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(answer="one two three", pace=trio.Event()))

    def first_piece(client: ollama.Client) -> None:
        stream = client.chat(MODEL, HELLO, stream=True)
        assert next(iter(stream)).message.content
        stream.close()

    async with running(tmp_path, backend=backend) as server:
        await ask(server, first_piece)
        await backend.wait_idle()


async def test_models_are_listed_with_the_tag_that_clients_look_for(tmp_path: Path):
    async with running(tmp_path) as server:
        (model,) = (await ask(server, lambda client: client.list())).models
        assert (await ask(server, lambda client: client.ps())).models == []
        await ask(server, lambda client: client.chat(model.model, HELLO))
        (loaded,) = (await ask(server, lambda client: client.ps())).models
    assert model.model == loaded.model == f"{MODEL}:latest"
    assert model.details.family == "tiny"
    assert (loaded.context_length, loaded.size) == (512, 1024**2)


async def test_show_has_what_clients_choose_by(tmp_path: Path):
    async with running(tmp_path) as server:
        shown = await ask(server, lambda client: client.show("tiny"))
        with pytest.raises(ollama.ResponseError, match="no node has") as caught:
            await ask(server, lambda client: client.show("nobody/none"))
    assert shown.modelinfo["general.architecture"] == "tiny"
    assert shown.modelinfo["tiny.context_length"] == 512, "what a conversation can have, not what the model could"
    assert "completion" in shown.capabilities
    assert "messages" in shown.template
    assert caught.value.status_code == 404


async def test_version_is_new_enough_for_clients(tmp_path: Path):
    async with running(tmp_path) as server:
        version = (await server.http("GET", "/api/version")).json()["version"]
    assert [int(part) for part in version.split(".")] >= [0, 6, 4]


async def test_clients_find_a_running_server_and_browsers_the_page(tmp_path: Path):
    async with running(tmp_path) as server:
        assert (await server.http("HEAD", "/")).status_code == 200
        assert (await server.http("GET", "/")).text == "Ollama is running"
        page = await server.http("GET", "/", headers={"accept": "text/html,application/xhtml+xml"})
        assert page.headers["content-type"].startswith("text/html")


async def test_model_is_pulled_with_progress_and_deleted(tmp_path: Path):
    def pull(client: ollama.Client) -> tuple[list[Any], Any]:
        return list(client.pull("owner/other", stream=True)), client.pull("owner/other")

    async with running(tmp_path) as server:
        lines, again = await ask(server, pull)
        assert [entry.model_id for entry in server.backend.models()] == [MODEL, "owner/other"]
        assert (await ask(server, lambda client: client.delete("owner/other:latest"))).status == "success"
        assert [entry.model_id for entry in server.backend.models()] == [MODEL]
        with pytest.raises(ollama.ResponseError) as caught:
            await ask(server, lambda client: client.delete("owner/other"))
    assert lines[-1].status == again.status == "success"
    assert caught.value.status_code == 404


async def test_progress_of_a_pull_has_bytes_and_a_digest(tmp_path: Path):
    load = trio.Event()
    backend = FakeBackend(tmp_path, script=Script(load=load))
    async with running(tmp_path, backend=backend) as server:
        client = ollama.AsyncClient(server.url)
        lines: list[Any] = []
        async for line in await client.pull("owner/other", stream=True):
            lines.append(line)
            load.set()
        await client.close()
    assert lines[0].completed * 2 == lines[0].total
    assert lines[0].digest.startswith("sha256:")


@pytest.mark.parametrize("stream", [False, True])
async def test_failed_pull_raises_the_clients_own_exception(tmp_path: Path, stream: bool):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("the hub does not answer")))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(ollama.ResponseError, match="the hub does not answer"):
            await ask(server, lambda client: list(client.pull("owner/other", stream=stream)))


async def test_embeddings_are_refused_with_the_reason(tmp_path: Path):
    async with running(tmp_path) as server:
        for call in (lambda client: client.embed(MODEL, "hello"), lambda client: client.embeddings(MODEL, "hello")):
            with pytest.raises(ollama.ResponseError, match="only generates text") as caught:
                await ask(server, call)
            assert caught.value.status_code == 400


async def test_a_client_that_leaves_cancels_its_pull_also_without_a_stream(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(load=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: server.http("POST", "/api/pull", json={"model": "owner/other", "stream": False}))
            await wait_until(lambda: bool(backend.pulls.all()), 0.01)
            (pull,) = backend.pulls.all()
            nursery.cancel_scope.cancel()
        await pull.ended.wait()
    assert "owner/other" not in {entry.model_id for entry in backend.models()}
