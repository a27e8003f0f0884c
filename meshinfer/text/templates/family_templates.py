"""Fallback chat templates for the model families whose prompt format is hard-coded in Ollama. Pure.

The files of these models may have no template. The fallbacks write turns, reasoning, tool calls and results as the
publishers' templates do. They lack the publishers' prose, so tools are introduced in our own words, mostly by
`tool_calls.rendering`. `template_caveat` says so.
"""

from __future__ import annotations

from collections.abc import Mapping
from string import Template

_PREAMBLE = """{#- The system message describes tools that are not listed here. -#}
{%- set last = namespace(question=-1, role='') -%}
{%- for message in messages -%}
  {%- if message.role == 'user' -%}{%- set last.question = loop.index0 -%}{%- endif -%}
{%- endfor -%}
"""
_THINKS = "{%- set thinks = enable_thinking | default(true) -%}"

_ONE_SYSTEM_MESSAGE = """
{%- if messages[1:] | rejectattr('role', 'in', ('user', 'assistant', 'tool')) | list -%}
  {{- raise_exception('only the first message may be a system message') -}}
{%- endif -%}"""

_QWEN = Template(r"""
{%- for message in messages -%}
  {%- if message.role == 'tool' -%}
    {{- '<|im_start|>user\n' if last.role != 'tool' else '\n' -}}
    {{- '<tool_response>\n' ~ message.content | $trim ~ '\n</tool_response>' -}}
    {{- '$after_results<|im_end|>\n' if loop.last or loop.nextitem.role != 'tool' -}}
  {%- else -%}
    {{- '<|im_start|>' ~ message.role ~ '\n' -}}
    $reasoning
    {{- message.content | $trim -}}
    {%- for call in message.tool_calls | default([]) -%}
      $call
    {%- endfor -%}
    {{- '<|im_end|>\n' -}}
  {%- endif -%}
  {%- set last.role = message.role -%}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- '<|im_start|>assistant\n' ~ ($opening) -}}{%- endif -%}
""")
_FUNCTION = Template(r"""{{- '<tool_call>\n<function=' ~ call.function.name ~ '>\n' -}}
      {%- for key, value in call.function.arguments.items() -%}
        {{- '<parameter=' ~ key ~ '>\n' ~ (value if $is_plain else value | tojson) ~ '\n</parameter>\n' -}}
      {%- endfor -%}
      {{- '</function>\n</tool_call>' -}}""")
_WITH_JSON_VALUES = _FUNCTION.substitute(is_plain="value is string")
_BEFORE_CALL = r"{{- '\n' if not loop.first else '\n\n' if message.content -}}"
_TAGGED_CALL = _BEFORE_CALL + _WITH_JSON_VALUES
_OLDER_TAGGED_CALL = _BEFORE_CALL + _FUNCTION.substitute(is_plain="value is string or value is not iterable")
"""Before Qwen3.8, the templates write Python's `True` and `None`."""
_JSON_CALL = r"""{{- '\n' if message.content or not loop.first -}}
      {{- '<tool_call>\n' ~ {'name': call.function.name, 'arguments': call.function.arguments} | tojson -}}
      {{- '\n</tool_call>' -}}"""
_REASONING = Template(r"""{%- if message.role == 'assistant' and ($when) -%}
      {{- '<think>\n' ~ message.reasoning_content | default('') | trim ~ '\n</think>\n\n' -}}
    {%- endif -%}""")
_SWITCHED = r"'<think>\n' if thinks else '<think>\n\n</think>\n\n'"
_IN_THIS_TURN = "loop.index0 > last.question"
_UNLESS_CLEARED = f"preserve_thinking is not false or {_IN_THIS_TURN}"

_QWEN_4 = Template(r"""
{%- set effort = 'off' if not thinks else reasoning_effort if reasoning_effort in ('off', 'low', 'xhigh') else 'high' -%}
{{- '<|im_start|>system\nReasoning effort is set to ' ~ effort ~ '.' -}}
{%- if tools -%}
  {{- '\n\n# Tools\n\nYou can call these functions:\n<tools>\n' ~ tools | map('tojson') | join('\n') ~ '\n</tools>\n\n' -}}
  {{- 'Write each call in this form:\n' -}}
  {%- set call = {'function': {'name': 'function_name', 'arguments': {'argument': 'value'}}} -%}
  $call
{%- endif -%}
{{- '<|im_end|>\n' -}}
{%- for message in messages -%}
  {{- '<|im_start|>' ~ message.role ~ '\n' -}}
  {%- if message.role == 'assistant' -%}
    <think>{{ message.reasoning_content | default('') | trim if $when }}</think>{{ message.content | trim }}
    {%- for call in message.tool_calls | default([]) -%}
      $call
    {%- endfor -%}
  {%- else -%}
    {{- message.content ~ ('\n' if message.role == 'tool' else '') -}}
  {%- endif -%}
  {{- '<|im_end|>\n' -}}
{%- endfor -%}
{%- if add_generation_prompt -%}{{- '<|im_start|>assistant\n<think>' ~ ('</think>' if effort == 'off' else '') -}}{%- endif -%}
""")

