"""Structured output fields of vLLM and llama.cpp, for formats that OpenAI's `response_format` cannot express. Pure.

| server    | fields                                                                                    |
|-----------|-------------------------------------------------------------------------------------------|
| vLLM      | `structured_outputs` with `json`, `regex`, `choice`, `grammar` or `json_object`           |
| older vLLM| `guided_json`, `guided_regex`, `guided_choice`, `guided_grammar`                          |
| llama.cpp | `json_schema`, `grammar`                                                                  |
"""

from __future__ import annotations

import json
from typing import Annotated, Any

from pydantic import Field

from meshinfer.api.dialect import AnswerFormat
from meshinfer.api.errors import BadParameter
from meshinfer.api.request_fields import Strict
from meshinfer.api.sse import to_json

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
    """The fields, to be inherited by request bodies."""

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
            raise BadParameter(
                other, f"'{other}' cannot be combined with '{one}'", expected="one format for the answer"
            )
        return next(iter(found.values()), None)


def _by(kind: Any, source: str | None) -> AnswerFormat | None:
    return AnswerFormat(kind, source) if source else None  # clients send an empty text for none


def _by_schema(schema: Schema | None) -> AnswerFormat | None:
    if schema is None or schema == "":
        return None
    return AnswerFormat("json_schema", schema if isinstance(schema, str) else to_json(schema).decode())


def _by_choice(choices: list[str] | None) -> AnswerFormat | None:
    if choices is None:
        return None
    return AnswerFormat("lark", f"start: {' | '.join(json.dumps(text, ensure_ascii=False) for text in choices)}")
