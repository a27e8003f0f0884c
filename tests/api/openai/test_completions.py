"""`api.openai.completions`: parsing of request bodies, and the exact form of responses."""

from __future__ import annotations

import json
from typing import Any

import pytest
from openai.types import completion_create_params

from meshinfer.api.dialect import Choice, Ended, TextPiece, Usage
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.openai.completions import CompletionBody, CompletionDialect, parse_completion
from meshinfer.api.parameters.unread_fields import IGNORED, NOT_SERVED
from meshinfer.text.completion import TextDelta
from meshinfer.text.model import TextModel
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer

BASE: dict[str, Any] = {"model": "fake/tiny", "prompt": "once"}
MODEL = TextModel(tiny_tokenizer(), None, {}, (), None, "secret")


@pytest.mark.parametrize(
    ("prompt", "prompts"),
    [
        ("once", ("once",)),
        ("", ("",)),
        (None, ("",)),
        (["a", "b"], ("a", "b")),
        ([1, 2], ((1, 2),)),
        ([[1, 2], [3]], ((1, 2), (3,))),
        (["a", [3]], ("a", (3,))),
    ],
)
def test_prompt_is_text_or_token_ids_or_a_list_of_them(prompt: Any, prompts: Any):
    assert parse_completion({**BASE, "prompt": prompt})[1].prompts == prompts


@pytest.mark.parametrize(("limit", "new_tokens"), [({}, 16), ({"max_tokens": 0}, 0), ({"max_tokens": -1}, None)])
def test_length_of_an_answer(limit: dict[str, int], new_tokens: int | None):
    assert parse_completion({**BASE, **limit})[1].max_new_tokens == new_tokens


def test_every_field_of_the_openai_package_is_known():
    fields = {"stream", *completion_create_params.CompletionCreateParamsBase.__annotations__}
    assert fields - {*CompletionBody.model_fields, *IGNORED, *NOT_SERVED} == {"prompt", "best_of"}


def test_parameters_without_effect_are_accepted():
    nulls = dict.fromkeys({*CompletionBody.model_fields, "suffix", "best_of"} - {"model"})
    for extra in (nulls, {"suffix": "", "best_of": 1, "user": "ann"}):
        assert parse_completion({**BASE, **extra})[1] == parse_completion(BASE)[1]
    assert parse_completion({**BASE, "n": 3, "best_of": 3})[1].choices == 3


@pytest.mark.parametrize(
    ("wrong", "param", "is_unsupported"),
    [
        ({"suffix": 5}, "suffix", False),
        ({"best_of": 2}, "best_of", True),
        ({"echo": True, "logprobs": 0, "suffix": "end"}, "echo", True),
        ({"messages": []}, "messages", True),
        ({"temprature": 1}, "temprature", True),
        ({"prompt": []}, "prompt", False),
        ({"prompt": 5}, "prompt", False),
        ({"prompt": {"text": "a"}}, "prompt", False),
        ({"prompt": [1, "a"]}, "prompt.1", False),
        ({"prompt": [-1]}, "prompt.0", False),
        ({"prompt": [True]}, "prompt.0", False),
        ({"prompt": ["a", []]}, "prompt.1", False),
        ({"prompt": [[1], [2, 0.5]]}, "prompt.1.1", False),
        ({"prompt": ["a"] * 1025, "n": 2}, "prompt", False),
        ({"logprobs": True}, "logprobs", False),
        ({"logprobs": 21}, "logprobs", False),
    ],
)
def test_error_names_the_parameter(wrong: dict[str, Any], param: str, is_unsupported: bool):
    with pytest.raises(BadParameter) as caught:
        parse_completion({**BASE, **wrong})
    assert (caught.value.param, isinstance(caught.value, UnsupportedParameter)) == (param, is_unsupported)


def test_missing_prompt_is_an_error():
    with pytest.raises(BadParameter, match="'prompt' is missing"):
        parse_completion({"model": "fake/tiny"})


def _dialect(**fields: Any) -> CompletionDialect:
    return CompletionDialect(parse_completion({**BASE, **fields})[0], "cmpl-1", 1700000000)


def _chunk(data: bytes) -> Any:
    return json.loads(data.decode().removeprefix("data: "))


def test_stream_has_the_chunks_of_openai():
    dialect = _dialect(stream=True, stream_options={"include_usage": True})
    head = {"id": "cmpl-1", "created": 1700000000, "model": "fake/tiny", "object": "text_completion"}
    choice = {"index": 1, "text": " upon", "logprobs": None, "finish_reason": None}
    assert _chunk(dialect.piece(TextPiece(1, TextDelta(" upon")), MODEL)) == {
        **head,
        "choices": [choice],
        "usage": None,
    }
    end = _chunk(dialect.ended(Ended(1, "length", None)))
    assert end["choices"] == [{**choice, "text": "", "finish_reason": "length"}]
    usage, done, _ = dialect.complete(Usage(3, 2)).split(b"\n\n")
    assert _chunk(usage) == {
        **head,
        "choices": [],
        "usage": {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5},
    }
    assert done == b"data: [DONE]"


def test_logprobs_have_the_legacy_form_streamed_or_not():
    ids = tiny_tokenizer().encode("hello é", add_special_tokens=False).ids
    hello, space, first, second = (
        Generated(index, token_id, -float(index), ((ids[0], -0.5),)) for index, token_id in enumerate(ids)
    )
    pieces = [TextDelta("hello ", (hello, space)), TextDelta("é", (first, second))]
    every = TextDelta("hello é", (hello, space, first, second))
    whole = json.loads(
        _dialect(logprobs=1).whole([Choice("hello é", every, "stop", None)], Usage(1, 4), MODEL).decode()
    )["choices"][0]["logprobs"]
    assert whole == {
        "tokens": ["hello", " ", "bytes:\\xc3", "bytes:\\xa9"],
        "token_logprobs": [0, -1, -2, -3],
        "top_logprobs": [
            {"hello": 0},
            {"hello": -0.5, " ": -1},
            {"hello": -0.5, "bytes:\\xc3": -2},
            {"hello": -0.5, "bytes:\\xa9": -3},
        ],
        "text_offset": [0, 5, 6, 6],
    }
    dialect = _dialect(logprobs=1, stream=True)
    streamed = [_chunk(dialect.piece(TextPiece(0, piece), MODEL))["choices"][0]["logprobs"] for piece in pieces]
    assert {name: streamed[0][name] + streamed[1][name] for name in whole} == whole
