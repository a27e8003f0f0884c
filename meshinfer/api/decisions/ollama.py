"""Ollama's `POST /v1/systemone`. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from pydantic import Field, SkipValidation, WithJsonSchema

from meshinfer.api.decisions.questions import (
    MAX_OPTIONS,
    MAX_QUESTIONS,
    DecisionDialect,
    DecisionInput,
    DecisionQuestion,
    OptionProbabilities,
    is_blank,
    option_text,
    parsed_body,
    parsed_question,
)
from meshinfer.api.dialect import Dialect, GenerationInput, RequestFacts, Usage
from meshinfer.api.errors import BadParameter, ollama_body
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import what_is
from meshinfer.api.images.parts import ImageSource, joined
from meshinfer.api.ollama.request import parse_keep_alive
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheOptions,
    ModelName,
    Tolerant,
    model_id_of,
)
from meshinfer.api.spec.endpoints import described
from meshinfer.base.errors import MeshinferError
from meshinfer.text.templates.conversation import as_text

_Content = Annotated[Any, WithJsonSchema({"type": ["string", "object", "array"]})]
_OPTIONS = Field(min_length=2, max_length=MAX_OPTIONS)


class _Noul(Tolerant):
    """A question that is answered with yes or no."""

    type: Literal["noul"]
    instructions: _Content
    criteria: dict[Literal["true", "false"], str] = Field(default_factory=dict[Literal["true", "false"], str])
    """What each answer means."""


class _Choice(Tolerant):
    type: Literal["choice"]
    instructions: _Content
    criteria: Annotated[dict[str, str | None], _OPTIONS]
    """The options by name, each with a description or null."""


class _Score(Tolerant):
    type: Literal["score"]
    instructions: _Content
    criteria: Annotated[list[str], _OPTIONS]
    """The descriptions of the levels, from lowest to highest."""


_Question = _Noul | _Choice | _Score
_TYPES: Mapping[str, type[_Question]] = {"noul": _Noul, "choice": _Choice, "score": _Score}


class _SystemOneBody(Tolerant, CacheOptions):
    model: ModelName
    state: _Content = ""
    """What all questions are about. An object or a list is shown to the model as JSON."""
    images: Annotated[list[str], Field(max_length=MAX_MESSAGES, fail_fast=True)] = Field(default_factory=list[str])
    """Images as base64. They precede the state."""
    questions: Annotated[dict[str, SkipValidation[_Question]], Field(min_length=1, max_length=MAX_QUESTIONS)]
    keep_alive: Any = None
    """How long the idle model stays loaded, as in `/api/chat`."""


class _Answer(TypedDict):
    type: Literal["noul", "choice", "score"]
    noul: NotRequired[float]
    choice: NotRequired[str]
    score: NotRequired[float]
    legend: NotRequired[dict[str, str]]
    probabilities: NotRequired[dict[str, float]]
    confidence: NotRequired[float]


class _Usage(TypedDict):
    input_tokens: int
    output_tokens: int


class _SystemOneResponse(TypedDict):
    model: str
    answers: dict[str, _Answer]
    usage: _Usage
    prompt_eval_cached_count: int


@described(body=_SystemOneBody, answer=_SystemOneResponse)
def adapt_system_one(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Give the probability of each allowed answer to questions about a state, as in Ollama's API."""
    parsed = parsed_body(_SystemOneBody, body)
    images = tuple(ImageSource(f"images.{index}", data) for index, data in enumerate(parsed.images))
    state = joined([images, _text(parsed.state, "state")])
    if is_blank(state):
        raise BadParameter("state", "'state' is missing or empty", expected="what the questions are about")
    questions = {name: parsed_question(_TYPES, each, _path(name)) for name, each in parsed.questions.items()}
    request = DecisionInput(
        model_id_of(parsed.model),
        ({"role": "user", "content": state},),
        max_new_tokens=1,
        keep_alive_seconds=parse_keep_alive(parsed.keep_alive),
        questions=tuple(_converted(each, _path(name)) for name, each in questions.items()),
        state_param="state",
    )
    return request, _SystemOneDialect(facts.model or parsed.model, questions)


def _path(name: str) -> str:
    return f"questions.{name[:64]}"


def _text(value: Any, path: str) -> str:
    if not isinstance(value, str | dict | list):
        raise BadParameter(path, what_is(path, value), expected="text, an object or a list")
    return as_text(value)


def _converted(question: _Question, path: str) -> DecisionQuestion:
    instructions = _text(question.instructions, f"{path}.instructions")
    match question:
        case _Noul(criteria=meanings):
            options = meanings.get("true", ""), meanings.get("false", "")
            return DecisionQuestion("predicate", instructions, options, path)
        case _Choice(criteria=choices):
            return DecisionQuestion("choice", instructions, tuple(option_text(*each) for each in choices.items()), path)
        case _Score(criteria=levels):
            return DecisionQuestion("score", instructions, tuple(levels), path)


@dataclass
class _SystemOneDialect(DecisionDialect):
    name: str
    questions: Mapping[str, _Question]

    def response(self, results: Sequence[OptionProbabilities], usage: Usage) -> _SystemOneResponse:
        return {
            "model": self.name,
            "answers": dict(
                zip(self.questions, map(_answer, self.questions.values(), results, strict=False), strict=True)
            ),
            "usage": {"input_tokens": usage.prompt_tokens, "output_tokens": 0},
            "prompt_eval_cached_count": usage.cached_tokens,
        }

    def error_body(self, error: MeshinferError) -> bytes:
        return to_json(ollama_body(error))


def _answer(question: _Question, result: OptionProbabilities) -> _Answer:
    match question:
        case _Noul():
            return {"type": "noul", "noul": result.values[0]}
        case _Choice(criteria=choices):
            names = [*choices]
            answer: _Answer = {"type": "choice", "choice": names[result.likeliest]}
        case _Score(criteria=levels):
            names = [*map(str, range(len(levels)))]
            answer = {"type": "score", "score": result.score, "legend": dict(zip(names, levels, strict=True))}
    answer["probabilities"], answer["confidence"] = dict(zip(names, result.values, strict=True)), result.confidence
    return answer
