"""The interface to a model's text processing: prompts become tokens, and tokens become text.

`TextModel` does both in the process that loaded it. `TextProcess` tokenizes prompts in a child process, and
`PeerText` on another node.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cached_property
from types import MappingProxyType
from typing import Any, Final, Literal

from meshinfer.text.parsing.continuation import BegunResponse, parse_message
from meshinfer.text.templates.thinking_switch import ends_after_reasoning
from meshinfer.text.tokens.detokenizer import Detokeniser, TokenBytes
from meshinfer.text.tokens.turn_markers import TurnMarkers, outline_of
from meshinfer.text.tool_calls.formats import INKLING, CallFormat
from meshinfer.wire.records import PromptOutline

_MARKER_TOKENS = 16
"""Number of tokens at the end of a prompt that are searched for a reasoning marker and the whitespace after it."""

MAX_BIASED_TOKENS = 1024
"""The maximum number of logit bias entries that `wire.records.Sampling` accepts."""

MAX_STOP_TOKEN_IDS = 64
"""The maximum number of stop tokens that `wire.records.OpenSession` accepts."""

TEMPLATE_TIME = "meshinfer_time"
"""The template argument that overrides the current time in a chat template, as a local time in ISO format."""

KEEPS_REASONING: Mapping[str, bool] = {
    **dict.fromkeys(("preserve_thinking", "preserved_thinking", "keep_past_thinking"), True),
    **dict.fromkeys(("clear_thinking", "truncate_history_thinking"), False),
}
"""The template arguments that make chat templates keep the reasoning of earlier turns.

Without them, a new user message removes the reasoning from the preceding tool-calling turns, which then miss the prefix
cache.
"""

BY_TEMPLATE: Final = "by template"
Continuation = bool | Literal["by template"]
"""Whether the completion continues a final assistant message.

