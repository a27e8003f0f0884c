"""How models write tool calls if mlx-lm has no parser for them, and parsers for these forms and for two of mlx-lm's. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from meshinfer.text.mlx_lm_files import call_parser
from meshinfer.text.tool_calls.formats import COMMON_FORMAT, CallFormat, ParameterForm, json_list
from meshinfer.text.tool_calls.pythonic import pythonic_calls


def own_format(*texts: str) -> CallFormat | None:
    """The format that a model uses, by its chat template and a conversation; None if it is not known here either."""
    return next((form for sign, form in OWN_FORMATS if any(sign in text for text in texts)), None)


def distinct_format(text: str) -> CallFormat | None:
    """As `own_format`, but only for the formats that mlx-lm would take for one of its own."""
    return next((form for sign, form in _DISTINCT_FORMATS if sign in text), None)


def _dsml(block: str, space: str = "") -> CallFormat:
    """V4.1 writes a `space` before the name of each tag."""
    start, end = f"<｜DSML｜{space}{block}>", f"</｜DSML｜{space}{block}>"
    return CallFormat(
        parser="dsml",
        start=start,
        end=end,
        opening=f"{start}\n",
        before_name=f'<｜DSML｜{space}invoke name="',
        after_name='">\n',
        after_arguments=f"</｜DSML｜{space}invoke>",
        closing=f"\n{end}",
        parameters=ParameterForm(
            f'<｜DSML｜{space}parameter name="',
            '" string="false">',
            f"</｜DSML｜{space}parameter>\n",
            quote="",
            after_text_name='" string="true">',
        ),
    )


def _tagged(tag: str, after_name: str) -> CallFormat:
    """GLM's form in a block of calls. `tag` has `{}` for the name of each tag."""
    calls, call, key, value = (tag.format(name) for name in ("tool_calls", "tool_call", "arg_key", "arg_value"))
    return CallFormat(
        parser="tagged",
        start=f"<{calls}>",
        end=f"</{calls}>",
        opening=f"<{calls}>\n",
        before_name=f"<{call}>",
        after_name=after_name,
        after_arguments=f"</{call}>",
        closing=f"\n</{calls}>",
        parameters=ParameterForm(f"<{key}>", f"</{key}>\n<{value}>", f"</{value}>\n", quote=""),
    )


_DEEPSEEK = CallFormat(
    parser="deepseek",
    start="<｜tool▁calls▁begin｜>",
    end="<｜tool▁calls▁end｜>",
    opening="<｜tool▁calls▁begin｜>",
    before_name="<｜tool▁call▁begin｜>",
    after_name="<｜tool▁sep｜>",
    after_arguments="<｜tool▁call▁end｜>",
    between="",
    closing="<｜tool▁calls▁end｜>",
)
_OLD_DEEPSEEK = replace(
    _DEEPSEEK,
    before_name="<｜tool▁call▁begin｜>function<｜tool▁sep｜>",
    after_name="\n```json\n",
    after_arguments="\n```<｜tool▁call▁end｜>",
    between="\n",
)
_SEED = CallFormat(
    parser="qwen3_coder",
    start="<seed:tool_call>",
    end="</seed:tool_call>",
    before_name="<seed:tool_call>\n<function=",
    after_name=">\n",
    after_arguments="</function>\n</seed:tool_call>",
    parameters=ParameterForm("<parameter=", ">", "</parameter>\n", quote=""),
)
_APERTUS = replace(json_list("<|tools_prefix|>", "<|tools_suffix|>"), before_name='{"', after_name='": ')
_LLAMA = CallFormat(
    parser="bare_json",
    start='{"',
    end="}",
    before_name='{"name": "',
    after_name='", "parameters": ',
    after_arguments="}",
    is_first=True,
)

_SPACE = "]<]minimax[>["
"""MiniMax M3 writes this token before each tag."""
_MINIMAX = CallFormat(
    parser="minimax_m3",
    start=f"{_SPACE}<tool_call>",
    end=f"{_SPACE}</tool_call>",
    opening=f"{_SPACE}<tool_call>\n",
    before_name=f'{_SPACE}<invoke name="',
    after_name='">',
    after_arguments=f"{_SPACE}</invoke>",
    closing=f"\n{_SPACE}</tool_call>",
    parameters=ParameterForm(f"{_SPACE}<", ">", f"{_SPACE}</{{name}}>", quote=""),
)
_MIMO = replace(
    _SEED,
    start="<tool_call>",
    end="</tool_call>",
    before_name="<tool_call><function=",
    after_name=">",
    after_arguments="</function></tool_call>",
    between="",
    parameters=ParameterForm("<parameter=", ">", "</parameter>", quote=""),
)
_SOLAR = CallFormat(
    parser="solar",
    start="<|tool_calls|>",
    end="",
    opening="<|tool_calls|>",
    before_name="<|tool_call:begin|>call<|tool_call:name|>",
    after_name="<|tool_call:args|>",
    after_arguments="<|tool_call:end|>",
    between="",
)
_GIGACHAT = replace(json_list("<|function_call|>", ""), opening="<|function_call|>", closing="")
_FUNCTIONARY = CallFormat(
    parser="functionary",
    start="<function=",
    end="</function>",
    before_name="<function=",
    after_name=">",
    after_arguments="</function>",
    between="",
)

