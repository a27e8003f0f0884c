"""The fields that OpenAI's chat completions and legacy completions have in common, and their conversion. Pure.

Unknown fields are rejected. `unread_fields` handles other servers' extensions. Null means absent.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field

from meshinfer.api.dialect import AnswerFormat, GenerationInput
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import what_is
from meshinfer.api.parameters.field_rules import UnservedField, unserved_warnings
from meshinfer.api.parameters.request_fields import (
    CacheOptions,
    Int,
    ModelName,
    StopStrings,
    Strict,
    TokenLimit,
    also_accepting,
    model_id_of,
    without_nulls,
)
from meshinfer.api.parameters.sampling_options import SYNONYMS, SamplingOptions, supported_sampling, with_sampling
from meshinfer.api.parameters.unread_fields import IGNORED, NOT_SERVED, REPORTED, refuse_not_served, unread_warnings

# Maximum value of `n`, as in OpenAI's API. Each choice is a separate session.
MAX_CHOICES = 128

# Other servers' names of supported fields.
OTHER_NAMES: Mapping[str, str] = {
    **SYNONYMS,
    "n_predict": "max_tokens",
    "max_new_tokens": "max_tokens",
    "stopping_strings": "stop",
}


def supported_fields(body: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of `body` that are supported.

    Raises:
        UnsupportedParameter: a field asks for something that is not supported.
    """
    given = supported_sampling(body, ("n", "best_of", "grammar"))
    for other, name in OTHER_NAMES.items():
        if other in given:
            value = given.pop(other)
            given.setdefault(name, value)
    refuse_not_served(given)
    if isinstance(usage := given.pop("usage", None), Mapping) and usage.get("include") is True:  # OpenRouter's name
        given.setdefault("stream_options", {"include_usage": True})
    if not given.get("stream"):
        given.pop("stream_options", None)
    if isinstance(given.get("stream_options"), Mapping):
        given["stream_options"] = without_nulls(given["stream_options"])
    if not given.get("logprobs") and given.get("top_logprobs") == 0:
        given.pop("top_logprobs")
    return {key: value for key, value in given.items() if key not in IGNORED and key not in NOT_SERVED}


Schema = dict[str, Any] | bool | str
"""A JSON schema, or its text."""
Choices = Annotated[list[str], Field(min_length=1, max_length=1024)]


class _StructuredOutputs(Strict):
    # pydantic reserves the name `json`.
    schema_: Schema | None = Field(default=None, alias="json")
    regex: str | None = None
    choice: Choices | None = None
    grammar: str | None = None
    json_object: bool | None = None


class GuidedFields(Strict):
    """Structured output fields of other servers, for formats that OpenAI's `response_format` cannot express.

    | server     | fields                                                                          |
    |------------|---------------------------------------------------------------------------------|
    | vLLM       | `structured_outputs` with `json`, `regex`, `choice`, `grammar` or `json_object` |
    | older vLLM | `guided_json`, `guided_regex`, `guided_choice`, `guided_grammar`                |
    | llama.cpp  | `json_schema`, `grammar`                                                        |
    """

    structured_outputs: _StructuredOutputs | None = None
    guided_json: Schema | None = None
    guided_regex: str | None = None
    guided_choice: Choices | None = None
    guided_grammar: str | None = None
    json_schema: Schema | None = None
    grammar: str | None = None

    @property
    def guided_format(self) -> AnswerFormat | None:
        """The format that these fields ask for. Raises BadParameter if there are several."""
        inner = self.structured_outputs or _StructuredOutputs()
        given = {
            "structured_outputs.json": _by_schema(inner.schema_),
            "structured_outputs.regex": _by("regex", inner.regex),
            "structured_outputs.choice": _by_choice(inner.choice),
            "structured_outputs.grammar": _by("lark", inner.grammar),
            "structured_outputs.json_object": AnswerFormat("json_object") if inner.json_object else None,
            "guided_json": _by_schema(self.guided_json),
            "guided_regex": _by("regex", self.guided_regex),
            "guided_choice": _by_choice(self.guided_choice),
            "guided_grammar": _by("lark", self.guided_grammar),
            "json_schema": _by_schema(self.json_schema),
            "grammar": _by("lark", self.grammar),
        }
        found = {name: form for name, form in given.items() if form is not None}
        if len(found) > 1:
            one, other, *_ = found
            raise BadParameter(other, f"'{other}' cannot be combined with '{one}'", expected="one output format")
        return next(iter(found.values()), None)


def _by(kind: Any, source: str | None) -> AnswerFormat | None:
    return AnswerFormat(kind, source) if source else None  # clients send an empty string to mean no format


