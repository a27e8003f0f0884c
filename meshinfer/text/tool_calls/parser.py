"""Reads tool calls in any `CallFormat` while they are generated, in linear time. Pure.

`CallScanner` reads the markup around the arguments; `tags` and `literals` read the arguments. A call is complete only
after its closing markup. If the model ends the completion itself, markup after the end of the arguments may be missing.

A formatting error is repaired if it is unambiguous: a misspelt outer tag, a missing tag or brace before markup that
closes the call, or arguments wrapped in a redundant `arguments` object.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from meshinfer.text.tokens.encoding import without_lone_surrogates
from meshinfer.text.tool_calls.cursor import Malformed, Scan, TextCursor
from meshinfer.text.tool_calls.formats import FUNCTION_TAG, PYTHON_TAG, CallFormat
from meshinfer.text.tool_calls.literals import Literals, as_json, whole_literal
from meshinfer.text.tool_calls.own_formats import FUNCTIONARY
from meshinfer.text.tool_calls.pythonic import pythonic_calls
from meshinfer.text.tool_calls.schemas import ALL_KINDS, ValueSchema
from meshinfer.text.tool_calls.tags import Certainty, TaggedArguments

Definitions = Sequence[Mapping[str, Any]]
"""The functions of a request in OpenAI's format."""

_NAME = re.compile(r"""[^\n<>"'\[\]{}`]*""")
_PYTHON_NAME, _TAG_NAME, _REST = re.compile(r"[\w.-]*"), re.compile(r"[\w-]*"), re.compile("(?s).*")
_RESULT_TAG = re.compile("response|result|output")
_NAME_KEYS, _ARGUMENT_KEYS = ("name", "tool_name", "function"), ("arguments", "parameters", "args", "input")
_ID_KEYS = ("id", "tool_call_id", "type")
_NAMESPACE = "functions."


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A tool call that the model asks for."""

    name: str
    arguments: str
    """The call's arguments, as a serialised JSON object."""


@dataclass(frozen=True, slots=True)
class CallDelta:
    """The next piece of a tool call that is being generated. Calls follow each other, and each ends before the next."""

    name: str = ""
    """The function's name. Set only in a call's first delta."""
    arguments: str = ""
    """The next fragment of the arguments' JSON. The closing brace is sent only when `end` is `complete`."""
    end: Literal["", "complete", "broken"] = ""
    """How the call ended; set only in its last delta. A `broken` call is truncated or malformed and must not run."""


ScannedCalls = list[tuple[CallDelta, ToolCall | None]]
"""The output of `CallScanner`: pairs of a delta and the tool call that it completes, or None if it completes no call."""