_DISTINCT_FORMATS: Sequence[tuple[str, CallFormat]] = (
    (_SPACE, _MINIMAX),
    ("<tool_sep:opensource>", _tagged("{}:opensource", "<tool_sep:opensource>\n")),
    ("<tool_sep>\n<arg_key>", _tagged("{}", "<tool_sep>\n")),
    ("<ifm|tool_calls>", _tagged("ifm|{}", "\n")),
    ("<tool_call><function=", _MIMO),
)
"""MiniMax M3, Hunyuan 3 and its preview, K2 Horizon, and Qwen3-Coder's form without line breaks."""

OWN_FORMATS: Sequence[tuple[str, CallFormat]] = (
    *_DISTINCT_FORMATS,
    ("<｜DSML｜function_calls>", _dsml("function_calls")),
    ("<｜DSML｜tool_calls>", _dsml("tool_calls")),
    ("<｜DSML｜ calls>", _dsml("calls", " ")),
    ("```json' + '\\n' + tool['function']", _OLD_DEEPSEEK),
    ("<｜tool▁calls▁begin｜>", _DEEPSEEK),
    ("<seed:tool_call>", _SEED),
    ("<|tool_call:args|>", _SOLAR),
    ("<|function_call|>", _GIGACHAT),
    ("<function=example_function_name>{", _FUNCTIONARY),
    ("<|tools_prefix|>", _APERTUS),
    ("<|START_ACTION|>", json_list("<|START_ACTION|>", "<|END_ACTION|>", "tool_name", "parameters")),
    ("<TOOLCALL>", json_list("<TOOLCALL>", "</TOOLCALL>")),
    ("<tool_calls>", json_list("<tool_calls>", "</tool_calls>")),
    ("<|tool_call|>", json_list("<|tool_call|>", "")),
    ("<tool_call>", COMMON_FORMAT),
    ("ipython", _LLAMA),
)
"""Each with a text by which the model is recognised: DeepSeek, Seed, Solar Open, GigaChat, Functionary, Apertus,
Command, Nemotron, Apriel, Granite, Llama 3. The first match counts."""


# --- parsers --------------------------------------------------------------------------------------


def _json_objects(text: str, _: Any) -> list[Any]:
    """JSON objects one after the other, in a list or not."""
    decoder = json.JSONDecoder()
    found: list[Any] = []
    position = 0
    while position < len(text):
        if text[position] in " \n\r\t,;":
            position += 1
            continue
        value, position = decoder.raw_decode(text, position)
        found += value if isinstance(value, list) else [value]
    return [_named(entry) for entry in found]


def _named(entry: Any) -> Any:
    """{"name": …, "arguments": …} from one of its variants."""
    if not isinstance(entry, dict):
        raise TypeError("a call is an object")
    if "tool_name" in entry:
        return {"name": entry["tool_name"], "arguments": entry.get("parameters")}
    if "name" not in entry and len(entry) == 1:
        ((name, arguments),) = entry.items()
        if isinstance(arguments, dict):
            return {"name": name, "arguments": arguments}
    return entry


def _bare_json(text: str, tools: Any) -> list[Any]:
    """An object without markers is a call only if it has a function's name and arguments."""
    calls = _json_objects(f"{_LLAMA.start}{text}{_LLAMA.end}", tools)
    names = {tool["function"]["name"] for tool in tools}
    if not all(call.get("name") in names and ("parameters" in call or "arguments" in call) for call in calls):
        raise ValueError("a response in JSON")
    return calls


_DEEPSEEK_CALL = re.compile(
    r"<｜tool▁call▁begin｜>(?:function<｜tool▁sep｜>)?\s*([^\s<]+?)\s*(?:<｜tool▁sep｜>|```json)(.*?)(?:```\s*)?<｜tool▁call▁end｜>",
    re.DOTALL,
)


def _deepseek(text: str, _: Any) -> list[Any]:
    return [{"name": name, "arguments": json.loads(arguments)} for name, arguments in _DEEPSEEK_CALL.findall(text)]


_INVOKE = re.compile(r'<｜DSML｜ ?invoke name="([^"]+)">(.*?)</｜DSML｜ ?invoke>', re.DOTALL)
_PARAMETER = re.compile(
    r'<｜DSML｜ ?parameter name="([^"]+)"(?: string="(true|false)")?>(.*?)</｜DSML｜ ?parameter>', re.DOTALL
)


