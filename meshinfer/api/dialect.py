"""The interface between protocol adapters and generation. Pure.

An adapter converts a request body to a `GenerationInput` and a `Dialect`. `generation.py` runs the input and reports
events (`TextPiece`, `Ended`, `Waiting`, errors). The dialect encodes them in the client's protocol.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Protocol

from meshinfer.api.errors import openai_body
from meshinfer.api.http.sse import CONTENT_TYPE, comment, data_event, to_json
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import format_wait
from meshinfer.text.completion import TextDelta
from meshinfer.text.interface import Continuation, TextSide
from meshinfer.text.tool_calls.parser import CallDelta
from meshinfer.wire.records import LOWEST_LOGPROB, DraftCounts, Sampling, StageReports
from meshinfer.wire.requests import FinishReason, Generated, Waiting


@dataclass(frozen=True, slots=True)
class ExactPrompt:
    """A benchmark prompt: either the given `token_ids`, or `random_tokens` random tokens."""

    token_ids: tuple[int, ...] = ()
    random_tokens: int = 0
    guesses: bool = False
    uses_mesh: bool = False
    ignores_eos: bool = True


@dataclass(frozen=True, slots=True)
class Tools:
    """The functions in the prompt, and which of them the model may call."""

    definitions: tuple[Mapping[str, Any], ...]
    """The tool definitions in OpenAI's format.

    Each is `{"type": "function", "function": {"name": …, "description": …, "parameters": schema}}`.
    """
    required: bool = False
    """The completion must be a tool call."""
    only: str | None = None
    """The completion must be a call of this function."""
    parallel: bool = True
    """The completion may have several calls."""
    allowed: tuple[str, ...] | None = None
    """The names of the functions that the model may call, or None for all.

    The other functions stay in the prompt, so that its cached prefix remains valid.
    """
    initial: tuple[Mapping[str, Any], ...] | None = None
    """The definitions at the conversation's start, if its messages change them (`prompting.changes`)."""

    @property
    def listed(self) -> tuple[Mapping[str, Any], ...]:
        """The definitions that the chat template gets."""
        return self.definitions if self.initial is None else self.initial

    @property
    def must_call(self) -> bool:
        return self.required or self.only is not None

    @property
    def usable(self) -> tuple[Mapping[str, Any], ...]:
        """The definitions of the functions that the completion may call."""
        names = self.allowed if self.only is None else (self.only,)
        return tuple(tool for tool in self.definitions if names is None or tool["function"]["name"] in names)


@dataclass(frozen=True, slots=True)
class AnswerFormat:
    """Structured output: the format that a completion must match. The last stage samples only tokens that conform to it."""

    kind: Literal["json_object", "json_schema", "regex", "lark"]
    source: str = ""
    """The schema as JSON text, the regular expression or the grammar."""
    is_strict: bool = False
    """Whether output that violates the schema is an error rather than a warning.

    Violations are possible for schema keywords that the grammar cannot enforce.
    """


@dataclass(frozen=True, slots=True)
class GenerationInput:
    """A client's request, independent of its protocol."""

    model_id: ModelId
    messages: tuple[Mapping[str, Any], ...] = ()
    """The conversation in the format that chat templates expect, except for images (see `images.parts`)."""
    continues_last: Continuation = False
    """Whether to continue a final assistant message instead of starting a new one."""
    template_arguments: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Further variables for the chat template, such as `enable_thinking`."""
    choices: int = 1
    """Number of independent completions for each prompt. Completions are ordered by prompt."""
    max_new_tokens: int | None = None
    """Token limit of each completion. None allows the whole usable context, and 0 only fills the prefix cache."""
    stops: tuple[str, ...] = ()
    seed: int | None = None
    """The sampling seed, or None for a random seed."""
    sampling: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The fields of `wire.records.Sampling` that the request sets, without the seed."""
    exact_prompt: ExactPrompt | None = None
    """A benchmark prompt that replaces `messages`. With `ignores_eos`, exactly `max_new_tokens` are generated."""
    prompts: tuple[str | tuple[int, ...], ...] = ()
    """Texts or token ids to continue, without a chat template. They replace `messages`."""
    only_counted: bool = False
    """Only count the tokens of the prompt, which may be longer than the context. Needs `max_new_tokens=0`."""
    echo: bool = False
    """Begin each completion with its prompt from `prompts`."""
    plain_prompt: str | None = None
    """The text to continue if the model has no chat template. If None, a missing template is an error."""
    context_tokens: int | None = None
    """The context length that the client requested, which applies only if it exceeds the agent's `--context`.

    At least this much context is reserved. With `truncates`, old turns are dropped to fit this length.
    """
    keep_alive_seconds: float | None = None
    """After the request, unload the model when it has been idle for this long. None: use its nodes' settings."""
    unload: bool = False
    """Whether to unload the model from all nodes after the request."""
    tools: Tools | None = None
    answer_format: AnswerFormat | None = None
    truncates: bool = False
    """Drop the oldest of `messages` if they do not fit (`truncation`). Otherwise that is an error."""
    keeps_documents: bool = False
    """With `truncates`: never drop a user's message that has a document or an image."""
    cache_id: str = ""
    """Gives the request's chat its own KV blocks on disk (`prefix_cache.blocks.chat_salt`)."""
    suffix: str = ""
    """The text after the completion. With it, `prompts` are the texts before the completion (fill-in-the-middle)."""
    dry_breakers: tuple[str, ...] = ()
    """Sequence breakers for the DRY repetition penalty: a repetition is not matched across these texts."""
    is_raw: bool = False
    """Continue the contents of `messages` without a chat template. Unlike `prompts`, they may have images."""
    streams_calls: bool = False
    """Whether tool calls are streamed as deltas (see `until_broken_call`). If not, a malformed call stays text."""
    may_truncate: bool = False
    """Whether `Settings.truncate_chats` decides about truncation, because the client has not chosen."""
    warnings: tuple[str, ...] = ()
    """Warnings for the client, one for each part of its request that is not passed to the model."""
    thinking_budget: int | None = None
    """Maximum number of reasoning tokens, after which the reasoning is forced to end. None means no limit."""
    hides_reasoning: bool = False
    template: str = ""
    """A chat template in Ollama's Go syntax that overrides the model's own template."""
    shows_prompt: bool = False
    """Return the rendered prompt in place of a completion. Needs `max_new_tokens=0`."""
    is_detached: bool = False
    """Whether the request outlives its connection and this node (`api.detached`)."""

    @property
    def answers(self) -> int:
        """Number of completions to all prompts."""
        return self.choices * max(1, len(self.prompts))

    @property
    def wants_logprobs(self) -> bool:
        return self.sampling.get("top_logprobs", -1) >= 0