class CallScanner:
    """Reads one block of calls, from its start marker on."""

    def __init__(self, form: CallFormat, tools: Definitions, *, is_leading: bool = False) -> None:
        """Set `is_leading` if no visible text precedes the block of calls."""
        self._form, self._is_leading = form, is_leading
        self._strict = {tool["function"]["name"] for tool in tools if tool["function"].get("strict")}
        self._schemas = {tool["function"]["name"]: ValueSchema(tool["function"].get("parameters")) for tool in tools}
        self._cursor = TextCursor()
        self._reading = self._block()
        self._out: ScannedCalls = []
        self._name = ""
        self._arguments: list[str] = []
        self._sent = 0
        """Number of entries of `_arguments` that have been sent in deltas."""
        self._is_marked = False
        """Whether the block begins with a call marker.

        An unmarked block is a call only if it names a known function.
        """
        self._needs_end = False
        """Whether deltas are held back.

        JSON without a start marker may be an ordinary response, which only its end reveals.
        """
        self.outcome: Literal["", "calls", "no call", "broken"] = ""
        """The result of parsing the block; empty until the block ends.

        Malformed text gives `no call` before a call's first delta, and `broken` after it.
        """
        self.calls_length = 0
        """Number of characters at the start of the block that belong to complete calls."""

    @property
    def length(self) -> int:
        """The block's length in characters. Valid once `outcome` is set."""
        return self._cursor.position

    @property
    def is_marked(self) -> bool:
        return self._is_marked

    def push(self, text: str) -> ScannedCalls:
        self._cursor.add(text)
        next(self._reading, None)
        if len(self._arguments) > self._sent and not self._needs_end and not self._wrapper():
            self._send("")
        out, self._out = self._out, []
        return out

    def finish(self, *, is_complete: bool) -> ScannedCalls:
        """End the input and return the last deltas. `is_complete` is False if a limit cut the text off."""
        self._cursor.has_ended, self._cursor.is_complete = True, is_complete
        return self.push("")

    # --- deltas ---------------------------------------------------------------------------------

    def _begin(self, name: object) -> ValueSchema:
        """Begin a call of the function `name`, and return its schema.

        No delta is sent before the first argument, because the text may be prose that only mentions a tag.
        """
        name = name.strip() if isinstance(name, str) else ""
        if name not in self._schemas:
            name = name.removeprefix(_NAMESPACE)
        if name not in self._schemas and not (self._is_marked and re.fullmatch(r"\w\S*", name)):
            raise Malformed
        self._name = name
        return self._schemas.get(name) or ValueSchema()

    def _write(self, text: str) -> None:
        if text:
            self._arguments.append(text if self._arguments else f"{{{text}")

    def _write_whole(self, arguments: object) -> None:
        if (text := arguments_text(arguments)) is None:
            raise Malformed
        self._write(whole_literal(text, self._schemas.get(self._name))[1:-1])

    def _wrapper(self) -> str:
        """The first argument's key if it may be a needless wrapper such as `arguments`. Such a call is not streamed."""
        schema, first = self._schemas.get(self._name), "".join(self._arguments[:1])
        key = next((key for key in _ARGUMENT_KEYS if first.startswith(f'{{"{key}": ')), "")
        is_allowed = not schema or key in schema.properties or schema.node.get("additionalProperties")
        return "" if is_allowed else key

    def _written(self) -> dict[str, Any]:
        return json.loads(f"{''.join(self._arguments) or '{'}}}")

    def _repair_arguments(self) -> None:
        schema = self._schemas.get(self._name) or ValueSchema()
        if (key := self._wrapper()) and len(outer := self._written()) == 1:
            inner = arguments_text(outer[key]) if outer[key] not in (None, "") else None
            if inner and json.loads(inner).keys() <= schema.properties.keys():
                self._arguments = []
                self._write_whole(inner)
        # Fill omitted arguments with null: a strict schema declares optional ones as required and nullable.
        if self._name in self._strict:
            given = self._written()
            for key, member in schema.properties.items():
                if key not in given and schema.requires(key) and member.kinds != ALL_KINDS and member.allows(None):
                    self._write(f"{', ' if self._arguments else ''}{as_json(key)}: null")

    def _send(self, end: Literal["", "complete", "broken"]) -> None:
        if end == "complete":
            self._repair_arguments()
            self._write("}")
            self.calls_length = self._cursor.position
        delta = CallDelta("" if self._sent else self._name, "".join(self._arguments[self._sent :]), end)
        self._out.append((delta, ToolCall(self._name, "".join(self._arguments)) if end == "complete" else None))
        if end:
            self._name, self._arguments = "", []
        self._sent = len(self._arguments)

    # --- markup ---------------------------------------------------------------------------------

    def _block(self) -> Scan[None]:
        cursor = self._cursor
        has_python_tag = self._form.is_first and (yield from cursor.markup(PYTHON_TAG))
        if self._form.is_first and (yield from cursor.ahead(cursor.markup(FUNCTION_TAG))):
            self._form = FUNCTIONARY
        form, start = self._form, cursor.position
        try:
            self._is_marked = has_python_tag if form.is_first else (yield from cursor.markup(form.start))
            if not self._is_marked and form.plain_start and (yield from cursor.markup(form.plain_start)):
                self._is_marked, self._form = True, replace(form, end=form.plain_start.replace("<", "</"))
            if not self._is_marked and (yield from self._misspelt_tag("<")):
                start = cursor.position
            if (yield from cursor.ahead(self._sees_python())):
                yield from self._python_calls()
            elif (yield from cursor.after_space()) in ("{", "["):  # models of other formats also fall back to JSON
                yield from self._json_calls()
            else:
                cursor.position = cursor.position if form.opening else start
                yield from self._named_calls()
        except Malformed:
            is_broken = bool(self._arguments) and not self._needs_end
            if is_broken:
                self._send("broken")
                yield from cursor.seek(form.start, form.end) if not form.is_first else cursor.run(_REST)
                yield from cursor.take(form.end)
            else:
                cursor.position = self.calls_length
            self.outcome = "broken" if is_broken else "no call"
        else:
            self.outcome, self.calls_length = "calls", cursor.position

    def _misspelt_tag(self, bracket: str) -> Scan[bool]:
        """Consume a misspelling of the format's outermost tag, and return whether there was one."""
        cursor, form, start = self._cursor, self._form, self._cursor.position
        inner = form.after_arguments + (form.parameters.after_value if form.parameters else "")
        for stem in form.tag_stems:
            if (yield from cursor.markup(bracket + stem)):
                yield from cursor.take(" ")
                name = yield from cursor.run(_TAG_NAME)
                is_tag = not _RESULT_TAG.search(name) and (yield from cursor.take(">"))
                if is_tag and cursor.slice(start, cursor.position).strip() not in inner:
                    return True
            cursor.position = start
        return False

    def _closes(self, markup: str) -> Scan[bool]:
        """Consume the closing `markup` or a misspelling of it, and return whether either was found."""
        return bool(markup) and ((yield from self._cursor.markup(markup)) or (yield from self._misspelt_tag("</")))

    def _lacks_brace(self) -> Scan[bool]:
        # Do not repair a missing brace after a nested object, because the brace could belong at an earlier position.
        if self._form.is_first or not self._arguments or self._arguments[-1].endswith("}"):
            return False
        end = self._form.after_arguments.removeprefix("}") or self._form.end
        return (yield from self._cursor.ahead(self._closes(end)))

    def _is_over(self) -> Scan[bool]:
        """Whether the model has ended the completion here."""
        return not (yield from self._cursor.ahead(self._cursor.after_space())) and self._cursor.is_complete

    def _named_calls(self) -> Scan[None]:
        """Parse calls whose function name is in the markup rather than in a JSON object."""
        cursor = self._cursor
        while True:
            form, schema = yield from self._head()
            tags = form.parameters
            is_empty = cursor.slice(max(0, cursor.position - 2), cursor.position) == "/>"
            if is_empty:
                yield from self._closes("" if form.opening else form.end)
            elif (yield from cursor.ahead(cursor.after_space())) == "{":
                quote = tags.quote or "" if tags else ""
                yield from Literals(cursor, quote, self._lacks_brace).members(self._write, schema=schema)
            elif tags and tags.before_name:
                yield from TaggedArguments(cursor, form, schema, self._call_ends).members(self._write)
            if not is_empty and not (yield from self._tail(form)):
                raise Malformed
            self._send("complete")
            if not form.opening or (yield from self._closes(form.closing)):
                return

    def _head(self) -> Scan[tuple[CallFormat, ValueSchema]]:
        """Consume the markup before the arguments. Returns the variant of the format, and the function's schema."""
        cursor, start = self._cursor, self._cursor.position
        # Try the longest markup first, because one variant's markup may be a prefix of another's.
        forms = sorted((self._form, *self._form.variants), key=lambda form: -len(form.before_name + form.after_name))
        for form in forms:
            cursor.position = start
            before = form.before_name if self._is_marked else form.bare_start or form.before_name
            if not (yield from cursor.markup(before.removesuffix(_NAMESPACE).removesuffix("call:"))):
                continue
            yield from cursor.after_space()
            name, after = (yield from cursor.run(_NAME)).strip(), form.after_name.removesuffix("{")
            if before.endswith("call:"):  # Gemma may omit part of the `call:` prefix.
                name = re.sub(r"^(call ?:|call |:)", "", name)
            if after.startswith(":{id}"):
                name, after = re.sub(r":\d+$", "", name), after.removeprefix(":{id}")
            if (yield from cursor.markup(after)) or (after == ">\n" and name in self._schemas):
                return form, self._begin(name.removesuffix("/"))
            if name in self._schemas and ((yield from cursor.markup('"/>')) or (yield from cursor.peek()) == "{"):
                return form, self._begin(name)
        raise Malformed

    def _tail(self, form: CallFormat) -> Scan[bool]:
        """Consume the markup after the arguments, and return whether the call ends here.

        Some missing tags are tolerated.
        """
        cursor, tail = self._cursor, form.after_arguments.removeprefix("}")
        has_object = cursor.slice(cursor.position - 1, cursor.position) == "}"
        if not tail:
            following = yield from cursor.ahead(cursor.after_space())
            # Any of these characters after the object suggests that an unescaped quote ended it early.
            return has_object and following not in ('"', ",", "}", "\\")
        if (yield from cursor.markup(tail)):
            return True
        inner = tail.removesuffix(form.end)
        outer = tail.removeprefix(inner)
        has_inner = yield from cursor.markup(inner)
        if (yield from self._closes(outer)) or (yield from cursor.ahead(self._closes(form.closing))):
            return True
        if (has_object or self._arguments) and (yield from cursor.ahead(self._sees_known_call())):
            return True
        if not has_inner:
            return has_object and (yield from self._is_over())
        if inner and (yield from self._sees_call()):
            return True
        if inner and not self._is_marked and (yield from cursor.ahead(cursor.after_space())) not in ("", "<"):
            return True  # the outer tags are missing on both sides
        is_closed = inner or has_object or self._arguments or form.parser == "harmony"
        return bool(is_closed) and (yield from self._is_over())

    def _sees_call(self) -> Scan[bool]:
        for marker in self._form.starts:
            if (yield from self._cursor.ahead(self._cursor.markup(marker))):
                return True
        return False

    def _sees_known_call(self) -> Scan[bool]:
        for markup in filter(None, (self._form.before_name, self._form.bare_start)):
            if (yield from self._cursor.markup(markup)):
                return re.sub(r":\d+$", "", (yield from self._cursor.run(_NAME)).strip()) in self._schemas
        return False

    def _sees_python(self) -> Scan[bool]:
        """Whether a call follows as `[f(…)]` (LFM, Llama 3.2, Gemma 3), or as `f.call(…)` (Llama's built-in tools)."""
        yield from self._cursor.markup("[")
        first = yield from self._cursor.after_space()
        if self._form.parser == "pythonic" and self._is_marked:
            return first != "{"  # LFM writes JSON if the prompt asks for it
        name = yield from self._cursor.run(_PYTHON_NAME)
        return name.removesuffix(".call") in self._schemas and (yield from self._cursor.sees("("))

    def _call_ends(self) -> Scan[Certainty]:
        cursor = self._cursor
        if not (yield from self._tail(self._form)):
            return "no"
        yield from self._closes(self._form.closing)
        if (yield from self._sees_call()) or not (yield from cursor.after_space()):
            return "surely"
        markers = (*self._form.starts, self._form.end)
        rest = cursor.slice(cursor.position, cursor.position + max(map(len, markers)))
        return "surely" if cursor.has_ended and any(marker.startswith(rest) for marker in markers) else "perhaps"

    def _json_calls(self) -> Scan[None]:
        """Parse calls written as JSON objects with a name and arguments, in a list or one after another."""
        cursor, form = self._cursor, self._form
        end = "" if form.is_first else form.end
        self._needs_end = not self._is_marked and not form.is_first
        is_list = yield from cursor.markup("[")
        while True:
            yield from self._json_call()
            if end and (yield from cursor.ahead(cursor.markup(f"}} {end}"))):  # a brace too many
                yield from cursor.markup("}")
            if self._needs_end:
                yield from cursor.ahead(self._expect_end())
                self._needs_end = False
            has_more = (yield from cursor.markup(",")) or (yield from cursor.markup(";"))
            following = yield from cursor.ahead(cursor.after_space())
            if following == "{" or (has_more and not following):
                self._send("complete")
                continue
            is_closed = is_list and (yield from cursor.markup("]"))
            if not (
                not end
                or (yield from self._closes(end))
                or is_closed
                or (yield from self._sees_call())
                or (yield from self._is_over())
            ) or following in ('"', "\\"):
                raise Malformed
            self._send("complete")
            return

    def _expect_end(self) -> Scan[None]:
        """Check that JSON without a start marker is a tool call, and raise Malformed if it is not.

        The JSON must either be followed by an end marker or make up the whole completion.
        """
        cursor, given = self._cursor, self._written()
        if given.get("type") == "object" and "properties" in given.keys() - self._schemas[self._name].properties.keys():
            raise Malformed  # the model quotes the function's definition
        while (yield from cursor.markup(",")) or (yield from cursor.after_space()) == "{":
            yield from Literals(cursor).value(lambda _: None)
        yield from cursor.markup("]")
        if not ((yield from self._closes(self._form.end)) or (self._is_leading and (yield from self._is_over()))):
            raise Malformed

    def _json_call(self) -> Scan[None]:
        cursor, literals = self._cursor, Literals(self._cursor, lacks_brace=self._lacks_brace)
        fields: dict[str, Any] = {}
        is_keyed = self._form.before_name == '{"'  # Apertus writes {"NAME": ARGUMENTS}

        def field() -> Scan[None]:
            key = yield from literals.key()
            is_object = (yield from cursor.after_space()) == "{"
            if is_object and not fields and self._is_marked and (is_keyed or key in self._schemas):
                self._begin(key)
                key = "arguments"
            key = "name" if key in _NAME_KEYS else "arguments" if key in _ARGUMENT_KEYS else key
            if key in fields or not (self._is_marked or key in ("name", "arguments", *_ID_KEYS)):
                raise Malformed
            if key == "arguments" and self._name and is_object:
                fields[key] = None
                yield from literals.members(self._write, schema=self._schemas.get(self._name))
                return
            parts: list[str] = []
            yield from literals.value(parts.append)
            fields[key] = json.loads("".join(parts))
            if key == "name":
                # OpenAI's format nests the name and the arguments in a `function` object.
                fields.update(fields[key] if is_object else {})
                self._begin(fields[key])

        yield from literals.series("{}", field)
        others = fields.keys() - {"name", "arguments", *_ID_KEYS}
        misplaced = others & self._begin(self._name).properties.keys()
        if misplaced or ("arguments" not in fields and (others or not self._is_marked)):
            raise Malformed
        self._write_whole(fields.get("arguments"))

    def _python_calls(self) -> Scan[None]:
        """Parse Python-style calls. They are not streamed: whether a string has escapes is known only at its end."""
        cursor, parts = self._cursor, list[str]()
        has_end = yield from cursor.seek("<|eom_id|>" if self._form.is_first else self._form.end, write=parts.append)
        cursor.position += len(has_end)
        try:
            calls = pythonic_calls("".join(parts), None, is_cut_off=not has_end and not cursor.is_complete)
        except ValueError, RecursionError, MemoryError:  # Python's parser raises the last two for deep nesting
            raise Malformed from None
        if not calls or any(arguments_text(call["arguments"]) is None for call in calls):
            raise Malformed
        for call in calls:
            self._begin(call["name"] if call["name"] in self._schemas else call["name"].removesuffix(".call"))
            self._write_whole(call["arguments"])
            self._send("complete")


