"""Decides about each top-level field that a route does not read: it is ignored, reported or refused. Pure.

A field is ignored only with a reason why it changes neither the response nor who can learn of it. Any other field is
refused by name. It only causes a warning if common clients send it unasked, or if it is unknown in a protocol that adds
fields without a new version.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from meshinfer.api.errors import UnsupportedParameter
from meshinfer.api.images.parts import left_out
from meshinfer.api.parameters.sampling_options import IGNORED_DETAILS, REFUSED_UNLESS, is_sampling_option


def _all(reason: str, names: str) -> dict[str, str]:
    return dict.fromkeys(names.split(), reason)


IGNORED: Mapping[str, str] = {
    **_all("it labels the request", "user metadata client_metadata safety_identifier request_id"),
    **_all("it labels the conversation", "chat_id session_id conversation_id user_profile_id workspace_id"),
    **_all("nothing is billed", "billing_policy fallback_credit_token access_programs"),
    **_all("it only changes the speed", "prediction speed id_slot backend_sampling guided_decoding_backend"),
    **_all("every prefix is cached, and found by its tokens", "prompt_cache_key prompt_cache_options cache_control"),
    **_all("no other model or provider ever answers", "models route provider fallbacks"),
    **_all("nothing leaves the mesh", "inference_geo storage_routing"),
    **_all("a full context is reported, and never shifted", "transforms n_keep n_discard shift"),
    **_all("hosted tools never run", "max_tool_calls image"),
    **_all("it tunes a sampler that is refused", " ".join(IGNORED_DETAILS)),
    **_all("`priority.py` reads it from the raw body", "service_tier priority"),
    "store": "only the Responses API stores responses",
    "keep_alive": "only Ollama's own routes read it, as in Ollama",
    "tool_stream": "calls are always streamed",
    "betas": "every supported feature is always on",
}
"""The reason why each ignored field is harmless."""

REPORTED: Mapping[str, str] = {
    "return_token_ids": "'usage' has the token counts",
    "timings_per_token": "streams have no timings",
    "return_progress": "a stream's comments have the progress",
}
"""Fields that load generators and llama.cpp's web page always send. They only ask for further statistics."""

NOT_SERVED: Mapping[str, tuple[Any, ...]] = {
    "modalities": (["text"], []),
    "audio": (),
    "verbosity": ("medium",),
    "web_search_options": (),
    "moderation": (),
    # Options of vLLM, llama.cpp and other servers. Some clients always send them, set to their disabled value.
    **REFUSED_UNLESS,
    "skip_special_tokens": (True,),
    "spaces_between_special_tokens": (True,),
    "include_stop_str_in_output": (False,),
    "guided_whitespace_pattern": ("",),
    "parse_tool_calls": (True,),
    "n_probs": (0,),
    "t_max_predict_ms": (0, -1),
    "lora": ([],),
    "plugins": ([],),
    "enable_search": (False,),
    "safe_prompt": (False,),
}
"""Maps each unsupported field to the values that are accepted because they have no effect."""

_REASONS: Mapping[str, str] = {
    **_all("only text output is supported", "modalities audio"),
    "verbosity": "no model has this setting",
    "web_search_options": "web search is not available",
    "moderation": "moderation is not available",
}
_ONLY_IN_CHAT = [
    "structured_outputs",
    "guided_json",
    "guided_regex",
    "guided_choice",
    "guided_grammar",
    "json_schema",
    "response_format",
    "chat_template",
    "chat_template_kwargs",
    "enable_thinking",
    "continue_final_message",
    "add_generation_prompt",
    "include_reasoning",
    "reasoning_format",
    "truncate_prompt_tokens",
    "cache_id",
]
_MOST_NAMED = 4


def refuse_not_served(given: Mapping[str, Any], known: Collection[str] = ()) -> None:
    """Raise UnsupportedParameter if a field outside `known` asks for something that no route supports."""
    for name, harmless in NOT_SERVED.items():
        if name in given and name not in known and given[name] not in harmless:
            why = _REASONS.get(name, "this server does not implement it")
            raise UnsupportedParameter(name, f"'{name}' is not supported: {why}", do="leave it out")


def refuse_unread(given: Mapping[str, Any], known: Collection[str]) -> None:
    """Raise UnsupportedParameter for a field outside `known` that would change a chat completion."""
    refuse_not_served(given, known)
    for name in _ONLY_IN_CHAT:
        if given.get(name) not in (None, "", [], {}) and name not in known:
            raise UnsupportedParameter(name, f"this route does not read '{name}'", do="leave it out")


def unread_warnings(body: Mapping[str, Any], known: Collection[str], inside: str = "") -> tuple[str, ...]:
    """A warning for each field of `body` that is neither `known` nor harmless."""
    names = (
        name
        for name, value in body.items()
        if name not in known and name not in IGNORED and not is_sampling_option(name)
        if value not in (None, "", [], {}, *NOT_SERVED.get(name, ())) and (value or name not in REPORTED)
    )
    return tuple(
        left_out(inside + name[:64], REPORTED.get(name, "this route does not read it"))
        for name, _ in zip(names, range(_MOST_NAMED), strict=False)
    )
