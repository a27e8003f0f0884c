"""How models write tool calls. Pure.

Each family has a form of its own, which mlx-lm's parser of the same name reads:

    opening  before_name NAME after_name ARGUMENTS after_arguments  [between  next call …]  closing

`CallFormat.write` writes calls in this way. A grammar that allows only calls follows the same fields.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class ParameterForm:
    """Arguments that are written one by one: `before_name KEY after_name VALUE after_value`, with `between` between them.

    Values are JSON, except strings if `quote` is given. `{name}` in `after_value` repeats the key.
    """

    before_name: str
    after_name: str
    after_value: str = ""
    between: str = ""
    quote: str | None = None
    """Text before and after a string, which then stands as it is. None: strings are JSON as well."""
    after_text_name: str = ""
    """Replaces `after_name` before a string, if it is not empty."""

    def for_value(self, key: str, *, is_text: bool) -> ParameterForm:
        """The form of one argument."""
        after_name = self.after_text_name if is_text and self.after_text_name else self.after_name
        return replace(self, after_name=after_name, after_value=self.after_value.replace("{name}", key))


@dataclass(frozen=True, slots=True)
class CallFormat:
    """How one family of models writes calls."""

    parser: str
    """Name of the parser in mlx-lm, or of one in `own_formats`."""
    start: str
    """The marker with which calls begin."""
    end: str
    """The marker with which they end; empty if they last until the completion ends."""
    before_name: str
    after_name: str
    """`{name}` in it repeats the name."""
    after_arguments: str
    opening: str = ""
    """Text before the first call."""
    closing: str = ""
    """Text after the last call."""
    between: str = "\n"
    """Text between two calls."""
    parameters: ParameterForm | None = None
    """None: the arguments are one JSON object."""
    is_first: bool = False
    """Only a completion that begins with `start` is a call, because `start` is an ordinary text."""
    sorts_keys: bool = False
    """The model writes arguments in alphabetical order, not in that of the schema."""

    def in_order(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Arguments, or their schemas, in the order in which the model writes them."""
        return {key: arguments[key] for key in sorted(arguments, key=str.lower)} if self.sorts_keys else arguments

    def write(self, calls: Iterable[tuple[str, Mapping[str, Any]]]) -> str:
        """The text of a completion with these calls, each with a name and arguments."""
        return self.opening + self.between.join(self._one(name, arguments) for name, arguments in calls) + self.closing

    def before_arguments(self, name: str) -> str:
        """The beginning of a call of the function `name`."""
        return self.before_name + name + self.after_name.replace("{name}", name)

    def _one(self, name: str, arguments: Mapping[str, Any]) -> str:
        return f"{self.before_arguments(name)}{self._arguments(self.in_order(arguments))}{self.after_arguments}"

    def _arguments(self, arguments: Mapping[str, Any]) -> str:
        form = self.parameters
        if form is None:
            return json.dumps(arguments, ensure_ascii=False)
        return form.between.join(_argument(form, key, value) for key, value in arguments.items())


def _argument(form: ParameterForm, key: str, value: Any) -> str:
    form = form.for_value(key, is_text=isinstance(value, str))
    is_plain = isinstance(value, str) and form.quote is not None
    text = f"{form.quote}{value}{form.quote}" if is_plain else json.dumps(value, ensure_ascii=False)
    return f"{form.before_name}{key}{form.after_name}{text}{form.after_value}"


def json_list(start: str, end: str, name: str = "name", arguments: str = "arguments") -> CallFormat:
    """A list of JSON objects, each with the name of a function and its arguments."""
    return CallFormat(
        parser="json_objects",
        start=start,
        end=end,
        opening=f"{start}[",
        before_name=f'{{"{name}": "',
        after_name=f'", "{arguments}": ',
        after_arguments="}",
        between=", ",
        closing=f"]{end}",
    )


COMMON_FORMAT = CallFormat(
    parser="json_tools",
    start="<tool_call>",
    end="</tool_call>",
    before_name='<tool_call>\n{"name": "',
    after_name='", "arguments": ',
    after_arguments="}\n</tool_call>",
)
"""The commonest form. Models whose chat template does not mention tools are asked for it."""

HARMONY = CallFormat(
    parser="harmony",
    start="<|channel|>commentary to=functions.",
    end="<|call|>",
    before_name="<|channel|>commentary to=functions.",
    after_name=" <|constrain|>json<|message|>",
    after_arguments="<|call|>",
    between="<|start|>assistant",
)
"""How gpt-oss writes a call: `harmony` reads it."""

INKLING = CallFormat(
    parser="inkling",
    start="<|content_invoke_tool_json|>",
    end="<|end_message|>",
    before_name="",
    after_name='<|content_invoke_tool_json|>{"name":"{name}","args":',
    after_arguments="}<|end_message|>",
    between="<|message_model|>",
    sorts_keys=True,
)
"""How Inkling writes a call, after the role of its message: `inkling` finds it."""

