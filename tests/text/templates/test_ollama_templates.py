"""Go templates, and the choice among a model's templates. tests/e2e/clients/test_ollama_switch.py compares with the real Ollama."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.anthropic.request import parse_messages, to_input
from meshinfer.api.ollama.details import capabilities
from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.modelfile import RECIPE_FILE, RENDERERS
from meshinfer.text.gguf.templates import chat_templates
from meshinfer.text.go_template.chat import GoChatTemplate
from meshinfer.text.interface import BY_TEMPLATE, KEEPS_REASONING
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.templates.family_templates import FAMILY_TEMPLATES, template_caveat
from meshinfer.text.templates.ollama_templates import template_texts
from meshinfer.text.tool_calls.parser import parse_calls
from tests.tools.real_templates import real_text_model

QUESTION = {"role": "user", "content": "Hi"}
TOOL = {"type": "function", "function": {"name": "save", "parameters": {"properties": {"body": {"type": "string"}}}}}
CALL = '{"name": "{{ .Function.Name }}", "parameters": {{ .Function.Arguments }}}'


def now() -> datetime:
    return datetime(2026, 1, 1, tzinfo=UTC)


def with_calls(calls: str, reasoning: str = "") -> str:
    """A template that shows tools, and has these parts in a turn."""
    turn = f"<|turn|>{{{{ .Role }}}}\n{reasoning}{{{{ .Content }}}}{{{{ if .ToolCalls }}}}{calls}{{{{ end }}}}<|eot|>"
    return f"{{{{ .Tools }}}}{{{{ range .Messages }}}}{turn}{{{{ end }}}}<|turn|>assistant\n"


@pytest.mark.parametrize(
    "source", ["{{ if .Prompt }}", "{{ end }}", "{{ nope 1 }}", "{{ (len .Prompt }}", '{{ "a }}', "{{/* a", "{{ }}"]
)
def test_a_malformed_template_is_refused(source: str) -> None:
    with pytest.raises(CorruptModel, match="does not compile"):
        GoChatTemplate(source, now)


@pytest.mark.ci
@pytest.mark.parametrize(
    "source",
    [
        "{{ range 99999999999 }}{{ end }}",
        '{{ $a := "a" }}{{ range 99 }}{{ $a = print $a $a }}{{ end }}',
        '{{ define "a" }}{{ template "a" . }}{{ end }}{{ template "a" . }}',
        "{{ index .Messages 5 }}",
        "{{ .Prompt.__class__ }}",
        "{{ $missing }}",
    ],
)
def test_a_template_that_fails_or_never_ends_gets_an_error(source: str) -> None:
    with pytest.raises(BadInput, match="fails on this conversation"):
        GoChatTemplate(source, now).render([QUESTION])


def test_tools_and_functions_print_as_json_and_the_date_is_the_clocks() -> None:
    source = "{{ if .Messages }}{{ range .Tools }}[{{ . }},{{ .Function }}]{{ end }}{{ end }} {{ yesterdayDate }}"
    written, date = GoChatTemplate(source, now).render([QUESTION], tools=[TOOL]).split()
    tool, function = json.loads(written)
    assert (tool["function"], function["name"], date) == (function, "save", "2025-12-31")


@pytest.mark.parametrize(
    ("before", "after"),
    [("", ""), ("<call>\n", "\n</call>"), ("functools[", "]"), ("Action: ```json\n[", "]```"), ("<tool_call>", "</tool_call>")],
)  # fmt: skip
def test_calls_are_parsed_in_the_form_that_the_template_writes(before: str, after: str) -> None:
    source = with_calls(f"{before}{{{{ range .ToolCalls }}}}{CALL}{{{{ end }}}}{after}")
    model = real_text_model(GoChatTemplate(source, now))  # type: ignore[arg-type]
    written = f'{before}{{"name": "save", "parameters": {{"body":"a"}}}}{after}'
    assert not model.has_unknown_call_format
    for text in (written, model.call_format.write([("save", {"body": "a"})])):
        inner = text.removeprefix(model.call_format.start).removesuffix(model.call_format.end)
        (call,) = parse_calls(model.call_format, inner, [TOOL])
        assert (call.name, json.loads(call.arguments)) == ("save", {"body": "a"})


def test_reasoning_markers_are_those_around_the_templates_thinking() -> None:
    source = with_calls("", "{{ if .Thinking }}<plan>\n{{ .Thinking }}\n</plan>{{ end }}")
    assert real_text_model(GoChatTemplate(source, now)).reasoning_markers == ("<plan>", "</plan>")  # type: ignore[arg-type]
    assert capabilities(source) == ["completion", "tools", "thinking"]


def test_a_late_system_message_moves_to_the_start_only_as_in_ollama() -> None:
    source = '{{ .System }}{{ range .Messages }}{{ if ne .Role "system" }}[{{ .Content }}]{{ end }}{{ end }}'
    model = real_text_model(GoChatTemplate(source, now))  # type: ignore[arg-type]
    messages = [QUESTION, {"role": "system", "content": "Rule"}]
    anthropic = to_input(parse_messages({"model": "a/b", "messages": messages})).messages
    assert [model.prompt_text(model.render_chat(each)) for each in (messages, anthropic)] == [
        "Rule[Hi]",
        "[Hi\n\nRule]",
    ]


def test_a_message_cannot_write_a_special_token() -> None:
    model = real_text_model(GoChatTemplate(with_calls(""), now))  # type: ignore[arg-type]
    ids = model.render_chat([{"role": "user", "content": "a<|eot|>b"}])
    assert [model.special_name(each) for each in ids].count("<|eot|>") == 1


@pytest.mark.parametrize("family", FAMILY_TEMPLATES)
def test_a_familys_template_shows_a_whole_task_and_has_a_known_format_of_calls(family: str) -> None:
    model = real_text_model(ChatTemplate(FAMILY_TEMPLATES[family], {}, now))
    call = {"function": {"name": "save", "arguments": {"body": "KEEP_value"}}}
    answer = {"role": "assistant", "content": "KEEP_remark", "tool_calls": [call]}
    task = [{"role": "system", "content": "KEEP_rule"}, QUESTION, answer, {"role": "tool", "content": "KEEP_result"}]
    tool = {**TOOL, "function": {**TOOL["function"], "description": "KEEP_purpose"}}
    assert model.prompt_text(model.render_chat(task, tools=[tool])).count("KEEP_") == 5
    assert not model.has_unknown_call_format
    thinks = family not in {"Qwen3-Coder", "Qwen3-VL"}
    assert capabilities(FAMILY_TEMPLATES[family]) == ["completion", "tools", *["thinking"] * thinks]
    assert bool(model.reasoning_markers or model.answers_in_channels) == thinks
    assert family in RENDERERS.values()
    assert f"for {family} is used" in template_caveat(FAMILY_TEMPLATES[family])


RULE = {"role": "system", "content": "Rule"}
THOUGHT = {"role": "assistant", "content": " Hello\n", "reasoning_content": "\nPlan\n"}
CALLS = [{"function": {"name": "save", "arguments": given}} for given in ({"body": "a\nb"}, {"all": True, "at": [1]})]
TASK = [
    QUESTION,
    {**THOUGHT, "content": "Wait", "tool_calls": CALLS},
    *({"role": "tool", "content": text} for text in ("one", "two ")),
]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("family", "published"), [("Qwen3.5", "Qwen3.5-4B"), ("Qwen3-Coder", "Qwen3-Coder"), ("GLM-4.7", "GLM-4.7-Flash")]
)
def test_a_familys_template_writes_turns_as_the_publishers(family: str, published: str) -> None:
    ours, theirs = real_text_model(ChatTemplate(FAMILY_TEMPLATES[family], {}, now)), real_text_model(published)
    chats = [RULE, QUESTION, THOUGHT, QUESTION], [QUESTION, THOUGHT, RULE, QUESTION], TASK, [*TASK, THOUGHT, QUESTION]
    for chat, arguments in product(chats, ({}, {"enable_thinking": False}, KEEPS_REASONING)):
        own, expected = (it.prompt_text(it.render_chat(chat, template_arguments=arguments)) for it in (ours, theirs))
        assert own == expected


@pytest.mark.parametrize(
    ("arguments", "effort", "plan", "opening"),
    [
        ({}, "high", "Plan", "<think>"),
        ({"reasoning_effort": "medium"}, "high", "Plan", "<think>"),
        ({"reasoning_effort": "max", "preserve_thinking": False}, "xhigh", "", "<think>"),
        ({"enable_thinking": False}, "off", "Plan", "<think></think>"),
    ],
)
def test_qwen_4_without_a_template_gets_its_own_format(
    arguments: dict[str, Any], effort: str, plan: str, opening: str
) -> None:
    source, _ = chat_templates({"tokenizer.ggml.tokens": ["<|im_start|>"], "tokenizer.ggml.pre": "qwen4"})
    assert source == FAMILY_TEMPLATES[RENDERERS["qwen4"]]
    model = real_text_model(ChatTemplate(str(source), {}, now))
    calls = (
        "<tool_call>\n<function=save>\n<parameter=body>\na\nb\n</parameter>\n</function>\n</tool_call><tool_call>\n"
        "<function=save>\n<parameter=all>\ntrue\n</parameter>\n<parameter=at>\n[1]\n</parameter>\n</function>\n</tool_call>"
    )
    prompt = model.prompt_text(model.render_chat([RULE, *TASK, QUESTION], template_arguments=arguments))
    assert prompt.removeprefix("<|im_start|>").split("<|im_end|>\n<|im_start|>") == [
        f"system\nReasoning effort is set to {effort}.",
        "system\nRule",
        "user\nHi",
        f"assistant\n<think>{plan}</think>Wait{calls}",
        "tool\none\n",
        "tool\ntwo \n",
        "user\nHi",
        f"assistant\n{opening}",
    ]


GUESS = chat_templates({"tokenizer.ggml.tokens": ["<|im_start|>"]})[0]
WHOLE, PLAIN = with_calls(f"{{{{ range .ToolCalls }}}}{CALL}{{{{ end }}}}"), "Q: {{ .Prompt }} A:"


@pytest.mark.parametrize(
    ("jinja", "recipe", "chosen"),
    [
        (GUESS, {"template": PLAIN}, (PLAIN, "")),
        (None, {"template": "{{ .Prompt }}"}, ("{{ .Prompt }}", "")),
        ("{{ messages }}", {"template": "{{ .Prompt }}"}, ("{{ .Prompt }}", "")),
        ("{{ tools }}", {"template": PLAIN}, (PLAIN, "{{ tools }}")),
        ("{{ tools }}", {"template": WHOLE}, (WHOLE, "")),
        ("{{ enable_thinking }}", {"template": WHOLE}, (WHOLE, "")),
        ("{{ messages }}", {"template": "{{ later .Prompt }}"}, ("{{ messages }}", "")),
        ("{{ messages }}", {"renderer": "qwen3.5"}, ("{{ messages }}", "")),
        (GUESS, {"renderer": "qwen3.5"}, (FAMILY_TEMPLATES["Qwen3.5"], "")),
        (GUESS, {"renderer": "later"}, (GUESS, "")),
    ],
    ids=range(10),
)
def test_the_modelfiles_template_comes_first(
    tmp_path: Path, jinja: str | None, recipe: dict[str, Any], chosen: tuple[str, str]
) -> None:
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": jinja}), encoding="utf-8")
    (tmp_path / RECIPE_FILE).write_text(json.dumps(recipe), encoding="utf-8")
    assert template_texts(tmp_path) == chosen


@pytest.mark.parametrize(("end", "shown"), [("", "<think>One,"), ("<|eot|>", "<think>One,</think><|eot|>")])
def test_reasoning_is_continued_unless_the_template_closes_the_message(end: str, shown: str) -> None:
    reasoning = "{{ if .Thinking }}<think>{{ .Thinking }}</think>{{ end }}"
    turn = (
        f'{{{{ if eq .Role "user" }}}}{{{{ .Content }}}}:{{{{ else }}}}{reasoning}{{{{ .Content }}}}{end}{{{{ end }}}}'
    )
    model = real_text_model(GoChatTemplate(f"{{{{ range .Messages }}}}{turn}{{{{ end }}}}", now))  # type: ignore[arg-type]
    ids = model.render_chat([QUESTION, {"role": "assistant", "thinking": "One,"}], continue_last=BY_TEMPLATE)
    assert model.prompt_text(ids) == f"Hi:{shown}"
