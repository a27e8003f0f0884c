"""Images reach the backend from every protocol, at their place in the prompt."""

from __future__ import annotations

import hashlib
import io
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from itertools import groupby
from pathlib import Path
from typing import Any

import PIL.Image
import pytest
import trio

from meshinfer.api.images import reader
from meshinfer.api.images.decoding import decode
from meshinfer.api.images.process import ImageProcess
from meshinfer.api.openai.responses.store import StoredResponses
from meshinfer.base.errors import NoRoom
from meshinfer.parsers.formats import file_in
from meshinfer.wire.images import FIRST_IMAGE_ID, MAX_IMAGES, Image
from tests.api.api_server import MODEL, Server, running
from tests.api.images.pictures import data_url, flag, in_base64
from tests.tools.backend import Script
from tests.tools.text import tiny_tokenizer

CHAT = "/v1/chat/completions"


@pytest.fixture(autouse=True)
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What was decoded. That happens in this process, which saves each test the start of another one."""
    calls: list[str] = []

    def decode_here(_: ImageProcess, given: str, is_low_detail: bool, client_key_id: str) -> Image:
        calls.append(given)
        return decode(file_in(given), is_low_detail=is_low_detail)

    monkeypatch.setattr(ImageProcess, "decode", decode_here)
    return calls


@asynccontextmanager
async def seeing(directory: Path, **dials: Any) -> AsyncGenerator[Server]:
    async with running(directory, **dials) as server:
        server.backend.take_images()
        yield server


async def _post(server: Server, path: str, status: int = 200, **body: Any) -> Any:
    response = await server.http("POST", path, json={"model": MODEL, "stream": False, **body})
    assert response.status_code == status, response.text
    return response.json()


def _prompt(server: Server) -> str:
    """The last prompt, in which an image of n tokens is `[n]`. The fake model has a token for every 64 pixels of width."""
    request = server.backend.requests[-1]
    widths = {file.digest: file.width for file in request.image_files}
    assert widths.keys() == {image.digest for image in request.images}
    runs = [(image.start + 1, widths[image.digest] // 64) for image in request.images]
    positions = [at for at, token_id in enumerate(request.prompt_ids) if token_id >= FIRST_IMAGE_ID]
    assert positions == [at for start, count in runs for at in range(start, start + count)]
    groups = [(key, list(ids)) for key, ids in groupby(request.prompt_ids, lambda each: each >= FIRST_IMAGE_ID)]
    return "".join(str(len(ids)) if key else tiny_tokenizer().decode(ids) for key, ids in groups)


def _text(text: str) -> dict[str, Any]:
    return {"type": "text", "text": text}


def _url(tokens: int, **more: Any) -> dict[str, Any]:
    return {"type": "image_url", "image_url": {"url": data_url(64 * tokens), **more}}


def _block(tokens: int) -> dict[str, Any]:
    return {"type": "image", "source": {"type": "base64", "media_type": "image/jpeg", "data": in_base64(64 * tokens)}}


def _input(tokens: int) -> dict[str, Any]:
    return {"type": "input_image", "image_url": data_url(64 * tokens), "detail": "auto"}


def _user(*parts: Any) -> dict[str, Any]:
    return {"role": "user", "content": list(parts)}


async def test_chat_places_images_and_counts_their_tokens(tmp_path: Path):
    async with seeing(tmp_path) as server:
        answer = await _post(server, CHAT, messages=[_user(_text("a"), _url(2), _text("b"), _url(3), _url(2))])
        assert _prompt(server) == "user\na[2]b[3][2]\nassistant\n"
        (request,) = server.backend.requests
        assert answer["usage"]["prompt_tokens"] == len(request.prompt_ids)
        first, _ = request.image_files
        assert first.digest == hashlib.sha256(first.data).digest()
        assert PIL.Image.open(io.BytesIO(first.data)).tobytes() == flag(128).tobytes()


async def test_low_detail_has_fewer_tokens(tmp_path: Path):
    async with seeing(tmp_path) as server:
        await _post(server, CHAT, messages=[_user(_url(16, detail="low"), _url(16, detail="high"))])
        assert "[8][16]" in _prompt(server)


async def test_results_that_are_reordered_keep_their_images(tmp_path: Path):
    calls = [{"id": key, "function": {"name": "f", "arguments": "{}"}} for key in "ab"]
    messages = [
        _user(_text("go")),
        {"role": "assistant", "tool_calls": calls},
        {"role": "tool", "tool_call_id": "b", "content": [_text("B"), _url(2)]},
        {"role": "tool", "tool_call_id": "a", "content": [_text("A"), _url(1)]},
    ]
    async with seeing(tmp_path) as server:
        await _post(server, CHAT, messages=messages)
        assert 0 < _prompt(server).index("A[1]") < _prompt(server).index("B[2]")


async def test_a_later_turn_repeats_the_ids_without_decoding_again(tmp_path: Path, decoded: list[str]):
    turns = [_user(_url(2)), {"role": "assistant", "content": "a flag"}, _user(_url(3))]
    async with seeing(tmp_path) as server:
        await _post(server, CHAT, messages=turns[:1])
        await _post(server, CHAT, messages=turns)
    first, second = (request.prompt_ids for request in server.backend.requests)
    assert second[: len(first)] == first
    assert len(decoded) == 2


async def test_the_cache_of_decoded_images_is_bounded(
    tmp_path: Path, decoded: list[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(reader, "CACHE_BYTES", len(decode(file_in(data_url(128))).data))
    async with seeing(tmp_path) as server:
        for number in (1, 1, 2, 1):
            await _post(server, CHAT, messages=[_user(_url(number))])
        assert len(decoded) == 3
        await _post(server, CHAT, messages=[_user(_url(1), _url(2), _url(1))])
    assert len(decoded) == 4, "within one request, an image is decoded once"


async def test_keys_share_no_decoded_image(tmp_path: Path, decoded: list[str]):
    async with seeing(tmp_path) as server:
        key = (await server.http("POST", "/keys", json={"name": "guest"})).json()["key"]
        body = {"model": MODEL, "messages": [_user(_url(1))]}
        for headers in ({"authorization": f"Bearer {key}"}, {}) * 2:
            assert (await server.http("POST", CHAT, json=body, headers=headers)).status_code == 200
    assert len(decoded) == 2


async def test_responses_remember_images_also_in_results(tmp_path: Path):
    items = [
        _user(_input(1), {"type": "input_text", "text": "look"}),
        {"type": "function_call", "call_id": "a", "name": "f", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "a", "output": [_input(2)]},
    ]
    async with seeing(tmp_path) as server:
        first = await _post(server, "/v1/responses", input=items)
        await _post(server, "/v1/responses", input=[_user(_input(3))], previous_response_id=first["id"])
        assert 0 < _prompt(server).index("[1]look") < _prompt(server).index("[2]") < _prompt(server).index("[3]")


async def test_anthropic_takes_and_counts_images_also_in_results(tmp_path: Path):
    messages = [
        _user(_block(1), _text("look")),
        {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "f", "input": {}}]},
        _user({"type": "tool_result", "tool_use_id": "a", "content": [_text("shot"), _block(2)], "is_error": True}),
    ]
    async with seeing(tmp_path) as server:
        counted = await _post(server, "/v1/messages/count_tokens", messages=messages)
        await _post(server, "/v1/messages", messages=messages, max_tokens=2)
        assert "user\n[1]look" in _prompt(server)
        assert "Error: shot[2]" in _prompt(server)
        assert counted["input_tokens"] == len(server.backend.requests[-1].prompt_ids)


async def test_ollama_puts_images_first_or_at_their_tags(tmp_path: Path):
    one, two, three = (in_base64(64 * tokens) for tokens in (1, 2, 3))
    messages = [
        {"role": "user", "content": "a", "images": [one]},
        {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f"}}]},
        {"role": "tool", "content": "b[img-2]c[img-9]", "images": [two, three]},
    ]
    async with seeing(tmp_path) as server:
        await _post(server, "/api/chat", messages=messages)
        assert "user\n[1]a" in _prompt(server)
        assert "[2]b[3]c[img-9]" in _prompt(server)
        await _post(server, "/api/generate", prompt="a[img-1]b[img]", images=[one, two], raw=True)
        assert _prompt(server) == "a[2]b[1]"
        first = await _post(server, "/api/generate", prompt="what?", images=[one])
        assert _prompt(server) == "user\n[1]what?\nassistant\n"
        await _post(server, "/api/generate", images=[two], context=first["context"])
        assert _prompt(server).startswith("user\nwhat?\n")
        assert _prompt(server).endswith("user\n[2]\nassistant\n")


async def test_image_tokens_fill_the_context(tmp_path: Path):
    turns = [_user(_url(100)), {"role": "assistant", "content": "ok"}, _user(_url(101))]
    async with seeing(tmp_path, context_tokens=200) as server:
        refused = await _post(server, CHAT, 400, messages=turns)
        assert refused["error"]["code"] == "context_length_exceeded"
        answer = await _post(server, CHAT, messages=turns, truncation="auto")
        assert answer["dropped_messages"] == 2
        assert _prompt(server) == "user\n[101]\nassistant\n"


async def test_structured_output_and_the_outline_work_with_images(tmp_path: Path):
    async with seeing(tmp_path) as server:
        await _post(
            server,
            CHAT,
            messages=[{"role": "system", "content": "S"}, _user(_url(30))],
            response_format={"type": "json_object"},
        )
    (request,) = server.backend.requests
    assert request.grammar
    assert 0 < request.outline.system_end <= request.images[0].start < 30 < request.outline.question_end


async def test_a_stream_has_heartbeats_while_the_encoder_loads(tmp_path: Path):
    dials = {"api_first_token_wait_seconds": 0.02, "api_heartbeat_seconds": 0.02}
    async with seeing(tmp_path, **dials) as server:
        loaded = trio.Event()
        server.backend.script = Script(load=loaded)
        lines: list[str] = []
        async with server.stream({"model": MODEL, "messages": [_user(_url(1))], "stream": True}) as response:
            async for line in response.aiter_lines():
                lines += [line] if line else []
                if line.startswith(": loading") and not loaded.is_set():
                    assert not server.backend.requests
                    loaded.set()
    assert lines[-1] == "data: [DONE]"


async def test_a_text_model_refuses_images_except_in_results(tmp_path: Path, decoded: list[str]):
    async with running(tmp_path) as server:
        error = (await _post(server, CHAT, 400, messages=[_user(_text("a"), _url(1))]))["error"]
        assert (error["code"], error["param"]) == ("unsupported_parameter", "messages.0.content.1")
        assert "fake/tiny does not accept images. Remove it, or choose a model" in error["message"]
        result = {"type": "tool_result", "tool_use_id": "a", "content": [_text("shot"), _block(1)]}
        await _post(server, "/v1/messages", messages=[_user(result)])
        assert "shot\n[an image, which you cannot read]" in _prompt(server)
    assert not decoded


async def test_results_get_a_note_if_no_node_can_run_the_encoder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async def refuse(*_: object) -> None:
        raise NoRoom("Images need the extra vlm on the first node")

    async with seeing(tmp_path) as server:
        monkeypatch.setattr(server.backend, "image_layouts", refuse)
        result = {"type": "tool_result", "tool_use_id": "a", "content": [_text("shot"), _block(1)]}
        await _post(server, "/v1/messages", messages=[_user(result)])
        assert "shot\n[an image, which you cannot read]" in _prompt(server)
        refused = await _post(server, CHAT, 503, messages=[_user(_url(1))])
        assert "the extra vlm" in refused["error"]["message"]


async def test_unusable_and_surplus_images_of_results_become_notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(reader, "MAX_IMAGES", 4)
    damaged = {"type": "image", "source": {"type": "base64", "data": "aGk="}}
    async with seeing(tmp_path) as server:
        remote = {"type": "image", "source": {"type": "url", "url": f"{server.url}/cat.png"}}
        result = {"type": "tool_result", "tool_use_id": "a", "content": [_block(1), damaged, _block(2), remote]}
        await _post(server, "/v1/messages", messages=[_user(result, _block(3))])
        prompt = _prompt(server)
        assert prompt.count("[an image, which you cannot read]") == 3
        assert [f"[{tokens}]" in prompt for tokens in (1, 2, 3)] == [False, True, True]


async def test_a_damaged_image_of_an_earlier_turn_becomes_a_note(tmp_path: Path):
    async with seeing(tmp_path) as server:
        turns = [_user({"type": "image_url", "image_url": "aGk="}, _url(2)), _user(_text("and?"))]
        (warning,) = (await _post(server, CHAT, messages=turns))["warnings"]
        assert "not an image in a known format" in warning
        assert "[an image, which you cannot read][2]" in _prompt(server)


async def test_a_stored_chain_loses_images_only_on_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    memory = StoredResponses(image_limit_bytes=len(data_url(128)) + 1)
    monkeypatch.setattr("meshinfer.api.inference.StoredResponses", lambda _: memory)
    async with seeing(tmp_path) as server:
        last = None
        for part in (_input(1), _input(2), _text("and?")):
            fields = {"input": [_user(part)], "previous_response_id": last}
            if part == _input(2):
                refused = await server.http("POST", "/v1/responses", json={"model": MODEL, **fields})
                assert "truncation: auto" in refused.json()["error"]["remedy"]
            last = (await _post(server, "/v1/responses", **fields, truncation="auto"))["id"]
        assert 0 < _prompt(server).index("[an image, which you cannot read]") < _prompt(server).index("[2]")


async def test_errors_name_the_image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(reader, "MAX_FILE_BYTES", 3000)
    monkeypatch.setattr(reader, "MAX_REQUEST_BYTES", 1000)
    cases: list[tuple[list[Any], str]] = [
        (["aGk="], "the image in 'messages.0.content.0' is not an image in a known format"),
        ([data_url(), data_url()[:-40]], "the image in 'messages.0.content.1' is damaged"),
        ([{"url": 5}], "'messages.0.content.0.image_url' is an object; expected an image as base64"),
        ([{"file_id": "f"}], "has no file 'f'"),
        (["file:///cat.png"], "is a file URL"),
        (["a" * 5000], "expected at most 2.9 KiB"),
        ([data_url(64 + each) for each in range(20)], "the decoded images have more than"),
        ([data_url()] * (MAX_IMAGES + 1), f"expected at most {MAX_IMAGES}"),
    ]
    async with seeing(tmp_path) as server:
        cases.append(([f"{server.url}/cat.png"], "`meshinfer config set fetch_image_urls true`"))
        for urls, message in cases:
            parts = [{"type": "image_url", "image_url": url} for url in urls]
            error = (await _post(server, CHAT, 400, messages=[_user(*parts)]))["error"]
            assert message in error["message"]
            assert error["param"].startswith("messages.0.content.")
        refused = await server.http("POST", "/tokenize", json={"messages": [_user(_url(1))]})
        assert (refused.status_code, refused.json()["error"]["param"]) == (400, "messages.0.content.0")
    assert not server.backend.requests


@pytest.mark.parametrize("sees", [False, True])
async def test_model_lists_say_which_models_take_images(tmp_path: Path, sees: bool):
    async with (seeing if sees else running)(tmp_path) as server:
        listed = (await server.http("GET", "/models")).json()
        tags = (await server.http("GET", "/api/tags")).json()
        shown = await _post(server, "/api/show")
        model = await server.anthropic(lambda client: client.models.retrieve(MODEL))
    assert ["vision" in each["capabilities"] for each in (listed["models"][0], tags["models"][0], shown)] == [sees] * 3
    assert ("image" in listed["data"][0]["architecture"]["input_modalities"]) == sees
    assert model.capabilities
    assert model.capabilities.image_input.supported == sees
