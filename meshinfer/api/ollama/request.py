"""Parses the bodies of Ollama's `/api/chat` and `/api/generate`. Pure.

Ollama ignores fields and options that it does not know, and clients rely on that. So only likely misspellings are
rejected, along with unsupported fields that would change the response. A request without a prompt loads the model, or
frees its memory with `keep_alive: 0`.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field
from pydantic_core import from_json

from meshinfer.api.dialect import AnswerFormat, GenerationInput, Tools
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.large_json import to_json_in_steps
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import shown, validated
from meshinfer.api.images.parts import Content, ImageSource, joined, left_out, misplaced, with_notes, without_images
from meshinfer.api.ollama.options import Options, clamping_notes, with_penalty_window
from meshinfer.api.openai.tools import MAX_TOOLS, ToolDefinition, tools_of
from meshinfer.api.parameters.field_rules import UnservedField, refuse_unserved
from meshinfer.api.parameters.request_fields import (
    MAX_MESSAGES,
    CacheOptions,
    Int,
    ModelName,
    TextContent,
    Tolerant,
    join_parts,
    model_id_of,
    parsed_arguments,
    positive_limit,
    reasoning_arguments,
    refuse_misplaced,
    refuse_misspelt,
    template_call,
    with_parsed_messages,
    without_nulls,
)
from meshinfer.api.parameters.sampling_options import (
    REFUSED_UNLESS,
    is_sampling_option,
    supported_sampling,
    with_sampling,
)
from meshinfer.api.parameters.unread_fields import refuse_unread, unread_warnings
from meshinfer.api.prompting.prompts import plain_text
from meshinfer.models.modelfile import UNUSED_PARAMETERS
from meshinfer.text.interface import BY_TEMPLATE

DEFAULT_SAMPLING: Mapping[str, Any] = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
"""Ollama's default sampling. A model's own values take precedence (see `model_defaults`)."""

THINK_LEVELS = ("low", "medium", "high", "xhigh", "max")

MAX_CONTEXT_BYTES = 4 * 1024 * 1024
"""Size limit for the conversation in Ollama's `context` field, both before and after decompression."""

_LIMIT_NAMES = ("max_tokens", "max_output_tokens", "max_completion_tokens", "n_predict")
_OTHER_OPTIONS = ("stop", "num_predict", "num_ctx", *_LIMIT_NAMES)

_UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION_PART = rf"(\d{{1,20}}(?:\.\d{{0,20}})?|\.\d{{1,20}})({'|'.join(sorted(_UNITS, key=len, reverse=True))})"
_DURATION = re.compile(rf"[+-]?(?:{_DURATION_PART})+", re.ASCII)
_ALWAYS_SECONDS = 1e10
"""The keep-alive time that a negative duration stands for: about three centuries, so effectively for ever."""

_ROLES = ("system", "developer", "user", "assistant", "tool")
_IMAGE_TAG = re.compile(r"\[img(?:-([0-9]{1,4}))?\]")
_Images = Annotated[list[str], Field(max_length=MAX_MESSAGES, fail_fast=True)]


class _CalledFunction(Tolerant):
    name: str
    arguments: dict[str, Any] | str = Field(default_factory=dict[str, Any])


class _ToolCall(Tolerant):
    id: str = ""
    function: _CalledFunction


def _lower(role: Any) -> Any:
    return role.lower() if isinstance(role, str) else role


class _Message(Tolerant):
    role: Annotated[str, Field(pattern=r"^(\w[\w .-]{0,63})?$"), BeforeValidator(_lower)]
    """`system`, `developer`, `user`, `assistant`, `tool`, or a custom role that the chat template supports."""
    content: Annotated[str, BeforeValidator(join_parts, json_schema_input_type=TextContent)] = ""
    thinking: str | None = None
    images: _Images | None = None
    tool_calls: Annotated[list[_ToolCall], Field(max_length=MAX_TOOLS)] | None = None
    tool_name: str | None = None
    name: str | None = None
    tool_call_id: str | None = None


class OllamaBody(Tolerant, CacheOptions):
    """The supported fields that `/api/chat` and `/api/generate` share."""

    model: ModelName
    stream: bool = True
    options: Options = Options()
    format: Any = None
    """The structured output format: `json` or a JSON schema."""
    think: Any = None
    """Whether the model reasons before it responds, or how much."""
    keep_alive: Any = None
    """How long the idle model stays loaded: seconds, or a Go duration such as `1h30m`. Negative means for ever."""
    logprobs: bool = False
    top_logprobs: Annotated[Int, Field(ge=0, le=20)] = 0
    truncate: bool = True
    """Drop the oldest turns of a conversation that does not fit. False: reject it."""
    render_only: bool = Field(default=False, alias="_debug_render_only")
    """Return the prompt in `_debug_info.rendered_template`, and generate nothing."""


