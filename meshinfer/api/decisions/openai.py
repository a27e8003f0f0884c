"""OpenAI's `POST /v1/decisions`. Pure.

The input may be a conversation. Its leading system and developer messages become the system prompt. The rest becomes a
transcript in one user message, so that the model judges the conversation instead of continuing it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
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
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown, what_is
from meshinfer.api.images.parts import Content, UnreadablePart, attachment, joined, misplaced
from meshinfer.api.openai.responses.items import items_of
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheOptions,
    ModelName,
    TextContent,
    Tolerant,
    model_id_of,
    refuse_misplaced,
    text_field,
)
from meshinfer.api.spec.endpoints import described
from meshinfer.text.templates.conversation import as_text

_OPTIONS = Field(min_length=2, max_length=MAX_OPTIONS)
_SYSTEM_ROLES = ("system", "developer")
_TEXT_FIELDS = {"input_text": "text", "output_text": "text", "text": "text", "refusal": "refusal"}
"""The field that holds the text, by the type of a part."""


class _Asked(Tolerant):
    instructions: TextContent
    name: str | None = None


class _Predicate(_Asked):
    """A question that is answered with yes or no, or a statement that is true or false."""

    type: Literal["predicate"]


class _Option(Tolerant):
    value: Annotated[Any, WithJsonSchema({"type": ["string", "boolean"]})]
    description: str | None = None


class _Choice(_Asked):
    type: Literal["choice"]
    choices: Annotated[list[_Option], _OPTIONS]


class _Level(Tolerant):
    label: str
    description: str | None = None


class _Score(_Asked):
    type: Literal["score"]
    levels: Annotated[list[_Level], _OPTIONS]
    """The levels, from lowest to highest."""


_Question = _Predicate | _Choice | _Score
_TYPES: Mapping[str, type[_Question]] = {"predicate": _Predicate, "choice": _Choice, "score": _Score}


class _DecisionBody(Tolerant, CacheOptions):
    model: ModelName
    input: Annotated[Any, WithJsonSchema({"type": ["string", "array"]})]
    """What all questions are about: a text, or a list of messages, tool calls and their outputs."""
    questions: Annotated[list[SkipValidation[_Question]], Field(min_length=1, max_length=MAX_QUESTIONS)]
    prompt_cache_key: Any = None
    """Ignored."""
    prompt_cache_options: Any = None
    """Ignored."""


class _Probability(TypedDict):
    value: str | bool | int
    label: NotRequired[str]
    probability: float


class _Answer(TypedDict):
    type: Literal["predicate", "choice", "score"]
    name: str | None
    probability: NotRequired[float]
    choice: NotRequired[str | bool]
    score: NotRequired[float]
    probabilities: NotRequired[list[_Probability]]
    confidence: NotRequired[float]


class _Usage(TypedDict):
    input_tokens: int
    input_tokens_details: dict[str, int]
    output_tokens: int
    output_tokens_details: dict[str, int]
    total_tokens: int


class _Decision(TypedDict):
    model: str
    answers: list[_Answer]
    usage: _Usage


@described(body=_DecisionBody, answer=_Decision)
def adapt_decision(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Give the probability of each allowed answer to questions about an input, as in OpenAI's API."""
    refuse_misplaced(body, ("state", "images"), "input")
    parsed = parsed_body(_DecisionBody, body)
    questions = [parsed_question(_TYPES, each, f"questions.{index}") for index, each in enumerate(parsed.questions)]
    request = DecisionInput(
        model_id_of(parsed.model),
        _messages(parsed.input),
        max_new_tokens=1,
        questions=tuple(_converted(each, f"questions.{index}") for index, each in enumerate(questions)),
        state_param="input",
    )
    return request, _DecisionsDialect(facts.own_name or parsed.model, questions)


def _messages(given: Any) -> tuple[dict[str, Any], ...]:
    items = items_of(given)
    if len(items) > MAX_MESSAGES:
        raise BadParameter("input", f"'input' has {len(items)} items", expected=f"at most {MAX_MESSAGES}")
    turns = [_turn(item, f"input.{index}") for index, item in enumerate(items)]
    if all(is_blank(content) for _, content in turns):
        raise BadParameter("input", "'input' is empty", expected="what the questions are about")
    system = [content for _, content in takewhile(lambda turn: turn[0] in _SYSTEM_ROLES, turns[:-1])]
    rest = turns[len(system) :]
    is_dialogue = any(speaker != "user" for speaker, _ in rest)
    state = joined((joined([f"{speaker}: " * is_dialogue, content]) for speaker, content in rest), "\n\n")
    prompt = [{"role": "system", "content": joined(system, "\n\n")}] if system else []
    return (*prompt, {"role": "user", "content": state})


