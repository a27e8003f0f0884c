"""Compiles JSON schemas, regular expressions and Lark grammars for structured output, in llguidance's format.

An agent compiles a grammar before the model is placed, so that an invalid grammar is rejected at once. The last stage
compiles it again with the model's vocabulary (`process.py`).

llguidance is only imported when there is a grammar.
"""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import lru_cache, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Literal

from meshinfer.base.errors import BadInput
from meshinfer.system.processes import MAX_STACK_BYTES
from meshinfer.text.grammar.relaxation import relax, subschemas
from meshinfer.text.tokens.encoding import without_lone_surrogates

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLParserLimits


GrammarKind = Literal["json_object", "json_schema", "regex", "lark"]

MAX_SOURCE_CHARS = 128 * 1024
"""The maximum length of a schema or grammar.

OpenAI accepts schemas with 120,000 characters. Compiling one of this size takes up to half a second.
"""
STACK_BYTES = MAX_STACK_BYTES
"""The stack size of threads that compile grammars. llguidance recurses: with the usual 8 MB, a schema in which 1,000
definitions refer to each other crashes the process.

Only the used part of a stack takes memory.
"""
_STACK_SIZE_LOCK = threading.Lock()
"""Guards `threading.stack_size`, which is a setting of the whole process."""
MAX_LEXER_STATES = 50_000
"""The maximum number of lexer states, of 1 to 2 kB each, that a grammar's matcher caches.

At the limit, the response so far is replayed in a new matcher.
"""
REPLAYED_TOKENS = 128
"""When a response is replayed into a matcher, a token mask is computed once per this many tokens.

Only computing a mask resets llguidance's per-step compute budget.
"""
_CACHED_SOURCES = {4096: 4096, MAX_SOURCE_CHARS: 128}
"""The tiers of `cached_by_source`: maximum source length → number of LRU entries.

Each tier holds at most 16 million characters. A request has up to 1,024 tool schemas. If they do not all fit in the
cache, every turn recompiles all of them.
"""
JSON_OPTIONS: Mapping[str, Any] = {
    # Without a limit, small models write whitespace between JSON elements until they run out of tokens.
    "whitespace_pattern": r"[ ]|\n([ ]{0,20}|\t{0,10})",
    # Ignore keywords that no grammar can express, but report them.
    "lenient": True,
}

ANYTHING = r"/(.|\n)*/"
_REGEX_METACHARACTERS = re.compile(r"[\\.+*?()|\[\]{}^$/\n]")
"""Characters that must be escaped between the slashes of a regular expression."""


def limits(replayed_bytes: int = 0) -> LLParserLimits:
    """Return a grammar's resource limits. Only the number of lexer states differs from llguidance's defaults.

    The defaults allow 20 ms per token. When a response is replayed, each of its `replayed_bytes` raises the limit by
    four states, because a string with a maximum length needs new states at each position.
    """
    from llguidance import LLParserLimits  # noqa: PLC0415 - see above

    return LLParserLimits(max_lexer_states=MAX_LEXER_STATES + 4 * replayed_bytes, verbose_errors=False)


def grammar_of(kind: GrammarKind, source: str) -> str:
    """The grammar of a completion that matches `source`. Blocks for up to half a second: call it in a thread.

    Args:
        kind: what `source` is.
        source: a JSON schema as text, a regular expression, or a grammar in llguidance's variant of Lark or in the GBNF of
            llama.cpp. Keywords that no grammar can express, such as `uniqueItems`, are left to `validation`.

    Raises:
        BadInput: it cannot be compiled, or is too large.
    """
    _check_size(kind, source)
    with _lock_of(source):
        if kind == "json_schema":
            return _json_grammar(enforceable(source))
        return _compiled(kind, source)


@lru_cache(maxsize=64)
def _lock_of(_source: str) -> threading.Lock:
    """Return the lock for one grammar source, so that concurrent requests wait for one compilation and reuse it."""
    return threading.Lock()


def cached_by_source[**More, T](
    function: Callable[Concatenate[str, More], T],
) -> Callable[Concatenate[str, More], T]:
    """Wrap `function` in an LRU cache whose memory stays bounded, however long its first argument is."""
    caches: dict[int, Callable[..., T]] = {
        chars: lru_cache(maxsize=count)(function) for chars, count in _CACHED_SOURCES.items()
    }

    @wraps(function)
    def cached(source: str, *more: More.args, **named: More.kwargs) -> T:
        call = next((cache for chars, cache in caches.items() if len(source) <= chars), function)
        return call(source, *more, **named)

    return cached


