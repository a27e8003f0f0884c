"""A `TextSide` that tokenizes a model's prompts in a separate process.

`tokenizers` holds the GIL while it reads a vocabulary: 0.1 s for 49,000 tokens, 0.6 s for 128,000. In the agent,
nothing else would run meanwhile, so all responses would pause. Tokens become text in the agent itself, from a table of
the vocabulary: that happens for every token, and must not wait for another process.
"""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.system.processes import WorkerProcess, reported_error
from meshinfer.text.files import tokenizer_time
from meshinfer.text.interface import KEPT_RECIPES, EncodedInput, Recipe, TextSide
from meshinfer.text.tokens.detokenizer import TokenBytes
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.text.tool_calls.formats import CallFormat
from meshinfer.wire.large_values import STEP_BYTES, pack_in_steps, receive_value, send_packed

log = logging.getLogger(__name__)

_CONNECTIONS = 8
"""Maximum number of one model's prompts that are tokenized concurrently. A long prompt takes up to a second."""


class _Ended(MeshinferError):
    """The tokenizer process has exited: it was idle too long, was killed, or llama.cpp crashed."""

    def __init__(self) -> None:
        super().__init__(
            "the process that tokenizes prompts has ended",
            do="try again; if it happens again, check this machine's free memory, the model's file, and the prompt for huge words",
        )


class PromptProcess(WorkerProcess):
    """A handle to one tokenizer process, which runs the module `prompt_process`."""

    def __init__(self) -> None:
        super().__init__("meshinfer.text.prompt_process", "tokenize prompts", STEP_BYTES, _CONNECTIONS)

    def ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Call the method `name` in the process, and return its result. Blocks.

        Raises:
            _Ended: the process has exited. Errors of the method itself are re-raised.
        """
        request = pack_in_steps((name, arguments, options))
        try:
            with self.connection() as connection:
                send_packed(connection, request)
                outcome, value = receive_value(connection, as_tuples=True)
        except EOFError, OSError:
            raise _Ended from None
        return result_of(outcome, value)


def result_of(outcome: str, value: Any) -> Any:
    """Unwrap a reply from the tokenizer process: return its result, or raise the error that it reports."""
    if outcome == "result":
        return value
    if outcome == "too long":
        raise PromptTooLong(*value)
    raise reported_error(value) or RuntimeError(value)


class DelegatedText(TextSide, ABC):
    """A `TextSide` that detokenizes locally, and delegates tokenization to another process or node."""

    @abstractmethod
    def _ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Call a method in the process or node that has the tokenizer, and return its result."""

    def _adopt(self, facts: dict[str, Any]) -> None:
        """Set this object's attributes from the remote tokenizer's `plain_facts`."""
        vars(self).update(_with_call_format(facts), _token_bytes=TokenBytes.from_table(facts["_token_bytes"]))

    @cached_property
    def _facts_by_recipe(self) -> dict[Recipe, dict[str, Any]]:
        return {}

    def with_recipe(self, recipe: Recipe) -> TextSide:
        recipe, known = tuple(recipe), self._facts_by_recipe
        if (facts := known.get(recipe)) is None:
            if len(known) >= KEPT_RECIPES:
                known.clear()
            facts = known[recipe] = _with_call_format(self._ask("template_facts", recipe=recipe))
        return _WithRecipe(partial(self._ask, recipe=recipe), self.for_answers() | facts)

    def render_chat(self, *arguments: Any, **options: Any) -> tuple[int, ...]:
        return self._ask("render_chat", *arguments, **options)

    def encode_text(
        self, text: str, *, most_tokens: int | None = None, add_special: bool = True, parse_special: bool = True
    ) -> tuple[int, ...]:
        return self._ask(
            "encode_text", text, most_tokens=most_tokens, add_special=add_special, parse_special=parse_special
        )

    def encode_infill(self, prefix: str, suffix: str, *, most_tokens: int | None = None) -> tuple[int, ...]:
        return self._ask("encode_infill", prefix, suffix, most_tokens=most_tokens)

    def encode_inputs(self, *arguments: Any, **options: Any) -> Sequence[EncodedInput]:
        return self._ask("encode_inputs", *arguments, **options)

    def encode_pairs(self, *arguments: Any, **options: Any) -> Sequence[EncodedInput]:
        return self._ask("encode_pairs", *arguments, **options)

    def breaker_bits(self, breakers: tuple[str, ...]) -> bytes:
        return self._ask("breaker_bits", breakers)

    def encode_answer(self, text: str) -> tuple[int, ...]:
        return self._ask("encode_answer", text)


