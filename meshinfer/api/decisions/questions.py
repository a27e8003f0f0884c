"""The questions of a decision and their results, independent of the protocol. Pure."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import BaseModel

from meshinfer.api.dialect import Choice, Dialect, Ended, GenerationInput, TextPiece, Usage
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import validated, what_is
from meshinfer.api.images.parts import Content
from meshinfer.api.parameters.field_rules import UnservedField, refuse_unserved
from meshinfer.api.parameters.request_fields import refuse_misspelt, without_nulls
from meshinfer.api.parameters.unread_fields import refuse_unread
from meshinfer.text.interface import TextSide

MAX_QUESTIONS, MAX_OPTIONS = 400, 255
"""OpenAI's limits. Ollama's are lower."""

_UNSERVED = (
    UnservedField("stream", "a decision has one response"),
    UnservedField("videos", "no model reads videos"),
)


@dataclass(frozen=True, slots=True)
class DecisionQuestion:
    """One question about the state."""

    kind: Literal["predicate", "choice", "score"]
    instructions: Content
    options: tuple[str, ...]
    """The text of each option. A predicate has the descriptions of yes and of no, which may be empty."""
    param: str
    """The question's path in the request body, for errors."""

    def __post_init__(self) -> None:
        if is_blank(self.instructions):
            path = f"{self.param}.instructions"
            raise BadParameter(path, f"'{path}' is empty", expected="a question or a statement")


@dataclass(frozen=True, slots=True, kw_only=True)
class DecisionInput(GenerationInput):
    """A request for decisions. The last of `messages` is the state, which each question is appended to."""

    questions: tuple[DecisionQuestion, ...]
    state_param: str
    """The name of the request field that holds the state, for errors."""

    @property
    def answers(self) -> int:
        return len(self.questions)

    @property
    def wants_logprobs(self) -> bool:
        return True


@dataclass(frozen=True, slots=True)
class OptionProbabilities:
    """The result of a question: a probability for each option, in the order of the options."""

    values: tuple[float, ...]

    @property
    def likeliest(self) -> int:
        return self.values.index(max(self.values))

    @property
    def score(self) -> float:
        """The expected index of the option."""
        return sum(index * value for index, value in enumerate(self.values))

    @property
    def confidence(self) -> float:
        """One minus the normalised entropy, as in Ollama: 0 if all options are equally likely, 1 if one is certain."""
        entropy = -sum(value * math.log(value) for value in self.values if value)
        return max(0.0, 1 - entropy / math.log(len(self.values)))


class DecisionDialect(Dialect):
    """Encodes decisions, which are never streamed.

    Each question is one completion with one token, whose `top_logprobs` are the options' logits in their order.
    """

    stream = False

    @abstractmethod
    def response(self, results: Sequence[OptionProbabilities], usage: Usage) -> Mapping[str, Any]:
        """The response body in the protocol's format."""

    def whole(self, choices: list[Choice], usage: Usage, model: TextSide) -> bytes:
        del model
        logits = ([logit for _, logit in choice.delta.tokens[0].top_logprobs] for choice in choices)
        return to_json(self.response([*map(_softmax, logits)], usage))

    # `Dialect` requires these three methods, which only a stream calls.

    def piece(self, piece: TextPiece, model: TextSide) -> bytes:
        raise NotImplementedError

    def ended(self, ended: Ended) -> bytes:
        raise NotImplementedError

    def complete(self, usage: Usage) -> bytes:
        raise NotImplementedError


def _softmax(logits: Sequence[float]) -> OptionProbabilities:
    highest = max(logits)
    weights = [math.exp(logit - highest) for logit in logits]
    total = sum(weights)
    return OptionProbabilities(tuple(weight / total for weight in weights))


def parsed_body[Model: BaseModel](model: type[Model], body: Mapping[str, Any]) -> Model:
    """Validate a request body. Raises BadParameter."""
    refuse_unserved(body, _UNSERVED)
    refuse_misspelt(body, model.model_fields)
    refuse_unread(without_nulls(body), model.model_fields)
    return validated(model, without_nulls(body))


def parsed_question[Model: BaseModel](types: Mapping[str, type[Model]], given: Any, path: str) -> Model:
    """Validate a question as the model for its `type`. pydantic's unions would add the type to an error's path."""
    if not isinstance(given, Mapping):
        raise BadParameter(path, what_is(path, given), expected="an object")
    kind = given.get("type")
    if not isinstance(kind, str) or kind not in types:
        raise BadParameter(f"{path}.type", what_is(f"{path}.type", kind), expected=" or ".join(map(repr, types)))
    refuse_misspelt(given, types[kind].model_fields, path)
    return validated(types[kind], without_nulls(given), path)


def option_text(name: str, description: str | None) -> str:
    return f"{name}: {description}" if description else name


def is_blank(content: Content) -> bool:
    return isinstance(content, str) and (not content or content.isspace())
