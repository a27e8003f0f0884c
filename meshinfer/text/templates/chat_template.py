"""Renders a conversation into the prompt format that its model was trained on: the chat template.

A chat template is a Jinja program that comes with the model, so it is untrusted code. It runs in Jinja's immutable
sandbox, which gives no access to files, modules or Python's internals. The sandbox offers the helpers that template
authors rely on, which are transformers' conventions: `raise_exception`, `strftime_now`, a `tojson` that keeps non-ASCII
text, loop controls and the `generation` tag. transformers itself is not imported: that takes 1.3 s and 40 MB,
and loads torch where it is installed. A test compares the two renderers.

User text must never become a special token. `text.model.TextModel` ensures that with this module's `Shield`.
`Shield.guard` breaks every special token's text in a caller's message with a character that occurs nowhere in the
conversation. `Shield.lift` removes that character after the template's own special tokens have been identified.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, lru_cache, partial
from typing import Any, Protocol

import jinja2
import jinja2.nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace
from jinja2.visitor import NodeTransformer

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.sequences import shared_length
from meshinfer.text.templates.search_loops import SEARCH_FILTERS, SEARCHES, SearchLoops

WINDOW_CHARS = 128 * 1024
"""Characters per regex search. A search of this size holds the GIL for 5 ms, delaying the agent's other threads."""


class WordFinder:
    """Finds a fixed set of words in a text. If several start at the same position, the longest wins."""

    def __init__(self, words: Iterable[str]) -> None:
        found = sorted(set(words) - {""})
        self._longest = max(map(len, found), default=0)
        # Build the pattern as a trie, which scans 5 MB of HTML in 0.2 s. A plain alternation takes 5 s, because it
        # tries every word at each "<".
        self._pattern = re.compile(_pattern(found)) if found else None

    def replace(self, text: str, replacement: Callable[[str], str]) -> str:
        """`text` with each word replaced by `replacement(word)`, from left to right without overlaps."""
        parts: list[str] = []
        copied = 0
        for match in self.find(text):
            parts += text[copied : match.start()], replacement(match[0])
            copied = match.end()
        return "".join([*parts, text[copied:]]) if parts else text

    def find(self, text: str) -> Iterator[re.Match[str]]:
        """The words in `text`, from left to right without overlaps."""
        position = 0
        while self._pattern and position < len(text):
            window = position + WINDOW_CHARS
            match = self._pattern.search(text, position, window + self._longest)
            if match is None or match.start() >= window:
                position = window
                continue
            yield match
            position = match.end()


def _pattern(words: list[str]) -> str:
    """A regular expression for `words`, in which each common prefix appears once."""
    groups: dict[str, list[str]] = {}
    for word in words:
        groups.setdefault(word[:1], []).append(word)
    has_end = groups.pop("", None) is not None
    choices: list[str] = []
    for group in groups.values():
        common = group[0][: shared_length(min(group), max(group))]
        choices.append(re.escape(common) + _pattern([word[len(common) :] for word in group]))
    return f"(?:{'|'.join(choices)}){'?' if has_end else ''}" if choices else ""


MAX_TEMPLATE_CHARS = 1024 * 1024
"""Size limit for a chat template. The longest published one has 30 KB."""

_FIRST_SHIELD, _LAST_SHIELD = 0xF0000, 0xFFFFD
"""The range of code points for the separator that `Shield` inserts into special-token strings.

They are private-use characters, which ordinary text rarely contains.
"""


class Template(Protocol):
    """A renderer of conversations: a Jinja template or an mlx-lm function."""

    source: str

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
    ) -> str: ...


_SHORT_CHARS = 4096
"""Texts below this length skip the search for special tokens if none of their characters can begin one."""