def _by_schema(schema: Schema | None) -> AnswerFormat | None:
    if schema is None or schema == "":
        return None
    return AnswerFormat("json_schema", schema if isinstance(schema, str) else to_json(schema).decode())


def _by_choice(choices: list[str] | None) -> AnswerFormat | None:
    if choices is None:
        return None
    return AnswerFormat("lark", f"start: {' | '.join(json.dumps(text, ensure_ascii=False) for text in choices)}")


class _StreamOptions(Strict):
    include_usage: bool = False
    include_obfuscation: bool = False
    continuous_usage_stats: bool = False


STREAM_OPTIONS = (
    UnservedField("stream_options.include_obfuscation", "events are not padded"),
    UnservedField("stream_options.continuous_usage_stats", "only the last chunk reports usage"),
)
"""Options that only cause a warning, because generated clients and load generators send them unasked."""
NO_DESCRIPTION = "the model does not read the format, so describe it in the prompt"
_REPORTED = (*STREAM_OPTIONS, UnservedField("response_format.json_schema.description", NO_DESCRIPTION))


class OpenAiBody(GuidedFields, SamplingOptions, CacheOptions):
    """The supported fields that chat completions and legacy completions share."""

    model_config = also_accepting({*IGNORED, "usage"}, NOT_SERVED, OTHER_NAMES)

    model: ModelName
    max_tokens: TokenLimit | None = None
    max_completion_tokens: TokenLimit | None = None
    stop: StopStrings | None = None
    n: Annotated[Int, Field(ge=1, le=MAX_CHOICES)] = 1
    response_format: dict[str, Any] | None = None
    stream: bool = False
    stream_options: _StreamOptions | None = None
    return_token_ids: bool = False
    timings_per_token: bool = False
    return_progress: bool = False
    include_reasoning: bool = True
    """False: the model reasons, but the response does not show it. Only a chat has reasoning."""
    reasoning_format: Literal["auto", "deepseek", "parsed", "hidden"] = "auto"
    """`hidden` acts as `include_reasoning: false`. The other values all put the reasoning into its own field."""

    @property
    def token_limit(self) -> int | None:
        return self.max_tokens if self.max_completion_tokens is None else self.max_completion_tokens

    @property
    def wants_usage_in_stream(self) -> bool:
        return self.stream_options is not None and self.stream_options.include_usage


def to_common_input(body: OpenAiBody, *, top_logprobs: int | None) -> GenerationInput:
    """Build a `GenerationInput` from the shared fields. The caller adds the prompt and the token limit.

    Args:
        body: the parsed request body.
        top_logprobs: number of alternatives for each token; None: no log-probabilities.

    Raises:
        UnknownModel: `model` is not a valid model name.
        BadParameter: a `logit_bias` key is not a token id, or `response_format` is malformed.
    """
    reported = body.model_dump(include={*REPORTED, "stream_options"}) | {"response_format": body.response_format}
    request = GenerationInput(
        model_id=model_id_of(body.model),
        choices=body.n,
        stops=tuple(body.stop or ()),
        sampling={} if top_logprobs is None else {"top_logprobs": top_logprobs},
        answer_format=answer_format_of(body.response_format, "response_format") or body.guided_format,
        hides_reasoning=not body.include_reasoning or body.reasoning_format == "hidden",
        warnings=(
            *unread_warnings(reported, ("stream_options", "response_format")),
            *unserved_warnings(reported, _REPORTED),
        ),
    )
    return with_sampling(request, body)


def answer_format_of(given: Mapping[str, Any] | None, param: str) -> AnswerFormat | None:
    """Parse the structured output format in the request field `param`.

    Chat completions nest the schema inside `json_schema`. The Responses API and llama.cpp's clients put it beside
    `type`.
    """
    kind = "text" if given is None else given.get("type")
    if given is None or kind == "text":
        return None
    if kind not in ("json_object", "json_schema"):
        where = f"{param}.type"
        raise BadParameter(where, what_is(where, kind), expected="'text', 'json_object' or 'json_schema'")
    is_nested = isinstance(given.get("json_schema"), dict)
    fields = given["json_schema"] if is_nested else given
    schema = fields.get("schema")
    if schema is None and kind == "json_object":
        return AnswerFormat("json_object")
    if not isinstance(schema, dict):
        where = f"{param}.json_schema.schema" if is_nested or param == "response_format" else f"{param}.schema"
        raise BadParameter(where, what_is(where, schema), expected="a JSON schema")
    return AnswerFormat("json_schema", to_json(schema).decode(), is_strict=fields.get("strict") is True)
