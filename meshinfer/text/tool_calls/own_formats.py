"""How models write tool calls if mlx-lm has no parser for them, and parsers for these forms. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from meshinfer.text.tool_calls.formats import COMMON_FORMAT, CallFormat, ParameterForm, json_list


def own_format(*texts: str) -> CallFormat | None:
    """The format that a model uses, by its chat template and a conversation; None if it is not known here either."""
    return next((form for sign, form in OWN_FORMATS if any(sign in text for text in texts)), None)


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
        # `string="false"` marks JSON, which may be a string as well.
        parameters=ParameterForm(
            f'<｜DSML｜{space}parameter name="', '" string="false">', f"</｜DSML｜{space}parameter>\n"
        ),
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

OWN_FORMATS: Sequence[tuple[str, CallFormat]] = (
    ("<｜DSML｜function_calls>", _dsml("function_calls")),
    ("<｜DSML｜tool_calls>", _dsml("tool_calls")),
    ("<｜DSML｜ calls>", _dsml("calls", " ")),
    ("```json' + '\\n' + tool['function']", _OLD_DEEPSEEK),
    ("<｜tool▁calls▁begin｜>", _DEEPSEEK),
    ("<seed:tool_call>", _SEED),
    ("<|tools_prefix|>", _APERTUS),
    ("<|START_ACTION|>", json_list("<|START_ACTION|>", "<|END_ACTION|>", "tool_name", "parameters")),
    ("<TOOLCALL>", json_list("<TOOLCALL>", "</TOOLCALL>")),
    ("<tool_calls>", json_list("<tool_calls>", "</tool_calls>")),
    ("<|tool_call|>", json_list("<|tool_call|>", "")),
    ("<tool_call>", COMMON_FORMAT),
    ("ipython", _LLAMA),
)
"""Each with a text by which the model is recognised: DeepSeek, Seed, Apertus, Command, Nemotron, Apriel, Granite,
Llama 3. The first match counts."""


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


OWN_PARSERS: Mapping[str, Callable[[str, Any], list[Any]]] = {
    "json_objects": _json_objects,
    "bare_json": _bare_json,
    "deepseek": _deepseek,
    "dsml": _dsml_calls,
    "inkling": _inkling,
}
"""By `CallFormat.parser`. Each gets the text between the markers and the functions, and may raise any error."""