class ChatTemplate:
    """A compiled chat template."""

    def __init__(self, source: str, names: Mapping[str, str], clock: Callable[[], datetime]) -> None:
        """Compile `source`.

        Args:
            source: the Jinja program.
            names: variables for the template, such as `bos_token`.
            clock: for templates that print the date.

        Raises:
            CorruptModel: it does not compile.
        """
        if len(source) > MAX_TEMPLATE_CHARS:
            raise CorruptModel(f"a chat template of {len(source)} characters", expected=f"at most {MAX_TEMPLATE_CHARS}")
        environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationTag, loopcontrols])
        filters: dict[str, Any] = {"tojson": _to_json, "own_list": _own_list, **SEARCH_FILTERS}
        environment.filters.update(filters)
        helpers: dict[str, Any] = {
            "range": environment.globals["range"],
            "joiner": environment.globals["joiner"],
            "cycler": environment.globals["cycler"],
            "dict": _dict,
            "namespace": _Namespace,
            "raise_exception": _raise,
            "strftime_now": partial(_strftime_now, clock),
        }
        environment.globals.clear()
        environment.globals.update(helpers)
        try:
            self._template = environment.from_string(
                SearchLoops()
                .visit(_OwnLists().visit(environment.parse(_with_calls_as_sampled(_with_preserve_thinking(source)))))
                .set_environment(environment)
            )
        except jinja2.TemplateSyntaxError as error:
            raise CorruptModel(
                f"the chat template does not compile: {error.message} (line {error.lineno})",
                do="pull the model again, or report it to its author",
            ) from error
        self.source = source
        self._names = dict(names)
        self._clock = clock
        self._joins_functions = re.search(r"\+ functions\b", source) is not None

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """The prompt for `messages`, up to where the assistant's completion begins.

        Args:
            messages: with their content as a string, or as a list of parts (`images`).
            tools: JSON schemas of the functions that the model may call.
            template_arguments: other variables that the template reads, such as `enable_thinking`.

        Raises:
            BadInput: the template rejects this conversation (roles that do not alternate, no system role, …).
        """
        if self._reads_parts_only:
            messages = [_in_parts(message) for message in messages]
        if self._needs_reasoning:
            messages = [_with_reasoning(message) for message in messages]
        variables = dict(template_arguments or {})
        try:
            return self._render(messages, tools, variables)
        except BadInput:
            # Many templates reject other families' `reasoning_effort` levels. Retry with the template's default.
            if variables.pop("reasoning_effort", None) is None:
                raise
            return self._render(messages, tools, variables)

    @cached_property
    def _needs_reasoning(self) -> bool:
        """Whether the template requires `reasoning_content` in assistant messages, even if it is empty."""
        chat = [{"role": role, "content": "probe"} for role in ("user", "assistant", "user")]
        return "reasoning_content" in self.source and (
            not self._shows_probe(chat) and self._shows_probe(list(map(_with_reasoning, chat)))
        )

    def _shows_probe(self, messages: Sequence[Mapping[str, Any]]) -> bool:
        try:
            return "probe" in self._render(messages, None, {})
        except BadInput:
            return False

    @cached_property
    def _reads_parts_only(self) -> bool:
        """Whether the template ignores string content and needs a list of parts, as some vision models' do."""
        probe = {"role": "user", "content": "probe"}
        return "content" in self.source and not self._shows_probe([probe]) and self._shows_probe([_in_parts(probe)])

    def _render(
        self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Any] | None, variables: Mapping[str, Any]
    ) -> str:
        # Always define `tools` and `documents`. Templates test them with `is not none`, which is true for an undefined
        # variable.
        given = {"documents": None, "add_generation_prompt": True, **self._names, **variables}
        # FireFunction's template needs these variables. Omit the time of day, which would defeat the prefix cache.
        if self._joins_functions:
            functions = _to_json([tool.get("function", tool) for tool in tools or ()], indent=2)
            given = {"functions": functions, "datetime": self._clock().strftime("%b %d %Y"), **given}
        given |= {"messages": messages, SEARCHES: {}}
        try:
            if not tools:
                # Some templates iterate over `tools` without testing for None. They get an empty list below.
                with suppress(TypeError):
                    return self._template.render({**given, "tools": None})
            return self._template.render({**given, "tools": tools or []})
        except jinja2.TemplateError as error:
            raise BadInput(
                f"the model's chat template refuses this conversation: {error}",
                expected="messages in an order and with roles that the model was trained on",
            ) from error
        except (TypeError, ValueError, LookupError, ArithmeticError, AttributeError, RecursionError) as error:
            # The template's expressions raise these when a message lacks a field that they expect.
            raise BadInput(
                f"the model's chat template fails on this conversation: {type(error).__name__}: {error}",
                expected="messages with the fields that the template reads",
            ) from error


