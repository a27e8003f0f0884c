"""Streams one response of a model to the terminal, and measures its speed.

For a model without a chat template, the question is sent as a plain text completion.

Time to first token is measured from sending the request to the first text. Tokens per second are measured from the
first to the last token, so they do not include loading the model and processing the prompt.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from meshinfer.base.errors import MeshinferError, NoChatTemplate, PeerLost
from meshinfer.base.units import LEAST_TIMED_SECONDS, format_seconds
from meshinfer.cli.agent_client import events_in, get, given, instances_of, open_stream, post
from meshinfer.cli.agents.agent_lookup import model_defaults, own_parameters, weights_of
from meshinfer.cli.agents.instances import has_cache_for, has_engine, has_format, is_answering, kv_cache_note
from meshinfer.cli.output.progress import loading_text, waiting_text
from meshinfer.cli.output.terminal import Steps, err, out, printable, warn
from meshinfer.cli.output.word_wrap import StreamWrapper
from meshinfer.system.terminal import is_terminal

# Interval for updates of the status line: smooth, and without noticeable load on the agent.
_PROGRESS_SECONDS = 0.5

# The failover notice. It names no cause, which could be a lost or leaving node, a crashed runner, a broken link or a move.
REPAIR = "a part of the model is moving or does not respond; the response is paused, and Ctrl-C cancels it …"

_INTERACTIVE = {"service_tier": "priority"}
"""The terminal sends this field, so that its requests are scheduled before those of scripts."""
# Default token limit for models without a chat template, which seldom stop by themselves. It matches mlx_lm.generate.
CONTINUATION_TOKENS = 100
_OF_SAMPLING = {"temperature", "top_k", "top_p", "min_p", "typical_p", "top_n_sigma", "xtc_probability", "seed"}
_OF_THINKING = {"top_k": 40, "top_p": 0.9}
_THINKING_TEMPERATURE = 0.8
"""Ollama's default temperature, for reasoning models that recommend none. Greedy decoding can make them loop."""
_PIPED_SEED = 0
_TINY_MODEL = "smollm2-135m"
"""A model that defaults to greedy decoding, because it writes nonsense when it samples.

The id is repeated here, because importing the catalogue would slow down every command.
"""

Message = dict[str, Any]
"""A chat message in OpenAI's format. With images, its content is a list of parts."""


@dataclass
class Answer:
    """A streamed response: the text, token counts and timings received so far."""

    text: str = ""
    finish_reason: str = ""
    prompt_tokens: int = 0
    completion_tokens: int = 0
    sent_at: float = field(default_factory=time.monotonic)
    first_at: float = 0.0
    last_at: float = 0.0
    is_continuation: bool = False
    """Whether this is a plain text completion, because the model has no chat template."""
    dropped_messages: int = 0
    """Number of oldest messages that were dropped because they did not fit into the context."""
    has_filled_context: bool = False
    """Whether the context cut the response short, and no limit that the user or the model's author chose."""
    draft_tokens: dict[str, int] = field(default_factory=dict[str, int])
    """The draft token counts that the API reports. Empty without speculative decoding."""

    def add(self, text: str, finish_reason: str) -> None:
        """Append text or the finish reason, and record the arrival time.

        The stop token has no text, but is timed too.
        """
        self.last_at = time.monotonic()
        self.first_at = self.first_at or self.last_at
        self.text += text
        self.finish_reason = finish_reason or self.finish_reason

    def add_chunk(self, chunk: Any) -> tuple[str, str]:
        """Add one event of a stream, and return its text and its reasoning."""
        if usage := chunk.get("usage"):
            self.prompt_tokens, self.completion_tokens = usage["prompt_tokens"], usage["completion_tokens"]
        self.draft_tokens = chunk.get("draft_tokens") or self.draft_tokens
        text = reasoning = finish_reason = ""
        for choice in chunk.get("choices", []):
            text += choice.get("text") or choice.get("delta", {}).get("content") or ""
            reasoning += choice.get("delta", {}).get("reasoning_content") or ""
            finish_reason = choice.get("finish_reason") or ""
        if text or reasoning or finish_reason:
            self.add(text, finish_reason)
        return text, reasoning

    @property
    def ttft_seconds(self) -> float:
        return max(0.0, self.first_at - self.sent_at)

    @property
    def tokens_per_second(self) -> float:
        """Speed of decoding; 0 if it could not be measured."""
        elapsed = self.last_at - self.first_at
        return (self.completion_tokens - 1) / elapsed if elapsed > 0 and self.completion_tokens > 1 else 0.0

    def footer(self) -> str:
        parts = [
            f"{self.completion_tokens} token{'' if self.completion_tokens == 1 else 's'}",
            f"first after {format_seconds(self.ttft_seconds)}",
        ]
        if self.tokens_per_second and self.last_at - self.first_at > LEAST_TIMED_SECONDS:
            parts.append(f"then {self.tokens_per_second:.1f} tokens/s")
        if drafts := self.draft_tokens:
            source = " (MTP)" if drafts["proposed_by_mtp"] else ""
            parts.append(f"{drafts['accepted']} of {drafts['proposed']} draft tokens accepted{source}")
        if self.finish_reason == "length":
            parts.append("cut at the end of the context" if self.has_filled_context else "cut at --max-tokens")
        return " · ".join(parts)

    def to_json(self, model: str) -> dict[str, Any]:
        return {
            "model": model,
            "text": self.text,
            "finish_reason": self.finish_reason,
            "prompt_tokens": self.prompt_tokens,
            "completion_tokens": self.completion_tokens,
            "ttft_seconds": round(self.ttft_seconds, 4),
            "tokens_per_second": round(self.tokens_per_second, 2),
            "dropped_messages": self.dropped_messages,
            **({"draft_tokens": self.draft_tokens} if self.draft_tokens else {}),
        }


