"""The prompt of a question, and the tokens that stand for its options. Pure.

    user:       STATE
                                            ┐ All questions share the prompt
                Question:                   ┘ up to here.
                INSTRUCTIONS

                A. first option
                B. second option

                Reply with only the letter of the best option.
    assistant:  [empty reasoning] ▮           The labels' logits are read here.

The assistant's turn is rendered as a finished message that is cut before its text. So the chat template itself writes
what precedes a visible answer, such as gpt-oss's header of the final channel.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice, product
from string import ascii_lowercase, ascii_uppercase, digits

from meshinfer.api.decisions.questions import DecisionQuestion
from meshinfer.api.dialect import GenerationInput
from meshinfer.api.errors import BadParameter
from meshinfer.api.images.parts import Content, joined
from meshinfer.text.interface import TextSide

_YES_AND_NO = ("Yes", "No")
_LABELS = (
    *ascii_uppercase,
    *map("".join, product(ascii_uppercase, repeat=2)),
    *ascii_lowercase,
    *digits,
    *map("".join, product(ascii_lowercase, repeat=2)),
)
"""The candidates for labels, the most natural first."""
_SOLAR_TEXT = "<|content|>"
"""The token with which Solar Open begins its visible text."""


@dataclass(frozen=True, slots=True)
class AnswerStart:
    """How a model's visible answer begins."""

    dropped_tokens: int
    """Number of tokens to remove from the end of a rendered prompt: 1 for a space that belongs to the label's token."""
    added_ids: tuple[int, ...]
    """The tokens that close the reasoning, if the chat template leaves room for it."""
    label_ids: Mapping[str, int]
    """The labels that are one token at this position."""

    @classmethod
    def of(cls, model: TextSide, prompt_ids: Sequence[int]) -> AnswerStart:
        """Find the start after a rendered prompt. Call this in a thread."""
        if closing := _closing(model, prompt_ids):
            return cls(0, model.encode_text(closing, add_special=False), _label_ids(model, ""))
        if model.prompt_text(prompt_ids[-1:]) == " " and (spaced := _label_ids(model, " ")).keys() >= {
            *ascii_uppercase
        }:
            return cls(1, (), spaced)
        return cls(0, (), _label_ids(model, ""))

    def applied(self, prompt_ids: tuple[int, ...]) -> tuple[int, ...]:
        return prompt_ids[: len(prompt_ids) - self.dropped_tokens] + self.added_ids

    def labels(self, question: DecisionQuestion) -> Sequence[str]:
        """A label for each option. Raises BadParameter if the vocabulary has too few."""
        if question.kind == "predicate" and self.label_ids.keys() >= {*_YES_AND_NO}:
            return _YES_AND_NO
        labels = [*islice((label for label in self.label_ids if label not in _YES_AND_NO), len(question.options))]
        if len(labels) < len(question.options):
            raise BadParameter(
                question.param,
                f"'{question.param}' has {len(question.options)} options, and the model has {len(labels)} labels",
                do="offer fewer options, or choose a model with a larger vocabulary",
            )
        return labels


def _closing(model: TextSide, prompt_ids: Sequence[int]) -> str:
    """The text of an empty reasoning, for a model that would begin to think even though thinking is switched off."""
    if model.writes_messages or model.reasoning_markers is None or model.closes_reasoning(prompt_ids):
        return ""
    if model.special_name(prompt_ids[-1]) == _SOLAR_TEXT:
        return ""
    opening, closing = model.reasoning_frame
    return closing if model.begins_reasoning(prompt_ids) else opening + closing


def _label_ids(model: TextSide, lead: str) -> dict[str, int]:
    # One call encodes all candidates, because the tokenizer may be on another node.
    candidates = (*_YES_AND_NO, *_LABELS)
    token_ids = model.encode_answer("".join(f"\n{lead}{label}" for label in candidates))
    by_text = {model.token_text(token_id)[0]: token_id for token_id in reversed(token_ids)}
    return {label: by_text[lead + label] for label in candidates if lead + label in by_text}


def question_text(question: DecisionQuestion, labels: Sequence[str]) -> Content:
    """The instructions, the labelled options, and the form of the reply."""
    options = question.options
    if labels == _YES_AND_NO:
        lines = [f"{label}: {option}" for label, option in zip(labels, options, strict=True) if option]
        reply = "Reply with only Yes or No."
    else:
        if question.kind == "predicate":
            options = [f"{word}: {text}" if text else word for word, text in zip(_YES_AND_NO, options, strict=True)]
        lines = [f"{label}. {option}" for label, option in zip(labels, options, strict=True)]
        best = "level. The levels go from lowest to highest" if question.kind == "score" else "option"
        name = "letter" if len(labels) <= len(ascii_uppercase) else "label"
        reply = f"Reply with only the {name} of the best {best}."
    return joined([question.instructions, "\n\n" + "\n".join(lines) if lines else "", "\n\n", reply])


def with_question(request: GenerationInput, text: Content) -> GenerationInput:
    """The request for one question about the state, which is the last message of `request`."""
    *earlier, state = request.messages
    asked = {"role": "user", "content": joined([state["content"], "\n\nQuestion:\n", text])}
    return replace(request, messages=(*earlier, asked, {"role": "assistant", "content": ""}), continues_last=True)