_GLM = r"""[gMASK]<sop>
{%- for message in messages -%}
  {%- if message.role == 'tool' -%}
    {{- '<|observation|>' if last.role != 'tool' -}}<tool_response>{{ message.content }}</tool_response>
  {%- else -%}
    <|{{ message.role }}|>
    {%- if message.role == 'assistant' -%}
      {%- if message.reasoning_content and (clear_thinking is false or loop.index0 > last.question) -%}
        <think>{{ message.reasoning_content | trim }}
      {%- endif -%}
      </think>
    {%- endif -%}
    {{- message.content | trim if message.role == 'assistant' else message.content -}}
    {%- for call in message.tool_calls | default([]) -%}
      <tool_call>{{ call.function.name }}
      {%- for key, value in call.function.arguments.items() -%}
        <arg_key>{{ key }}</arg_key><arg_value>{{ value if value is string else value | tojson }}</arg_value>
      {%- endfor -%}
      </tool_call>
    {%- endfor -%}
  {%- endif -%}
  {%- set last.role = message.role -%}
{%- endfor -%}
{%- if add_generation_prompt -%}<|assistant|>{{ '<think>' if thinks else '</think>' }}{%- endif -%}
"""

_GEMMA = Template(r"""
{%- macro literal(value) -%}
  {%- if value is string -%}<|"|>{{ value }}<|"|>
  {%- elif value is mapping -%}
    { {%- for key, each in value | dictsort(true) -%}{{ ',' if not loop.first }}{{ key }}:{{ literal(each) }}{%- endfor -%} }
  {%- elif value is iterable -%}
    [ {%- for each in value -%}{{ ',' if not loop.first }}{{ literal(each) }}{%- endfor -%} ]
  {%- else -%}{{ value | tojson }}
  {%- endif -%}
{%- endmacro -%}
{%- macro schema(node) -%}
  { {%- for key in ('description', 'enum', 'items', 'nullable', 'properties', 'required', 'type') if node.get(key) -%}
    {{- ',' if not loop.first }}{{ key }}:
    {%- if key == 'properties' -%}
      { {%- for name, each in node[key] | dictsort(true) -%}{{ ',' if not loop.first }}{{ name }}:{{ schema(each) }}{%- endfor -%} }
    {%- else -%}
      {{- schema(node[key]) if key == 'items' else literal(node[key] | upper if key == 'type' else node[key]) -}}
    {%- endif -%}
  {%- endfor -%} }
{%- endmacro -%}
{%- set has_system = messages and messages[0].role == 'system' -%}
<bos>
{%- if has_system or tools or thinks -%}
  {{- '<|turn>system\n' ~ ('<|think|>\n' if thinks else '') ~ (messages[0].content | trim if has_system else '') -}}
  {%- for tool in tools or [] -%}
    <|tool>declaration:{{ tool.function.name }}{description:{{ literal(tool.function.description or '') }}
    {{- ',parameters:' ~ schema(tool.function.parameters) if tool.function.parameters }}}<tool|>
  {%- endfor -%}
  {{- '<turn|>\n' -}}
{%- endif -%}
{%- for message in messages -%}
  {%- if message.role == 'tool' -%}
    <|tool_response>response:{{ message.name or 'unknown' }}{value:{{ literal(message.content) }}}<tool_response|>
    {{- '<turn|>\n' if not loop.last and loop.nextitem.role not in ('tool', 'assistant') -}}
  {%- elif message.role != 'system' or not loop.first -%}
    {%- if message.role != 'assistant' or last.role != 'tool' -%}
      {{- '<|turn>' ~ ('model' if message.role == 'assistant' else message.role) ~ '\n' -}}
    {%- endif -%}
    {%- if message.reasoning_content and loop.index0 > last.question -%}
      {{- '<|channel>thought\n' ~ message.reasoning_content ~ '\n<channel|>' -}}
    {%- endif -%}
    {{- message.content | trim -}}
    {%- for call in message.tool_calls | default([]) -%}
      <|tool_call>call:{{ call.function.name }}{{ literal(call.function.arguments) }}<tool_call|>
    {%- endfor -%}
    {{- '<turn|>\n' if loop.last or loop.nextitem.role != 'tool' -}}
  {%- endif -%}
  {%- set last.role = message.role -%}
{%- endfor -%}
{%- if add_generation_prompt and last.role == 'tool' -%}{{- '<|channel>thought\n' if thinks -}}
{%- elif add_generation_prompt -%}{{- '<|turn>model\n' ~ ('' if thinks else '$no_thought') -}}
{%- endif -%}
""")

