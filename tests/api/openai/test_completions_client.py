"""The real `openai` client gets legacy completions from a node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import openai
import pytest

from meshinfer.base.errors import PeerLost
from tests.api.api_server import ASK, MODEL, Server, running
from tests.tools.backend import FakeBackend, Script
from tests.tools.text import tiny_tokenizer

# The client marks this protocol as deprecated for OpenAI's own models.
pytestmark = pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")


async def _whole(server: Server, **options: Any) -> Any:
    asked = {"model": MODEL, "prompt": "hello the", **options}
    return await server.openai(lambda client: client.completions.create(**asked))


async def _stream(server: Server, **options: Any) -> list[Any]:
    asked = {"model": MODEL, "prompt": "hello the", "stream_options": {"include_usage": True}, **options}
    return await server.openai(lambda client: list(client.completions.create(**asked, stream=True)))


@pytest.mark.parametrize(
    "options",
    [
        {"seed": 7},
        {"temperature": 0, "max_tokens": 5, "echo": True},
        {"seed": 7, "n": 2, "prompt": ["hello", "the"], "echo": True},
        {"seed": 7, "stop": ["e", "a"], "max_tokens": -1},
        {"seed": 7, "logprobs": 2},
        {"max_tokens": 0, "echo": True},
        {"seed": 7, "echo": True, "logprobs": 1, "prompt": ["7" * 300, "the"]},
    ],
)
async def test_streamed_and_whole_answers_are_equal(tmp_path: Path, options: dict[str, Any]):
    async with running(tmp_path) as server:
        whole = await _whole(server, **options)
        chunks = await _stream(server, **options)
    choices = [choice for chunk in chunks for choice in chunk.choices]
    for expected in whole.choices:
        parts = [choice for choice in choices if choice.index == expected.index]
        assert "".join(part.text for part in parts) == expected.text
        assert [part.finish_reason for part in parts if part.finish_reason] == [expected.finish_reason]
        tokens = [token for part in parts if part.logprobs for token in part.logprobs.tokens]
        assert tokens == (expected.logprobs.tokens if expected.logprobs else [])
    assert chunks[-1].usage == whole.usage


async def test_text_and_token_ids_are_continued_alike_without_a_chat_template(tmp_path: Path):
    ids = tiny_tokenizer().encode("hello the", add_special_tokens=False).ids
    async with running(tmp_path) as server:
        answers = [await _whole(server, prompt=prompt, seed=1, echo=True) for prompt in ("hello the", ids, [ids])]
        assert {request.prompt_ids for request in server.backend.requests} == {tuple(ids)}
    assert len({answer.choices[0].text for answer in answers}) == 1
    assert answers[0].choices[0].text.startswith("hello the")
    assert answers[0].usage.prompt_tokens == len(ids)


@pytest.mark.parametrize("answer", ["", "é", "!"], ids=["stop token", "part of a character", "stop string"])
async def test_a_scored_prompt_is_followed_by_one_entry_for_any_new_token(tmp_path: Path, answer: str):
    async with running(tmp_path) as server:
        server.backend.script = Script(answer=answer)
        response = await _whole(server, prompt="<s>é12", echo=True, logprobs=1, max_tokens=1, stop="!")
    logprobs = response.choices[0].logprobs
    assert len(logprobs.token_logprobs) == response.usage.prompt_tokens + 1
    assert (logprobs.token_logprobs[0], logprobs.top_logprobs[0]) == (None, None)
    assert logprobs.text_offset == [0, 3, 3, 4, 5, 6]


async def test_each_prompt_of_a_long_list_is_answered_as_it_would_be_alone(tmp_path: Path):
    prompts = [f"text {number}" for number in range(20)]
    async with running(tmp_path, request_queue_limit=3) as server:
        together = await _whole(server, prompt=prompts, seed=5, n=2)
        alone = await _whole(server, prompt=prompts[13], seed=5, n=2)
        unseeded = await _whole(server, prompt=["same", "same"])
    assert [choice.index for choice in together.choices] == list(range(40))
    assert [choice.text for choice in together.choices[26:28]] == [choice.text for choice in alone.choices]
    assert unseeded.choices[0].text != unseeded.choices[1].text


async def test_empty_prompt_begins_a_new_text(tmp_path: Path):
    async with running(tmp_path) as server:
        assert (await _whole(server, prompt="", echo=True)).choices[0].text
        (request,) = server.backend.requests
    assert request.prompt_ids == request.stop_token_ids[:1]


@pytest.mark.parametrize(
    ("options", "code", "param"),
    [
        ({"suffix": "end"}, "unsupported_parameter", "suffix"),
        ({"best_of": 3}, "unsupported_parameter", "best_of"),
        ({"prompt": [99999]}, "bad_input", "prompt"),
        ({"prompt": ["hi", "x" * 600]}, "context_length_exceeded", "prompt"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
async def test_refusals_raise_the_clients_own_exceptions(
    tmp_path: Path, options: dict[str, Any], code: str, param: str, stream: bool
):
    async with running(tmp_path) as server:
        with pytest.raises(openai.BadRequestError) as caught:
            await _whole(server, **options, stream=stream)
    assert (caught.value.code, caught.value.param) == (code, param)


async def test_failure_before_the_first_token_is_an_http_status_also_with_echo(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("a node left")))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(openai.APIStatusError, match="a node left") as caught:
            await _whole(server, echo=True, stream=True)
    assert caught.value.status_code == 503


async def test_chat_with_a_model_without_template_is_referred_to_completions(tmp_path: Path):
    backend = FakeBackend(tmp_path)
    config = tmp_path / "tiny" / "tokenizer_config.json"
    config.write_text(json.dumps({**json.loads(config.read_text(encoding="utf-8")), "chat_template": None}))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(openai.BadRequestError, match="/v1/completions") as caught:
            await server.openai(lambda client: client.chat.completions.create(**ASK))
        assert caught.value.code == "no_chat_template"
        assert (await _whole(server)).choices[0].text
