"""Adapters for Anthropic's API: parse the bodies of POST /v1/messages and /v1/messages/count_tokens. Pure.

Anthropic's clients send new fields with every beta, so unknown fields are ignored, unless they look like a misspelling of
a known one. Null means absent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, TypeAdapter, WithJsonSchema

from meshinfer.api.anthropic.conversation import is_from_claude_code, template_messages
from meshinfer.api.anthropic.response import CountDialect, MessagesDialect
from meshinfer.api.anthropic.tools import DeclaredTools, ToolChoice, hosted_tool_warnings
from meshinfer.api.dialect import AnswerFormat, Dialect, GenerationInput, RequestFacts
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.field_rules import UnservedField, refuse_unserved, roots_of, unserved_warnings
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheOptions,
    ModelName,
    StopStrings,
    TextContent,
    TokenLimit,
    Tolerant,
    model_id_of,
    reasoning_arguments,
    refuse_misspelt,
    refuse_misspelt_inside,
)
from meshinfer.api.parameters.sampling_options import SamplingOptions, first_budget, supported_sampling, with_sampling
from meshinfer.api.parameters.unread_fields import refuse_unread, unread_warnings
from meshinfer.api.prompting.changes import ConversationChanges
from meshinfer.api.spec.endpoints import EVENTS, JSON, described
from meshinfer.api.spec.generation_schemas import AnthropicMessage, TokenCount

_REFUSED = (
    UnservedField("mcp_servers", "nodes do not connect to MCP servers"),
    UnservedField("container", "code execution is not supported"),
    UnservedField("compaction", "nodes do not summarise conversations"),
    UnservedField("thread.previous_message_id", "nodes store no conversations, so a request needs all messages"),
    UnservedField("resumption.token", "nodes store no responses"),
    UnservedField("server_timeout_minutes", "the setting `request_deadline_seconds` applies", unless=(60,)),
)
_REPORTED = (
    UnservedField("thread", "nodes store no conversations"),
    UnservedField("resumption.type", "nodes store no responses", unless=("disabled",)),
    UnservedField("context_management.edits.*.type", "nodes do not edit conversations", ("clear_thinking_20251015",)),
    UnservedField("context_management.edits.*.keep.type", "the chat template decides", only=("thinking_turns",)),
    UnservedField("output_config.task_budget", "only 'max_tokens' and 'thinking.budget_tokens' limit a response"),
    UnservedField("diagnostics", "a warning explains a cache miss"),
    UnservedField("tools.*.allowed_callers.*", "the model calls every tool directly", unless=("direct",)),
    *(
        UnservedField(f"{block}.{path}", reason, unless=("downsize",))
        for block in ("messages.*.content.*", "messages.*.content.*.content.*")
        for path, reason in (
            ("citations.enabled", "responses have no citations"),
            ("transformations.oversized_image", "large images are always scaled down"),
        )
    ),
)

# Maps OpenAI's field names to their Anthropic equivalents. A request with an OpenAI name is rejected, as it is by
# Anthropic's API.
_FOREIGN: Mapping[str, str] = {
    "max_completion_tokens": "max_tokens",
    "max_output_tokens": "max_tokens",
    "stop": "stop_sequences",
    "response_format": "output_config.format",
    "reasoning_effort": "output_config.effort",
}


def _fixed(value: Any) -> Any:
    """Convert a list to a tuple, as strict validation requires. Other values are unchanged."""
    return tuple(value) if isinstance(value, list) else value


class _Thinking(Tolerant):
    type: Literal["enabled", "adaptive", "between_tools", "disabled"]
    display: Literal["summarized", "omitted", "updates", "titles"] | None = None
    """How to show the reasoning. Every value except `omitted` shows all of it."""
    budget_tokens: TokenLimit | None = None


class _Format(Tolerant):
    type: Literal["json_schema"]
    schema_: Annotated[dict[str, Any], Field(alias="schema")]


class _OutputConfig(Tolerant):
    effort: Literal["low", "medium", "high", "xhigh", "max"] | None = None
    format: _Format | None = None


_MESSAGE = {
    "type": "object",
    "required": ["role", "content"],
    "properties": {
        "role": {"enum": ["user", "assistant", "system"]},
        "content": TypeAdapter(TextContent).json_schema(),
    },
}


class MessagesBody(Tolerant, SamplingOptions, CacheOptions):
    """The supported fields of the request body. Messages, system prompt and tools are checked when they are converted."""

    model: ModelName
    messages: Annotated[
        list[Annotated[dict[str, Any], WithJsonSchema(_MESSAGE)]], Field(min_length=1, max_length=MAX_MESSAGES)
    ]
    system: TextContent | None = None
    max_tokens: TokenLimit | None = None
    stop_sequences: StopStrings | None = None
    stream: bool = False
    tools: Annotated[tuple[dict[str, Any], ...], Field(max_length=1024), BeforeValidator(_fixed)] = ()
    tool_choice: ToolChoice = ToolChoice()
    thinking: _Thinking | None = None
    output_config: _OutputConfig = _OutputConfig()
    output_format: _Format | None = None
    """The former location of `output_config.format`."""

    @property
    def thinks(self) -> bool:
        """Whether the request enables thinking. As in Anthropic's API, it is off by default."""
        return self.thinking is not None and self.thinking.type != "disabled"


