"""Encodes the log-probability of a token, in the form that OpenAI's chat completions and Ollama have in common. Pure."""

from __future__ import annotations

from typing import Any

from meshinfer.text.interface import TextSide
from meshinfer.wire.records import LOWEST_LOGPROB
from meshinfer.wire.requests import Generated


def token_logprob(token: Generated, model: TextSide) -> dict[str, Any]:
    entry = _entry(token.token_id, token.logprob if token.logprob is not None else LOWEST_LOGPROB, model)
    return {**entry, "top_logprobs": [_entry(token_id, value, model) for token_id, value in token.top_logprobs]}


def _entry(token_id: int, logprob: float, model: TextSide) -> dict[str, Any]:
    text, data = model.token_text(token_id)
    return {"token": text, "logprob": max(logprob, LOWEST_LOGPROB), "bytes": list(data) if data else None}