class ChatBody(OllamaBody):
    """The supported fields of `/api/chat`."""

    messages: list[_Message] = Field(default_factory=list[_Message])
    tools: Annotated[list[ToolDefinition], Field(max_length=MAX_TOOLS)] | None = None


class GenerateBody(OllamaBody):
    """The supported fields of `/api/generate`."""

    prompt: str = ""
    system: str = ""
    suffix: str = ""
    """The text after the response, for models with fill-in-the-middle tokens."""
    images: _Images | None = None
    """Images as base64. They precede the prompt, unless tags such as `[img-0]` position them inside it."""
    raw: bool = False
    template: str = ""
    """A chat template in Go's template syntax that overrides the model's own template."""
    context: Annotated[list[Int], Field(max_length=MAX_CONTEXT_BYTES, fail_fast=True)] | None = None


_FIELDS = {field.alias or name for each in (ChatBody, GenerateBody) for name, field in each.model_fields.items()}

Task = Literal["answer", "load", "unload"]


@dataclass(frozen=True, slots=True)
class OllamaRequest:
    """A parsed request."""

    body: OllamaBody
    task: Task
    ask: GenerationInput
    conversation: tuple[Mapping[str, Any], ...] | None = None
    """The conversation so far, to encode in the response's `context`. None if the response has no `context`."""


def parse_chat(body: Mapping[str, Any]) -> OllamaRequest:
    """Parse the body of `/api/chat`. Call this in a thread.

    Raises:
        UnknownModel: `model` is not a valid model name.
        BadParameter: a field is wrong or unsupported. The error names the first one.
    """
    parsed = validated(ChatBody, with_parsed_messages(_supported(body, ChatBody), _parse_message))
    if not parsed.messages:
        refuse_misplaced(body, ("prompt", "input"), "messages")
        return _without_prompt(parsed)
    tools = tools_of(parsed.tools or (), None, parallel=True)
    messages: list[Mapping[str, Any]] = []
    earlier_images = 0
    for index, message in enumerate(parsed.messages):
        content: Content = message.content
        if message.images:
            path, in_result = f"messages.{index}.images", message.role == "tool"
            content = _with_images(message.content, message.images, path, earlier_images, in_result=in_result)
            earlier_images += len(message.images)
        elif others := misplaced(body["messages"][index], f"messages.{index}", "images"):
            content = joined([others, content])
        messages.append(_for_template(message, content))
    if not earlier_images:
        refuse_misplaced(body, ("images",), f"messages.{len(messages) - 1}.images")
    warnings = _unread(body, ("prompt", "system", "images", "context", "suffix", "template"), "/api/chat")
    warnings += _option_warnings(body)
    others = sorted({message.role for message in parsed.messages}.difference(_ROLES))
    warnings += [f"the role '{role}' counts only if the model's template knows it" for role in others]
    noted = with_notes(messages, warnings)
    request = replace(_common(parsed, tools), messages=noted, continues_last=BY_TEMPLATE, warnings=tuple(warnings))
    return OllamaRequest(parsed, "answer", request)


def parse_generate(body: Mapping[str, Any]) -> OllamaRequest:
    """Parse the body of `/api/generate`. Call this in a thread. Raises the same errors as `parse_chat`."""
    refuse_unserved(body, (UnservedField(name, "no model generates images") for name in ("width", "height", "steps")))
    parsed = validated(GenerateBody, _supported(body, GenerateBody))
    if not (parsed.prompt or parsed.suffix or parsed.images):
        refuse_misplaced(body, ("messages", "input"), "prompt")
        return _without_prompt(parsed)
    warnings = _unread(body, ("messages", "tools"), "/api/generate") + _option_warnings(body)
    if parsed.raw:
        warnings += _unread(body, ("suffix",), "a raw prompt")
    elif parsed.suffix:
        warnings += _unread(body, ("system", "context"), "fill-in-the-middle")
    common = replace(_common(parsed, None), template=parsed.template, warnings=tuple(warnings))
    content = _with_images(parsed.prompt, parsed.images, "images") if parsed.images else parsed.prompt
    if parsed.suffix and parsed.images:
        raise BadParameter("images", "'images' with 'suffix'", expected="only one of them")
    # As in Ollama, a fill-in-the-middle prompt has no system message and no earlier turns.
    if parsed.suffix and not parsed.raw:
        return OllamaRequest(parsed, "answer", replace(common, prompts=(parsed.prompt,), suffix=parsed.suffix))
    if parsed.raw:
        for name in ("system", "context", "template"):
            if getattr(parsed, name):
                raise BadParameter(name, f"'{name}' with 'raw'", expected="the whole prompt in 'prompt'")
        if parsed.images:
            raw = replace(common, messages=({"role": "user", "content": content},), is_raw=True)
            return OllamaRequest(parsed, "answer", raw)
        return OllamaRequest(parsed, "answer", replace(common, prompts=(parsed.prompt,)))
    earlier = _conversation_in(parsed.context) if parsed.context else []
    system = [{"role": "system", "content": parsed.system}] if parsed.system else []
    if system:
        earlier = [message for message in earlier if message["role"] != "system"]
    messages = (*system, *earlier, {"role": "user", "content": content})
    texts = tuple(without_images(messages, ""))  # as in Ollama, `context` has no images
    return OllamaRequest(parsed, "answer", replace(common, messages=messages, plain_prompt=plain_text(texts)), texts)


