"""An HTTP client for the chat API that records an answer and its timing, streamed or not.

Answers are stored as single characters, so that they can be compared even if their chunks differ.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import httpx

from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.guarantees import ObservedAnswer

CONNECT_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Question:
    """A question and its parameters."""

    text: str
    tokens: int
    temperature: float = 0.0
    seed: int | None = None
    streams: bool = True

    def body(self, model: ModelId) -> dict[str, Any]:
        """The body of the request."""
        return {
            "model": model,
            "messages": [{"role": "user", "content": self.text}],
            "temperature": self.temperature,
            "max_tokens": self.tokens,
            "stream": self.streams,
            **({} if self.seed is None else {"seed": self.seed}),
        }


def ask(
    url: str,
    body: dict[str, Any],
    answer: ObservedAnswer,
    on_chunk: Callable[[int], None] = lambda _: None,
    on_sign: Callable[[str], None] = lambda _: None,
) -> None:
    """Send `body` and record the response in `answer`.

    `on_chunk` is called with the number of text chunks so far, and `on_sign` with the origin's comments, such as
    "repairing 0%".
    """
    timeout = httpx.Timeout(answer.deadline_seconds, connect=CONNECT_SECONDS)
    answer.asked_at = time.monotonic()
    try:
        with (
            httpx.Client(timeout=timeout, trust_env=False) as client,
            client.stream("POST", f"{url}/v1/chat/completions", json=body) as response,
        ):
            if response.status_code != 200:
                response.read()
                _fail(answer, response.json())
            elif body["stream"]:
                _read(response.iter_lines(), answer, on_chunk, on_sign)
            else:
                _take(json.loads(response.read()), answer)
    except (httpx.HTTPError, ValueError) as error:
        answer.error, answer.said = "connection", repr(error)
    if not answer.error and math.isnan(answer.ended_at):
        answer.error, answer.said = "connection", "the stream ended without an end"
    answer.ended_at = time.monotonic()


def _read(
    lines: Iterator[str], answer: ObservedAnswer, on_chunk: Callable[[int], None], on_sign: Callable[[str], None]
) -> None:
    chunks = 0
    for line in lines:
        if line.startswith(": "):
            on_sign(line.removeprefix(": "))
        if not line.startswith("data: "):
            continue
        if line == "data: [DONE]":
            return
        event = json.loads(line.removeprefix("data: "))
        if "error" in event:
            _fail(answer, event)
            return
        answer.ids.add(event["id"])
        for choice in event["choices"]:
            if text := choice["delta"].get("content"):
                chunks += 1
                answer.got.extend(text)
                answer.times.append(time.monotonic())
                on_chunk(chunks)
            if choice["finish_reason"]:
                answer.ended_at = time.monotonic()


def _take(body: dict[str, Any], answer: ObservedAnswer) -> None:
    """Record an answer that was not streamed."""
    answer.ids.add(body["id"])
    answer.got.extend(body["choices"][0]["message"]["content"])
    answer.ended_at = time.monotonic()
    answer.times.append(answer.ended_at)


def _fail(answer: ObservedAnswer, body: dict[str, Any]) -> None:
    error = body.get("error", {})
    answer.error, answer.said = str(error.get("code") or "no code"), str(error.get("message"))