def _with_reasoning(message: Mapping[str, Any]) -> Mapping[str, Any]:
    return {"reasoning_content": "", **message} if message.get("role") == "assistant" else message


def _in_parts(message: Mapping[str, Any]) -> dict[str, Any]:
    content = message.get("content") or ""
    return {**message, "content": content if isinstance(content, list) else [{"type": "text", "text": content}]}


@dataclass(frozen=True, slots=True)
class Shield:
    """Escapes special-token strings in callers' text, so that only the template can produce special tokens."""

    words: tuple[str, ...]
    """The texts of the special tokens, longest first."""
    mark: str
    """The separator that is inserted into special-token strings. It occurs nowhere in the original values."""

    @classmethod
    def over(cls, words: Iterable[str], values: Any) -> Shield:
        """A shield whose mark occurs in no string of the JSON-like `values`."""
        text = "".join(_strings(values))
        # Try a few marks first, which nearly always succeeds. Collecting all used characters takes 40 ms per MB.
        first = map(chr, range(_FIRST_SHIELD, _FIRST_SHIELD + 4))
        mark = next((mark for mark in first if mark not in text), None)
        if mark is None:
            used = set(text)
            mark = next((chr(code) for code in range(_FIRST_SHIELD, _LAST_SHIELD) if chr(code) not in used), None)
        if mark is None:
            raise BadInput("a conversation with every private-use character there is", expected="text")
        return cls(tuple(sorted(words, key=lambda word: (-len(word), word))), mark)

    def guard(self, values: Any) -> Any:
        """Return a copy of the JSON-like `values` in which all special-token strings are broken up.

        Keys that are identifiers stay unchanged, because templates look them up.
        """
        if isinstance(values, str):
            return self._guard_text(values)
        if isinstance(values, Mapping):
            return {
                key if str(key).isidentifier() else self.guard(key): self.guard(value) for key, value in values.items()
            }
        if isinstance(values, (list, tuple)):
            return [self.guard(value) for value in values]
        return values

    def lift(self, text: str) -> str:
        return text.replace(self.mark, "")

    def _guard_text(self, text: str) -> str:
        words = _special_words(self.words)
        if len(text) < _SHORT_CHARS and not any(first in text for first in words.first_characters):
            return text
        guarded = words.finder.replace(text, self._break)
        while guarded != text:  # Repeat until nothing changes, because special-token strings may overlap.
            text, guarded = guarded, words.finder.replace(guarded, self._break)
        # A template may join two texts, such as "<|im_" and "end|>", into a special token. So append the mark to a text
        # that ends with a prefix of a special token. Ignore trailing whitespace, which templates may trim.
        body = text.rstrip()
        end = body[-words.longest :]
        if any(first in end for first in words.first_characters) and any(
            end[start:] in words.beginnings for start in range(len(end))
        ):
            text = body + self.mark + text[len(body) :]
        return text

    def _break(self, word: str) -> str:
        return word[0] + self.mark + word[1:]


@dataclass(frozen=True, slots=True)
class _SpecialWords:
    finder: WordFinder
    first_characters: frozenset[str]
    beginnings: frozenset[str]
    """Every proper prefix of a word."""
    longest: int


@lru_cache(maxsize=8)
def _special_words(words: tuple[str, ...]) -> _SpecialWords:
    breakable = [word for word in words if len(word) > 1]
    return _SpecialWords(
        finder=WordFinder(breakable),
        first_characters=frozenset(word[0] for word in breakable),
        beginnings=frozenset(word[:length] for word in breakable for length in range(1, len(word))),
        longest=max(map(len, breakable), default=1),
    )