@dataclass(frozen=True)
class Dials:
    """Settings for all requests of a conversation."""

    url: str
    api_key: str
    model: str
    max_tokens: int | None
    temperature: float | None
    seed: int | None
    continues: bool = False
    """Whether to use plain text completion, because the model is known to have no chat template."""
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)
    """Further fields of the request, such as `top_p`."""
    keep_alive_seconds: float | None = None
    """How long the model stays loaded after a response. None: use its nodes' settings."""
    prefers_greedy: bool = False
    """Whether to default to greedy decoding.

    It does not apply to reasoning models, or if the user or the model specifies sampling parameters.
    """

    def body(self, messages: list[Message]) -> dict[str, Any]:
        return self._body(
            {"messages": messages, "max_completion_tokens": self.max_tokens, "truncation": "keep_documents"}
        )

    def body_to_continue(self, messages: list[Message]) -> dict[str, Any]:
        """The request body for `/v1/completions`. The prompt is any system prompt followed by the last message."""
        texts = [message["content"] for message in messages[:-1] if message["role"] == "system"]
        prompt = "\n\n".join([*texts, messages[-1]["content"]])
        max_tokens = self.max_tokens or CONTINUATION_TOKENS
        # Drop `enable_thinking`, which only chat requests accept.
        return self._body({"prompt": prompt, "max_tokens": max_tokens, "enable_thinking": None})

    def _body(self, fields: dict[str, Any]) -> dict[str, Any]:
        optional = {**self.options, **fields, "temperature": self.temperature, "seed": self.seed}
        return {"model": self.model, "stream": True, "stream_options": {"include_usage": True}, **given(**optional)}


def reserve(
    dials: Dials,
    context: int | None,
    concurrency: int | None,
    kv_cache: str | None = None,
    engines: dict[str, Any] | None = None,
) -> None:
    """Ensure that the model is placed with the given context, concurrency and KV cache format.

    An idle instance that does not match is replaced. The call does not wait for the model to load. `engines` holds the
    user's engine options, as returned by `engine_fields`.
    """
    engines = engines or {}
    running = instances_of(dials.url, dials.api_key, weights_of(dials.url, dials.api_key, dials.model))
    in_format = [each["placement"] for each in running if has_format(each["placement"], kv_cache)]
    if any(has_cache_for(each, context, concurrency) and has_engine(each, engines) for each in in_format):
        return
    # Do not replace a busy instance: that would abort its responses, and its KV cache grows on demand anyway.
    if any(map(is_answering, running)):
        if not in_format:
            err.print(f"{dials.model} is serving requests, so its KV cache keeps its format.", soft_wrap=True)
        if not any(has_engine(each["placement"], engines) for each in running):
            err.print(f"{dials.model} is serving requests, so it keeps its engine and devices.", soft_wrap=True)
        return
    body = {
        "model_id": dials.model,
        "context": context,
        "concurrency": concurrency,
        **given(kv_cache=kv_cache),
        **engines,
    }
    placed = post(dials.url, dials.api_key, "/instance", {**body, "replace": True} if running else body)
    if note := kv_cache_note(placed.get("placement", {}), kv_cache):
        err.print(note, soft_wrap=True)


