"""POST /bench/completions: prompts and responses of exact lengths, with the time of every token. Pure.

The request is handled like a chat completion, from admission to detokenizing, with three differences: the prompt is given
as a number of tokens or as token ids, end-of-sequence tokens do not end the response, and each step gives one token.

    {"model": "smollm2-135m", "prompt_tokens": 512, "output_tokens": 128}

In the result, `token_seconds` is when each token reached this node, in seconds since the start of the session. With
`"stream": true` the result is the last event, after one event for each piece of text.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from meshinfer.api.admin.step_timeline import timeline_of
from meshinfer.api.dialect import (
    AnswerEnd,
    Choice,
    Dialect,
    Ended,
    ExactPrompt,
    GenerationInput,
    RequestFacts,
    TextPiece,
    Timing,
    Usage,
)
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.sse import DONE, data_event, to_json
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.request_fields import Int, ModelName, model_id_of, without_nulls
from meshinfer.api.spec.endpoints import EVENTS, JSON, described
from meshinfer.api.spec.generation_schemas import BenchResult
from meshinfer.text.interface import TextSide

MAX_PROMPT_TOKENS = 2**22
"""The longest prompt that `wire.records.OpenSession` accepts."""


class BenchBody(BaseModel):
    """The request body."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True, hide_input_in_errors=True)

    model: ModelName
    prompt_tokens: Annotated[Int, Field(ge=1, le=MAX_PROMPT_TOKENS)] | None = None
    """Length of a prompt of random tokens."""
    prompt_ids: (
        Annotated[
            list[Annotated[Int, Field(ge=0, lt=2**31)]],
            # Fail fast: building an error for each of a million values would take seconds.
            Field(min_length=1, max_length=MAX_PROMPT_TOKENS, fail_fast=True),
        ]
        | None
    ) = None
    """The prompt as token ids. An alternative to `prompt_tokens`."""
    output_tokens: Annotated[Int, Field(ge=1, lt=2**31)]
    seed: Annotated[Int, Field(ge=0, lt=2**63)] | None = None
    """Seed for the prompt and for sampling. Random if not given."""
    temperature: Annotated[float, Field(ge=0, le=10)] = 0.0
    stream: bool = False
    guesses: bool = False
    """Allow speculative decoding, as in a chat. Output for a random prompt often repeats itself, which inflates the speed."""
    mesh: bool = False
    """Allow the prefix cache, shared prefill and extra instances, as in a chat."""
    ignore_eos: bool = True
    """If false, an end-of-sequence token ends the response before `output_tokens`."""


def parse_bench(body: Mapping[str, Any]) -> BenchBody:
    """Parse the request body.

    Raises:
        BadParameter: a field is wrong, missing or unknown. The error names the first one.
    """
    parsed = validated(BenchBody, without_nulls(body))
    if (parsed.prompt_tokens is None) == (parsed.prompt_ids is None):
        raise BadParameter(
            "prompt_tokens", "a request needs exactly one prompt", expected="'prompt_tokens' or 'prompt_ids'"
        )
    return parsed


def to_exact_ask(body: BenchBody) -> GenerationInput:
    """Convert the body to a protocol-independent request.

    Raises:
        UnknownModel: `model` is not a valid model name.
    """
    return GenerationInput(
        model_id=model_id_of(body.model),
        max_new_tokens=body.output_tokens,
        seed=body.seed,
        sampling={"temperature": body.temperature},
        exact_prompt=ExactPrompt(
            tuple(body.prompt_ids or ()), body.prompt_tokens or 0, body.guesses, body.mesh, body.ignore_eos
        ),
    )


@described(body=BenchBody, answer=BenchResult, media_types=(JSON, EVENTS))
def adapt_bench(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Generate a response of an exact length, and measure the time of each token."""
    del facts
    parsed = parse_bench(body)
    return to_exact_ask(parsed), BenchDialect(parsed)


class BenchDialect(Dialect):
    """Encodes the response to a benchmark request."""

    def __init__(self, body: BenchBody) -> None:
        self.stream = body.stream
        self._ended: Ended | None = None

    def piece(self, piece: TextPiece, model: TextSide) -> bytes:
        del model
        return data_event({"text": piece.delta.text, "tokens": len(piece.delta.tokens)})

    def ended(self, ended: Ended) -> bytes:
        self._ended = ended
        return b""

    def complete(self, usage: Usage) -> bytes:
        assert self._ended is not None
        return data_event(_result(usage, self._ended.reason, self._ended.timing)) + DONE

    def whole(self, choices: list[Choice], usage: Usage, model: TextSide) -> bytes:
        del model
        (choice,) = choices
        return to_json(_result(usage, choice.reason, choice.timing))


def _result(usage: Usage, reason: AnswerEnd, timing: Timing) -> dict[str, Any]:
    return {
        "prompt_tokens": usage.prompt_tokens,
        "output_tokens": usage.completion_tokens,
        "finish_reason": reason,
        # The start time is on this node's monotonic clock, so that concurrent responses can be compared.
        "started_at_seconds": timing.started_at,
        "token_seconds": [round(at - timing.started_at, 6) for at in timing.token_times],
        "node_ids": list(timing.node_ids),
        **({"helper_ids": list(timing.helper_ids)} if timing.helper_ids else {}),
        **({"draft_tokens": asdict(timing.drafts)} if timing.drafts else {}),
        **({"steps": steps} if (steps := timeline_of(timing.step_times)) else {}),
    }
