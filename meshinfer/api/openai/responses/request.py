"""OpenAI's Responses: parses request bodies, and resolves their references to stored responses.

New versions of OpenAI's clients and of Codex send new fields, so unknown fields only cause a warning, unless they look
like a misspelling of a known one. Null means absent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, get_args

from msgspec import Raw
from pydantic import Field, WithJsonSchema

from meshinfer.api.dialect import Dialect, GenerationInput, RequestFacts
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.large_json import to_json_in_steps
from meshinfer.api.http.validation import validated
from meshinfer.api.images.parts import attachments_in, left_out
from meshinfer.api.openai.request import NO_DESCRIPTION, STREAM_OPTIONS, answer_format_of
from meshinfer.api.openai.responses.items import Item, items_of, template_messages, without_image_data
from meshinfer.api.openai.responses.output import REPORTED_SAMPLING, BackgroundDialect, ResponsesDialect
from meshinfer.api.openai.responses.store import StoredResponses, values_of
from meshinfer.api.openai.responses.tools import InputTools, callable_tools
from meshinfer.api.openai.tools import MAX_TOOLS
from meshinfer.api.parameters.field_rules import UnservedField, refuse_unserved, roots_of, unserved_warnings
from meshinfer.api.parameters.priority import tier_of
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheOptions,
    ModelName,
    StopStrings,
    TokenLimit,
    Tolerant,
    model_id_of,
    positive_limit,
    reasoning_arguments,
    refuse_misspelt,
    refuse_misspelt_inside,
    without_nulls,
)
from meshinfer.api.parameters.sampling_options import SamplingOptions, first_budget, supported_sampling, with_sampling
from meshinfer.api.parameters.unread_fields import refuse_unread, unread_warnings
from meshinfer.api.prompting.changes import ConversationChanges
from meshinfer.api.spec.endpoints import EVENTS, JSON, described
from meshinfer.api.spec.generation_schemas import OpenAiResponse
from meshinfer.base.units import format_bytes

MAX_METADATA_BYTES = 16 * 1024
"""Size limit for `metadata`, which every lifecycle event repeats. OpenAI allows 16 pairs of up to 576 characters."""

_NO_LOGPROBS = "log-probabilities are only given by /v1/chat/completions"
_REFUSED = (
    UnservedField("background_options.continuation_id", "use 'previous_response_id' to continue a response"),
    UnservedField("conversation", "nodes store no conversations: use 'previous_response_id' or send all items"),
    UnservedField("prompt", "nodes store no prompts"),
    UnservedField("top_logprobs", _NO_LOGPROBS),
    UnservedField("moderation", "moderation is not available"),
)
_REPORTED = (
    *STREAM_OPTIONS,
    UnservedField("text.format.description", NO_DESCRIPTION),
    UnservedField("prompt_cache_options.comparison_response_id", "a warning explains a cache miss"),
    UnservedField("include.*", _NO_LOGPROBS, only=("message.output_text.logprobs",)),
    UnservedField("context_management", "nodes do not summarise conversations"),
    UnservedField("text.verbosity", "no model has this setting", unless=("medium",)),
    UnservedField("reasoning.mode", "no model has this setting", unless=("standard",)),
    UnservedField("reasoning.experimental", "no model has this setting"),
    UnservedField("input.*.reasoning.experimental", "no model has this setting"),
    UnservedField("reasoning.context", "the chat template decides", unless=("auto",)),
    UnservedField("tools.*.allowed_callers.*", "the model calls every tool directly", unless=("direct",)),
    UnservedField("tools.*.tools.*.allowed_callers.*", "the model calls every tool directly", unless=("direct",)),
)

# Maps Chat Completions fields to their Responses equivalents. A request with a Chat Completions field is rejected, as
# it is by OpenAI's API.
_FOREIGN: Mapping[str, str] = {
    "max_tokens": "max_output_tokens",
    "max_completion_tokens": "max_output_tokens",
    "response_format": "text.format",
    "reasoning_effort": "reasoning.effort",
}


_Effort = Literal["none", "off", "minimal", "low", "medium", "high", "xhigh", "max"]
_REPORTED_EFFORTS = {name: name for name in get_args(_Effort)} | {"off": "none", "minimal": "low", "max": "xhigh"}
"""Maps the requested reasoning effort to the value that the response reports.

