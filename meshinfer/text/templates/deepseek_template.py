"""A chat template for DeepSeek-V4 and V4.1, whose repositories have only a Python prompt encoder.

V4.1 differs in three things: a token before system messages, a line with the reasoning effort, and the tags of tool
calls.

DeepSeek's instructions for tools are read from mlx-vlm's copy of that encoder. On a node without mlx-vlm the template
shows no tools, so `tool_calls.rendering` describes them.
"""

from __future__ import annotations

import ast
import json
from importlib.util import find_spec
from pathlib import Path
from string import Template

from meshinfer.models.formats.extras import VLM, installed_extras

DEEPSEEK_TYPES = ("deepseek_v4", "deepseek_v41", "deepseek4", "deepseek41")
"""The model types of DeepSeek-V4 and V4.1, as named in config.json and in GGUF files."""

_SOURCE = Template("""\
{%- set thinks = enable_thinking if enable_thinking is defined else thinking | default(true) -%}
{%- macro shown(content) -%}
  {%- for part in ([{'text': content}] if content is string else content) -%}
    {{- '\\n\\n' if not loop.first -}}{{- '<｜deepseek_image｜>' if part.type == 'image' else part.text -}}
  {%- endfor -%}
{%- endmacro -%}
{%- set system = '<｜System｜>' if $is_v41 else '' -%}
{%- set last = namespace(question=-1, role='') -%}
{%- for message in messages -%}
  {%- if message.role != 'assistant' -%}{%- set last.question = loop.index0 -%}{%- endif -%}
{%- endfor -%}
{%- set has_system = messages and messages[0].role == 'system' -%}
<｜begin▁of▁sentence｜>
{{- system if thinks or has_system or tools -}}
{%- if $is_v41 and thinks -%}
  {{- 'Reasoning Effort: %d' % {'low': 50, 'max': 100}.get(reasoning_effort | default(''), 75) -}}
  {{- ' (range 1-100, the higher the value, the more thorough the reasoning)\\n\\n' -}}
{%- endif -%}
{{- messages[0].content if has_system -}}
$tools
{%- for message in messages -%}
  {%- if message.role == 'system' and loop.first -%}
  {%- elif message.role == 'system' and $is_v41 -%}
    {{- system + message.content -}}
    {%- set last.role = 'system' -%}
  {%- elif message.role != 'assistant' -%}
    {{- '\\n\\n' if last.role == 'user' else '<｜User｜>' -}}
    {{- '<tool_result>%s</tool_result>' % shown(message.content) if message.role == 'tool' else shown(message.content) -}}
    {%- set last.role = 'user' -%}
  {%- else -%}
    <｜Assistant｜>
    {%- if thinks and (tools or loop.index0 > last.question) -%}<think>{{ message.reasoning_content }}{%- endif -%}
    </think>{{ message.content }}
    {%- if message.tool_calls -%}
      {{- '\\n\\n<｜DSML｜$calls>\\n' -}}
      {%- for call in message.tool_calls -%}
        {{- '<｜DSML｜${space}invoke name="%s">\\n' % call.function.name -}}
        {%- set given = call.function.arguments -%}
        {%- for key, value in (given if given is mapping else {'arguments': given}).items() -%}
          {{- '\\n' if not loop.first -}}
          {{- '<｜DSML｜${space}parameter name="%s" string="%s">' % (key, (value is string) | tojson) -}}
          {{- value if value is string else value | tojson -}}
          </｜DSML｜${space}parameter>
        {%- endfor -%}
        {{- '\\n</｜DSML｜${space}invoke>\\n' -}}
      {%- endfor -%}
      </｜DSML｜$calls>
    {%- endif -%}
    <｜end▁of▁sentence｜>
    {%- set last.role = 'assistant' -%}
  {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}<｜Assistant｜>{{ '<think>' if thinks else '</think>' }}{%- endif -%}
""")
_TOOLS = Template("""\
{%- if tools -%}
  {{- '\\n\\n' + $before -}}{{ tools | map(attribute='function') | map('tojson') | join('\\n') }}{{- $after -}}
{%- endif -%}""")


def deepseek_template(model_type: str) -> str:
    """The Jinja program for models of this type; empty for other types."""
    if model_type not in DEEPSEEK_TYPES:
        return ""
    is_v41 = model_type.endswith("41")
    space, calls, tools = " " if is_v41 else "", " calls" if is_v41 else "tool_calls", ""
    if instructions := _tool_instructions():
        for old, new in (("tool_calls", calls), ("invoke", f"{space}invoke"), ("parameter", f"{space}parameter")):
            instructions = instructions.replace(f"｜DSML｜{old}", f"｜DSML｜{new}")
        before, after = (json.dumps(part, ensure_ascii=False) for part in instructions.split("{tool_schemas}"))
        tools = _TOOLS.substitute(before=before, after=after)
    return _SOURCE.substitute(is_v41=json.dumps(is_v41), space=space, calls=calls, tools=tools)


def _tool_instructions() -> str:
    """DeepSeek-V4's tool instructions with a `{tool_schemas}` placeholder, or an empty string without mlx-vlm.

    They are read from mlx-vlm's source, because importing it would load MLX.
    """
    package = find_spec("mlx_vlm") if VLM in installed_extras() else None
    if package is None or package.origin is None:
        return ""
    path = Path(package.origin).parent / "models" / "deepseek_v4" / "encoding_dsv4.py"
    (text,) = (
        ast.literal_eval(node.value)
        for node in ast.parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "TOOLS_TEMPLATE"
    )
    markers = {"dsml_token": "｜DSML｜", "thinking_start_token": "<think>", "thinking_end_token": "</think>"}
    return text.format(tool_schemas="{tool_schemas}", **markers)