class ContextWriter:
    """Builds the `context` field of an /api/generate response: the compressed conversation, opaque to clients."""

    def __init__(self, conversation: Sequence[Mapping[str, Any]]) -> None:
        """Compress the conversation up to the response. Call this in a thread: it can take a tenth of a second."""
        self._compressor = zlib.compressobj()
        # Leave the JSON list open, so that the response can be appended.
        self._data = self._compressor.compress(memoryview(to_json_in_steps(conversation))[:-1])

    def with_answer(self, text: str) -> list[int]:
        answer = to_json({"role": "assistant", "content": text})
        return list(self._data + self._compressor.compress(b"," + answer + b"]") + self._compressor.flush())


# --- parts ----------------------------------------------------------------------------------------


def _unread(body: Mapping[str, Any], names: Sequence[str], reader: str) -> list[str]:
    """Return a warning for each of the ignored fields `names` that the body sets.

    `reader` is the route or mode that ignores them, for the warning's text. Ollama ignores the same fields.
    """
    return [left_out(name, f"{reader} does not read it") for name in names if body.get(name)]


def _option_warnings(body: Mapping[str, Any]) -> list[str]:
    """Return warnings for out-of-range values, and for obsolete samplers and unknown fields, which Ollama ignores too."""
    options = inner if isinstance(inner := body.get("options"), Mapping) else {}
    given = without_nulls({**body, **options})
    known = {*Options.model_fields, *_OTHER_OPTIONS, *UNUSED_PARAMETERS, "cache_salt"}
    unknown = *unread_warnings(body, {*known, *_FIELDS}), *unread_warnings(options, known, "options.")
    names = (name for name in ("mirostat", "tfs_z") if name in given and given[name] not in REFUSED_UNLESS[name])
    return [*(left_out(f"options.{name}", UNUSED_PARAMETERS[name]) for name in names), *clamping_notes(given), *unknown]


def _conversation_in(context: list[int]) -> list[dict[str, Any]]:
    try:
        reader = zlib.decompressobj()
        text = reader.decompress(bytes(context), MAX_CONTEXT_BYTES)
        messages = [_Message.model_validate(message) for message in from_json(text)]
    except ValueError, TypeError, zlib.error:  # pydantic's errors are ValueErrors
        raise BadParameter(
            "context",
            "'context' is not from a response of this server",
            expected="the 'context' of an earlier response, unchanged",
            do="leave it out, or send the conversation to /api/chat",
        ) from None
    return [{"role": message.role, "content": message.content} for message in messages]


def _without_prompt(body: OllamaBody) -> OllamaRequest:
    frees = parse_keep_alive(body.keep_alive) == 0
    # Use a dummy prompt. A load request generates one token, which loads the model. An unload request generates none.
    request = replace(_common(body, None), answer_format=None, prompts=((0,),), max_new_tokens=1)
    if frees:
        return OllamaRequest(body, "unload", replace(request, max_new_tokens=0, unload=True, keep_alive_seconds=None))
    return OllamaRequest(body, "load", request)


def parse_keep_alive(given: Any) -> float | None:
    """The field `keep_alive` in seconds; None if it is not given."""
    if given is None or given == "":
        return None
    text = str(given).strip()
    try:
        seconds = float(text)
    except ValueError:
        if not _DURATION.fullmatch(text):
            what = f"'keep_alive' is {shown(given)}"
            raise BadParameter("keep_alive", what, expected="seconds, or a duration such as '5m'") from None
        seconds = sum(float(number) * _UNITS[unit] for number, unit in re.findall(_DURATION_PART, text, re.ASCII))
        seconds = -seconds if text.startswith("-") else seconds
    return seconds if 0 <= seconds < _ALWAYS_SECONDS else _ALWAYS_SECONDS


