"""The fields that OpenAI's chat completions and legacy completions have in common, and their conversion. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, cast

from pydantic import Field

from meshinfer.api.dialect import AnswerFormat, GenerationInput
from meshinfer.api.errors import BadParameter
from meshinfer.api.openai.fields import IGNORED, NOT_SERVED, OTHER_NAMES
from meshinfer.api.openai.guided_fields import GuidedFields
from meshinfer.api.request_fields import Int, ModelName, StopStrings, Strict, TokenLimit, also_accepting, model_id_of
from meshinfer.api.sampling_options import MAX_BIASES as MAX_BIASES  # noqa: PLC0414 - a public name of this module
from meshinfer.api.sampling_options import SamplingOptions, with_sampling
from meshinfer.api.sse import to_json
from meshinfer.api.validation import what_is

# OpenAI's limit. Each choice is a separate session.
MAX_CHOICES = 128


class _StreamOptions(Strict):
    include_usage: bool = False
    include_obfuscation: bool = False
    """Padding against traffic analysis. It does not affect the response."""
    continuous_usage_stats: bool = False
    """vLLM's option for usage in every chunk. Only the last chunk has it."""


class OpenAiBody(GuidedFields, SamplingOptions):
    """The supported fields that both request bodies have."""

    model_config = also_accepting(IGNORED, NOT_SERVED, OTHER_NAMES)

    model: ModelName
    max_tokens: TokenLimit | None = None
    max_completion_tokens: TokenLimit | None = None
    stop: StopStrings | None = None
    n: Annotated[Int, Field(ge=1, le=MAX_CHOICES)] = 1
    response_format: dict[str, Any] | None = None
    stream: bool = False
    stream_options: _StreamOptions | None = None

    @property
    def token_limit(self) -> int | None:
        return self.max_tokens if self.max_completion_tokens is None else self.max_completion_tokens

    @property
    def wants_usage_in_stream(self) -> bool:
        return self.stream_options is not None and self.stream_options.include_usage


def to_common_input(body: OpenAiBody, *, top_logprobs: int | None) -> GenerationInput:
    """A request with the common fields, without a prompt and a limit for new tokens.

    Args:
        body: the parsed request body.
        top_logprobs: number of alternatives for each token; None: no log-probabilities.

    Raises:
        UnknownModel: this is not a valid model name.
        BadParameter: a `logit_bias` key is not a token id, or `response_format` is malformed.
    """
    ask = GenerationInput(
        model_id=model_id_of(body.model),
        choices=body.n,
        stops=tuple(body.stop or ()),
        sampling={} if top_logprobs is None else {"top_logprobs": top_logprobs},
        answer_format=answer_format_of(body.response_format, "response_format") or body.guided_format,
    )
    return with_sampling(ask, body)


def answer_format_of(given: Mapping[str, Any] | None, param: str) -> AnswerFormat | None:
    """The format that a client asks for in the field `param`.

    In chat completions the schema is in `json_schema`. OpenAI's Responses and llama.cpp's clients send it next to the type.
    """
    kind = "text" if given is None else given.get("type")
    if given is None or kind == "text":
        return None
    if kind not in ("json_object", "json_schema"):
        where = f"{param}.type"
        raise BadParameter(where, what_is(where, kind), expected="'text', 'json_object' or 'json_schema'")
    inner = given.get("json_schema")
    is_nested = isinstance(inner, dict)
    schema = cast("dict[str, Any]", inner).get("schema") if is_nested else given.get("schema")
    if schema is None and kind == "json_object":
        return AnswerFormat("json_object")
    if not isinstance(schema, dict):
        where = f"{param}.json_schema.schema" if is_nested or param == "response_format" else f"{param}.schema"
        raise BadParameter(where, what_is(where, schema), expected="a JSON schema")
    is_strict = cast("dict[str, Any]", inner if is_nested else given).get("strict") is True
    return AnswerFormat("json_schema", to_json(cast("dict[str, Any]", schema)).decode(), is_strict=is_strict)
