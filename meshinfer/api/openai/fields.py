"""Decides which fields of a request for a chat completion or a legacy completion are read, ignored or rejected. Pure.

A field that cannot change the response is ignored. One that would change it and is not supported is rejected by name,
unless its value asks for what happens anyway, such as `"modalities": ["text"]`. Null means absent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshinfer.api.errors import UnsupportedParameter
from meshinfer.api.request_fields import without_nulls
from meshinfer.api.sampling_options import IGNORED_DETAILS, REFUSED_UNLESS, SYNONYMS, supported_sampling

# OpenAI's fields about end users, storage, caching, speed and price, and those of other servers that clients also send
# to this one. By their definitions they do not change a response.
IGNORED = frozenset(
    (
        *("user", "metadata", "store", "safety_identifier", "service_tier", "prediction"),
        *("prompt_cache_key", "prompt_cache_options", "prompt_cache_retention"),
        *("cache_prompt", "id_slot", "timings_per_token", "return_progress", "keep_alive", "request_id", "priority"),
        *("guided_decoding_backend", "guided_whitespace_pattern"),
        *("include_reasoning", "reasoning_format", "usage", "provider", "transforms", "route", "cache_control"),
        *("chat_id", "session_id", "conversation_id", "cache_salt", "tool_stream", "parse_tool_calls"),
        *("add_generation_prompt", "models", "backend_sampling", "n_keep", "n_discard"),
        *IGNORED_DETAILS,
    )
)

# Unsupported fields, with the values that have no effect.
NOT_SERVED: Mapping[str, tuple[Any, ...]] = {
    "modalities": (["text"], []),
    "audio": (),
    "verbosity": ("medium",),
    "web_search_options": (),
    "moderation": (),
    # Settings of vLLM, llama.cpp and others. Some clients send each of them, with the value that switches it off.
    **REFUSED_UNLESS,
    "skip_special_tokens": (True,),
    "spaces_between_special_tokens": (True,),
    "include_stop_str_in_output": (False,),
    "return_token_ids": (False,),
    "n_probs": (0,),
    "t_max_predict_ms": (0, -1),
    "lora": ([],),
    "plugins": ([],),
    "enable_search": (False,),
    "safe_prompt": (False,),
}

# Other servers' names of supported fields.
OTHER_NAMES: Mapping[str, str] = {
    **SYNONYMS,
    "n_predict": "max_tokens",
    "max_new_tokens": "max_tokens",
    "stopping_strings": "stop",
}

_REASONS: Mapping[str, str] = {
    "modalities": "only text output is supported",
    "audio": "only text output is supported",
    "verbosity": "no model has this setting",
    "web_search_options": "web search is not available",
    "moderation": "moderation is not available",
}


def supported_fields(body: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of `body` that are supported.

    Raises:
        UnsupportedParameter: a field asks for something that is not supported.
    """
    given = supported_sampling(body, ("n", "best_of", "grammar"))
    for other, name in OTHER_NAMES.items():
        if other in given:
            value = given.pop(other)
            given.setdefault(name, value)
    for name, harmless in NOT_SERVED.items():
        if name in given and given[name] not in harmless:
            why = _REASONS.get(name, "this server does not implement it")
            raise UnsupportedParameter(name, f"'{name}' is not supported: {why}", do="leave it out")
    if not given.get("stream"):
        given.pop("stream_options", None)
    if isinstance(given.get("stream_options"), Mapping):
        given["stream_options"] = without_nulls(given["stream_options"])
    if not given.get("logprobs") and given.get("top_logprobs") == 0:
        given.pop("top_logprobs")
    return {key: value for key, value in given.items() if key not in IGNORED and key not in NOT_SERVED}