The Open Responses specification lacks `off`, `minimal` and `max`, so they map to the nearest valid value.
"""
_REQUIRED_FIELDS: Mapping[str, Mapping[str, Any]] = {
    "function": {"description": None, "parameters": None, "strict": False},
    "json_schema": {"name": "response", "description": None, "schema": None, "strict": False},
}
"""Defaults for the tool and format fields that a request may omit but that the response must include."""


class _Reasoning(Tolerant):
    effort: str | None = None
    """The reasoning effort. Any string is accepted, because Codex forwards whatever its settings contain."""
    summary: str | None = None
    generate_summary: str | None = None
    """The old name of `summary`."""
    max_tokens: TokenLimit | None = None
    """OpenRouter's thinking budget."""
    exclude: bool | None = None
    """OpenRouter's form of `include_reasoning: false`."""


class _PromptCache(Tolerant):
    prewarm: bool | None = None
    """Only fill the prefix cache."""


class _Text(Tolerant):
    format: dict[str, Any] | None = None
    verbosity: Literal["low", "medium", "high"] | None = None


class _Update(Tolerant):
    reasoning: dict[str, Any] = Field(default_factory=dict[str, Any])
    text: _Text = _Text()


_INPUT = {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "object"}}, {"type": "null"}]}


class ResponsesBody(Tolerant, SamplingOptions, CacheOptions):
    """The supported fields of the request body. Items and tools are checked when they are converted."""

    model: ModelName
    input: Annotated[Any, WithJsonSchema(_INPUT)] = None
    instructions: str | None = None
    previous_response_id: str | None = None
    max_output_tokens: TokenLimit | None = None
    stop: StopStrings | None = None
    tools: Annotated[list[Any], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True
    text: _Text = _Text()
    reasoning: _Reasoning = _Reasoning()
    include_reasoning: bool = True
    background: bool = False
    """Run the response without a connection. Any node can then retrieve, stream or cancel it."""
    store: bool = True
    stream: bool = False
    truncation: Literal["auto", "disabled"] = "disabled"
    """`auto` drops the oldest items of a conversation that does not fit."""
    metadata: dict[str, Any] | None = None
    prompt_cache_options: _PromptCache = _PromptCache()


_KNOWN = {*ResponsesBody.model_fields, *roots_of(*_REFUSED, *_REPORTED)}


def parse_responses(body: Mapping[str, Any]) -> ResponsesBody:
    """Parse the request body.

    Raises:
        BadParameter: a field is wrong or unsupported. The error names the first one.
    """
    given = supported_sampling(body, ResponsesBody.model_fields)
    refuse_unserved(given, _REFUSED)
    refuse_misspelt(given, ResponsesBody.model_fields, foreign=_FOREIGN)
    refuse_unread(given, _KNOWN)
    refuse_misspelt_inside(given, reasoning=_Reasoning, text=_Text)
    parsed = validated(ResponsesBody, given)
    if (size := len(to_json_in_steps(parsed.metadata or {}))) > MAX_METADATA_BYTES:
        raise BadParameter("metadata", f"'metadata' has {size} bytes", expected=f"at most {MAX_METADATA_BYTES}")
    if parsed.input is None and parsed.previous_response_id is None:
        raise BadParameter("input", "'input' is missing", do="add it")
    return parsed


class ResponsesApi:
    """The adapter for POST /v1/responses, which is routed like all generation requests."""

    def __init__(self, memory: StoredResponses | None = None) -> None:
        self.memory = memory or StoredResponses()

    @described(body=ResponsesBody, answer=OpenAiResponse, media_types=(JSON, EVENTS))
    def adapt(self, body: Mapping[str, Any], facts: RequestFacts) -> tuple[GenerationInput, Dialect]:
        """Generate a response, as in OpenAI's Responses API."""
        parsed = parse_responses(body)
        key_id = facts.client_key_id
        earlier = self.memory.previous(parsed.previous_response_id, key_id) if parsed.previous_response_id else ()
        given, outputs = items_of(parsed.input or []), dict[str, Any]()
        new = tuple(self.memory.referred(item, f"input.{index}", key_id, outputs) for index, item in enumerate(given))
        return self._adapt(body, parsed, earlier, new, facts)

    def adapt_again(
        self, body: Mapping[str, Any], items: Sequence[Item], facts: RequestFacts
    ) -> tuple[GenerationInput, Dialect]:
        """Adapt a background request at a node that takes it over. `items` are its whole conversation."""
        return self._adapt(body, parse_responses({**body, "input": []}), (), items, facts)

    def _adapt(
        self,
        body: Mapping[str, Any],
        parsed: ResponsesBody,
        earlier: Sequence[Item],
        new: Sequence[Item],
        facts: RequestFacts,
    ) -> tuple[GenerationInput, Dialect]:
        items = (*earlier, *new)
        if not 0 < len(items) <= MAX_MESSAGES:
            raise BadParameter("input", f"the conversation has {len(items)} items", expected=f"1 to {MAX_MESSAGES}")
        warnings, changes = list[str](), ConversationChanges(_reasoning(parsed))
        tools, reasoning = InputTools(parsed.tools or (), changes, warnings), list[dict[str, Any]]()
        for index, item in enumerate(items):
            parsed = _updated(parsed, item, f"input.{index}", warnings)
            reasoning.append(_reasoning(parsed))
        messages = template_messages(parsed.instructions, items, tools, changes, reasoning, warnings)
        if not messages:
            raise BadParameter("input", "'input' has no message", do="add one")
        offered = tools.offered()
        if parsed.reasoning.effort not in (None, *get_args(_Effort)):
            warnings.append(left_out("reasoning.effort", "no model has this setting"))
        compacts = items[-1].get("type") == "compaction_trigger"
        choice = "none" if compacts else parsed.tool_choice
        asked = GenerationInput(
            model_id=model_id_of(parsed.model),
            messages=messages,
            max_new_tokens=0 if parsed.prompt_cache_options.prewarm else positive_limit(parsed.max_output_tokens),
            template_arguments=changes.reasoning,
            stops=tuple(parsed.stop or ()),
            tools=changes.tools(callable_tools(offered, choice, parallel=parsed.parallel_tool_calls)),
            streams_calls=parsed.stream or parsed.background,
            answer_format=None if compacts else answer_format_of(parsed.text.format, "text.format"),
            truncates=parsed.truncation == "auto",
            may_truncate="truncation" not in parsed.model_fields_set,
            warnings=(*unserved_warnings(body, _REPORTED), *unread_warnings(body, _KNOWN), *warnings),
            hides_reasoning=not parsed.include_reasoning or bool(parsed.reasoning.exclude),
            thinking_budget=first_budget(parsed.reasoning.max_tokens),
            is_detached=parsed.background,
        )
        kept, image_bytes = items, sum(len(each.data) for each in attachments_in(messages))
        if parsed.store and earlier and image_bytes > (limit := self.memory.image_limit_bytes):
            if parsed.truncation != "auto":
                what = f"the stored conversation's images and documents would have more than {format_bytes(limit)}"
                raise BadParameter(
                    "input", what, do="start a new one, or drop the earlier ones with `truncation: auto`"
                )
            kept = (*map(without_image_data, earlier), *new)
        if compacts:
            kept = tuple(filter(_outlasts_compaction, kept))
        history = values_of(kept) if parsed.store else None
        head = _head(parsed, facts)
        size_bytes = sum(part.size_bytes for value in history or () for part in value)
        size_bytes += sum(len(each) for each in head.values() if isinstance(each, Raw))
        # A background response is refused instead, when it starts.
        if parsed.store and not parsed.background and (refusal := self.memory.refusal(facts, size_bytes)):
            asked = replace(asked, warnings=(*asked.warnings, f"the response is not stored: {refusal.what}"))
            head["store"], history = False, None

        def keep(response: Mapping[str, Any]) -> None:
            if history is not None and not parsed.background:
                self.memory.keep(facts, response, history)

        labels = {name: _label(body.get(name)) for name in ("safety_identifier", "prompt_cache_key")}
        dialect = (BackgroundDialect if parsed.background else ResponsesDialect)(
            facts.request_id,
            head | labels | {"service_tier": tier_of(body)},
            stream=parsed.stream,
            summarised=bool(parsed.reasoning.summary or parsed.reasoning.generate_summary),
            offered=offered,
            keep=keep,
            compacts=compacts,
        )
        if isinstance(dialect, BackgroundDialect):
            dialect.inputs, dialect.history = history if history and kept is items else values_of(items), history
        return with_sampling(asked, parsed), dialect


def _updated(body: ResponsesBody, item: Item, path: str, warnings: list[str]) -> ResponsesBody:
    """`body` with the settings of `item`, if that is a `configuration_update`."""
    if item.get("type") != "configuration_update":
        return body
    update = validated(_Update, without_nulls(item), path)
    if (effort := update.reasoning.get("effort")) in get_args(_Effort):
        body = body.model_copy(update={"reasoning": body.reasoning.model_copy(update={"effort": effort})})
    elif effort is not None:
        warnings.append(left_out(f"{path}.reasoning.effort", "no model has this setting"))
    return body if update.text.format is None else body.model_copy(update={"text": update.text})


def _reasoning(body: ResponsesBody) -> dict[str, Any]:
    effort = body.reasoning.effort
    return reasoning_arguments(None, effort if effort in _REPORTED_EFFORTS else None)


def _outlasts_compaction(item: Item) -> bool:
    """Whether an item survives compaction: instructions, tools, settings and user messages do."""
    is_setting = item.get("type") in ("additional_tools", "configuration_update")
    return is_setting or item.get("role") in ("system", "developer", "user")


def _head(body: ResponsesBody, facts: RequestFacts) -> dict[str, Any]:
    """Return the response fields that are known before generation starts.

    The Open Responses specification requires all of them. Fields echoed from the request can be large and recur in
    several stream events, so they are encoded as JSON once, here.
    """
    sent = {
        "instructions": body.instructions,
        "metadata": body.metadata or {},
        "text": {"format": _completed(body.text.format or {"type": "text"})},
        "tool_choice": _reported_choice(body.tool_choice),
        "tools": [_completed(tool) for tool in body.tools or ()],
    }
    return {
        **{name: Raw(to_json_in_steps(value)) for name, value in sent.items()},
        "id": f"resp_{facts.request_id}",
        "object": "response",
        "created_at": facts.created,
        "completed_at": None,
        "status": "in_progress",
        "background": body.background,
        "error": None,
        "incomplete_details": None,
        "max_output_tokens": body.max_output_tokens,
        "max_tool_calls": None,
        "model": facts.own_name or body.model,
        "output": [],
        "parallel_tool_calls": body.parallel_tool_calls,
        "previous_response_id": body.previous_response_id,
        "reasoning": {
            "effort": _REPORTED_EFFORTS.get(body.reasoning.effort or ""),
            "summary": body.reasoning.summary if body.reasoning.summary in ("auto", "concise", "detailed") else None,
        },
        "store": body.store,
        **REPORTED_SAMPLING,
        **body.model_dump(include=set(REPORTED_SAMPLING), exclude_none=True),
        "top_logprobs": 0,
        "truncation": body.truncation,
        "usage": None,
    }


def _completed(given: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the defaults of a tool's or a response format's required fields."""
    required = _REQUIRED_FIELDS.get(str(given.get("type")), {})
    return {**given, **{name: value for name, value in required.items() if given.get(name) is None}}


def _reported_choice(choice: Any) -> Any:
    if isinstance(choice, Mapping) and choice.get("type") == "allowed_tools":
        return {"mode": "auto", "tools": [], **without_nulls(choice)}
    return choice


def _label(value: Any) -> str | None:
    """Return the value to echo for a field that has no effect, truncated to OpenAI's limit of 64 characters."""
    return value[:64] if isinstance(value, str) else None
