"""Types and conversions of request bodies that every protocol uses. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from difflib import get_close_matches
from functools import lru_cache
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema
from pydantic_core import PydanticCustomError

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.large_json import parse_in_steps
from meshinfer.api.http.validation import shown, what_is
from meshinfer.api.prompting.billing_line import with_ended_line
from meshinfer.base.errors import BadInput, UnknownModel
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.base.long_text import encode_in_steps, join_in_steps
from meshinfer.models.catalogue import parse_model_name

# Maximum number of stop strings in a request. OpenAI allows 4, and other servers up to 32.
MAX_STOPS = 32
# Maximum number of messages in a request. The longest conversations of coding agents have a few thousand.
MAX_MESSAGES = 10_000

_NO_EFFORT = ("none", "off")
"""The effort values that disable reasoning. A model that cannot disable it gets the effort `low`."""


class Strict(BaseModel):
    """An object of a request body. Unknown fields are errors."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True, hide_input_in_errors=True, allow_inf_nan=False)


class Tolerant(BaseModel):
    """An object of a request body that ignores unknown fields, for protocols that add fields without a new version."""

    model_config = ConfigDict(extra="ignore", strict=True, frozen=True, hide_input_in_errors=True, allow_inf_nan=False)


class CacheOptions(BaseModel):
    """The request fields with which a client limits who can learn of its prompt. See `allows_storing` and `tenant_of`."""

    cache_salt: str | None = None
    """Separates the users of one key: only requests with the same salt share cached prompts."""
    prompt_cache_retention: Any = None
    """`in_memory`, or any other value than `24h`, keeps the KV cache off all disks, like `Cache-Control: no-store`."""
    cache_prompt: Any = None
    """`false` keeps the request's KV cache off all disks."""


def allows_storing(body: Mapping[str, Any], cache_control: Iterable[str]) -> bool:
    """Whether a request with this body and these `Cache-Control` headers allows its KV cache on disks.

    OpenAI's `store: false` is ignored here, because it concerns stored responses. Coding agents always send `store:
    false`, yet benefit most from the disk cache.
    """
    directives = {directive.strip().lower() for header in cache_control for directive in header.split(",")}
    # An unknown value disables storing, in case it is a misspelt `in_memory`.
    is_retained = body.get("prompt_cache_retention") in (None, "24h")
    provider = body.get("provider")  # OpenRouter's forms of zero data retention
    is_denied = isinstance(provider, Mapping) and (provider.get("zdr") or provider.get("data_collection") == "deny")
    return is_retained and not is_denied and body.get("cache_prompt") is not False and "no-store" not in directives


def tenant_of(body: Mapping[str, Any]) -> str:
    """A digest of the body's `cache_salt`, which stays secret. Empty without one."""
    options = body.get("options")  # where clients of Ollama put the parameters that they do not know
    salt = body.get("cache_salt") or (options.get("cache_salt") if isinstance(options, Mapping) else None)
    return digest_hex(salt.encode(errors="surrogatepass"), length_bytes=12) if salt and isinstance(salt, str) else ""


def _whole(number: Any) -> Any:
    """Convert a whole float to an int, because some languages write every number with a decimal point."""
    return int(number) if isinstance(number, float) and number.is_integer() else number


ModelName = Annotated[str, Field(min_length=1, max_length=256)]
CacheId = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$")]
Int = Annotated[int, BeforeValidator(_whole)]

TokenLimit = Annotated[Int, Field(gt=-(2**31), lt=2**31)]
"""A limit in tokens. A negative number means no limit."""


def positive_limit(tokens: int | None) -> int | None:
    """Return the limit if it is positive, or else None. Clients send -1 for "no limit" and 0 for "not set"."""
    return tokens if tokens is not None and tokens > 0 else None


def stop_list(stop: Any) -> Any:
    """Normalise `stop` to a list, and drop the empty strings that some clients send to mean no stop string."""
    stops = [stop] if isinstance(stop, str) else stop
    return [each for each in stops if each != ""] if isinstance(stops, list) else stops