def arguments_text(arguments: Any) -> str | None:
    """Arguments as the text of a JSON object; None if they are something else."""
    if isinstance(arguments, str):  # some models write JSON inside JSON
        try:
            arguments = json.loads(arguments) if arguments.strip() else {}
        except ValueError, RecursionError:
            return None
    if arguments is None:
        arguments = {}
    if not isinstance(arguments, dict):
        return None
    try:
        return without_lone_surrogates(json.dumps(arguments, ensure_ascii=False, allow_nan=False))
    except TypeError, ValueError:  # a Python literal that JSON lacks, such as `[...]`
        return None


def parse_calls(form: CallFormat, text: str, tools: Definitions) -> tuple[ToolCall, ...]:
    """Parse the tool calls in `text`, whose start and end markers may be omitted.

    Return no calls if it is malformed.
    """
    if form.is_first or not text.lstrip().startswith(form.start):
        text = f"{form.start}{text}{form.end}"
    calls: list[ToolCall] = []
    while text.lstrip().startswith(form.start):
        scanner = CallScanner(form, tools)
        calls += [call for _, call in scanner.push(text) + scanner.finish(is_complete=True) if call]
        if scanner.outcome == "broken" or not scanner.length:
            return ()
        text = text[scanner.length :]
    return tuple(calls)
