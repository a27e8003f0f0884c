"""Streams a completion for the trial, and keeps its log-probabilities, arrival times and cache hit."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from meshinfer.cli.agent_client import events_in, open_stream
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.report.outcomes import ScoredToken


@dataclass
class ScoredResponse:
    tokens: list[ScoredToken] = field(default_factory=list[ScoredToken])
    seconds: list[float] = field(default_factory=list[float])
    """When each piece of text arrived, since the request."""
    cached_tokens: int = 0


def complete(agent: Agent, fields: Mapping[str, Any], on_event: Callable[[int], None]) -> ScoredResponse:
    """Decode greedily and without a cache hit, unless `fields` say otherwise. `on_event` gets the count of tokens."""
    body = {"ignore_eos": True, "temperature": 0, "logprobs": 5, "cache_salt": secrets.token_hex(8), **fields}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    response, began = ScoredResponse(), time.monotonic()
    with open_stream(agent.url, agent.api_key, "POST", "/v1/completions", body) as lines:
        for event in events_in(lines):
            details = (event.get("usage") or {}).get("prompt_tokens_details") or {}
            response.cached_tokens += details.get("cached_tokens", 0)
            for scores in filter(None, (choice["logprobs"] for choice in event["choices"])):
                response.tokens += [it for it in zip(scores["tokens"], scores["top_logprobs"], strict=True) if it[1]]
                response.seconds.append(time.monotonic() - began)
            on_event(len(response.tokens))
    return response