_StopList = Annotated[list[Annotated[str, Field(min_length=1, max_length=1000)]], Field(max_length=MAX_STOPS)]
StopStrings = Annotated[_StopList, BeforeValidator(stop_list, json_schema_input_type=_StopList | str)]


def without_nulls(value: Mapping[str, Any]) -> dict[str, Any]:
    """`value` without null fields, because null means absent."""
    return {key: item for key, item in value.items() if item is not None}


def with_parsed_messages(given: dict[str, Any], parse: Callable[[int, Any], Any]) -> dict[str, Any]:
    """Return `given` with each message parsed by `parse(index, message)`.

    Messages are parsed one at a time, so that other threads can run in between.
    """
    messages = given.get("messages")
    if not isinstance(messages, list):
        return given
    if len(messages) > MAX_MESSAGES:
        raise BadParameter("messages", f"'messages' has {len(messages)} entries", expected=f"at most {MAX_MESSAGES}")
    return {**given, "messages": [parse(index, message) for index, message in enumerate(messages)]}


def refuse_misspelt(
    given: Mapping[str, Any], known: Collection[str], inside: str = "", foreign: Mapping[str, str] | None = None
) -> None:
    """Reject unknown fields that look like a misspelling of a known field, and allow the others.

    `foreign` maps other protocols' field names to the known fields. Those names are rejected too.

    Raises:
        UnsupportedParameter: `given` has such a field.
    """
    for name in given:
        if name not in known and (near := (foreign or {}).get(name) or _nearest(name[:64], tuple(known))):
            path = f"{inside}.{name[:64]}" if inside else name[:64]
            raise UnsupportedParameter(path, f"unknown parameter '{path}'", expected=f"perhaps '{near}'")


def refuse_misspelt_inside(given: Mapping[str, Any], **objects: type[BaseModel]) -> None:
    """Reject misspelt fields in the named nested objects. Clients' own camelCase options are not checked."""
    for name, model in objects.items():
        if isinstance(inner := given.get(name), Mapping):
            refuse_misspelt(dict.fromkeys(filter(str.islower, inner)), model.model_fields, name)


def refuse_misplaced(given: Mapping[str, Any], names: Iterable[str], instead: str) -> None:
    """Raise UnsupportedParameter if the body sets one of the fields `names`, which belong to other routes.

    The error suggests using the field `instead`.
    """
    for name in filter(given.get, names):
        raise UnsupportedParameter(name, f"this route does not read '{name}'", do=f"send it in '{instead}'")


@lru_cache(maxsize=1024)  # a conversation may have the same unknown fields in thousands of messages
def _nearest(name: str, known: tuple[str, ...]) -> str | None:
    """Return the known field that `name` probably misspells, or None.

    The cutoff of 0.85 keeps distinct names such as `min_p` and `top_p` from matching.
    """
    return next(iter(get_close_matches(name, known, n=1, cutoff=0.85)), None)


def model_id_of(name: str) -> ModelId:
    """The id of a model by the name that a client sends.

    Raises:
        UnknownModel: `name` is not a valid model name.
    """
    try:
        return parse_model_name(name)
    except BadInput as error:
        do = "`meshinfer list` shows all models"
        raise UnknownModel(error.what, expected=error.expected, do=do) from None


def also_accepting(
    ignored: Collection[str], fixed: Mapping[str, tuple[Any, ...]], other_names: Mapping[str, str]
) -> ConfigDict:
    """Return a pydantic config whose JSON schema also lists the fields that are removed before validation.

    `ignored` fields accept any value, `fixed` fields accept only the listed values, and `other_names` maps aliases to
    their fields.
    """

    def add(schema: dict[str, Any]) -> None:
        schema["properties"] |= {other: schema["properties"][name] for other, name in other_names.items()}
        schema["properties"] |= {name: {"description": "Ignored."} for name in sorted(ignored)}
        schema["properties"] |= {name: {"enum": values} for name, values in fixed.items() if values}

    return ConfigDict(json_schema_extra=add)


