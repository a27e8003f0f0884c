"""A model's text processing: renders and tokenizes prompts, and turns completions into text. Needs no weights.

| file                                           | used for                                        |
|------------------------------------------------|-------------------------------------------------|
| tokenizer.json                                 | the tokenizer itself (the `tokenizers` library) |
| tokenizer.gguf                                 | replaces it if llama.cpp is installed (`gguf/`) |
| tokenizer_config.json, special_tokens_map.json,| special tokens (`tokenizer.py`),                |
| added_tokens.json                              | chat template                                   |
| chat_template.jinja, chat_template.json        | the chat template, if it has a file of its own  |
| config.json                                    | the longest context, end-of-sequence ids        |
| generation_config.json                         | end-of-sequence ids, suggested sampling         |

**User text never becomes a special token.** Normally a tokenizer turns the text `<|im_end|>` into that token, so a user
could end the user turn and start a system turn. Therefore:

1. The tokenizer is set to treat the texts of special tokens as plain text.
2. Each special token gets a second, secret name of random characters, which only this object knows.
3. Special strings in the caller's messages are broken up before the template is rendered (`chat_template.Shield`).
4. In the rendered text, the special strings that the template wrote are replaced by their secret names, the breaks are
   removed, and the whole text is encoded at once. If no caller wrote a special string, the ids are unaffected.

Loading takes 0.1 to 1 s, with the GIL held, so agents do it in another process (`text_process`). Encoding a long prompt
takes up to seconds, so callers do that in a thread. Code that comes with a model (`trust_remote_code`) is never run.
"""

from __future__ import annotations

import copy
import re
import secrets
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from tokenizers import Tokenizer

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, MissingExtra, NoChatTemplate
from meshinfer.models.formats.config import longest_context
from meshinfer.models.formats.extras import LLAMA, installed_extras, require_extra
from meshinfer.models.formats.filenames import GGUF_VOCABULARY
from meshinfer.models.modelfile import STORED_KEY, is_bare
from meshinfer.text.files import read_object, suggested_sampling, template_sources
from meshinfer.text.gguf.files import BEGINS_CHATS, NEEDS_LLAMA
from meshinfer.text.gguf.llama_tokenizer import LlamaTokenizer
from meshinfer.text.go_template.chat import GoChatTemplate
from meshinfer.text.interface import (
    BY_TEMPLATE,
    KEPT_RECIPES,
    MAX_BIASED_TOKENS,
    MAX_STOP_TOKEN_IDS,
    TEMPLATE_TIME,
    Continuation,
    EncodedInput,
    Recipe,
    TextSide,
)
from meshinfer.text.parsing.continuation import BegunResponse, before_reasoning, learn_frame
from meshinfer.text.parsing.harmony import MESSAGE_ENDS, answers_in_channels, reasoning_header
from meshinfer.text.parsing.inkling import ROLE, THINKING
from meshinfer.text.parsing.markers import reasoning_markers, structural_markers
from meshinfer.text.templates.chat_template import ChatTemplate, Shield, Template, WordFinder
from meshinfer.text.templates.conversation import Message, for_template
from meshinfer.text.templates.deepseek_template import deepseek_template
from meshinfer.text.templates.images import ImageTemplate, image_indexes
from meshinfer.text.templates.infill import infill_form, infill_ids, stop_names
from meshinfer.text.templates.late_changes import (
    NEW_TOOLS,
    Arguments,
    arguments_in_turn,
    reasoning_notes,
    spliced,
    tools_introduction,
    with_changes_in_turns,
)
from meshinfer.text.templates.mlx_lm_files import function_template, tokenizer_defaults
from meshinfer.text.templates.ollama_templates import chosen_templates
from meshinfer.text.templates.thinking_switch import NO_EFFORT, ThinkingSwitch, find_switch, known_effort
from meshinfer.text.tokens.embedder_inputs import InputEncoder
from meshinfer.text.tokens.encoding import ANCHOR, TokenCache, refuse_too_long
from meshinfer.text.tokens.tokenizer import GuardedTokenizer, load_tokenizer, named_tokens_of
from meshinfer.text.tokens.turn_markers import TurnMarkers, learn_markers
from meshinfer.text.tool_calls.formats import COMMON_FORMAT, INKLING, CallFormat
from meshinfer.text.tool_calls.recognition import recognised_format
from meshinfer.text.tool_calls.rendering import ToolTurns, link_calls, written_calls
from meshinfer.wire.images import IMAGE_MARK
from meshinfer.wire.records import MAX_BREAKER_BYTES