def _check_size(kind: GrammarKind, source: str) -> None:
    if len(source) > MAX_SOURCE_CHARS:
        raise BadInput(
            f"the {_CALLED[kind]} has {len(source)} characters", expected=f"at most {MAX_SOURCE_CHARS}", do="shorten it"
        )


_CALLED = {
    "json_object": "JSON schema",
    "json_schema": "JSON schema",
    "regex": "regular expression",
    "lark": "grammar",
}


@lru_cache(maxsize=64)
def _compiled(kind: GrammarKind, source: str) -> str:
    """Compile and check a grammar. The result is cached, because clients send the same schema with every request."""
    from llguidance import LLMatcher  # noqa: PLC0415 - see above

    if kind == "json_object":
        grammar = _json_grammar({"type": "object"})
    elif kind == "regex":
        grammar = LLMatcher.grammar_from_regex(source)
    else:
        grammar = json.dumps({"grammars": [{"lark_grammar": _as_lark(source)}]})
    matcher = _matcher(grammar)
    if matcher.is_error():
        raise BadInput(f"the {_CALLED[kind]} cannot be used: {_reason(matcher.get_error())}")
    return grammar


def _json_grammar(schema: Mapping[str, Any]) -> str:
    # Avoid llguidance's own conversion function, which holds the GIL for 50 ms with a schema of 100 kB.
    return json.dumps({"grammars": [{"json_schema": {**schema, "x-guidance": JSON_OPTIONS}}]})


def _matcher(grammar: str, replayed_bytes: int = 0) -> LLMatcher:
    from llguidance import LLMatcher, LLTokenizer  # noqa: PLC0415 - see above

    # A byte tokenizer suffices: a text's validity does not depend on how a model splits it into tokens.
    vocabulary = LLTokenizer("byte", slices=[])
    return with_deep_stack(lambda: LLMatcher(vocabulary, grammar, limits=limits(replayed_bytes), log_level=0))


def unmatched_rest(grammar: str, text: str) -> str:
    """The rest of `text` from the first character that `grammar` does not allow. Call this in a thread."""
    data = text.encode()
    matcher = _matcher(grammar, len(data))

    def rest() -> str:
        for start in range(0, len(data), REPLAYED_TOKENS):
            matcher.compute_bitmask()
            if (count := matcher.try_consume_tokens(part := [*data[start : start + REPLAYED_TOKENS]])) < len(part):
                return data[start + count :].decode(errors="replace")
        return ""

    return with_deep_stack(rest)


def _as_lark(source: str) -> str:
    if "::=" not in source:
        return source
    from llguidance.gbnf_to_lark import any_to_lark  # noqa: PLC0415 - see above

    try:
        return any_to_lark(source)
    except Exception as error:  # the converter also raises IndexError and RecursionError
        raise BadInput(f"the grammar cannot be read as GBNF: {str(error)[:300] or type(error).__name__}") from error


def _reason(error: str) -> str:
    """Condense an llguidance error to one line, without its excerpt of the source."""
    lines = [line.strip() for line in error.partition("; following special tokens")[0].splitlines()]
    return " ".join(line for line in lines if line.strip("^") and not re.match(r"\d+ \|", line))[:500]