_PART_FIELDS = {
    "type": {"type": "string"},
    "text": {"type": "string"},
    "image_url": {
        "description": "Of OpenAI's type `image_url`: an object with a data URL in `url`, and optionally `detail`."
    },
    "source": {"description": "Of Anthropic's type `image`: an object with base64 in `data`."},
}
_PART = {"type": "object", "required": ["type"], "properties": _PART_FIELDS}
TextContent = Annotated[Any, WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "array", "items": _PART}]})]
"""A text or a list of parts. The type only documents the field; the parts are validated during conversion."""


_THOUGHTS = ("thinking", "redacted_thinking", "reasoning")
"""Types of reasoning parts that some clients resend. They are dropped, as chat templates drop earlier reasoning."""
_TEXTS = ("text", "refusal", "input_text", "output_text")


def is_attachment(part: Any) -> bool:
    """Whether a content part is an attachment, which means that its type is neither text nor reasoning."""
    return isinstance(part, dict) and isinstance(kind := part.get("type"), str) and kind not in _TEXTS + _THOUGHTS


def join_parts(content: Any) -> Any:
    """Join content that is given in parts. For pydantic's BeforeValidator."""
    if not isinstance(content, list):
        return content
    texts: list[str] = []
    for index, part in enumerate(content):
        kind = part.get("type") if isinstance(part, dict) else None
        if kind in _THOUGHTS:
            continue
        name = "refusal" if kind == "refusal" else "text"
        is_text = kind in _TEXTS
        text = part.get(name) if isinstance(part, dict) and is_text else None
        if not isinstance(text, str):
            is_other = isinstance(kind, str) and not is_text
            what = f"has part {index} of type {shown(kind)}" if is_other else f"has part {index} without text"
            raise PydanticCustomError("part", "{what}", {"what": what})
        texts.append(with_ended_line(text))
    return join_in_steps(texts)


def engine_top_p(top_p: float | None) -> float | None:
    """Map a `top_p` of 0 to a tiny value: clients mean only the likeliest token, but engines read 0 as "off"."""
    return None if top_p is None else max(top_p, 1e-6)


def text_field(given: Mapping[str, Any], name: str, path: str) -> str:
    """Return the string field `name` of the object at `path`.

    Raises:
        BadParameter: it is missing, or not a string.
    """
    value = given.get(name)
    if not isinstance(value, str):
        raise BadParameter(f"{path}.{name}", what_is(f"{path}.{name}", value), expected="text")
    return value


def parsed_arguments(text: str) -> Any:
    """Parse a tool call's JSON arguments, because chat templates serialise them again. Invalid JSON stays a string."""
    try:
        return parse_in_steps(encode_in_steps(text))
    except ValueError:
        return text


def template_call(call_id: str, name: str, arguments: Any) -> dict[str, Any]:
    """An entry of `tool_calls` in a message for the chat template."""
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def reasoning_arguments(thinks: bool | None, effort: str | None = None) -> dict[str, Any]:
    """The variables by which chat templates switch reasoning. Models without such a switch ignore them.

    Args:
        thinks: whether the model reasons before it responds; if None, this follows from `effort`.
        effort: from `none` to `max`; None selects the model's default.
    """
    thinks = effort not in _NO_EFFORT if thinks is None and effort is not None else thinks
    # The gpt-oss template reads `reasoning_effort`, Qwen and GLM read `enable_thinking`, and DeepSeek and Granite read
    # `thinking`.
    arguments: dict[str, Any] = (
        {} if effort is None else {"reasoning_effort": "low" if effort in _NO_EFFORT else effort}
    )
    return arguments if thinks is None else {**arguments, "enable_thinking": thinks, "thinking": thinks}