def _dsml_calls(text: str, _: Any) -> list[Any]:
    return [
        {
            "name": name,
            "arguments": {
                key: json.loads(value) if kind == "false" else value for key, kind, value in _PARAMETER.findall(body)
            },
        }
        for name, body in _INVOKE.findall(text)
    ]


def _inkling(text: str, _: Any) -> list[Any]:
    call = json.loads(text)
    return [{"name": call["name"], "arguments": call.get("args", call.get("arguments"))}]


_SOLAR_CALL = re.compile(r"<\|tool_call:name\|>(.*?)<\|tool_call:args\|>(.*?)<\|tool_call:end\|>", re.DOTALL)


def _solar(text: str, _: Any) -> list[Any]:
    return [{"name": name, "arguments": arguments} for name, arguments in _SOLAR_CALL.findall(text)]


def _functionary(text: str, _: Any) -> list[Any]:
    name, arguments = text.split(">", 1)
    return [{"name": name, "arguments": arguments}]


_TAG = re.compile(r"<(/?)(?:ifm\|)?(tool_call|arg_key|arg_value)(?::opensource)?>")
_SEPARATOR = re.compile(r"<tool_sep(?::opensource)?>")


def _tagged_calls(text: str, tools: Any) -> list[Any]:
    parse = call_parser("glm47")
    assert parse is not None, "mlx-lm's version is pinned"
    plain = _TAG.sub(r"<\1\2>", _SEPARATOR.sub("", text))
    return [parse(call, tools) for call in re.findall("<tool_call>(.*?)</tool_call>", plain, re.DOTALL)]


_GEMMA_NAME = re.compile(r"call:\s*([^\s{]+)\s*(?=\{)")
_GEMMA_PART = re.compile(
    r"""(?s)<\|"\|>(.*?)<\|"\|>|"(?:\\.|[^"\\])*"|(?<=[{,])\s*([^\s{}\[\],:"<][^{}\[\],:"<]*)(?=:)|\bNone\b"""
)
"""A string, a string of JSON, a key without quotes, or what the template writes for null."""


def _gemma(text: str, _: Any) -> list[Any]:
    """mlx-lm's parser knows no keys such as `-n`, and no names with dots."""

    def as_json(part: re.Match[str]) -> str:
        string, key = part.groups()
        if part.lastindex:
            return json.dumps(key.rstrip() if key else string)
        return "null" if part[0] == "None" else part[0]

    calls: list[Any] = []
    while name := _GEMMA_NAME.search(text):
        text = _GEMMA_PART.sub(as_json, text[name.end() :])
        arguments, end = json.JSONDecoder(strict=False).raw_decode(text)
        calls.append({"name": name[1], "arguments": arguments})
        text = text[end:]
    return calls


_ELEMENT = re.compile(r'(?s)<(/?)([^<>]*?)(?: name="([^"]*)")?>(.*)')
_Element = tuple[str, str, list["_Element"]]
"""Its name, its text, and the elements in it."""


def _minimax(text: str, tools: Any) -> list[Any]:
    """Objects and arrays are nested elements."""
    calls: list[_Element] = []
    inside = [calls]
    for part in text.split(_SPACE)[1:]:
        if (tag := _ELEMENT.fullmatch(part)) is None:
            raise ValueError("no tag")
        if tag[1]:
            inside.pop()
        else:
            inside[-1].append((tag[3] or tag[2], tag[4], children := []))
            inside.append(children)
    if len(inside) != 1:
        raise ValueError("an element without an end")
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    return [{"name": call[0], "arguments": _element_value(call, schemas.get(call[0])) or {}} for call in calls]


def _element_value(element: _Element, schema: Any) -> Any:
    _, text, children = element
    schema = schema if isinstance(schema, dict) else {}
    kind, properties = schema.get("type"), schema.get("properties") or {}
    if children and kind != "object" and all(name == "item" for name, _, _ in children):
        return [_element_value(child, schema.get("items")) for child in children]
    if children:
        return {child[0]: _element_value(child, properties.get(child[0])) for child in children}
    if kind == "string":
        return text
    try:
        return json.loads(text)
    except ValueError:
        return text if text.strip() else [] if kind == "array" else {} if kind == "object" else ""


OWN_PARSERS: Mapping[str, Callable[[str, Any], list[Any]]] = {
    "json_objects": _json_objects,
    "bare_json": _bare_json,
    "deepseek": _deepseek,
    "dsml": _dsml_calls,
    "inkling": _inkling,
    "gemma4": _gemma,
    "solar": _solar,
    "functionary": _functionary,
    "tagged": _tagged_calls,
    "minimax_m3": _minimax,
    "pythonic": pythonic_calls,  # mlx-lm's reads only valid Python correctly
}
"""By `CallFormat.parser`. Each gets the text between the markers and the functions, and may raise any error."""