def keep_loaded(dials: Dials, path: str = "/api/generate") -> None:
    """Send the user's keep-alive time, if any. It goes through Ollama's API, the only one with a field for it."""
    if (seconds := dials.keep_alive_seconds) is not None:
        body = {"model": dials.model, "keep_alive": -1 if seconds == math.inf else seconds, "stream": False}
        post(dials.url, dials.api_key, path, body)


class Page:
    """Writes a response with `show`, and notices about it on separate lines of standard error.

    Both may appear on the same screen, even if standard output is a pipe (`| tee answer.txt`, `2>&1`). So the current
    line is ended before a notice. The newline goes to standard error too, because standard output contains only the
    response.
    """

    def __init__(self, show: Callable[[str], None], wrapper: StreamWrapper | None = None) -> None:
        self._show = show
        self._wrapper = wrapper
        self._reasoning: StreamWrapper | None = None
        """The line wrapper for reasoning text. None while the model is not reasoning."""
        self._is_within_line = False
        self.text = ""
        """The response so far."""

    def think(self, reasoning: str) -> None:
        """Show the model's reasoning, dimmed, if standard error is a terminal. It is not part of the response."""
        if err.is_terminal:
            if self._reasoning is None:
                self.break_line()
                self._reasoning = StreamWrapper(lambda: err.width)
            _dim(self._reasoning.feed(printable(reasoning)))
            self._is_within_line = not reasoning.endswith("\n")

    def write(self, text: str) -> None:
        if self._reasoning:
            self.break_line()
            self._reasoning = None
            err.print()
        self.text += text
        self._is_within_line = not text.endswith("\n")
        self._show(self._wrapper.feed(printable(text)) if self._wrapper else text)

    def tell(self, notice: str) -> None:
        self.break_line()
        err.print(printable(notice), style="dim", soft_wrap=True)

    def warn(self, warning: str) -> None:
        self.break_line()
        warn(warning)

    def break_line(self) -> None:
        if self._reasoning:
            _dim(self._reasoning.flush())
        if self._wrapper:
            self._show(self._wrapper.flush())
        if self._is_within_line:
            err.print()
        self._is_within_line = False


def terminal_page() -> Page:
    """A page that writes the response to standard output. On a terminal, it breaks lines between words."""
    return Page(_write, StreamWrapper(lambda: out.width) if out.is_terminal else None)


def _dim(text: str) -> None:
    err.print(text, style="dim", end="", soft_wrap=True, emoji=False)


def show_answer(dials: Dials, messages: list[Message], page: Page, *, with_speed: bool = True) -> Answer:
    """Stream one response to `page`, then print its speed. Raises the same errors as `ask_model`."""
    try:
        answer = ask_model(dials, messages, page)
    except MeshinferError, KeyboardInterrupt:
        page.break_line()  # start the error message on a new line
        raise
    page.write("\n")
    if with_speed or answer.has_filled_context:
        page.tell(answer.footer())
    return answer


def _write(text: str) -> None:
    # Bypass rich, because the model's text is not markup and incomplete lines must appear at once.
    out.file.write(printable(text) if out.is_terminal else text)
    out.file.flush()


def ask_model(dials: Dials, messages: list[Message], page: Page) -> Answer:
    """Stream one response to `page`. A status line shows progress until the first text arrives.

    Raises:
        MeshinferError: the agent reported an error, or the connection to it failed.
    """
    if dials.prefers_greedy and dials.temperature is None:
        dials = with_default_sampling(dials)
    answer = _answer_or_continuation(dials, messages, page)
    try:
        keep_loaded(dials)
    except MeshinferError as error:  # only warn, because raising would discard the complete response
        page.tell(f"--keepalive was not applied: {error}")
    return answer


def with_default_sampling(dials: Dials) -> Dials:
    """Choose the sampling parameters for a request without a temperature.

    Values from a Modelfile or the model's own recommendation are left for the agent to apply.
    """
    defaults = model_defaults(dials.url, dials.api_key, dials.model)
    if defaults.get("parameters", {}).keys() & _OF_SAMPLING:
        return dials
    thinks = defaults.get("thinks", False)  # None if unknown, because the agent lacks the model's files so far
    may_recommend = defaults.get("sampling", {}).keys() & _OF_SAMPLING or thinks is None
    if dials.model == _TINY_MODEL or not (may_recommend or thinks):
        return replace(dials, temperature=0.0)
    if not may_recommend:
        dials = replace(dials, temperature=_THINKING_TEMPERATURE, options={**_OF_THINKING, **dials.options})
    is_piped = not (out.is_terminal and is_terminal(sys.stdin))
    return replace(dials, seed=_PIPED_SEED) if is_piped and dials.seed is None else dials


