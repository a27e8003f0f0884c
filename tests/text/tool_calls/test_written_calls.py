"""Calls and reasoning as the templates of real models write them are read back exactly, and can be forced."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from llguidance import LLMatcher

from meshinfer.base.errors import BadInput
from meshinfer.text.completion import TextAnswer
from meshinfer.text.grammar.process import vocabulary_of
from meshinfer.text.grammar.response import answer_grammar
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.text.templates.family_templates import FAMILY_TEMPLATES
from meshinfer.text.tool_calls.parser import parse_calls
from meshinfer.wire.requests import Generated
from tests.tools.text import tiny_tokenizer

PROPERTIES = {
    "text": {"type": "string"},
    "-n": {"type": "integer"},
    "from": {"type": "array", "items": {"type": "string"}},
}
TOOLS = [{"type": "function", "function": {"name": "fs.write-file", "parameters": {"properties": PROPERTIES}}}]
NAME = "fs.write-file"
MUSE = ("<|start|>", "<|message|>", "<|eom|>")
GEMMA = ("<|tool_call>", "<tool_call|>", '<|"|>', "<|channel>", "<channel|>")
M = "]<]minimax[>["
QUESTION = [{"role": "user", "content": "Q"}]


def model_of(sign: str, *special: str, parser: str | None = None) -> TextModel:
    """A model whose template only has the text `sign`."""
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(list(special))
    template = ChatTemplate(f"{{% raw %}}{sign}{{% endraw %}}", {}, datetime.now)
    return TextModel(tokenizer, template, {}, (), None, "secret", call_parser=parser)


def read(model: TextModel, completion: str) -> tuple[str, str, list[Any]]:
    """Reasoning, text and the arguments of calls, streamed byte by byte."""
    answer = TextAnswer(model, [], tools=TOOLS)
    deltas = [*(answer.push(Generated(0, each)) for each in model.encode_text(completion)), answer.finish()]
    calls = [call for delta in deltas for call in delta.tool_calls]
    assert {call.name for call in calls} <= {NAME}
    arguments = [json.loads(call.arguments) for call in calls]
    return "".join(delta.reasoning for delta in deltas), "".join(delta.text for delta in deltas), arguments


@pytest.mark.parametrize(
    "model",
    [
        *(model_of("", parser=name) for name in ("glm47", "minimax_m2", "muse_spark", "qwen3_coder", "pythonic")),
        *map(model_of, ("<seed:tool_call>", "<ifm|tool_calls>", "<tool_sep:opensource>", "<｜DSML｜ calls>", M)),
        model_of("", parser="gemma4"),
    ],
    ids=lambda model: model.call_format.start,
)
def test_strings_keep_their_whitespace_and_their_type(model: TextModel) -> None:
    calls = [{"text": text, "-n": 3, "from": ["a"]} for text in ("  x = f('a', b=1)\n\n", '{"a": 1}', "05")]
    assert read(model, model.call_format.write((NAME, call) for call in calls)) == ("", "", calls)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("text='a\n  b', -n=-1", {"text": "a\n  b", "-n": -1}),
        ("text='it's \"so\"', from=['a, b', 'c']", {"text": 'it\'s "so"', "from": ["a, b", "c"]}),
        ("text='f(\\'a\\', b=1)\\d'", {"text": "f('a', b=1)\\d"}),
        ("a={'b': true, 'c': None}, d=False", {"a": {"b": True, "c": None}, "d": False}),
        ("text='" + "\\'a\\', b=" * 100 + "'", {"text": "'a', b=" * 100}),
        ("text='a\n\"\\n\"'", {"text": 'a\n"\\n"'}),
        ("", {}),
    ],
)
def test_calls_of_lfm_need_not_be_python(arguments: str, expected: dict[str, Any]) -> None:
    completion = f"<|tool_call_start|>[{NAME}({arguments}), {NAME}()]<|tool_call_end|>"
    assert read(model_of("<|tool_call_start|>"), completion) == ("", "", [expected, {}])


@pytest.mark.parametrize(
    ("model", "completion", "expected"),
    [
        (
            model_of("<|tool_call><tool_call|><channel|>", *GEMMA),
            f'<|channel>thought\nR<channel|>T<|tool_call>call:{NAME}{{-n:1,a :{{b c:[<|"|>d,e:<|"|>,None]}}}}<tool_call|>',
            ("R", "T", [{"-n": 1, "a": {"b c": ["d,e:", None]}}]),
        ),
        (model_of("<channel|>", *GEMMA), "T<|channel>thought\n<channel|>", ("", "T", [])),
        (
            model_of(f"{M}</mm:think>"),
            (
                f'<mm:think>R</mm:think>T{M}<tool_call>\n{M}<invoke name="{NAME}">{M}<from>{M}<item>1{M}</item>{M}</from>'
                f"{M}<a>{M}<b>true{M}</b>{M}</a>{M}</invoke>\n{M}</tool_call>"
            ),
            ("R", "T", [{"from": ["1"], "a": {"b": True}}]),
        ),
        (model_of("</mm:think>"), "</mm:think>T</mm:think>", ("", "T</mm:think>", [])),
        (
            model_of("<|END_THINKING|><|START_TEXT|>"),
            "<|START_THINKING|>R<|END_THINKING|><|START_TEXT|>T<|END_TEXT|>",
            ("R", "T", []),
        ),
        (
            model_of("[BEGIN FINAL RESPONSE]"),
            "Here are my reasoning steps:\nR\n[BEGIN FINAL RESPONSE]\nT\n[END FINAL RESPONSE]",
            ("R", "T", []),
        ),
        (
            model_of("<|begin|>assistant<|think|><|tool_call:args|>", "<|end|>", "<|content|>"),
            (
                "<|think|>R<|end|><|begin|>assistant<|content|>T<|end|><|begin|>assistant<|tool_calls|>"
                f"<|tool_call:begin|>a1<|tool_call:name|>{NAME}<|tool_call:args|>{{}}<|tool_call:end|>"
            ),
            ("R", "T", [{}]),
        ),
    ],
    ids=["Gemma 4", "Gemma 4, late", "MiniMax M3", "no reasoning", "Command", "Apriel", "Solar Open"],
)
def test_reasoning_text_and_calls_are_told_apart(model: TextModel, completion: str, expected: Any) -> None:
    assert read(model, completion) == expected


@pytest.mark.parametrize("value", ["[...]", "{1, 2}", "[NaN]"])
@pytest.mark.parametrize("parser", ["glm47", "pythonic"])
def test_a_call_whose_arguments_cannot_be_json_stays_text(parser: str, value: str) -> None:
    model = model_of("", parser=parser)
    completion = model.call_format.write([(NAME, {"from": 7})]).replace(">7<", f">{value}<").replace("=7", f"={value}")
    assert read(model, completion) == ("", completion, [])


@pytest.mark.parametrize(("required", "expected"), [(["text"], "null"), ([], None)])
def test_null_is_a_text_for_a_required_string(required: list[str], expected: str | None) -> None:
    tools = [{"function": {"name": NAME, "parameters": {"properties": PROPERTIES, "required": required}}}]
    text = f"<function={NAME}>\n<parameter=text>\nnull\n</parameter>\n</function>"
    (call,) = parse_calls(model_of("", parser="qwen3_coder").call_format, text, tools)
    assert json.loads(call.arguments) == {"text": expected}


ATEM = f'to={NAME}<|message|><atem:function_calls>\n<atem:invoke name="{NAME}">\n</atem:invoke>\n</atem:function_calls>'
GLM = f"<tool_call>{NAME}<arg_key>-n</arg_key><arg_value>1</arg_value></tool_call>"


@pytest.mark.parametrize(
    ("model", "completion", "expected"),
    [
        (model_of("<atem:function_calls>", *MUSE), f" {ATEM}<|eom|><|start|>assistant {ATEM}", [{}, {}]),
        (model_of("<arg_key>"), GLM * 2, [{"-n": 1}] * 2),
        (
            model_of("", *GEMMA, parser="gemma4"),
            f'<|tool_call>call:{NAME}{{-n:1,text:<|"|>a<|"|>}}<tool_call|>',
            [{"-n": 1, "text": "a"}],
        ),
        (
            model_of("<｜DSML｜tool_calls>"),
            (
                f'\n\n<｜DSML｜tool_calls>\n<｜DSML｜invoke name="{NAME}">\n<｜DSML｜parameter name="text" string="true">a'
                "</｜DSML｜parameter>\n</｜DSML｜invoke>\n</｜DSML｜tool_calls>"
            ),
            [{"text": "a"}],
        ),
        (
            model_of(M, M),
            f'{M}<tool_call>\n{M}<invoke name="{NAME}">{M}<text>a{M}</text>{M}</invoke>\n{M}</tool_call>',
            [{"text": "a"}],
        ),
    ],
    ids=["Muse", "GLM", "Gemma 4", "DeepSeek V4", "MiniMax M3"],
)
def test_a_forced_call_is_written_as_the_model_learned_it(model: TextModel, completion: str, expected: Any) -> None:
    matcher = LLMatcher(vocabulary_of(model, model.vocab_size), answer_grammar(model, (), tools=TOOLS), log_level=0)
    assert matcher.consume_tokens(list(model.encode_text(completion))), matcher.get_error()
    assert matcher.is_accepting()
    assert read(model, completion)[2] == expected


def prompt_of(source: str, messages: list[Any], **options: Any) -> str:
    model = TextModel(tiny_tokenizer(), ChatTemplate(source, {}, datetime.now), {}, (), None, "secret")
    return model.prompt_text(model.render_chat(messages, **options))


@pytest.mark.parametrize(
    "source",
    [
        "{% for t in tools or () %}{{ t.function.name + t.function.parameters.type }}{% endfor %}{{ messages }}",
        "{% for m in messages if m.role != 'system' %}{{ m.content }}{% endfor %}",
    ],
    ids=["fails on the schema", "drops system messages"],
)
def test_functions_are_described_if_the_template_cannot_show_them(source: str) -> None:
    assert NAME in prompt_of(source, QUESTION, tools=TOOLS)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("{{ reasoning_effort }}", "minimal medium xhigh max"),
        ("Reasoning: {{ reasoning_effort }}", "low medium high high"),
        ("{{ {'low': 1, 'high': 2, 'max': 3}.get(reasoning_effort, 0) }}", "1 0 2 3"),
        (
            (
                "{% set level = reasoning_effort | default('high') %}"
                "{{ level if level in ('low', 'high', 'xhigh') else raise_exception('unsupported') }}"
            ),
            "low high xhigh xhigh",
        ),
    ],
)
def test_an_effort_changes_only_if_the_template_lacks_it(source: str, expected: str) -> None:
    levels = ("minimal", "medium", "xhigh", "max")
    prompts = [prompt_of(source, QUESTION, template_arguments={"reasoning_effort": each}) for each in levels]
    assert [prompt.split()[-1] for prompt in prompts] == expected.split()


@pytest.mark.parametrize("is_special", [False, True])
def test_qwen4_quotes_a_call_by_spelling_out_its_marker(tmp_path: Path, is_special: bool) -> None:
    tokenizer = tiny_tokenizer()
    (tokenizer.add_special_tokens if is_special else tokenizer.add_tokens)(["<tool_call>", "</tool_call>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "config.json").write_text('{"model_type": "qwen4_moe"}', encoding="utf-8")
    (tmp_path / "chat_template.jinja").write_text(FAMILY_TEMPLATES["Qwen3.8"], encoding="utf-8")
    model = TextModel.load(tmp_path)
    call = model.call_format.write([(NAME, {"text": "a"})])
    assert read(model, f"{call}\n{call}") == ("", "", [{"text": "a"}] * 2)
    assert read(model, call.removeprefix("<tool_call>"))[2] == [{"text": "a"}]
    spelled = [token for letter in f"Write {call}" for token in model.encode_answer(letter)]
    answer = TextAnswer(model, [], tools=TOOLS)
    deltas = [*(answer.push(Generated(0, each)) for each in (*spelled, *model.encode_text(call))), answer.finish()]
    assert ("".join(delta.text for delta in deltas), answer.calls) == (f"Write {call}", 1)


def test_an_unknown_level_of_effort_gives_the_default() -> None:
    source = (
        "{% set level = reasoning_effort | default('max') %}{{ level }}"
        "{% if level not in ('low', 'max') or messages[0].role != 'user' %}{{ raise_exception('effort') }}{% endif %}"
    )
    levels = [prompt_of(source, QUESTION, template_arguments={"reasoning_effort": each}) for each in ("low", "medium")]
    assert levels == ["low", "max"]
    with pytest.raises(BadInput, match="effort"):
        prompt_of("{{ raise_exception('effort') }}", QUESTION, template_arguments={"reasoning_effort": "low"})


def test_a_template_that_demands_reasoning_gets_an_empty_one() -> None:
    source = (
        "{% for m in messages %}{{ m.reasoning_content + ':' if m.role == 'assistant' }}{{ m.content }}{% endfor %}"
    )
    assert prompt_of(source, [*QUESTION, {"role": "assistant", "content": "A"}, *QUESTION]) == "Q:AQ"


def test_the_end_of_a_message_does_not_end_a_completion_in_channels() -> None:
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(list(MUSE))
    ends = [tokenizer.get_vocab()[name] for name in ("<|eom|>", "<|im_end|>")]
    assert TextModel(tokenizer, None, {}, ends, None, "secret").stop_token_ids == (ends[1],)


@pytest.mark.parametrize("around", ["<|tool_call|>{}", "<tool_call>{}", "<tool_call>\n{}\n</tool_call>", "{}"])
def test_granite_may_spell_or_omit_its_marker(around: str) -> None:
    model = model_of("<|tool_call|>", "<|tool_call|>")
    calls = [{"text": "a"}, {"-n": 2}]
    listed = json.dumps([{"arguments": each, "name": NAME} for each in calls])
    assert read(model, around.format(listed)) == ("", "", calls)
    for text in ("The tag <tool_call> begins a call.", '[{"name": "Ada"}]'):
        assert read(model, text) == ("", text, [])
