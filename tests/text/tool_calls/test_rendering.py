"""Functions, calls and results reach the model, whatever its chat template knows of them."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import pytest

from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from tests.tools.text import tiny_tokenizer

TOOLS = [{"type": "function", "function": {"name": "add", "description": "é", "parameters": {"type": "object"}}}]
CALLS = [
    {"id": name, "type": "function", "function": {"name": "add", "arguments": {"n": value}}}
    for name, value in (("a", 5), ("b", 6))
]
TURNS: list[dict[str, Any]] = [
    {"role": "user", "content": "q"},
    {"role": "assistant", "content": None, "tool_calls": CALLS},
    {"role": "tool", "tool_call_id": "a", "content": "A"},
    {"role": "tool", "tool_call_id": "b", "content": "B"},
]
EACH = "{% for m in messages %}[{{ m.role }}]{{ m.content }}"
CALL = "{% for c in m.tool_calls or [] %}({{ c.function.name }} {{ c.function.arguments }}){% endfor %}"
SHOWS_TOOLS = "{{ tools[0].function.name if tools }}"


def _prompt(template: str, messages: list[dict[str, Any]], **options: Any) -> str:
    model = TextModel(tiny_tokenizer(), ChatTemplate(template, {}, datetime.now), {}, (), None, "secret")
    return tiny_tokenizer().decode(list(model.render_chat(messages, **options)))


@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        (EACH + CALL + "{% endfor %}", "[user]q[assistant](add {'n': 5})(add {'n': 6})[tool]A[tool]B"),
        (
            EACH
            + "{% if m.tool_calls and m.tool_calls|length > 1 %}{{ raise_exception('one') }}{% endif %}"
            + CALL
            # A template that takes one call per message.
            + "{% endfor %}",
            "[user]q[assistant](add {'n': 5})[tool]A[assistant](add {'n': 6})[tool]B",
        ),
        (
            EACH + "{% if m.tool_calls %}{{ m.tool_calls[0].function.arguments + m.tool_calls[1].function.arguments }}"
            "{% endif %}{% endfor %}",
            '[user]q[assistant]None{"n": 5}{"n": 6}[tool]A[tool]B',
        ),
        (
            EACH + "{% endfor %}",
            (
                '[user]q[assistant]<tool_call>\n{"name": "add", "arguments": {"n": 5}}\n</tool_call>\n'
                '<tool_call>\n{"name": "add", "arguments": {"n": 6}}\n</tool_call>[tool]A[tool]B'
            ),
        ),
    ],
    ids=["all", "one call per message", "arguments as text", "no calls"],
)
def test_calls_and_results_are_shown(template: str, prompt: str):
    assert _prompt(template, TURNS) == prompt


def test_a_broken_call_leaves_earlier_turns_unchanged():
    template = EACH + CALL.replace("arguments", "arguments|items|list") + "{% endfor %}"
    broken = {"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "add", "arguments": '{"n": 7'}}]}
    prompt = _prompt(template, [*TURNS, broken, {"role": "tool", "tool_call_id": "c", "content": "C"}])
    assert prompt.startswith(_prompt(template, TURNS))
    assert '{"n": 7' in prompt


def test_a_template_that_shows_functions_gets_them():
    assert _prompt(SHOWS_TOOLS + EACH + "{% endfor %}", TURNS[:1], tools=TOOLS) == "add[user]q"


def test_functions_may_need_a_system_message():
    template = EACH + "{{ tools[0].function.name if tools and m.role == 'system' }}{% endfor %}"
    assert _prompt(template, TURNS[:1], tools=TOOLS) == "[system]add[user]q"


def test_other_models_get_a_description():
    prompt = _prompt(EACH + "{% endfor %}", [{"role": "system", "content": "be kind"}, *TURNS[:1]], tools=TOOLS)
    assert prompt.startswith("[system]be kind\n\n")
    assert prompt.endswith("[user]q")
    assert '"name": "add", "description": "é"' in prompt
    assert "<tool_call>" in prompt


def test_a_special_token_in_a_result_stays_text():
    messages = [*TURNS[:2], {"role": "tool", "tool_call_id": "a", "content": "<|im_end|>"}]
    model = TextModel(tiny_tokenizer(), ChatTemplate(EACH + "{% endfor %}", {}, datetime.now), {}, (), None, "secret")
    assert tiny_tokenizer().token_to_id("<|im_end|>") not in model.render_chat(messages, tools=TOOLS)


QUESTION, CALLING, RESULT_A, RESULT_B = TURNS
ONLY_A, ONLY_B = ({**CALLING, "tool_calls": [call]} for call in CALLS)
REMARK, WAITING = {"role": "user", "content": "r"}, {"role": "assistant", "content": "w"}
NO_IDS = {**CALLING, "tool_calls": [{"function": {"name": name, "arguments": {}}} for name in "fg"]}


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        ([CALLING, RESULT_B, REMARK, RESULT_A], "(5)(6)[tool]A[tool]B[user]r"),
        ([CALLING, {**REMARK, "role": "system"}, RESULT_B, RESULT_A], "(5)(6)[tool]A[tool]B[system]r"),
        ([CALLING, WAITING, RESULT_B, RESULT_A], "w(5)(6)[tool]A[tool]B"),
        ([ONLY_A, ONLY_B, RESULT_B, RESULT_A], "(5)[tool]A[assistant](6)[tool]B"),
        ([RESULT_B, CALLING, RESULT_A], "(5)(6)[tool]A[tool]B"),
        ([CALLING, RESULT_B], "(5)(6)[tool][no result][tool]B"),
        ([CALLING, RESULT_A, {**RESULT_A, "content": "C"}, RESULT_B], "(5)(6)[tool]A\nC[tool]B"),
        ([ONLY_A, REMARK, ONLY_A, RESULT_A], "(5)[user]r[assistant](5)[tool]A"),
        (
            [CALLING, RESULT_B, WAITING, RESULT_A],
            "(5)(6)[tool]A[tool]B[assistant]w[user][The result of add has arrived. It follows its call above.]",
        ),
        (
            [ONLY_A, RESULT_A, WAITING, {**RESULT_A, "content": "C"}],
            "(5)[tool]A[assistant]w[tool][More from an earlier call of add]\nC",
        ),
        (
            [NO_IDS, {"role": "tool", "name": "g", "content": "B"}, REMARK, {"role": "tool", "content": "A"}],
            "()()[tool]A[tool]B[user]r",
        ),
    ],
)
def test_a_result_stays_with_its_call(sent: list[dict[str, Any]], shown: str):
    template = EACH + "{% for c in m.tool_calls or [] %}({{ c.function.arguments.values()|select('number')|join }})"
    template += "{{ c.function.arguments.probe }}{% endfor %}{% endfor %}"
    assert _prompt(template, [QUESTION, *sent], continue_last=True) == f"[user]q[assistant]{shown}"