_FORMATS: Mapping[str, CallFormat] = {
    each.parser: each
    for each in (
        COMMON_FORMAT,
        CallFormat(
            parser="qwen3_coder",
            start="<tool_call>",
            end="</tool_call>",
            before_name="<tool_call>\n<function=",
            after_name=">\n",
            after_arguments="</function>\n</tool_call>",
            parameters=ParameterForm("<parameter=", ">\n", "\n</parameter>\n", quote=""),
        ),
        CallFormat(
            parser="glm47",
            start="<tool_call>",
            end="</tool_call>",
            before_name="<tool_call>",
            after_name="",
            after_arguments="</tool_call>",
            parameters=ParameterForm("<arg_key>", "</arg_key><arg_value>", "</arg_value>", quote=""),
        ),
        CallFormat(
            parser="longcat",
            start="<longcat_tool_call>",
            end="</longcat_tool_call>",
            before_name="<longcat_tool_call>",
            after_name="\n",
            after_arguments="</longcat_tool_call>",
            parameters=ParameterForm(
                "<longcat_arg_key>", "</longcat_arg_key>\n<longcat_arg_value>", "</longcat_arg_value>\n", quote=""
            ),
        ),
        CallFormat(
            parser="minimax_m2",
            start="<minimax:tool_call>",
            end="</minimax:tool_call>",
            opening="<minimax:tool_call>\n",
            before_name='<invoke name="',
            after_name='">\n',
            after_arguments="</invoke>",
            closing="\n</minimax:tool_call>",
            parameters=ParameterForm('<parameter name="', '">', "</parameter>\n", quote=""),
        ),
        CallFormat(
            parser="minicpm5",
            start="<function name=",
            end="</function>",
            before_name='<function name="',
            after_name='">',
            after_arguments="</function>",
            parameters=ParameterForm('<param name="', '">', "</param>", quote=""),
        ),
        CallFormat(
            parser="muse_spark",
            start="<atem:function_calls>",
            end="</atem:function_calls>",
            opening="<atem:function_calls>\n",
            before_name='<atem:invoke name="',
            after_name='">\n',
            after_arguments="</atem:invoke>",
            closing="\n</atem:function_calls>",
            parameters=ParameterForm('<atem:parameter name="', '">', "</atem:parameter>\n", quote=""),
        ),
        CallFormat(
            parser="pythonic",
            start="<|tool_call_start|>",
            end="<|tool_call_end|>",
            opening="<|tool_call_start|>[",
            before_name="",
            after_name="(",
            after_arguments=")",
            between=", ",
            closing="]<|tool_call_end|>",
            parameters=ParameterForm("", "=", between=", "),
        ),
        CallFormat(
            parser="gemma4",
            start="<|tool_call>",
            end="<tool_call|>",
            before_name="<|tool_call>call:",
            after_name="{",
            after_arguments="}<tool_call|>",
            between="",
            parameters=ParameterForm("", ":", between=",", quote='<|"|>'),
            sorts_keys=True,
        ),
        CallFormat(
            parser="function_gemma",
            start="<start_function_call>",
            end="<end_function_call>",
            before_name="<start_function_call>call:",
            after_name="{",
            after_arguments="}<end_function_call>",
            between="",
            parameters=ParameterForm("", ":", between=",", quote="<escape>"),
            sorts_keys=True,
        ),
        CallFormat(
            parser="kimi_k2",
            start="<|tool_calls_section_begin|>",
            end="<|tool_calls_section_end|>",
            opening="<|tool_calls_section_begin|>",
            before_name="<|tool_call_begin|>functions.",
            after_name=":0<|tool_call_argument_begin|>",
            after_arguments="<|tool_call_end|>",
            between="",
            closing="<|tool_calls_section_end|>",
        ),
        CallFormat(
            parser="kimi_k3",
            start="<|open|>tools<|sep|>",
            end="<|close|>tools<|sep|>",
            opening="<|open|>tools<|sep|>",
            before_name='<|open|>call tool="',
            after_name='" index="1"<|sep|><|open|>json type="object"<|sep|>',
            after_arguments="<|close|>json<|sep|><|close|>call<|sep|>",
            between="",
            closing="<|close|>tools<|sep|>",
        ),
        CallFormat(
            parser="mistral",
            start="[TOOL_CALLS]",
            end="",
            before_name="[TOOL_CALLS]",
            after_name="[ARGS]",
            after_arguments="",
            between="",
        ),
    )
}


def format_for(parser: str, template: str) -> CallFormat | None:
    """The format that mlx-lm's `parser` reads, in the variant that the chat template `template` uses.

    None for a parser that this version of meshinfer does not know.
    """
    if parser == "mistral" and "[ARGS]" not in template:
        return replace(json_list("[TOOL_CALLS]", ""), parser=parser)
    if parser == "glm47" and re.search(r"</arg_key>(\\n|\n)\s*<arg_value>", template):  # GLM 4.5 and 4.6
        lines = ParameterForm("<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>\n", quote="")
        return replace(_FORMATS[parser], after_name="\n", parameters=lines)
    if parser == "laguna":  # reads the same as GLM's
        return replace(_FORMATS["glm47"], parser=parser)
    return _FORMATS.get(parser)