`BY_TEMPLATE` acts as True, except that it leaves the decision to a Go template.
"""

Recipe = Sequence[str]
"""The TEMPLATE and the RENDERER of a Modelfile; either may be empty."""
KEPT_RECIPES = 16
"""Number of compiled Modelfile templates, from custom models and from requests, that each tokenizer caches."""

EncodedInput = tuple[tuple[int, ...], int, int, int]
"""Token ids, `second_start`, the number of tokens before truncation, and `prompt_tokens` (`wire.embeddings`)."""


class TextSide:
    """A model's text processing. Thread-safe."""

    stop_token_ids: tuple[int, ...]
    """Tokens that end a completion."""
    infill_stop_ids: tuple[int, ...] = ()
    """The stop tokens for fill-in-the-middle. Empty if the model has no tokens for that mode."""
    max_context_tokens: int | None
    """The longest context that the model was trained for; None if its config does not say."""
    vocab_size: int
    answers_in_channels: bool
    """Whether the model's output consists of several messages (channels), some of which are hidden from the user."""
    has_chat_template: bool
    prints_date: bool = False
    """Whether the model's chat template prints the current date or time (`TEMPLATE_TIME`)."""
    has_bare_template: bool = False
    """Whether the model's template adds nothing to the prompt, so that a completion continues the user's text."""
    template_notes: Mapping[str, str] = MappingProxyType({})
    """Notes on where the model's TEMPLATE behaves unexpectedly, keyed by the affected use: `chat`, `system`, `tools` or `think`."""
    usual_sampling: Mapping[str, Any]
    """The sampling defaults that the model's authors recommend, as fields of `wire.records.Sampling`. May be empty."""
    _special_text: Mapping[int, str]
    """The names of the special tokens."""
    _token_bytes: TokenBytes

    # --- prompts: call these in a thread ----------------------------------------------------------

    def with_recipe(self, recipe: Recipe) -> TextSide:
        """Return a variant that uses the TEMPLATE and RENDERER in `recipe` instead of the model's stored Modelfile.

        Raises:
            BadInput: its template does not compile.
        """
        raise NotImplementedError  # each subclass implements this

    def delegated(self, name: str, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        """Call the method `name` on behalf of a `DelegatedText` proxy, applying the `recipe` option if present."""
        recipe = options.pop("recipe", None)
        return getattr(self.with_recipe(recipe) if recipe else self, name)(*arguments, **options)

    def render_chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
        most_tokens: int | None = None,
        continue_last: Continuation = False,
        cache_salt: str | None = None,
    ) -> tuple[int, ...]:
        """Token ids of a conversation, up to where the assistant's completion begins.

        Args:
            messages: mappings with `role`, `content` (text, parts or null) and any other fields that the template
                reads. A conversation that the template rejects is adapted to it (`conversation.render_adapted`).
                A part `{"type": "image", "index": n}` becomes the id `wire.images.IMAGE_MARK + n`, which replaces the
                template's output for it. The index tells images apart, because tool results are reordered. Its default is 0.
                A message may change the tools or the reasoning (`late_changes`).
            tools: JSON schemas of the functions that the model may call.
            template_arguments: other variables that the template reads, such as `enable_thinking`.
            most_tokens: reject longer prompts, if possible without encoding them whole.
            continue_last: if the last message is from the assistant, it is the beginning of the completion.
            cache_salt: reuse the token ids of messages from earlier calls with this value. None: keep and reuse none.

        Raises:
            NoChatTemplate: the model is a base model.
            BadInput: its template rejects this conversation.
            PromptTooLong: it certainly has more than `most_tokens`.
        """
        raise NotImplementedError

    def encode_text(
        self, text: str, *, most_tokens: int | None = None, add_special: bool = True, parse_special: bool = True
    ) -> tuple[int, ...]:
        """Token ids of a prompt without a conversation. With `parse_special`, special tokens may be written by name.
        With `add_special`, the tokens that this model expects around a text are added.

        Raises:
            PromptTooLong: it certainly has more than `most_tokens`.
        """
        raise NotImplementedError

    def encode_answer(self, text: str) -> tuple[int, ...]:
        """Token ids of a text as the model would write it: without special tokens."""
        raise NotImplementedError

    def encode_infill(self, prefix: str, suffix: str, *, most_tokens: int | None = None) -> tuple[int, ...]:
        """Token ids of a prompt for the text between `prefix` and `suffix`. Needs a model with `infill_stop_ids`.

        Raises:
            PromptTooLong: it certainly has more than `most_tokens`.
        """
        raise NotImplementedError

    def encode_inputs(
        self, inputs: Sequence[str | Sequence[int]], max_tokens: int, role: str = ""
    ) -> Sequence[EncodedInput]:
        """Encode texts or token ids for an embedding model, adding its special tokens and truncating to `max_tokens`.

        `role` selects the model's prompt: `query`, `document`, or empty for the default.

        Raises:
            BadInput: the special tokens alone fill `max_tokens`.
        """
        raise NotImplementedError

    def encode_pairs(
        self,
        query: str,
        documents: Sequence[str],
        max_tokens: int,
        instruction: str = "",
        document_tokens: int | None = None,
    ) -> Sequence[EncodedInput]:
        """Encode the query with each document for a reranker, using at most `document_tokens` of each document."""
        raise NotImplementedError

    def breaker_bits(self, breakers: tuple[str, ...]) -> bytes:
        """The DRY sampler's sequence breakers for `wire.records.Sampling`: the tokens that contain one of these texts.

        A text that no token contains is represented by its last token.
        """
        raise NotImplementedError

    @cached_property
    def turn_markers(self) -> TurnMarkers:
        """The tokens with which the model's chat template begins messages."""
        return (), ()

    def outline(self, token_ids: tuple[int, ...]) -> PromptOutline:
        """Where the messages of a prompt begin."""
        return outline_of(token_ids, self.turn_markers, self.prompt_text)

    # --- completions ------------------------------------------------------------------------------

    @cached_property
    def call_format(self) -> CallFormat:
        """How this model writes tool calls."""
        raise NotImplementedError

    @cached_property
    def has_unknown_call_format(self) -> bool:
        """Whether no parser supports the template's tool call format.

        The model is then prompted to use the common format.
        """
        return False

    @cached_property
    def reasoning_markers(self) -> tuple[str, str] | None:
        """The texts before and after this model's reasoning; None if it does not mark any in this way."""
        raise NotImplementedError

    @cached_property
    def reasoning_frame(self) -> tuple[str, str]:
        """The `reasoning_markers` as the model writes them, with their line breaks and headers. Empty without any."""
        raise NotImplementedError

    @cached_property
    def structural_markers(self) -> tuple[str, ...]:
        """Markers around the completion that are hidden from the client."""
        raise NotImplementedError

    @cached_property
    def special_ids(self) -> Mapping[str, int]:
        """The special tokens by name."""
        return {name: token_id for token_id, name in self._special_text.items()}

    def with_special_stops(self, token_ids: Sequence[int], stops: Sequence[str]) -> tuple[int, ...]:
        """Return the stop `token_ids`, extended by each special token whose name is one of the stop strings."""
        special = (self.special_ids[name] for name in map(str.strip, stops) if name in self.special_ids)
        return tuple(dict.fromkeys([*token_ids, *special]))[:MAX_STOP_TOKEN_IDS]

    @property
    def writes_messages(self) -> bool:
        """Whether reasoning, text and tool calls are separate messages, each with a header of special tokens."""
        return self.answers_in_channels or self.call_format == INKLING

    def begun_response(self, message: Mapping[str, Any], template_arguments: Mapping[str, Any]) -> BegunResponse:
        """Parse a final assistant message that the completion continues."""
        markers = None if self.writes_messages else self.reasoning_markers
        thinks = bool(markers or self.writes_messages) and template_arguments.get("enable_thinking") is not False
        return parse_message(message, markers, thinks=thinks)

    def begins_reasoning(self, prompt_ids: Sequence[int]) -> bool:
        """Whether the prompt ends with the opening reasoning marker. For a continued message, see `begun_response`."""
        if self.reasoning_markers is None:
            return False
        return self.prompt_text(prompt_ids[-_MARKER_TOKENS:]).rstrip().endswith(self.reasoning_markers[0])

    def closes_reasoning(self, prompt_ids: Sequence[int]) -> bool:
        """Whether the prompt ends with closed reasoning, as most do when thinking is off."""
        end, markers = self.prompt_text(prompt_ids[-2 * _MARKER_TOKENS :]), self.reasoning_markers
        return markers is not None and ends_after_reasoning(end, markers, self.structural_markers)

    def split_at_tokens(self, text: str, *markers: str) -> list[str]:
        """Split `text` around the names of special tokens and `markers`, which become parts of their own."""
        names = sorted((each for each in (*self.special_ids, *markers) if each and each in text), key=len, reverse=True)
        return [*filter(None, re.split(f"({'|'.join(map(re.escape, names))})", text))] if names else [text]

    def prompt_text(self, token_ids: Sequence[int]) -> str:
        """The text of a prompt, with the names of special tokens."""
        texts = map(self.token_text, token_ids)
        return b"".join(data or name.encode() for name, data in texts).decode("utf-8", "replace")

    def sampling_with(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Merge a client's sampling fields over the model's defaults. Logit biases are overridden token by token."""
        sampling = {**self.usual_sampling, **given}
        if "logit_bias" in given and (usual := self.usual_sampling.get("logit_bias")):
            biases = dict(given["logit_bias"])
            others = (entry for entry in usual if entry[0] not in biases)
            sampling["logit_bias"] = (*biases.items(), *others)[:MAX_BIASED_TOKENS]
        return sampling

    def detokeniser(self, *, continues: bool = False) -> Detokeniser:
        """A new detokenizer, for one completion."""
        return Detokeniser(self._token_bytes, continues=continues)

    def special_name(self, token_id: int) -> str:
        """The name of a special token; empty for others."""
        return self._special_text.get(token_id, "")

    def token_text(self, token_id: int) -> tuple[str, bytes]:
        """The text and the bytes of one token, as log-probabilities report them.

        For a special token these are its name and no bytes. Special tokens never appear in a completion's text.
        """
        name = self._special_text.get(token_id)
        if name is not None:
            return name, b""
        data = self._token_bytes.of(token_id, False) or b""
        return data.decode("utf-8", "replace"), data

    def for_answers(self) -> dict[str, Any]:
        """The attributes that a `TextSide` in another process needs to decode and parse completions."""
        return {name: getattr(self, name) for name in _FOR_ANSWERS}

    def plain_facts(self) -> dict[str, Any]:
        """The attributes that completions need, as plain values that can be sent to another process."""
        return self.for_answers() | self.template_facts() | {"_token_bytes": self._token_bytes.table()}

    def template_facts(self) -> dict[str, Any]:
        """The attributes that completions need, as plain values and without the vocabulary."""
        facts = {name: value for name, value in self.for_answers().items() if not name.startswith("_")}
        return facts | {"call_format": asdict(self.call_format), "template_notes": dict(self.template_notes)}


_FOR_ANSWERS = (
    "stop_token_ids",
    "infill_stop_ids",
    "max_context_tokens",
    "vocab_size",
    "answers_in_channels",
    "has_chat_template",
    "prints_date",
    "has_bare_template",
    "template_notes",
    "usual_sampling",
    "_special_text",
    "_token_bytes",
    "call_format",
    "has_unknown_call_format",
    "reasoning_markers",
    "reasoning_frame",
    "structural_markers",
    "turn_markers",
)