_HARMONY = r"""
{{- '<|start|>system<|message|>Reasoning: ' ~ reasoning_effort | default('medium') -}}
{{- '\n\n# Valid channels: analysis, commentary, final.<|end|>' -}}
{%- for message in messages -%}
  {%- if message.role == 'tool' -%}
    <|start|>functions.{{ message.name }} to=assistant<|channel|>commentary<|message|>{{ message.content | tojson }}<|end|>
  {%- elif message.role == 'assistant' -%}
    {%- if message.thinking and loop.index0 > last.question -%}
      <|start|>assistant<|channel|>analysis<|message|>{{ message.thinking }}<|end|>
    {%- endif -%}
    {%- if message.content or not message.tool_calls -%}
      <|start|>assistant<|channel|>{{ 'commentary' if message.tool_calls else 'final' }}<|message|>{{ message.content }}<|end|>
    {%- endif -%}
    {%- for call in message.tool_calls | default([]) -%}
      <|start|>assistant<|channel|>commentary to=functions.{{ call.function.name }} <|constrain|>json<|message|>
      {{- call.function.arguments | tojson(separators=(',', ':')) }}<|call|>
    {%- endfor -%}
  {%- elif message.role == 'user' -%}
    <|start|>user<|message|>{{ message.content }}<|end|>
  {%- else -%}
    {{- '<|start|>developer<|message|># Instructions\n\n' ~ message.content ~ '\n\n<|end|>' -}}
  {%- endif -%}
{%- endfor -%}
{{- '<|start|>assistant' if add_generation_prompt -}}
"""


def _qwen(call: str, reasoning_when: str = "", trim: str = "string", after_results: str = "") -> str:
    """Build a Qwen chat template.

    `reasoning_when` is the Jinja condition for showing a message's reasoning, or empty if the model does not reason.
    """
    parts = {"call": call, "trim": trim, "after_results": after_results}
    if not reasoning_when:
        return _QWEN.substitute(parts, reasoning="", opening="''")
    return _THINKS + _QWEN.substitute(parts, reasoning=_REASONING.substitute(when=reasoning_when), opening=_SWITCHED)


FAMILY_TEMPLATES: Mapping[str, str] = {
    name: _PREAMBLE + source
    for name, source in {
        "Qwen3.5": _ONE_SYSTEM_MESSAGE
        + _qwen(_OLDER_TAGGED_CALL, f"preserve_thinking is true or {_IN_THIS_TURN}", "trim"),
        "Qwen3.8": _ONE_SYSTEM_MESSAGE + _qwen(_TAGGED_CALL, _UNLESS_CLEARED, "trim"),
        "Qwen4": _THINKS + _QWEN_4.substitute(call=_WITH_JSON_VALUES, when=_UNLESS_CLEARED),
        "Qwen3-Coder": _qwen(_OLDER_TAGGED_CALL, after_results=r"\n"),
        "Qwen3-VL": _qwen(_JSON_CALL),
        "Qwen3-VL-Thinking": _qwen(_JSON_CALL, f"thinks and {_IN_THIS_TURN} and message.reasoning_content"),
        "GLM-4.7": _THINKS + _GLM,
        "Gemma 4": _THINKS + _GEMMA.substitute(no_thought=r"<|channel>thought\n<channel|>"),
        "Gemma 4 E": _THINKS + _GEMMA.substitute(no_thought=""),
        "Harmony": _ONE_SYSTEM_MESSAGE + _HARMONY,
    }.items()
}
"""The Jinja template of each model family. The keys are the values of `modelfile.RENDERERS`."""

_TOOLS = "It introduces tools in other words than the publisher's."
_DIFFERENCES = {
    "Qwen3.8": f"{_TOOLS} It ignores reasoning efforts.",
    "Qwen3-VL": f"{_TOOLS} It has not been compared with that.",
    "Qwen3-VL-Thinking": f"{_TOOLS} It has not been compared with that.",
    **dict.fromkeys(("Gemma 4", "Gemma 4 E"), "Unlike the publisher's, it thinks by default, as Ollama does."),
    "Harmony": f"{_TOOLS} Its system message lacks the model's identity and the date.",
}


def template_caveat(source: str) -> str:
    """How `source` differs from the publisher's template, if it is one of `FAMILY_TEMPLATES`; otherwise empty."""
    name = next((name for name, own in FAMILY_TEMPLATES.items() if source.endswith(own)), "")
    return (
        name and f"The files have no chat template, so meshinfer's for {name} is used. {_DIFFERENCES.get(name, _TOOLS)}"
    )