def _strings(values: Any) -> Iterable[str]:
    if isinstance(values, str):
        yield values
    elif isinstance(values, Mapping):
        for key, value in values.items():
            yield str(key)
            yield from _strings(value)
    elif isinstance(values, (list, tuple)):
        for value in values:
            yield from _strings(value)


class _OwnList(list[Any]):
    """A list that the template created itself, and may therefore modify."""


@jinja2.pass_context  # prevents constant folding, which would yield a plain list
def _own_list(_: Any, items: Iterable[Any]) -> _OwnList:
    return _OwnList(items)


class _OwnLists(NodeTransformer):
    """Rewrites each `[]` literal in a template to an `_OwnList`, which the sandbox allows the template to modify."""

    def visit_List(self, node: jinja2.nodes.List) -> jinja2.nodes.Node:  # noqa: N802 - Jinja's interface
        if node.items:
            return self.generic_visit(node)
        return jinja2.nodes.Filter(node, "own_list", [], [], None, None, lineno=node.lineno)


class _Sandbox(ImmutableSandboxedEnvironment):
    """Lets a template use its own lists as queues, as Kimi K2's does. The conversation stays immutable."""

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        return (isinstance(obj, _OwnList) and attr in ("append", "pop")) or super().is_safe_attribute(obj, attr, value)


class _GenerationTag(Extension):
    """Supports `{% generation %}`, which marks assistant tokens for training, by rendering its body unchanged."""

    tags = {"generation"}  # noqa: RUF012 - Jinja's interface

    def parse(self, parser: Parser) -> list[jinja2.nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


class _Namespace(Namespace):
    """Jinja's namespace, but without names that begin with an underscore, which only an attack would set."""

    def __init__(self, **items: Any) -> None:
        _reject_private_names(items)
        super().__init__(items)

    def __setitem__(self, name: str, value: Any) -> None:
        _reject_private_names([name])
        super().__setitem__(name, value)


def _reject_private_names(names: Iterable[str]) -> None:
    for name in names:
        if name.startswith("_"):
            raise jinja2.TemplateError(f"a chat template may not set {name!r}")


def _dict(*sources: Any, **items: Any) -> dict[str, Any]:
    """Build a dictionary. Templates get this wrapper, so that they cannot reach the attributes of the `dict` class."""
    return dict(*sources, **items)


def _raise(message: str) -> None:
    raise jinja2.TemplateError(message)


def _with_preserve_thinking(source: str) -> str:
    """Add Qwen3.6's `preserve_thinking` switch to the templates of Qwen3 and Qwen3.5. It is off by default."""
    after_question = "loop.index0 > ns.last_query_index"
    if "preserve" in source:
        return source
    return source.replace(after_question, f"(preserve_thinking is true or {after_question})")


_RECIPIENT_FIRST = re.compile(
    r"""assistant to=" }}\s*{{- "functions\." \+ tool_call\.name \+ "<\|channel\|>commentary " }}"""
)


def _with_calls_as_sampled(source: str) -> str:
    """Let gpt-oss's template write calls as the model does: the channel before the recipient, and JSON without spaces.

    Otherwise each call misses the prefix cache, and the sliding-window KV cache is rolled back to before the reasoning.
    """
    header = 'assistant<|channel|>commentary to=functions." + tool_call.name + " <|constrain|>" }}'
    patched, count = _RECIPIENT_FIRST.subn(header, source)
    if not count or "You are ChatGPT" not in source:  # Leave other families' copies of gpt-oss's template unchanged.
        return source
    return patched.replace("tool_call.arguments|tojson", 'tool_call.arguments|tojson(separators=(",", ":"))')


def _strftime_now(clock: Callable[[], datetime], form: str) -> str:
    return clock().strftime(form)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """A `tojson` filter without Jinja's HTML escaping of `<` and `&`, which models never saw in training."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)