def _answer_or_continuation(dials: Dials, messages: list[Message], page: Page) -> Answer:
    if not (dials.continues and isinstance(messages[-1]["content"], str)):
        try:
            return _stream_answer(dials, "/v1/chat/completions", dials.body(messages) | _INTERACTIVE, page)
        except NoChatTemplate:
            if not isinstance(messages[-1]["content"], str):  # text completion cannot take images
                raise
            page.tell(f"{dials.model} has no chat template: it continues the text instead of answering")
    if not dials.max_tokens:
        dials = replace(dials, max_tokens=own_parameters(dials.url, dials.api_key, dials.model).get("num_predict"))
    answer = _stream_answer(dials, "/v1/completions", dials.body_to_continue(messages) | _INTERACTIVE, page)
    answer.is_continuation = True
    return answer


def _stream_answer(dials: Dials, path: str, body: dict[str, Any], page: Page) -> Answer:
    answer = Answer()
    with _show_waiting(dials) as stop_showing, open_stream(dials.url, dials.api_key, "POST", path, body) as lines:
        for chunk in events_in(
            lines,
            on_repair=lambda: page.tell(REPAIR),
            on_wait=lambda names: page.tell(_wait_notice(names)),
            on_interruption=lambda text: page.tell(printable(text)),
        ):
            if dropped := chunk.get("dropped_messages"):
                answer.dropped_messages = dropped
                page.warn(_dropped_text(dropped))
            for warning in chunk.get("warnings", ()):
                page.warn(f"Warning: {warning}")
            text, reasoning = answer.add_chunk(chunk)
            if text or reasoning:
                stop_showing()
            if reasoning:
                page.think(reasoning)
            if text:
                page.write(text)
    if not answer.finish_reason:
        raise PeerLost("the response is incomplete", do="ask again; `meshinfer status` shows the remaining nodes")
    if answer.finish_reason == "length":
        limit = body.get("max_tokens") or body.get("max_completion_tokens")
        limit = limit or own_parameters(dials.url, dials.api_key, dials.model).get("num_predict")
        answer.has_filled_context = answer.completion_tokens != limit
    return answer


def _wait_notice(names: str) -> str:
    return f"waiting for {printable(names)} … Ctrl-C cancels the response"


def _dropped_text(count: int) -> str:
    oldest = "the oldest message was" if count == 1 else f"the oldest {count} messages were"
    return f"The conversation is longer than the context: {oldest} dropped. Documents and images stay."


@contextmanager
def _show_waiting(dials: Dials) -> Generator[Callable[[], None]]:
    """Show what the request is waiting for, until the yielded function is called."""
    stopped = threading.Event()
    if not err.is_terminal:
        yield stopped.set
        return
    steps, drawing = Steps(), threading.Lock()

    def follow() -> None:
        while not stopped.wait(_PROGRESS_SECONDS):
            state = _current_state(dials)
            with drawing:
                if not stopped.is_set():  # the response may have begun meanwhile
                    steps.tell(state)

    def stop() -> None:
        if not stopped.is_set():
            with drawing:
                stopped.set()
                steps.stop()

    follower = threading.Thread(target=follow, name="progress", daemon=True)
    steps.tell(f"asking {dials.model} …")
    follower.start()
    try:
        yield stop
    finally:
        stop()


def _current_state(dials: Dials) -> str:
    try:
        found = get(dials.url, dials.api_key, "/instance")
        is_ready = all(each["state"] == "ready" for each in found["instances"]) and "waiting_for" not in found
        busy = dict.fromkeys(each["model_id"] for each in found["instances"] if is_answering(each))
        model_id = dials.model if is_ready and not busy else weights_of(dials.url, dials.api_key, dials.model)
    except MeshinferError:
        return f"asking {dials.model} …"  # the request itself will report the error
    if waiting := waiting_text(model_id, found.get("waiting_for", ())):
        return f"{waiting} …"
    for instance in found["instances"]:
        if instance["model_id"] == model_id and instance["state"] != "ready":
            return loading_text(instance, dials.url, dials.api_key)
    if busy and all(each["model_id"] != model_id for each in found["instances"]):
        return f"asking {dials.model}, which may need the memory that {printable(', '.join(busy))} is using …"
    return f"asking {dials.model} …"