@dataclass(frozen=True, slots=True)
class TextPiece:
    """An event that carries newly generated text for completion number `index`."""

    index: int
    delta: TextDelta


@dataclass(frozen=True, slots=True)
class Timing:
    """When the tokens of one completion reached this node, on its monotonic clock."""

    started_at: float = 0.0
    """Start of the session, after the prompt was tokenized."""
    token_times: tuple[float, ...] = ()
    """The arrival time of each token. Recorded only for benchmark requests (`ExactPrompt`)."""
    step_times: tuple[tuple[int, StageReports], ...] = ()
    """For the same requests, each decode step's times, with the number of tokens up to its end."""
    node_ids: tuple[NodeId, ...] = ()
    """The nodes that computed the completion, in pipeline order."""
    loaded_at: float = 0.0
    """End of the wait for the model, if it had to be placed or loaded; otherwise `started_at`."""
    first_token_at: float = 0.0
    ended_at: float = 0.0
    node_names: tuple[str, ...] = ()
    """The names of the nodes in `node_ids`."""
    drafts: DraftCounts | None = None
    """The counts of proposed and accepted draft tokens. None without speculative decoding."""
    helper_ids: tuple[NodeId, ...] = ()
    """The helper nodes that computed part of the prefill."""


AnswerEnd = FinishReason | Literal["tool_calls", "malformed_call"]
"""Why a completion ended.

`tool_calls` means that the model called tools, whose results the client must send. `malformed_call` occurs only with
`streams_calls`; a protocol without such a reason reports that the token limit was reached.
"""


@dataclass(frozen=True, slots=True)
class Ended:
    """An event that marks the end of completion number `index`."""

    index: int
    reason: AnswerEnd
    stop: str | None
    """The stop string that ended the completion, if any."""
    timing: Timing = Timing()


@dataclass(frozen=True, slots=True)
class Usage:
    """Number of tokens of one request."""

    prompt_tokens: int
    completion_tokens: int
    """Tokens of all the request's completions, including stop tokens."""
    reasoning_tokens: int = 0
    """The reasoning tokens among `completion_tokens`."""
    cached_tokens: int = 0
    """The prefix cache hits among `prompt_tokens`."""
    dropped_messages: int = 0
    """Number of old messages that were left out of the prompt."""
    warnings: tuple[str, ...] = ()
    """The request's latest warnings, to be included in the response."""
    sampling: Sampling | None = None
    """The sampling in effect, including the model's defaults. None until the prompt is prepared."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A finished completion."""

    text: str
    delta: TextDelta
    """The whole completion in one delta, with its reasoning, tool calls and log-probabilities."""
    reason: AnswerEnd
    stop: str | None
    timing: Timing = Timing()