_READS_CLOCK = re.compile(r"\b(strftime_now|datetime|currentDate|yesterdayDate)\b")
_THINKING = {"enable_thinking": True, "thinking": True, "reasoning_effort": "high"}
_template_time = ContextVar[datetime | None]("template_time", default=None)


class _Templates(NamedTuple):
    chat: Template | None
    tools: Template | None = None
    notes: Mapping[str, str] = {}


class TextModel(TextSide):
    """A model's tokenizer, chat template and stop tokens. Several threads may use it."""

    def __init__(
        self,
        tokenizer: Tokenizer | LlamaTokenizer,
        template: Template | None,
        named_tokens: Mapping[str, str],
        stop_token_ids: Sequence[int],
        max_context_tokens: int | None,
        secret: str,
        *,
        tool_template: Template | None = None,
        call_parser: str | None = None,
        usual_sampling: Mapping[str, Any] | None = None,
        begins_chats: bool = False,
        directory: Path | None = None,
    ) -> None:
        """Take ownership of `tokenizer`, which is modified and must not be used elsewhere.

        `tool_template` replaces `template` for conversations with tools. `call_parser` names mlx-lm's parser for the
        model's tool calls; if None, the format is detected from the template and the vocabulary. With `begins_chats`, a
        conversation gets the start token even if the template omits it. `directory` holds an embedder's settings. See
        `load` for the other arguments.
        """
        if not isinstance(tokenizer, LlamaTokenizer):
            self._tokenizer = GuardedTokenizer(tokenizer, named_tokens, secret)
        else:
            self._tokenizer = tokenizer
        vocabulary = _Vocabulary(self._tokenizer)
        self.answers_in_channels = answers_in_channels(vocabulary.__contains__)
        # Remove end-of-message tokens from the stop tokens. A model's files may list them, but they would stop gpt-oss
        # after its reasoning.
        inner = [self._tokenizer.token_to_id(name) for name in MESSAGE_ENDS] if self.answers_in_channels else []
        self.stop_token_ids = tuple(each for each in stop_token_ids if each not in inner)[:MAX_STOP_TOKEN_IDS]
        # Cached, because searching the vocabulary takes up to a second.
        self._cached_breaker_bits = lru_cache(maxsize=8)(self._breaker_bits)
        self.max_context_tokens = max_context_tokens
        self.vocab_size = self._tokenizer.size
        self.usual_sampling = usual_sampling or {}
        self._use(_Templates(template, tool_template))
        self._templates_for: Callable[[Recipe | None], _Templates] | None = None
        """Selects the chat templates for a Modelfile's TEMPLATE and RENDERER (a `Recipe`). Set by `load`."""
        self._sampling_of_modelfile: Collection[str] = ()
        self._variants = lru_cache(maxsize=KEPT_RECIPES)(self._variant)
        self._secret = secret
        self._cache = TokenCache(self._tokenizer.encode_batch, secret)
        self._call_parser = call_parser
        self._quotes_calls = False
        """Whether a tool call marker that is spelt in ordinary tokens is only a quotation, not a call.

        Set by `load`.
        """
        self._begins_chats, self._directory = begins_chats, directory
        self._special_text = self._tokenizer.special_text
        self._secret_names = self._tokenizer.secret_names
        self._special_words = WordFinder(self._secret_names)
        self._token_bytes = self._tokenizer.token_bytes({*self._special_text, *self.stop_token_ids})

    @classmethod
    def load(
        cls, directory: Path, *, clock: Callable[[], datetime] = datetime.now, secret: str | None = None
    ) -> TextModel:
        """Load the tokenizer and chat template of the model in `directory`. This blocks: run it in a thread.

        Args:
            directory: contains at least tokenizer.json.
            clock: for templates that print the date.
            secret: used to build secret aliases for the special tokens, which user text cannot forge; random if None.

        Raises:
            CorruptModel: a file is missing, unreadable or malformed.
            MissingExtra: only llama.cpp supports the tokenizer, and it is not installed.
        """
        tokenizer_config = read_object(directory / "tokenizer_config.json")
        config = read_object(directory / "config.json")
        secret = secrets.token_hex(16) if secret is None else secret
        llama = _llama_tokenizer(directory, tokenizer_config, secret)
        tokenizer, names = (
            (llama, named_tokens_of(tokenizer_config)) if llama else load_tokenizer(directory, tokenizer_config, config)
        )
        defaults = tokenizer_defaults(str(config.get("model_type")))
        generation_config = read_object(directory / "generation_config.json")
        stops = _stop_ids(tokenizer, config, generation_config, names)
        stops = stops or _stop_ids(tokenizer, {"eos_token_id": defaults.get("eos_token_ids")}, {}, {})
        stops = list(dict.fromkeys([*stops, *(llama.end_ids if llama else ())]))

        def template_clock() -> datetime:
            return _template_time.get() or clock()

        def templates_for(recipe: Recipe | None) -> _Templates:
            found = _templates(directory, tokenizer_config, defaults, names, template_clock, recipe)
            if found.chat is None and (source := deepseek_template(str(config.get("model_type")))):
                return found._replace(chat=ChatTemplate(source, names, template_clock))
            return found

        parser = tokenizer_config.get("tool_parser_type", defaults.get("tool_parser_type"))
        model = cls(
            tokenizer,
            None,
            names,
            stops,
            longest_context(config) or None,
            secret,
            call_parser=parser,
            usual_sampling=suggested_sampling(generation_config) | _suppression(generation_config, llama),
            begins_chats=tokenizer_config.get(BEGINS_CHATS) is True,
            directory=directory,
        )
        model._quotes_calls = str(config.get("model_type")).startswith("qwen4")
        model._use(templates_for(None))
        model._templates_for = templates_for
        model._sampling_of_modelfile = generation_config.get(STORED_KEY, {}).get("parameters", ())
        return model

    def _use(self, templates: _Templates) -> None:
        chat, tools, self.template_notes = templates
        self._template, self._tool_template = chat, tools or chat
        self._image_turns = lru_cache(maxsize=2)(self._turns_with_images)
        self.has_chat_template = chat is not None
        self.has_bare_template = isinstance(chat, GoChatTemplate) and is_bare(chat.source)
        self.prints_date = any(_READS_CLOCK.search(each.source) for each in (chat, tools) if each)
        self._infill_template = chat if isinstance(chat, GoChatTemplate) and "suffix" in chat.names else None
        vocabulary = _Vocabulary(self._tokenizer)
        ends = [vocabulary[name] for name in stop_names(infill_form(vocabulary)) if name in vocabulary]
        stops = tuple(dict.fromkeys([*ends, *self.stop_token_ids]))[:MAX_STOP_TOKEN_IDS]
        self.infill_stop_ids = stops if ends or self._infill_template else ()

    def with_recipe(self, recipe: Recipe) -> TextModel:
        return self._variants(tuple(recipe))

    def _variant(self, recipe: Recipe) -> TextModel:
        assert self._templates_for is not None
        other = copy.copy(self)
        for name in tuple(vars(other)):
            if isinstance(getattr(TextModel, name, None), cached_property):
                delattr(other, name)
        other._use(self._templates_for(recipe))  # noqa: SLF001 - the same class
        sampling, stored = self.usual_sampling, self._sampling_of_modelfile
        other.usual_sampling = {name: value for name, value in sampling.items() if name not in stored}
        return other

    @cached_property
    def _turns(self) -> ToolTurns:
        assert self._template is not None
        return ToolTurns(self._template, self.call_format)

    @cached_property
    def _turns_with_tools(self) -> ToolTurns:
        assert self._tool_template is not None
        return ToolTurns(
            self._tool_template, self.call_format, self._template, is_native=not self.has_unknown_call_format
        )

    def _turns_with_images(self, template: Template) -> tuple[ImageTemplate, ToolTurns]:
        shown = ImageTemplate(template, self._secret)
        plain = ImageTemplate(self._template or template, self._secret)
        return shown, ToolTurns(shown, self.call_format, plain, is_native=not self.has_unknown_call_format)

    @cached_property
    def call_format(self) -> CallFormat:
        form = self._native_format or COMMON_FORMAT
        is_token = self._quotes_calls and form.start in _Vocabulary(self._tokenizer)
        return replace(form, needs_start_token=True) if is_token else form

    @cached_property
    def has_unknown_call_format(self) -> bool:
        return self._native_format is None

    @cached_property
    def _native_format(self) -> CallFormat | None:
        return recognised_format(self._tool_template, _Vocabulary(self._tokenizer), self._call_parser)

    @cached_property
    def _template_text(self) -> str:
        """The text to search for markers: the template's source and a rendered sample.

        The sample is needed because some templates assemble their markers from parts.
        """
        template = self._tool_template
        return template.source + written_calls(template) if template else ""

    @cached_property
    def reasoning_markers(self) -> tuple[str, str] | None:
        source = self._template.source if self._template else ""
        known = reasoning_markers(source + self._template_text, _Vocabulary(self._tokenizer))
        if known is None and isinstance(self._template, GoChatTemplate) and not self.answers_in_channels:
            return self._template.reasoning_markers
        return known

    @cached_property
    def reasoning_frame(self) -> tuple[str, str]:
        markers = self.reasoning_markers
        return learn_frame(self._template.render, markers) if self._template and markers else markers or ("", "")

    @cached_property
    def structural_markers(self) -> tuple[str, ...]:
        return structural_markers(self._template_text, _Vocabulary(self._tokenizer))

    @cached_property
    def _thinking_switch(self) -> ThinkingSwitch:
        if self.call_format == INKLING:  # Inkling's prompt controls reasoning only through the effort level.
            return NO_EFFORT
        template, markers = self._template or self._tool_template, self.reasoning_markers
        if template is None or markers is None:
            return ThinkingSwitch()
        return find_switch(template.render, markers, self.structural_markers)

    @cached_property
    def turn_markers(self) -> TurnMarkers:
        try:
            return learn_markers(self.render_chat, self._special_text, lambda one: self.token_text(one)[0].isspace())
        except MeshinferError:  # There is no chat template, or it rejects the sample conversations.
            return (), ()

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
        template = self._tool_template if tools else self._template
        if template is None:
            raise NoChatTemplate(
                "this model has no chat template: it only continues texts",
                expected="a model that was tuned for chat",
                do="send the text to /v1/completions, or choose the model's instruct or chat variant",
            )
        turns = self._turns_with_tools if tools else self._turns
        go = template if isinstance(template, GoChatTemplate) else None
        # A bare template adds no markup, so the client must write the special tokens. Leave them unguarded, as in a raw
        # prompt.
        shown, guarded_words = None, [] if go and self.has_bare_template else [*self._secret_names]
        if images := image_indexes(messages):
            shown, turns = self._image_turns(template)
            messages = [shown.with_words(message) for message in messages]
            guarded_words.append(shown.image_text)
        knows_developer = "developer" in template.source
        given = link_calls([for_template(message, knows_developer=knows_developer) for message in messages])
        if most_tokens is not None:
            # Check the length first, as rendering is slow. Skip assistant messages, parts of which templates may drop.
            written = "".join(message["content"] for message in given if message.get("role") != "assistant")
            refuse_too_long(self._tokenizer.encode, written, most_tokens)
        shield = Shield.over(guarded_words, [given, tools, template_arguments])
        guarded = shield.guard(given)
        end_of_text = 3 * shield.mark  # This sentinel is unique: guarded texts have at most two marks in a row.
        cut = f"{end_of_text}-{end_of_text}"
        begun = None
        if continue_last and given and given[-1]["role"] == "assistant" and not given[-1].get("tool_calls"):
            decides = go if continue_last == BY_TEMPLATE else None
            found = self.begun_response(given[-1], template_arguments or {})
            # No template writes unfinished reasoning, so such a message follows the prompt for a new response.
            if (found.in_reasoning or found.has_markers) and (decides is None or _leaves_open(decides)):
                begun = replace(found, reasoning=shield.guard(found.reasoning), text=shield.guard(found.text))
                guarded.pop()
                if found.in_reasoning and (template_arguments or {}).get("enable_thinking") is False:
                    template_arguments = {**(template_arguments or {}), **_THINKING}  # or the prompt would forbid it
            elif decides is None:
                guarded[-1]["content"] += end_of_text
        render = (shown or go).render if go and self._shows_all(go, given, tools) else turns.render

        def render_with(listed: Sequence[Any] | None, chat: list[Message], arguments: Arguments) -> str:
            chat, arguments = self._with_reasoning(template, chat, arguments)
            return render(chat, tools=listed, template_arguments=arguments)

        arguments = arguments_in_turn(guarded, shield.guard(template_arguments or {}))
        with _clock_at((template_arguments or {}).get(TEMPLATE_TIME)):
            notes = reasoning_notes(partial(render_with, None), arguments, self._without_special)
            describe = partial(self._late_tools_text, arguments=arguments[0], has_others=bool(tools))
            moves_system = go is not None and {"system", "messages"} <= go.names
            chat = with_changes_in_turns(guarded, describe, notes, cut, moves_system=moves_system)
            if not tools and any(each.get(NEW_TOOLS) for each in given) and self.has_unknown_call_format:
                chat = turns.as_text(chat)  # earlier calls must have the format that the description asks for
            rendered = spliced(partial(render_with, shield.guard(tools), chat), arguments, cut)
        rendered = self._with_response(rendered, begun) if begun else rendered.partition(end_of_text)[0]
        renamed = self._special_words.replace(rendered, self._secret_names.__getitem__)
        if shown is None:
            ids = self._encode(shield.lift(renamed), most_tokens, cache_salt, add_special=False)
        else:
            ids = self._encode_with_images(shield.lift(renamed), shown, images, most_tokens, cache_salt)
        return self._with_start(ids) if self._begins_chats or go else ids

    def _with_response(self, prompt: str, begun: BegunResponse) -> str:
        """Append a response that begins with reasoning, as the model would have written it."""
        if self.answers_in_channels:
            return prompt + reasoning_header(self.special_ids) + begun.reasoning
        if self.reasoning_markers is None or self.call_format == INKLING:
            return prompt.removesuffix(THINKING).removesuffix(ROLE) + ROLE + THINKING + begun.reasoning
        opening, closing = self.reasoning_frame
        start = before_reasoning(prompt, self.reasoning_markers, self.structural_markers) + opening + begun.reasoning
        return start if begun.in_reasoning else start + closing + begun.text

    def _late_tools_text(self, tools: Sequence[Any], arguments: Arguments, *, has_others: bool) -> str:
        """The text that defines `tools` in the middle of a conversation.

        It is the template's own introduction, if that shows how to call them. With shorter words SmolLM3 calls them
        less often, and never if they are its first tools.
        """
        turns, start = self._turns_with_tools, self.call_format.start.strip()
        if start:
            text = tools_introduction(
                lambda listed, chat: turns.render(chat, listed, arguments), tools, self._without_special
            )
            if start in text and all(tool["function"]["name"] in text for tool in tools):
                return text
        return turns.description(tools, has_others=has_others)

    def _without_special(self, text: str) -> str:
        return self._special_words.replace(text, lambda _: "\n")

    def _with_reasoning(
        self, template: Template, messages: list[Message], arguments: Arguments
    ) -> tuple[list[Message], Arguments]:
        """Express the requested reasoning as `template` expects it."""
        if isinstance(effort := arguments.get("reasoning_effort"), str):
            arguments = {**arguments, "reasoning_effort": known_effort(effort, template.source, template.render)}
        if arguments.get("enable_thinking") is False:
            return self._thinking_switch.applied(messages, arguments)
        return messages, arguments

    def _shows_all(self, go: GoChatTemplate, messages: Sequence[Mapping[str, Any]], tools: object) -> bool:
        """Whether the Go template can render the tools and calls itself. If not, they are converted to text."""
        has_calls = any(each.get("tool_calls") for each in messages)
        return (not tools or (go.shows_tools and not self.has_unknown_call_format)) and (
            not has_calls or "toolcalls" in go.names
        )

    def _with_start(self, ids: tuple[int, ...]) -> tuple[int, ...]:
        return ids if ids[: len(self._start)] == self._start else self._start + ids

    def _encode_with_images(
        self, text: str, shown: ImageTemplate, images: set[int], most_tokens: int | None, salt: str | None
    ) -> tuple[int, ...]:
        (first, *others), indexes = shown.split(text)
        if images - set(indexes):
            raise BadInput(
                "the model's chat template leaves out a message with an image", do="send it in a user message"
            )
        # Encode the text after an image behind a special token, as the image ends with one, then drop that token.
        # Otherwise SentencePiece may add a space, as at the start of a text.
        special = [word[0] for word in self._special_words.find(shown.image_text)][-1:] or [*self._secret_names][:1]
        before = "".join(self._secret_names[word] for word in special)
        ids = [*self._encode(first, most_tokens, salt, add_special=False)]
        for index, after in zip(indexes, others, strict=True):
            ids += (
                IMAGE_MARK + index,
                *self._encode(before + after, most_tokens, salt, add_special=False)[len(special) :],
            )
        return tuple(ids)

    @cached_property
    def _start(self) -> tuple[int, ...]:
        """The tokens that the model expects before a text."""
        anchor, surrounded = self.encode_answer(ANCHOR), self.encode_text(ANCHOR)
        return surrounded[: surrounded.index(anchor[0])] if anchor else surrounded[:1]

    def encode_text(
        self, text: str, *, most_tokens: int | None = None, add_special: bool = True, parse_special: bool = True
    ) -> tuple[int, ...]:
        renamed = self._special_words.replace(text, self._secret_names.__getitem__) if parse_special else text
        return self._encode(renamed, most_tokens, add_special=add_special)

    def encode_infill(self, prefix: str, suffix: str, *, most_tokens: int | None = None) -> tuple[int, ...]:
        if most_tokens is not None:
            refuse_too_long(self._tokenizer.encode, prefix + suffix, most_tokens)
        if self._infill_template:
            shield = Shield.over(self._secret_names, [prefix, suffix])
            rendered = self._infill_template.render_infill(shield.guard(prefix), shield.guard(suffix))
            renamed = self._special_words.replace(rendered, self._secret_names.__getitem__)
            return self._with_start(self._encode(shield.lift(renamed), most_tokens, add_special=False))
        vocabulary = _Vocabulary(self._tokenizer)
        anchor = self.encode_answer(ANCHOR)

        def encode_part(text: str, continues: bool) -> tuple[int, ...]:
            if continues and self._tokenizer.adds_space:
                return self.encode_answer(ANCHOR + text)[len(anchor) :]
            return self.encode_answer(text)

        return self._start + infill_ids(infill_form(vocabulary), prefix, suffix, vocabulary.__getitem__, encode_part)

    @cached_property
    def _inputs(self) -> InputEncoder:
        return InputEncoder(self._tokenizer, self._directory)

    def encode_inputs(self, *arguments: Any, **options: Any) -> Sequence[EncodedInput]:
        return self._inputs.encode_inputs(*arguments, **options)

    def encode_pairs(self, *arguments: Any, **options: Any) -> Sequence[EncodedInput]:
        return self._inputs.encode_pairs(*arguments, **options)

    def breaker_bits(self, breakers: tuple[str, ...]) -> bytes:
        return self._cached_breaker_bits(tuple(breakers))  # Other processes send a list, which is not hashable.

    def _breaker_bits(self, breakers: tuple[str, ...]) -> bytes:
        bits = bytearray(min(self.vocab_size // 8 + 1, MAX_BREAKER_BYTES))
        texts = [self.token_text(token_id)[0] for token_id in range(8 * len(bits))]
        for breaker in breakers:
            containing = [token_id for token_id, text in enumerate(texts) if breaker in text]
            for token_id in containing or self.encode_answer(breaker)[-1:]:
                if token_id < len(texts):
                    bits[token_id // 8] |= 1 << token_id % 8
        return bytes(bits)

    def encode_answer(self, text: str) -> tuple[int, ...]:
        return self._encode(text, None, add_special=False)

    def _encode(
        self, text: str, most_tokens: int | None, salt: str | None = None, *, add_special: bool
    ) -> tuple[int, ...]:
        if most_tokens is not None:
            refuse_too_long(self._tokenizer.encode, text, most_tokens)
        if salt is not None and not add_special:
            return self._cache.encode(text, salt)
        return tuple(self._tokenizer.encode(text, add_special=add_special))


class _Vocabulary:
    """A view of a tokenizer's vocabulary, which avoids copying up to 256 k entries."""

    def __init__(self, tokenizer: GuardedTokenizer | LlamaTokenizer) -> None:
        self._tokenizer = tokenizer

    def __contains__(self, token: object) -> bool:
        return isinstance(token, str) and self._tokenizer.token_to_id(token) is not None

    def __getitem__(self, token: str) -> int:
        token_id = self._tokenizer.token_to_id(token)
        if token_id is None:
            raise KeyError(token)
        return token_id


def _leaves_open(template: Template) -> bool:
    """Whether the template writes nothing after a final assistant message."""
    chat = [{"role": "user", "content": "probe_1"}, {"role": "assistant", "content": "probe_2"}]
    return template.render(chat).rstrip().endswith("probe_2")


@contextmanager
def _clock_at(time: object) -> Generator[None]:
    """Set the templates' clock for this thread, unless `time` is None."""
    try:
        earlier = _template_time.set(None if time is None else datetime.fromisoformat(str(time)))
    except ValueError:
        raise BadInput(f"the template argument {TEMPLATE_TIME!r} is no time", expected="ISO 8601") from None
    try:
        yield
    finally:
        _template_time.reset(earlier)


def _llama_tokenizer(directory: Path, settings: Mapping[str, Any], secret: str) -> LlamaTokenizer | None:
    """Load llama.cpp's tokenizer for a GGUF model, or return None to fall back on tokenizer.json.

    The fallback applies if llama.cpp is missing or rejects the vocabulary.
    """
    is_needed = settings.get(NEEDS_LLAMA) is True
    if is_needed:
        require_extra(LLAMA, "this model's tokenizer")
    elif not (directory / GGUF_VOCABULARY).exists() or LLAMA not in installed_extras():
        return None
    control = {*settings.get("additional_special_tokens", ()), *named_tokens_of(settings).values()}
    try:
        return LlamaTokenizer(directory / GGUF_VOCABULARY, control, secret)
    except CorruptModel, MissingExtra:
        if is_needed:
            raise
        return None


def _templates(
    directory: Path,
    tokenizer_config: Mapping[str, Any],
    defaults: Mapping[str, Any],
    names: Mapping[str, str],
    clock: Callable[[], datetime],
    recipe: Recipe | None,
) -> _Templates:
    """The templates for conversations without and with tools, chosen as by mlx-lm."""
    named = function_template(tokenizer_config.get("chat_template_type"))
    if named and not (recipe and recipe[0]):
        return _Templates(named, named)
    chosen = chosen_templates(directory, template_sources(directory, tokenizer_config), clock, recipe)
    chat, tools = (ChatTemplate(it, names, clock) if isinstance(it, str) else it for it in (chosen.chat, chosen.tools))
    return _Templates(chat or function_template(defaults.get("chat_template_type")), tools, chosen.notes)


def _stop_ids(
    tokenizer: Tokenizer | LlamaTokenizer,
    config: Mapping[str, Any],
    generation_config: Mapping[str, Any],
    names: Mapping[str, str],
) -> list[int]:
    """All ids that any of the files names as the end of a sequence, without duplicates."""
    ids: list[Any] = []
    for source in (generation_config, config):
        value = source.get("eos_token_id")
        ids += value if isinstance(value, list) else [value]
    if "eos_token" in names:
        ids.append(tokenizer.token_to_id(names["eos_token"]))
    texts = [str(value).removesuffix(".0") for value in ids]  # some tools write 2.0 or "2"
    numbers = [int(text) for text in texts if text.isdecimal() and len(text) < 10]
    return list(dict.fromkeys(numbers))


def _suppression(generation_config: Mapping[str, Any], llama: LlamaTokenizer | None) -> dict[str, Any]:
    """The logit bias against the tokens that llama.cpp never samples, such as the end of an image."""
    listed = generation_config.get("suppress_tokens")
    if llama is None or not isinstance(listed, list):
        return {}
    ids = [each for each in listed if type(each) is int and 0 <= each < llama.size][:MAX_BIASED_TOKENS]
    return {"logit_bias": tuple((each, -100.0) for each in ids)} if ids else {}