def _turn(item: Mapping[str, Any], path: str) -> tuple[str, Content]:
    """The speaker and the content of an input item."""
    match kind := item.get("type") or "message":
        case "message":
            if (role := item.get("role")) not in (*_SYSTEM_ROLES, "user", "assistant"):
                known = "'system', 'developer', 'user' or 'assistant'"
                raise BadParameter(f"{path}.role", what_is(f"{path}.role", role), expected=known)
            if others := misplaced(item, path):
                raise others[0].refusal
            return role, _content(item.get("content"), f"{path}.content")
        case "function_call" | "custom_tool_call":
            arguments = text_field(item, "arguments" if kind == "function_call" else "input", path)
            return f"tool call {text_field(item, 'call_id', path)}", f"{text_field(item, 'name', path)}({arguments})"
        case "function_call_output" | "custom_tool_call_output":
            return f"tool result {text_field(item, 'call_id', path)}", _content(item.get("output"), f"{path}.output")
        case _:
            what = f"'{path}' is of type {shown(kind)}, which is not supported"
            raise UnsupportedParameter(f"{path}.type", what, do="leave it out, or send its content as a message")


def _content(content: Any, path: str) -> Content:
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise BadParameter(path, what_is(path, content), expected="text or a list of parts")
    return joined((_part(part, f"{path}.{index}") for index, part in enumerate(content)), "\n")


def _part(part: Any, path: str) -> Content:
    kind = part.get("type") if isinstance(part, Mapping) else None
    if not isinstance(kind, str):
        raise BadParameter(path, what_is(path, part), expected="a part with a type")
    if kind in _TEXT_FIELDS:
        return text_field(part, _TEXT_FIELDS[kind], path)
    if kind == "input_json":
        if not isinstance(data := part.get("data"), dict | list):
            raise BadParameter(f"{path}.data", what_is(f"{path}.data", data), expected="an object or a list")
        return as_text(data)
    (image,) = attachment(part, path)
    if isinstance(image, UnreadablePart):  # a decision without a part of its evidence would be wrong
        raise image.refusal
    return (image,)


def _converted(question: _Question, path: str) -> DecisionQuestion:
    match question:
        case _Predicate():
            options = ("", "")
        case _Choice(choices=choices):
            options = _choice_texts(choices, f"{path}.choices")
        case _Score(levels=levels):
            options = tuple(option_text(level.label, level.description) for level in levels)
    return DecisionQuestion(question.type, _content(question.instructions, f"{path}.instructions"), options, path)


def _choice_texts(choices: Sequence[_Option], path: str) -> tuple[str, ...]:
    texts: dict[str | bool, str] = {}
    has_booleans = any(isinstance(choice.value, bool) for choice in choices)
    for index, choice in enumerate(choices):
        where, value = f"{path}.{index}.value", choice.value
        if not isinstance(value, str | bool):
            raise BadParameter(where, what_is(where, value), expected="text, true or false")
        if value in texts:
            raise BadParameter(where, f"'{where}' repeats {shown(value)}", do="give each choice once")
        # Quotes tell the text "true" from the boolean.
        name = f'"{value}"' if has_booleans and isinstance(value, str) else as_text(value)
        texts[value] = option_text(name, choice.description)
    return tuple(texts.values())


@dataclass
class _DecisionsDialect(DecisionDialect):
    name: str
    questions: Sequence[_Question]

    def response(self, results: Sequence[OptionProbabilities], usage: Usage) -> _Decision:
        return {
            "model": self.name,
            "answers": [*map(_answer, self.questions, results, strict=False)],
            "usage": {
                "input_tokens": usage.prompt_tokens,
                "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
                "output_tokens": 0,
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": usage.prompt_tokens,
            },
        }


def _answer(question: _Question, result: OptionProbabilities) -> _Answer:
    answer: _Answer = {"type": question.type, "name": question.name}
    match question:
        case _Predicate():
            return {**answer, "probability": result.values[0]}
        case _Choice(choices=choices):
            answer["choice"] = choices[result.likeliest].value
            answer["probabilities"] = [
                {"value": choice.value, "probability": result.values[index]} for index, choice in enumerate(choices)
            ]
        case _Score(levels=levels):
            answer["score"] = result.score
            answer["probabilities"] = [
                {"value": index, "label": level.label, "probability": result.values[index]}
                for index, level in enumerate(levels)
            ]
    answer["confidence"] = result.confidence
    return answer