class Dialect(Protocol):
    """Encodes the response to one request in one protocol. Stateful: call its methods in the order of events.

    Subclasses inherit the framing of OpenAI's API: server-sent events, comments as heartbeats, and its error body.
    """

    stream: bool
    content_type: str = CONTENT_TYPE
    """Content type of a stream."""

    def begin(self, usage: Usage) -> bytes:
        """The start of a stream, before its first piece. The number of prompt tokens is known.

        A heartbeat may come earlier, while the model is being loaded.
        """
        del usage
        return b""

    def piece(self, piece: TextPiece, model: TextSide) -> bytes: ...

    def ended(self, ended: Ended) -> bytes: ...

    def complete(self, usage: Usage) -> bytes:
        """The end of a stream after all completions have ended."""
        ...

    def failed(self, error: MeshinferError) -> bytes:
        """Encode the end of a failed stream, which clients must be able to distinguish from a complete stream."""
        return data_event(openai_body(error))  # no [DONE] follows, since that would signal a complete response

    def warn(self, warnings: Sequence[str]) -> None:
        """Record warnings that arose after `begin`.

        The default drops them, as most protocols have no field for them.
        """
        del warnings

    def sign_of_life(self, waiting: Waiting | None) -> bytes:
        return heartbeat_comment(waiting)

    def whole(self, choices: list[Choice], usage: Usage, model: TextSide) -> bytes:
        """The body of a response that is not streamed."""
        ...

    def error_body(self, error: MeshinferError) -> bytes:
        """The body of an error response."""
        return to_json(openai_body(error))


def heartbeat_comment(waiting: Waiting | None) -> bytes:
    """The SSE comments that keep a stream alive, and say what it waits for."""
    if waiting is None:
        return comment("alive")
    phase = comment(f"{waiting.phase} {waiting.done:.0%}")
    if waiting.seconds_left:  # the estimate gets its own line, because clients parse the phase line
        phase += comment(f"{format_wait(waiting.seconds_left)} left")
    if report := waiting.interruption:
        phase += comment(f"interruption {report.next_step}: {report.text}")
    return phase + comment(f"waiting for {waiting.waits_for}") if waiting.waits_for else phase


GenerationEvent = TextPiece | Ended | Waiting | MeshinferError | Literal["complete"]
"""The events of a generation. The last one is a MeshinferError or `complete`."""


@dataclass(frozen=True, slots=True)
class RequestFacts:
    """The context of a request besides its body."""

    request_id: str
    """The request's id as 32 hex digits. Protocols add a prefix, such as `chatcmpl-`."""
    created: int
    """When the request arrived, as Unix time in seconds."""
    heartbeat_as_delta: bool = False
    """Whether heartbeats are empty deltas instead of SSE comments (`Settings.api_heartbeat_as_delta`)."""
    model: str = ""
    """The model name as the client wrote it. In the body, it may have been replaced with the resolved model id."""
    own_name: str = ""
    """The requested name if it is a user-defined model. Responses then show it instead of the id of the weights."""
    client_key_id: str = ""
    """The id of the request's client key. Empty if the request has the owner's rights."""
    model_id: str = ""
    """The id of the weights that the model's name means."""
    allows_copies: bool = True
    """Whether other nodes may hold the request's text. False if the client forbids storing its KV cache."""


Adapter = Callable[[Mapping[str, Any], RequestFacts], tuple[GenerationInput, Dialect]]
"""Parses a request body. Called in a thread, because long conversations take a tenth of a second. Raises BadInput."""


def token_logprob(token: Generated, model: TextSide) -> dict[str, Any]:
    """A token's log-probability, in the format that OpenAI's chat completions and Ollama share."""
    entry = _entry(token.token_id, token.logprob if token.logprob is not None else LOWEST_LOGPROB, model)
    return {**entry, "top_logprobs": [_entry(token_id, value, model) for token_id, value in token.top_logprobs]}


def _entry(token_id: int, logprob: float, model: TextSide) -> dict[str, Any]:
    text, data = model.token_text(token_id)
    return {"token": text, "logprob": max(logprob, LOWEST_LOGPROB), "bytes": list(data) if data else None}


def until_broken_call(delta: TextDelta) -> tuple[TextDelta, bool]:
    """Truncate `delta` after its first malformed tool call. Returns the delta and whether it had such a call.

    Streamed arguments cannot be withdrawn. Clients repair partial JSON, and treat a call as complete once any output
    follows it. A malformed call must therefore end its completion, which each protocol reports as truncated or failed.
    """
    ends = [call.end for call in delta.call_deltas]
    if "broken" not in ends:
        return delta, False
    calls = delta.call_deltas[: ends.index("broken") + 1]
    if not any(call.name for call in calls):  # the call began in an earlier delta, so drop the text after it
        return TextDelta("", call_deltas=calls), True
    complete = delta.tool_calls[: sum(call.end == "complete" for call in calls)]
    return replace(delta, tool_calls=complete, call_deltas=calls), True


def calls_around_text(delta: TextDelta) -> tuple[tuple[CallDelta, ...], tuple[CallDelta, ...]]:
    """Split the tool call deltas into those to send before this delta's text and those to send after it.

    The first group continues the call that is already open. The second group starts new calls.
    """
    calls = delta.call_deltas or tuple(CallDelta(call.name, call.arguments, "complete") for call in delta.tool_calls)
    first_new = next((index for index, call in enumerate(calls) if call.name), len(calls))
    return calls[:first_new], calls[first_new:]