@described(body=MessagesBody, answer=AnthropicMessage, media_types=(JSON, EVENTS))
def adapt_messages(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Generate a chat response, as in Anthropic's API."""
    parsed = parse_messages(body)
    dialect = MessagesDialect(
        facts.request_id,
        facts.own_name or parsed.model,
        stream=parsed.stream,
        stops_broken_calls=is_from_claude_code(parsed.system),
        max_tokens=parsed.max_tokens,
        thoughts="none" if not parsed.thinks or parsed.thinking is None else parsed.thinking.display or "shown",
    )
    request = to_input(parsed)
    known = {*MessagesBody.model_fields, *roots_of(*_REFUSED, *_REPORTED)}
    warnings = *unserved_warnings(body, _REPORTED), *unread_warnings(body, known), *request.warnings
    return replace(request, warnings=warnings), dialect


@described(body=MessagesBody, answer=TokenCount)
def adapt_count(body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
    """Count the input tokens of a conversation."""
    parsed = parse_messages({**body, "stream": False, "compaction": None})
    return replace(to_input(parsed), max_new_tokens=0, only_counted=True, may_truncate=False), CountDialect(
        facts.request_id, parsed.model
    )


def parse_messages(body: Mapping[str, Any]) -> MessagesBody:
    """Parse the request body.

    Raises:
        BadParameter: a field is wrong or unsupported. The error names the first one.
    """
    given = supported_sampling(body, MessagesBody.model_fields)
    given.pop("speed", None)  # ignore Anthropic's fast mode, which would be rejected as a misspelt `seed`
    refuse_unserved(given, _REFUSED)
    refuse_misspelt(given, MessagesBody.model_fields, foreign=_FOREIGN)
    refuse_unread(given, MessagesBody.model_fields)
    refuse_misspelt_inside(given, thinking=_Thinking, output_config=_OutputConfig, tool_choice=ToolChoice)
    return validated(MessagesBody, given)


def to_input(body: MessagesBody) -> GenerationInput:
    """Convert the body to a protocol-independent request.

    Raises:
        UnknownModel: `model` is not a valid model name.
        BadParameter: a message or a tool is malformed or not supported.
    """
    answer_format = body.output_config.format or body.output_format
    warnings = hosted_tool_warnings(body.tools)
    changes = ConversationChanges(reasoning_arguments(body.thinks, body.output_config.effort))
    tools = DeclaredTools(body.tools, changes)
    messages = template_messages(body.system, body.messages, tools, changes, [*_reasoning(body)], warnings)
    chosen = tools.chosen(body.tool_choice)
    # A deferred tool that only `tool_choice` names is defined last, but before a response that is to be continued.
    end = len(messages) - (bool(messages) and messages[-1]["role"] == "assistant")
    messages = (*messages[:end], *changes.messages(), *messages[end:])
    request = GenerationInput(
        model_id=model_id_of(body.model),
        messages=messages,
        warnings=tuple(warnings),
        may_truncate=True,
        continues_last=True,
        template_arguments=changes.reasoning,
        thinking_budget=first_budget(body.thinking and body.thinking.budget_tokens),
        max_new_tokens=body.max_tokens if body.max_tokens is not None and body.max_tokens >= 0 else None,
        stops=tuple(body.stop_sequences or ()),
        tools=changes.tools(chosen),
        streams_calls=body.stream,
        answer_format=answer_format
        and AnswerFormat("json_schema", to_json(answer_format.schema_).decode(), is_strict=True),
    )
    return with_sampling(request, body)


def _reasoning(body: MessagesBody) -> Iterator[dict[str, Any]]:
    """Yield the template arguments for each message. A message that sets an effort overrides the earlier one."""
    effort = body.output_config.effort
    for index, message in enumerate(body.messages):
        if config := message.get("output_config"):
            effort = validated(_OutputConfig, config, f"messages.{index}.output_config").effort or effort
        yield reasoning_arguments(body.thinks, effort)