def _common(body: OllamaBody, tools: Tools | None) -> GenerationInput:
    """A request with everything but the prompt."""
    options = body.options
    given = {"repetition_penalty": options.repeat_penalty, "top_logprobs": body.top_logprobs if body.logprobs else None}
    request = GenerationInput(
        model_id=model_id_of(body.model),
        template_arguments=think_arguments(body.think),
        max_new_tokens=positive_limit(options.num_predict),
        context_tokens=positive_limit(options.num_ctx),
        stops=tuple(options.stop or ()),
        sampling={**DEFAULT_SAMPLING, **without_nulls(given)},
        tools=tools,
        answer_format=_answer_format(body.format),
        keep_alive_seconds=parse_keep_alive(body.keep_alive),
        truncates=body.truncate,
    )
    request = with_sampling(request, options)
    request = replace(request, max_new_tokens=0, shows_prompt=True) if body.render_only else request
    return replace(request, seed=None) if options.seed == -1 else request


def think_arguments(think: Any) -> dict[str, Any]:
    """The variables of the chat template for the field `think`. Raises BadParameter."""
    if think is None or isinstance(think, bool):
        return reasoning_arguments(think)
    if think not in THINK_LEVELS:
        levels = ", ".join(map(repr, THINK_LEVELS))
        raise BadParameter("think", f"'think' is {shown(think)}", expected=f"true, false, {levels}")
    return reasoning_arguments(None, think)


def _answer_format(given: Any) -> AnswerFormat | None:
    if isinstance(given, dict):
        return AnswerFormat("json_schema", to_json(given).decode())
    if given == "json":
        return AnswerFormat("json_object")
    if given:
        raise BadParameter("format", f"'format' is {shown(given)}", expected="'json' or a JSON schema")
    return None


def _for_template(message: _Message, content: Content) -> Mapping[str, Any]:
    """The message in the format that chat templates read."""
    rendered: dict[str, Any] = {
        "role": message.role,
        "content": content,
        "reasoning_content": message.thinking,
        "name": message.tool_name or message.name,
        "tool_call_id": message.tool_call_id,
    }
    if message.tool_calls:
        rendered["tool_calls"] = [_call_for_template(call) for call in message.tool_calls]
    return without_nulls(rendered)


def _call_for_template(call: _ToolCall) -> Mapping[str, Any]:
    name, arguments = call.function.name, call.function.arguments
    return template_call(call.id, name, parsed_arguments(arguments) if isinstance(arguments, str) else arguments)


def _parse_message(index: int, message: Any) -> _Message:
    if not isinstance(message, Mapping):
        raise BadParameter(f"messages.{index}", f"'messages.{index}' is {shown(message)}", expected="an object")
    parsed = validated(_Message, without_nulls(message), f"messages.{index}")
    if parsed.role not in _ROLES and (near := get_close_matches(parsed.role, _ROLES, n=1, cutoff=0.75)):
        path = f"messages.{index}.role"
        raise BadParameter(path, f"'{path}' is {shown(parsed.role)}", expected=f"perhaps '{near[0]}'")
    return parsed


def _with_images(text: str, images: Sequence[str], path: str, earlier: int = 0, *, in_result: bool = False) -> Content:
    """Combine a text with its images.

    `[img]` inserts the next image. `[img-N]` inserts image N, where the numbering includes the `earlier` images of
    previous messages. Images without a tag precede the text.
    """
    unplaced = {earlier + at: ImageSource(f"{path}.{at}", data, in_result=in_result) for at, data in enumerate(images)}
    parts: list[Content] = []
    end = 0
    for tag in _IMAGE_TAG.finditer(text):
        if image := unplaced.pop(int(tag[1]) if tag[1] else next(iter(unplaced), -1), None):
            parts += text[end : tag.start()], (image,)
            end = tag.end()
    return joined([tuple(unplaced.values()), *parts, text[end:]])


def _supported(body: Mapping[str, Any], model: type[OllamaBody]) -> dict[str, Any]:
    """Return the body's non-null fields, with sampling options and limits normalised and moved into `options`."""
    given = without_nulls(body)
    # Some clients put options at the top level of the body, as in OpenAI's API.
    beside = {name: given.pop(name) for name in list(given) if is_sampling_option(name) or name in _OTHER_OPTIONS}
    refuse_misspelt(given, model.model_fields)
    refuse_unread(given, model.model_fields)
    if isinstance(options := given.get("options", {}), Mapping):
        named = beside | without_nulls(options)
        if "cache_salt" in named:
            given.setdefault("cache_salt", named.pop("cache_salt"))
        for name in _LIMIT_NAMES:
            if name in named:
                named.setdefault("num_predict", named.pop(name))
        named = {name: value for name, value in named.items() if name not in UNUSED_PARAMETERS}
        given["options"] = supported_sampling(with_penalty_window(named), Options.model_fields, "options")
        refuse_misspelt(given["options"], Options.model_fields, "options")
    return given