def with_deep_stack[T](work: Callable[[], T]) -> T:
    """Run `work` on a thread with a large stack. Returns its result, or raises its error."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            result.set_exception(error)

    with _STACK_SIZE_LOCK:
        usual = threading.stack_size(STACK_BYTES)
        try:
            threading.Thread(target=run, name="deep stack").start()
        finally:
            threading.stack_size(usual)
    return result.result()


def _escape(found: re.Match[str]) -> str:
    return r"\n" if found[0] == "\n" else f"\\{found[0]}"


class Lark:
    """Builds Lark expressions and rules for texts that may contain special tokens.

    A string literal never matches a special token. The grammar must refer to the token by id, and outside terminals.
    """

    def __init__(self, special_ids: Mapping[str, int]) -> None:
        """`special_ids` maps the name of each special token to its id."""
        self._ids = special_ids
        names = sorted(special_ids, key=len, reverse=True)
        self._names = re.compile(f"({'|'.join(map(re.escape, names))})" if names else r"(?!)()")

    def literal(self, text: str) -> str:
        """An expression that matches exactly `text`."""
        parts = [part for part in self._names.split(text) if part]
        return " ".join(self._token(part) or json.dumps(part, ensure_ascii=False) for part in parts) or '""'

    def until(self, rule: str, end: str, opener: str = "") -> str:
        """The definition of `rule`: any text up to and including the first `end`.

        An `end` does not count if it closes an `opener` in the same line, as in an XML file.
        """
        found = self._names.search(end)
        if found is None and opener:
            begin, close = (_REGEX_METACHARACTERS.sub(_escape, text) for text in (opener, end.strip()))
            unclosed = f"{ANYTHING} /{begin}/ (/.*/ & ~/.*{close}.*/)"
            return f"{rule}[lazy]: {rule.upper()}\n{rule.upper()}: ({ANYTHING} & ~({unclosed})) {self.literal(end)}"
        if found is None:
            return rf"{rule}[lazy]: /(.|\n)*{_REGEX_METACHARACTERS.sub(_escape, end)}/"
        # Match `end` only from its first special token on. Any whitespace before that token is matched as free text.
        return f"{rule}: {ANYTHING} {self.literal(end[found.start() :])}"

    def matching(self, rule: str, text: str, end: str) -> str:
        """The definition of `rule`: a match of the terminal expression `text`, and then `end`."""
        terminal = rule.upper()
        if found := self._names.search(end):
            before, after = self.literal(end[: found.start()]), self.literal(end[found.start() :])
            return f"{rule}: {terminal} {after}\n{terminal}: ({text}) {before}"
        ended = f"{ANYTHING} {self.literal(end.strip())} {ANYTHING}"
        return f"{rule}[lazy]: {terminal}\n{terminal}: ({text} & ~({ended})) {self.literal(end)}"

    def _token(self, name: str) -> str:
        return f"<[{self._ids[name]}]>" if name in self._ids else ""


def json_value(schema: Mapping[str, Any]) -> str:
    """An expression that matches the JSON values of a schema."""
    return f"%json {json.dumps({**schema, 'x-guidance': JSON_OPTIONS}, ensure_ascii=False)}"


# --- JSON schemas -----------------------------------------------------------------------------------

_COMBINING = ("anyOf", "oneOf", "allOf", "$ref")
_OPEN = ("additionalProperties", "patternProperties", "unevaluatedProperties")
"""Keywords that say which other properties an object may have."""


def parse_schema(source: str) -> dict[str, Any]:
    """The schema in `source`. Raises BadInput if it is not one."""
    try:
        schema: Any = json.loads(without_lone_surrogates(json.dumps(json.loads(source), ensure_ascii=False)))
    except (ValueError, RecursionError) as error:
        raise BadInput(f"the JSON schema is not JSON: {error}") from error
    if schema is True:  # everything is valid
        return {}
    if not isinstance(schema, dict):
        raise BadInput(f"the JSON schema is {json.dumps(schema)[:100]}", expected="an object")
    return schema


@cached_by_source
def enforceable(source: str, *, drops_invalid: bool = False) -> Mapping[str, Any]:
    """Return the schema with unlisted properties forbidden, and without the keywords that llguidance rejects.

    The result is cached, so do not modify it.

    Raises:
        BadInput: it is too large; or it is invalid or contradictory, unless `drops_invalid`.
    """

    def error_in(part: Mapping[str, Any]) -> str:
        return _matcher(_json_grammar(part)).get_error()

    _check_size("json_schema", source)
    schema = dict(closed(parse_schema(source)))
    error = error_in(schema)
    if error and (drops_invalid or "Unsatisfiable" not in error):
        relax(schema, lambda part: not error_in(part), drops_invalid=drops_invalid)
        error = error_in(schema)
    if error:
        raise BadInput(f"the JSON schema cannot be used: {_reason(error)}")
    return schema


def closed(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the schema with unlisted properties forbidden, except where it allows them explicitly.

    By the standard, an object may have further properties. Models keep inventing them until they reach the token limit,
    and no client expects them. Schemas that combine objects, as with `allOf`, stay unchanged: one subschema may declare
    properties that another omits.
    """
    copy: dict[str, Any] = json.loads(json.dumps(schema))
    parts = list(subschemas(copy))
    if any(_combines(part) for part in parts):
        return schema
    for part in parts:
        properties, required = part.get("properties"), part.get("required", [])
        is_complete = (
            isinstance(properties, dict) and isinstance(required, list) and properties.keys() >= set(map(str, required))
        )
        if properties and is_complete and not any(key in part for key in _OPEN):
            part["additionalProperties"] = False
    return copy


def _combines(part: Mapping[str, Any]) -> bool:
    """Whether an object has to match several schemas."""
    combining = [keyword for keyword in _COMBINING if keyword in part]
    all_of = part.get("allOf")
    several = isinstance(all_of, list) and len(all_of) > 1
    return several or len(combining) > 1 or (bool(combining) and "properties" in part)
