"""Conversations as agents and chat programs send them get a prompt, even if the chat template refuses their form."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from tests.tools.text import tiny_tokenizer

ONE_SYSTEM_FIRST = (
    "{% for m in messages %}{% if m.role == 'system' and not loop.first %}{{ raise_exception('late') }}{% endif %}"
    "[{{ m.role }}]{{ m.content }}{% endfor %}"
)
ONE_DEVELOPER_FIRST = ONE_SYSTEM_FIRST.replace("m.role == 'system'", "m.role in ['system', 'developer']")
DROPS_LATE_SYSTEM = (
    "{% for m in messages %}{% if m.role != 'system' or loop.first %}[{{ m.role }}]{{ m.content }}{% endif %}"
    "{% endfor %}"
)
ALTERNATING = (
    "{% if messages[0].role == 'system' %}{% set rest = messages[1:] %}[system]{{ messages[0].content }}"
    "{% else %}{% set rest = messages %}{% endif %}{% for m in rest %}"
    "{% if m.role not in ['user', 'assistant'] or (m.role == 'user') != (loop.index0 % 2 == 0) %}{{ raise_exception('must alternate') }}{% endif %}"
    "[{{ m.role }}]{{ m.content }}{% endfor %}"
)
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}" + ALTERNATING
PARTS_ONLY = (
    "{% for m in messages %}[{{ m.role }}]{% for part in m.content %}{% if part.type == 'text' %}{{ part.text }}"
    "{% endif %}{% endfor %}{% endfor %}"
)
ANY = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"


def _prompt(template: str, messages: list[dict[str, Any]], **given: Any) -> str:
    model = TextModel(tiny_tokenizer(), ChatTemplate(template, {}, datetime.now), {}, (), None, "secret")
    return tiny_tokenizer().decode(list(model.render_chat(messages, **given)))


def _conversation(*messages: str) -> list[dict[str, Any]]:
    roles = {"s": "system", "u": "user", "a": "assistant", "d": "developer", "t": "tool"}
    return [{"role": roles[message[0]], "content": message[2:]} for message in messages]


@pytest.mark.parametrize(
    ("template", "messages", "prompt"),
    [
        (ANY, ["s x", "u a", "s y", "u b"], "[system]x[user]a[system]y[user]b"),
        (ONE_SYSTEM_FIRST, ["s x", "u a", "s y", "u b"], "[system]x[user]a\n\ny[user]b"),
        (ONE_SYSTEM_FIRST, ["u a", "a b", "s y"], "[user]a[assistant]b[user]y"),
        (DROPS_LATE_SYSTEM, ["s x", "u a", "s y"], "[system]x[user]a\n\ny"),
        (ALTERNATING, ["s x", "u a", "s y", "u b"], "[system]x[user]a\n\ny\n\nb"),
        (DROPS_LATE_SYSTEM, ["s x", "d y", "u a"], "[system]x\n\ny[user]a"),
        (ALTERNATING, ["a hi", "u a"], "[user][assistant]hi[user]a"),
        (ALTERNATING, ["u a", "a b", "a c", "u d"], "[user]a[assistant]b\n\nc[user]d"),
        (NO_SYSTEM, ["s x", "u a"], "[user]x\n\na"),
        (NO_SYSTEM, ["s x"], "[user]x"),
        (NO_SYSTEM, ["s x", "a hi", "u a"], "[user]x[assistant]hi[user]a"),
        (PARTS_ONLY, ["u a", "a b"], "[user]a[assistant]b"),
        (ANY, ["d x", "u a"], "[system]x[user]a"),
        (ANY + "{# developer #}", ["d x", "u a"], "[developer]x[user]a"),
        (ONE_DEVELOPER_FIRST, ["d x", "u a", "d y"], "[system]x[user]a\n\ny"),
    ],
)
def test_every_ordinary_conversation_has_a_prompt(template: str, messages: list[str], prompt: str):
    assert _prompt(template, _conversation(*messages)) == prompt


@pytest.mark.parametrize(
    ("messages", "prompt"),
    [
        (["u a", "a The best is ("], "[user]a[end][assistant]The best is ("),
        (["u a", "a The <s>"], "[user]a[end][assistant]The <s>"),
        (["u a"], "[user]a[end][assistant]"),
    ],
)
def test_answer_that_has_begun_is_continued(messages: list[str], prompt: str):
    template = "{% for m in messages %}[{{ m.role }}]{{ m.content|trim }}{% if m.content %}[end]{% endif %}{% endfor %}[assistant]"
    assert _prompt(template, _conversation(*messages), continue_last=True) == prompt
    assert _prompt(template, _conversation(*messages)).endswith("[end][assistant]")


def test_content_may_be_null_or_in_parts():
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    messages = [{"role": "user", "content": parts}, {"role": "assistant", "content": None}, {"role": "user"}]
    assert _prompt(ANY, messages) == "[user]ab[assistant][user]"


def test_tool_calls_become_text_where_the_template_has_none():
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": {"a": 1}}}
    messages = [
        {"role": "user", "content": "q"},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "content": "42", "tool_call_id": "1"},
    ]
    expected = (
        '[user]q[assistant]<tool_call>\n{"name": "f", "arguments": {"a": 1}}\n</tool_call>'
        "[user]<tool_response>\n42\n</tool_response>"
    )
    assert _prompt(ALTERNATING, messages) == expected


def test_a_template_that_refuses_everything_is_quoted_with_its_first_reason():
    refuses = "{{ raise_exception('only ' ~ messages|length) }}"
    with pytest.raises(BadInput, match="only 3"):
        _prompt(refuses, _conversation("s x", "u a", "u b"))


def test_variables_reach_the_template():
    assert (
        _prompt("{{ enable_thinking }}", _conversation("u a"), template_arguments={"enable_thinking": False}) == "False"
    )


SHOWS_CALLS = (
    "{% for m in messages %}{% for c in m.tool_calls or [] %}({{ c.id }} {{ c.function.name }}{{ c.function.arguments }}){% endfor %}"
    "{% if m.role == 'tool' %}({{ m.tool_call_id }} {{ m.name }} {{ m.content }}){% endif %}{% endfor %}"
)


@pytest.mark.parametrize(
    "results",
    [
        [{"tool_call_id": "call_b", "content": "B"}, {"tool_call_id": "call_a", "content": "A"}],
        [{"content": "A"}, {"content": "B"}],
        [{"name": "g", "content": "B"}, {"content": "A"}],
    ],
)
def test_results_follow_in_the_order_of_their_calls(results: list[dict[str, Any]]):
    calls = [{"id": f"call_{letter}", "function": {"name": name}} for letter, name in (("a", "f"), ("b", "g"))]
    turn = [{"role": "assistant", "tool_calls": calls}, *({"role": "tool", **result} for result in results)]
    first = "(call00001 f)(call00002 g)(call00001 f A)(call00002 g B)"
    assert _prompt(SHOWS_CALLS, turn) == first
    second = "(call00003 f)(call00004 g)(call00003 f A)(call00004 g B)"
    assert _prompt(SHOWS_CALLS, [*turn, *turn]) == first + second


def test_result_without_a_call_is_kept():
    assert _prompt(SHOWS_CALLS, [{"role": "tool", "name": "f", "content": "A"}]) == "(call00001 f A)"


def test_text_of_a_user_after_a_result_becomes_a_part_of_it():
    """Mistral's templates expect an answer after a result. Agents add reminders there."""
    alternating = (
        "{% set state = namespace(user=true) %}{% for m in messages %}{% if m.role == 'user' or m.content and m.role == "
        "'assistant' %}{% if (m.role == 'user') != state.user %}{{ raise_exception('must alternate') }}{% endif %}"
        "{% set state.user = not state.user %}{% endif %}[{{ m.role }}]{{ m.content }}"
        "{% for c in m.tool_calls or [] %}{{ c.function.name }}{{ c.function.arguments.probe }}{% endfor %}{% endfor %}"
    )
    call = {"id": "1", "function": {"name": "f", "arguments": {}}}
    turn = [{"role": "user", "content": "a"}, {"role": "assistant", "tool_calls": [call]}]
    result = [{"role": "tool", "content": "b", "tool_call_id": "1"}, {"role": "user", "content": "c"}]
    assert _prompt(alternating, [*turn, *result]) == "[user]a[assistant]f[tool]b\n\nc"


def test_text_before_a_call_joins_the_reasoning_where_the_template_takes_only_one():
    one_text = (
        "{% for m in messages %}{% if m.tool_calls and m.content and m.thinking %}{{ raise_exception('both') }}{% endif %}"
        "[{{ m.role }}]{{ m.thinking }}{{ m.content }}"
        "{% for c in m.tool_calls or [] %}{{ c.function.name }}{{ c.function.arguments.probe }}{% endfor %}{% endfor %}"
    )
    call = {"id": "1", "function": {"name": "f", "arguments": {}}}
    answer = {"role": "assistant", "reasoning_content": "Hm.", "content": "I look.", "tool_calls": [call]}
    assert _prompt(one_text, [answer]) == "[assistant]Hm.\n\nI look.f"
