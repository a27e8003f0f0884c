"""Which turns of a long conversation are dropped."""

from __future__ import annotations

from typing import Any

import pytest

from meshinfer.api.prompting.truncation import Messages, Truncation, fit_conversation, prompt_budget, without_oldest
from meshinfer.text.quoting import quoted
from meshinfer.text.tokens.encoding import PromptTooLong


def said(role: str, content: str = "some words", **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def chat(turns: int, system: str = "be brief") -> list[dict[str, Any]]:
    pairs = [said(role, f"{role} {turn} " * 5) for turn in range(turns) for role in ("user", "assistant")]
    return [said("system", system), *pairs, said("user", f"user {turns} " * 5)]


def render(messages: Messages) -> tuple[int, ...]:
    return (0,) * sum(4 + len(message["content"]) // 4 for message in messages)


def kept(messages: Messages, budget: int) -> Messages:
    token_ids, dropped = fit_conversation(messages, render, Truncation(budget, budget))
    remaining = without_oldest(messages, dropped)
    assert (token_ids, dropped) == (render(remaining), len(messages) - len(remaining))
    return remaining


def test_a_conversation_that_fits_stays_whole():
    assert kept(chat(10), len(render(chat(10)))) == chat(10)


@pytest.mark.parametrize("system", ["be brief", "x" * 3200])
def test_system_messages_and_the_latest_turns_stay(system: str):
    messages = chat(200, system)
    messages.insert(5, said("system", "be kind"))
    remaining = kept(messages, 1000)
    assert remaining[:2] == [messages[0], messages[5]]
    assert remaining[2]["role"] == "user"
    assert remaining[2:] == messages[2 - len(remaining) :]
    assert (1000 + len(system) // 4) / 2 <= len(render(remaining)) <= 1000


def test_the_cut_stays_for_several_turns():
    cuts = [fit_conversation(chat(turns), render, Truncation(2000, 2285))[1] for turns in range(100, 300)]
    assert cuts == sorted(cuts)
    assert len(set(cuts)) <= len(cuts) // 10


@pytest.mark.parametrize("budget", range(40, 200, 7))
def test_a_tool_call_and_its_results_stay_together(budget: int):
    calls = [said("assistant", tool_calls=[{}, {}]), said("tool"), said("user"), said("tool"), said("assistant")]
    messages = [said("user"), *calls] * 20 + [said("user")]
    roles = [message["role"] for message in kept(messages, budget)]
    assert len(roles) % 6 == 1


def test_a_long_run_of_tool_calls_keeps_its_task():
    task = said("user", "the task")
    messages = [*chat(3)[:-1], task, *[said("assistant", tool_calls=[{}]), said("tool")] * 300]
    remaining = kept(messages, 300)
    assert remaining[:2] == [messages[0], task]
    assert [message["role"] for message in remaining[2:4]] == ["assistant", "tool"]
    assert 150 <= len(render(remaining)) <= 300


def test_a_last_turn_beyond_the_budget_is_read_whole():
    messages = [*chat(5)[:-1], said("user", "x" * 4000)]
    assert kept(messages, 500) == [messages[0], messages[-1]]


def sent(messages: Messages, *, keeps_documents: bool) -> list[Any]:
    """The messages that a model with a context of 1,024 tokens gets. Each token is its message's index."""
    numbered = [{**message, "index": index} for index, message in enumerate(messages)]

    def indexes(some: Messages) -> tuple[int, ...]:
        return tuple(message["index"] for message in some for _ in render([message]))

    token_ids, _ = fit_conversation(numbered, indexes, Truncation(896, 1023, keeps_documents))
    return [messages[index] for index in dict.fromkeys(token_ids)]


def test_a_long_message_is_not_dropped_only_to_make_room_for_the_response():
    messages = [said("user", "x" * 3700), said("assistant"), said("user")]
    assert sent(messages, keeps_documents=False) == messages
    assert sent([*messages, said("assistant", "x" * 400), said("user")], keeps_documents=False)[0] == said("user")


@pytest.mark.parametrize("length", [40, 3600])
@pytest.mark.parametrize("turns", [0, 1, 5, 200])
def test_a_document_and_its_response_outlast_later_turns(length: int, turns: int):
    turn = [said("user", quoted("lease.txt", "x" * length)), said("assistant", "750 euros")]
    messages = [*chat(2)[:-1], *turn, *chat(turns)[1:]]
    remaining = sent(messages, keeps_documents=True)
    start = remaining.index(turn[0])
    assert (remaining[start : start + 2], remaining[-1]) == (turn, messages[-1])
    assert len(render(remaining)) < 1024
    assert turns == 0 or messages[-2] in remaining


def test_documents_that_do_not_fit_leave_the_prompt_too_long():
    first, second = (said("user", quoted(name, "x" * 2400)) for name in ("a.txt", "b.txt"))
    assert sent([first, said("assistant", "x" * 2400), said("user")], keeps_documents=True) == [first, said("user")]
    assert len(render(sent([first, said("assistant"), second], keeps_documents=True))) > 1024


def test_thousands_of_turns_are_rendered_once_at_most():
    lengths: list[int] = []

    def refusing(messages: Messages) -> tuple[int, ...]:
        lengths.append(len(messages))
        if len(messages) > 100:
            raise PromptTooLong(10**6, 1000)
        return render(messages)

    assert 500 <= len(fit_conversation(chat(4900), refusing, Truncation(1000, 1000))[0]) <= 1000
    assert sum(lengths[1:]) < 1000


def test_the_budget_leaves_room_for_the_response():
    assert prompt_budget(8192, 8192, None) == 7168
    assert prompt_budget(8192, 8192, 16) == 8176
    assert prompt_budget(8192, 2048, None) == 2047


def step(number: int) -> list[dict[str, Any]]:
    return [
        said("assistant", tool_calls=[{"id": f"c{number}"}]),
        said("tool", "a page " * 9, tool_call_id=f"c{number}"),
    ]


@pytest.mark.parametrize("added", ["Its picture follows.", "Picture {} follows."])
def test_the_task_stays_when_the_client_adds_user_messages(added: str):
    task = [said("user", "the project's rules"), said("user", "the task")]
    run = [message for number in range(100) for message in (*step(number), said("user", added.format(number)))]
    for messages in ([*chat(3)[:-1], *task, *run], [*chat(3)[:-1], *task, *run, *step(100)]):
        remaining = kept(messages, 400)
        assert remaining[1:3] == task
        assert remaining[-9:] == messages[-9:]
        assert len(render(remaining)) <= 400


def test_a_correction_stays_with_the_task():
    task, correction = said("user", "the task"), said("user", "but buy nothing")
    run = [message for number in range(1, 50) for message in (*step(number), said("user", "Its picture follows."))]
    assert kept([task, *step(0), correction, *run], 300)[:2] == [task, correction]


def test_the_task_outlasts_a_confirmation_and_a_captioned_image():
    task, run = said("user", "the task " * 20), [message for number in range(50) for message in step(number)]
    image = {"role": "user", "content": [{"type": "text", "text": "See"}, {"type": "image", "index": 0, "tokens": 1}]}
    for rest in ([said("user", "yes"), *run], [image]):
        assert kept([task, *run, said("assistant", "Shall I go on?"), *rest], 300)[0] == task


@pytest.mark.parametrize("words", [1, 300])
def test_a_task_that_interrupts_a_run_stays(words: int):
    task = said("user", "new task " * words)
    run = [message for number in range(1, 80) for message in (*step(number), said("user", f"Picture {number}"))]
    assert task in kept([said("user", "old task"), *step(0), task, *run], 1000)


def test_a_mere_image_is_no_task():
    image = {"role": "user", "content": [{"type": "image", "index": 0, "tokens": 1}]}
    task = said("user", "the task")
    assert kept([task, *[said("assistant"), image] * 100], 100)[0] == task


@pytest.mark.ci
def test_the_cut_of_a_run_with_added_messages_stays_for_several_turns():
    run = [message for number in range(300) for message in (*step(number), said("user", f"Picture {number}"))]
    starts = [kept([said("user"), *run[: 3 * steps]], 4000)[1:4] for steps in range(200, 300)]
    assert len(set(map(str, starts))) <= 10


def test_a_task_that_cannot_fit_is_dropped_last():
    messages = [said("user", "x" * 4000), *step(0), said("user", "Stop, and say hello.")]
    assert kept(messages, 100) == messages[-1:]


@pytest.mark.parametrize("budget", range(40, 200, 7))
def test_no_cut_parts_a_late_result_from_its_call(budget: int):
    turns = [
        [said("user"), call, said("assistant"), said("user"), *step(-1), result] for call, result in map(step, range(9))
    ]
    remaining = kept([message for turn in turns for message in turn], budget)
    calls = {call["id"] for message in remaining for call in message.get("tool_calls", ())}
    assert calls == {message["tool_call_id"] for message in remaining if message["role"] == "tool"}