class _WithRecipe(DelegatedText):
    def __init__(self, ask: Callable[..., Any], facts: dict[str, Any]) -> None:
        self._ask_other = ask
        vars(self).update(facts)

    def _ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        return self._ask_other(name, *arguments, **options)


def _with_call_format(facts: dict[str, Any]) -> dict[str, Any]:
    return facts | {"call_format": msgspec.convert(facts["call_format"], CallFormat)}


class TextProcess(DelegatedText):
    """The `TextSide` of a local model, whose tokenizer runs in a child process."""

    def __init__(self, directory: Path, process: PromptProcess | None = None) -> None:
        """Load the model. This blocks: call it in a thread. `process`, if given, must not have loaded a model yet.

        Raises:
            CorruptModel: a file is missing, unreadable or malformed.
        """
        self._directory = directory
        self._process = process or PromptProcess()
        self._starting = threading.Lock()
        try:
            self._adopt(self._ask("load", directory))
        except MeshinferError:
            # Stop the process explicitly, or the error's traceback would keep it alive until a full garbage collection.
            self._process.end()
            raise
        if self.has_unknown_call_format:
            log.warning(
                "the model in %s has an unknown tool-call format; it is prompted for the common one, which may be less reliable",
                directory,
            )

    def _ask(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Call a method in the tokenizer process. If the process has exited, restart it and retry once.

        Retries are serialised, so a prompt that crashes llama.cpp again does not fail other prompts.
        """
        try:
            return self._process.ask(name, *arguments, **options)
        except _Ended:
            log.info("the process that tokenizes prompts has ended, and is started again")
        with self._starting:
            if not self._process.is_alive:
                started = PromptProcess()
                started.ask("load", self._directory)
                self._process = started
            return self._process.ask(name, *arguments, **options)


class TextProcesses:
    """Starts a tokenizer process for each model that a `TextLibrary` loads."""

    def __init__(self) -> None:
        self._prepared: PromptProcess | None = None

    def prepare(self) -> None:
        """Start a tokenizer process in advance, which speeds up the first model's first response by 0.2 s."""
        self._prepared = PromptProcess()

    def load(self, directory: Path) -> TextSide:
        process, self._prepared = self._prepared, None
        return TextProcess(directory, process if process and process.is_alive else None)


@lru_cache(maxsize=64)
def writes_unknown_calls(source: str, parser: str) -> bool:
    """Whether a chat template writes tool calls in an unknown format. The check runs in a child process."""
    return "tool_calls" in source and PromptProcess().ask("writes_unknown_calls", source, parser)


def template_texts(directory: Path, recipe: Recipe | None = None) -> tuple[str, str]:
    """The sources of a model's chat template and tool template, read in a child process."""
    return _template_texts(directory, recipe, tokenizer_time(directory))


@lru_cache(maxsize=64)
def _template_texts(directory: Path, recipe: Recipe | None, written_ns: int) -> tuple[str, str]:
    """Read the templates, with a cache: some clients query every model whenever they list the models."""
    del written_ns
    chat, tools = PromptProcess().ask("template_texts", directory, recipe)
    return chat, tools


def vocabulary_difference(one: Path, other: Path) -> str:
    """Describe how two models' vocabularies differ; empty if they match. The comparison runs in a child process."""
    return _difference(one, other, tokenizer_time(one), tokenizer_time(other))


@lru_cache(maxsize=16)
def _difference(one: Path, other: Path, *written_ns: int) -> str:
    """Compare two vocabularies, with a cache: planning checks the same pair of models repeatedly."""
    del written_ns
    return PromptProcess().ask("vocabulary_difference", one, other)
