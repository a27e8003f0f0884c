"""Adapter for OpenAI's chat completions: parses request bodies and encodes responses. Pure.

`request.py` defines which fields are ignored and which are rejected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Annotated, Any, Literal

from msgspec import Raw
from pydantic import AliasChoices, BeforeValidator, Field

from meshinfer.api.dialect import (
    AnswerEnd,
    Choice,
    Dialect,
    Ended,
    GenerationInput,
    RequestFacts,
    TextPiece,
    Timing,
    Tools,
    Usage,
    calls_around_text,
    token_logprob,
)
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.sse import comment, to_json
from meshinfer.api.http.validation import shown, validated
from meshinfer.api.images.parts import (
    Content,
    UnreadablePart,
    attachment,
    document_part,
    is_file_part,
    is_image_part,
    joined,
    misplaced,
    with_notes,
)
from meshinfer.api.openai.request import OpenAiBody, supported_fields, to_common_input
from meshinfer.api.openai.response import OpenAiDialect, usage_json
from meshinfer.api.openai.tools import (
    MAX_TOOLS,
    FunctionDefinition,
    ToolDefinition,
    call_json,
    function_json,
    functions_of,
    tools_of,
)
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheId,
    Int,
    TextContent,
    TokenLimit,
    Tolerant,
    is_attachment,
    join_parts,
    parsed_arguments,
    positive_limit,
    reasoning_arguments,
    refuse_misspelt,
    refuse_misspelt_inside,
    template_call,
    with_parsed_messages,
    without_nulls,
)
from meshinfer.api.parameters.sampling_options import first_budget
from meshinfer.api.spec.endpoints import EVENTS, JSON, described
from meshinfer.api.spec.generation_schemas import ChatCompletion
from meshinfer.text.completion import TextDelta, ToolCall
from meshinfer.text.interface import TextSide
from meshinfer.text.tool_calls.parser import CallDelta
from meshinfer.wire.requests import Waiting

# Maximum number of tool calls in one message.
MAX_TOOL_CALLS = 1024

# Template variables that the renderer sets, and that a client may not override.
_RESERVED_VARIABLES = frozenset(("messages", "tools", "add_generation_prompt"))


# The message classes below ignore unknown fields, because clients resend stored messages with additions of their own,
# such as `parsed_arguments`.
class _Function(Tolerant):
    name: str
    arguments: str


class _ToolCall(Tolerant):
    id: str = ""
    type: Literal["function"] = "function"
    function: _Function


class _Message(Tolerant):
    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: Annotated[str | None, BeforeValidator(join_parts, json_schema_input_type=TextContent | None)] = None
    name: str | None = None
    tool_calls: Annotated[list[_ToolCall], Field(max_length=MAX_TOOL_CALLS)] | None = None
    function_call: _Function | None = None
    """The legacy form of `tool_calls`."""
    tool_call_id: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None
    """An alternative name for `reasoning_content`."""
    refusal: str | None = None
    prefix: bool = False
    """Marks the last message as the beginning of the response, as in DeepSeek's and Mistral's APIs."""
    partial: bool = False
    """Marks the last message as the beginning of the response, as in Moonshot's and Qwen's APIs."""


Effort = Literal["none", "off", "minimal", "low", "medium", "high", "xhigh", "max", "default"]


class _Reasoning(Tolerant):
    """OpenRouter's format of `reasoning_effort`."""

    effort: Effort | None = None
    enabled: bool | None = None
    exclude: bool | None = None
    max_tokens: TokenLimit | None = None


class _Thinking(Tolerant):
    """The `thinking` field in the format of DeepSeek's, GLM's and Kimi's APIs."""

    type: Literal["enabled", "disabled", "adaptive", "auto"]
    budget_tokens: Annotated[
        TokenLimit | None, Field(validation_alias=AliasChoices("budget_tokens", "budgetTokens"))
    ] = None


