"""Bodies of non-streamed responses, as types for the OpenAPI document. Tests compare them with real responses.

The types list the required fields and the most useful optional ones. See each protocol's own documentation for the full
list.
"""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from meshinfer.api.admin.step_timeline import StepTimeline


class _OpenAiUsage(TypedDict):
    prompt_tokens: int
    completion_tokens: int
    total_tokens: int


class _ChatMessage(TypedDict):
    role: Literal["assistant"]
    content: str | None
    reasoning_content: NotRequired[str]
    tool_calls: NotRequired[list[dict[str, Any]]]


class _ChatChoice(TypedDict):
    index: int
    message: _ChatMessage
    finish_reason: str


class ChatCompletion(TypedDict):
    id: str
    object: Literal["chat.completion"]
    created: int
    model: str
    choices: list[_ChatChoice]
    usage: _OpenAiUsage
    nodes: NotRequired[list[str]]
    warnings: NotRequired[list[str]]
    dropped_messages: NotRequired[int]


class _TextChoice(TypedDict):
    index: int
    text: str
    finish_reason: str


class TextCompletion(TypedDict):
    id: str
    object: Literal["text_completion"]
    created: int
    model: str
    choices: list[_TextChoice]
    usage: _OpenAiUsage


class OpenAiResponse(TypedDict):
    id: str
    object: Literal["response"]
    created_at: int
    status: str
    model: str
    output: list[dict[str, Any]]


class AnthropicMessage(TypedDict):
    id: str
    type: Literal["message"]
    role: Literal["assistant"]
    model: str
    content: list[dict[str, Any]]
    stop_reason: str
    usage: dict[str, Any]


class TokenCount(TypedDict):
    input_tokens: int


class _OllamaAnswer(TypedDict):
    """The fields that Ollama's chat and generate responses share. Durations are in nanoseconds."""

    model: str
    created_at: str
    done: bool
    done_reason: str
    total_duration: NotRequired[int]
    prompt_eval_count: NotRequired[int]
    eval_count: NotRequired[int]
    dropped_messages: NotRequired[int]


class OllamaChat(_OllamaAnswer):
    message: dict[str, Any]


class OllamaText(_OllamaAnswer):
    response: str
    context: NotRequired[list[int]]


class BenchResult(TypedDict):
    """A benchmark result. `token_seconds` has each token's arrival time, in seconds since the session started."""

    prompt_tokens: int
    output_tokens: int
    finish_reason: str
    started_at_seconds: float
    token_seconds: list[float]
    node_ids: list[str]
    helper_ids: NotRequired[list[str]]
    draft_tokens: NotRequired[dict[str, int]]
    steps: NotRequired[StepTimeline]