class ChatBody(OpenAiBody):
    """The supported fields of the request body."""

    messages: Annotated[list[_Message], Field(min_length=1, max_length=MAX_MESSAGES)]
    logprobs: bool = False
    top_logprobs: Annotated[Int, Field(ge=0, le=20)] | None = None
    reasoning_effort: Effort | None = None
    reasoning: _Reasoning | None = None
    thinking: _Thinking | None = None
    continue_final_message: bool = False
    """Continue the last message instead of starting a new one. Equivalent to `prefix` in that message."""
    add_generation_prompt: bool = True
    """May be false only if the last message is continued."""
    tools: Annotated[list[ToolDefinition], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Any = None
    parallel_tool_calls: bool = True
    functions: Annotated[list[FunctionDefinition], Field(max_length=MAX_TOOLS)] | None = None
    """The legacy form of `tools`."""
    function_call: Any = None
    """The legacy form of `tool_choice`."""
    enable_thinking: bool | None = None
    chat_template_kwargs: Annotated[dict[str, Any], Field(max_length=64)] | None = None
    """Variables for the chat template. They replace those that follow from `enable_thinking` and `reasoning_effort`."""
    truncation: Literal["auto", "keep_documents", "disabled"] = "disabled"
    """`auto` drops the oldest turns of a conversation that does not fit. The response has `dropped_messages`.

    `keep_documents` does the same, but drops no document or image. If those do not fit, the request is refused.
    """
    background: bool = False
    """Go on if the connection or this node is lost. GET /v1/chat/completions/{id} resumes the stream at any node."""
    cache_id: CacheId | None = None
    """Gives this chat its own prefix cache on disk, which DELETE /cache/chats/{cache_id} deletes."""

    @property
    def continues_last(self) -> bool:
        return self.continue_final_message or self.messages[-1].prefix or self.messages[-1].partial

    @property
    def uses_old_functions(self) -> bool:
        """Whether the client uses the legacy `functions` field, and so expects `function_call` in the response."""
        return bool(self.functions) and not self.tools


def parse_chat(body: Mapping[str, Any]) -> ChatBody:
    """Parse the request body. Use a thread for large bodies: thousands of messages take a tenth of a second.

    Raises:
        BadParameter: a field is wrong, unknown or unsupported. The error names the first one.
    """
    refuse_misspelt_inside(body, reasoning=_Reasoning, thinking=_Thinking)
    parsed = validated(ChatBody, with_parsed_messages(supported_fields(body), _parse_message))
    if parsed.top_logprobs is not None and not parsed.logprobs:
        raise BadParameter("top_logprobs", "'top_logprobs' without logprobs", expected="logprobs: true as well")
    if not parsed.add_generation_prompt and not (parsed.continues_last and parsed.messages[-1].role == "assistant"):
        what = "'add_generation_prompt' is false, but no assistant message is continued"
        raise BadParameter("add_generation_prompt", what, do="leave it out, or send the prompt to /v1/completions")
    if parsed.background and (not parsed.stream or parsed.n > 1 or parsed.logprobs):
        expected = "a stream of one choice without logprobs"
        raise BadParameter("background", "'background' does not suit this request", expected=expected)
    return parsed


def _parse_message(index: int, message: Any) -> _Message:
    if isinstance(message, Mapping):
        message = without_nulls(message)
        refuse_misspelt(message, _Message.model_fields, f"messages.{index}")
        if isinstance(parts := message.get("content"), list) and any(map(is_attachment, parts)):
            return _with_attachments(message, parts, f"messages.{index}")
    parsed = validated(_Message, message, f"messages.{index}")
    if parsed.content is None and parsed.role not in ("assistant", "tool", "function"):
        raise BadParameter(f"messages.{index}.content", f"message {index} has no content", expected="text")
    if isinstance(message, Mapping) and (others := misplaced(message, f"messages.{index}")):
        return parsed.model_copy(update={"content": joined([others, parsed.content or ""])})
    return parsed


def _with_attachments(message: Mapping[str, Any], parts: list[Any], path: str) -> _Message:
    texts = [{"type": "text", "text": ""} if is_attachment(part) else part for part in parts]
    parsed = validated(_Message, {**message, "content": texts}, path)
    in_result = parsed.role in ("tool", "function")
    content = joined(_part(part, f"{path}.content", at, in_result=in_result) for at, part in enumerate(parts))
    return parsed.model_copy(update={"content": content})


def _part(part: Any, path: str, at: int, *, in_result: bool) -> Content:
    if is_image_part(part):
        return attachment(part, f"{path}.{at}", in_result=in_result)
    if is_file_part(part):
        return document_part(part, f"{path}.{at}", in_result=in_result)
    if not is_attachment(part):
        return join_parts([part])
    what = f"'{path}' has part {at} of type {shown(part['type'])}"
    return (
        UnreadablePart(
            part["type"][:64], BadParameter(path, what, expected="text, an image or a file", do="remove it")
        ),
    )


@described(body=ChatBody, answer=ChatCompletion, media_types=(JSON, EVENTS))
def adapt_chat(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Generate a chat completion, as in OpenAI's API."""
    parsed = parse_chat(body)
    completion_id = f"chatcmpl-{facts.request_id}"
    named = parsed.model_copy(update={"model": facts.own_name or parsed.model})
    return to_ask(parsed), ChatDialect(named, completion_id, facts.created, heartbeat_as_delta=facts.heartbeat_as_delta)


def to_ask(body: ChatBody) -> GenerationInput:
    """Convert the body to a protocol-independent request.

    Raises:
        UnknownModel: `model` is not a valid model name.
        BadParameter: a field contradicts another one, or is malformed.
    """
    common = to_common_input(body, top_logprobs=(body.top_logprobs or 0) if body.logprobs else None)
    warnings = list(common.warnings)
    messages = with_notes([_for_template(message) for message in body.messages], warnings)
    return replace(
        common,
        messages=messages,
        continues_last=body.continues_last,
        hides_reasoning=common.hides_reasoning or bool(body.reasoning and body.reasoning.exclude),
        template_arguments=_template_arguments(body),
        max_new_tokens=positive_limit(body.token_limit),
        tools=_tools(body),
        streams_calls=body.stream,
        truncates=body.truncation != "disabled",
        keeps_documents=body.truncation == "keep_documents",
        may_truncate="truncation" not in body.model_fields_set,
        warnings=tuple(warnings),
        is_detached=body.background,
        cache_id=body.cache_id or "",
        thinking_budget=first_budget(
            common.thinking_budget,
            body.thinking and body.thinking.budget_tokens,
            body.reasoning and body.reasoning.max_tokens,
            *map((body.chat_template_kwargs or {}).get, ("thinking_budget", "reasoning_budget")),
        ),
    )


def _tools(body: ChatBody) -> Tools | None:
    if body.functions and body.uses_old_functions:
        return functions_of(body.functions, body.function_call)
    return tools_of(body.tools or (), body.tool_choice, parallel=body.parallel_tool_calls)


def state_comment(waiting: Waiting) -> bytes:
    """Encode the waiting state as an SSE comment with machine-readable JSON."""
    report = waiting.interruption
    state = {
        "phase": waiting.phase,
        "done": round(waiting.done, 4),
        "seconds_left": waiting.seconds_left or None,
        "waits_for": waiting.waits_for,
        "interruption": report and report.text,
        "next_step": report and report.next_step,
    }
    return comment(f"meshinfer {to_json(state).decode()}")


class ChatDialect(OpenAiDialect):
    """Encodes the response to one chat completion."""

    chunk_object = "chat.completion.chunk"

    def __init__(self, body: ChatBody, completion_id: str, created: int, *, heartbeat_as_delta: bool = False) -> None:
        """Create the encoder for one chat completion. `created` is Unix time in seconds."""
        super().__init__(body, completion_id, created, heartbeat_as_delta=heartbeat_as_delta)
        self._logprobs_wanted = body.logprobs
        self._has_old_calls = body.uses_old_functions
        self._calls: Counter[int] = Counter()
        """Number of tool calls started so far, by choice index."""
        self._choices = body.n
        self._has_begun = False
        self._truncates = body.truncation != "disabled"

    # --- streamed -------------------------------------------------------------------------------

    def begin(self, usage: Usage) -> bytes:
        self._once = self._dropped(usage)
        return b""

    def warn(self, warnings: Sequence[str]) -> None:
        self._once = self._once | {"warnings": [*self._once.get("warnings", ()), *warnings]}

    def sign_of_life(self, waiting: Waiting | None) -> bytes:
        sign = super().sign_of_life(waiting)
        return sign + state_comment(waiting) if waiting and not self._heartbeat_as_delta else sign

    def piece(self, piece: TextPiece, model: TextSide) -> bytes:
        logprobs = self._logprobs(piece.delta, model)
        continued, new = calls_around_text(piece.delta)
        if not (piece.delta.text or piece.delta.reasoning or continued or new) and logprobs is None:
            return b""
        out = self._roles() + self._call_chunks(piece.index, continued)
        if piece.delta.reasoning:
            out += self._chunk(piece.index, {"reasoning_content": piece.delta.reasoning})
        if piece.delta.text or logprobs is not None:
            out += self._chunk(piece.index, {"content": piece.delta.text}, logprobs=logprobs)
        return out + self._call_chunks(piece.index, new)

    def _call_chunks(self, index: int, calls: Sequence[CallDelta]) -> bytes:
        return b"".join(self._chunk(index, self._call_delta(index, call)) for call in calls if call.arguments)

    def _call_delta(self, index: int, call: CallDelta) -> dict[str, Any]:
        if call.name:
            entry = call_json(ToolCall(call.name, call.arguments), self._head["id"], index, self._calls[index])
            self._calls[index] += 1
        else:  # later deltas omit the id and name, because clients would concatenate them
            entry = {"function": {"arguments": call.arguments}}
        if self._has_old_calls:
            return {"function_call": entry["function"]}
        return {"tool_calls": [{"index": self._calls[index] - 1, **entry}]}

    def ended(self, ended: Ended) -> bytes:
        roles = self._roles()
        # Add the statistics to all remaining chunks, so that the last one has them whether or not usage was requested.
        self._head |= _statistics(ended.timing)
        return roles + self._chunk(ended.index, {}, reason=self._reason(ended.reason))

    # --- not streamed ---------------------------------------------------------------------------

    def whole(self, choices: list[Choice], usage: Usage, model: TextSide) -> bytes:
        out: list[dict[str, Any]] = []
        for index, choice in enumerate(choices):
            # OpenAI's schema requires `refusal` and `logprobs`, also when they are null.
            calls = choice.delta.tool_calls
            # `content` is null if there are only tool calls, because OpenAI's clients test for that.
            message: dict[str, Any] = {
                "role": "assistant",
                "content": choice.text if choice.text or not calls else None,
                "refusal": None,
            }
            if choice.delta.reasoning:
                message["reasoning_content"] = choice.delta.reasoning
            if calls and self._has_old_calls:
                message["function_call"] = function_json(calls[0])
            elif calls:
                response_id = self._head["id"]
                message["tool_calls"] = [
                    call_json(call, response_id, index, number) for number, call in enumerate(calls)
                ]
            logprobs = self._logprobs(choice.delta, model, empty=True)
            reason = self._reason(choice.reason)
            out.append({"index": index, "message": message, "logprobs": logprobs, "finish_reason": reason})
        ours = {**self._dropped(usage), **_statistics(choices[0].timing)}
        return to_json({**self._head, "object": "chat.completion", "choices": out, "usage": usage_json(usage), **ours})

    # --- parts ----------------------------------------------------------------------------------

    def _dropped(self, usage: Usage) -> dict[str, Any]:
        dropped = {"dropped_messages": usage.dropped_messages} if self._truncates or usage.dropped_messages else {}
        return dropped | ({"warnings": usage.warnings} if usage.warnings else {})

    def _reason(self, reason: AnswerEnd) -> str:
        if reason == "malformed_call":
            return "length"
        return "function_call" if reason == "tool_calls" and self._has_old_calls else reason

    def _empty_piece(self) -> bytes:
        return self._roles() or self._chunk(0, {})

    def _roles(self) -> bytes:
        """Return the opening role chunk of every choice on the first call, and empty bytes on later calls.

        OpenAI's client fails if the first chunk is not for choice 0.
        """
        if self._has_begun:
            return b""
        self._has_begun = True
        return b"".join(self._chunk(index, {"role": "assistant", "content": ""}) for index in range(self._choices))

    def _chunk(
        self,
        index: int,
        delta: dict[str, Any],
        *,
        reason: str | None = None,
        logprobs: dict[str, Any] | None = None,
    ) -> bytes:
        # finish_reason must be present, and null until the end: clients read it without a default.
        choice: dict[str, Any] = {"index": index, "delta": delta, "finish_reason": reason}
        if logprobs is not None:
            choice["logprobs"] = logprobs
        return self._choice_event(choice)

    def _logprobs(self, delta: TextDelta, model: TextSide, *, empty: bool = False) -> dict[str, Any] | None:
        """Return the `logprobs` object for a delta, or None if the client did not request it.

        A delta without tokens also yields None, unless `empty` is set.
        """
        if not self._logprobs_wanted or not (delta.tokens or empty):
            return None
        # Encoded one by one, because encoding all at once would hold the GIL for too long.
        return {"content": [Raw(to_json(token_logprob(token, model))) for token in delta.tokens], "refusal": None}


def _statistics(timing: Timing) -> dict[str, Any]:
    nodes = {"nodes": timing.node_names} if timing.node_names else {}
    return nodes | ({"draft_tokens": asdict(timing.drafts)} if timing.drafts else {})


def _template_arguments(body: ChatBody) -> dict[str, Any]:
    """Return the chat template variables: those that control reasoning, overridden by `chat_template_kwargs`."""
    given = body.chat_template_kwargs or {}
    for name in given:
        if name in _RESERVED_VARIABLES or not name.isidentifier():
            raise BadParameter(
                f"chat_template_kwargs.{name[:64]}",
                f"'chat_template_kwargs' sets {name[:64]!r}",
                expected="names of variables that the model's chat template reads, such as 'enable_thinking'",
            )
    reasoning = body.reasoning or _Reasoning()
    effort = body.reasoning_effort or reasoning.effort
    thinks = reasoning.enabled if body.enable_thinking is None else body.enable_thinking
    if thinks is None and body.thinking is not None:
        thinks = {"enabled": True, "disabled": False}.get(body.thinking.type)
    return {**reasoning_arguments(thinks, None if effort == "default" else effort), **given}


def _for_template(message: _Message) -> dict[str, Any]:
    """Convert a message to the format that chat templates expect.

    The roles `developer` and `function` become `system` and `tool`, and tool call arguments are parsed into objects.
    """
    out: dict[str, Any] = {
        "role": {"developer": "system", "function": "tool"}.get(message.role, message.role),
        "content": message.content if message.content is not None else message.refusal or "",
        "name": message.name,
        "tool_call_id": message.tool_call_id,
        "reasoning_content": message.reasoning_content or message.reasoning,
    }
    calls = [(call.id, call.function) for call in message.tool_calls or ()]
    if message.function_call is not None and not calls:
        calls = [("", message.function_call)]
    if calls:
        out["tool_calls"] = [template_call(key, each.name, parsed_arguments(each.arguments)) for key, each in calls]
    return without_nulls(out)
