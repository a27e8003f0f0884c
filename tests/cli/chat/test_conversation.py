"""The conversation in the terminal: its commands, and the line editor in a real pseudo-terminal."""

import os
import re
import select
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.parameters.sampling_options import SYNONYMS, SamplingOptions
from meshinfer.cli.chat.line_editor import PrivateHistory
from meshinfer.cli.chat.repl import PARAMETERS, Conversation
from meshinfer.cli.conversation.streaming import Answer, Dials, Page
from tests.cli.scripted_agent import ScriptedAgent
from tests.system.privacy_kit import is_private

CHAT = "/v1/chat/completions"


@pytest.fixture
def talk(agent: ScriptedAgent, tmp_path: Path) -> Conversation:
    agent.streams(CHAT, {"choices": [{"delta": {"content": "Fine."}, "finish_reason": "stop"}]})
    agent.says("/models", {"models": [{"model_id": "tiny"}, {"model_id": "ana/large"}]})
    return Conversation(Dials(agent.url, "", "tiny", None, 0, None), [], tmp_path)


def requests(agent: ScriptedAgent) -> list[Any]:
    return [body for path, body in agent.asked if path == CHAT]


def said(talk: Conversation, agent: ScriptedAgent, *lines: str) -> tuple[Any, list[str]]:
    """The last request after these lines, and the texts of its messages."""
    for line in lines:
        assert talk.handle(line)
    last = requests(agent)[-1]
    return last, [each["content"] for each in last["messages"]]


def test_commands_never_reach_the_model(talk: Conversation, agent: ScriptedAgent):
    for line in ("/help", "/?", "/list", "/show parameters", "/nonsense", "/set", "/load", "/save ../x", ""):
        assert talk.handle(line)

    assert not talk.handle("/bye")
    assert not requests(agent)


@pytest.mark.parametrize("text", ["/usr/bin/env fails", "/clear\nis a command", '"""Doc."""\nx = """y"""', "  a\n  b"])
def test_text_that_resembles_syntax_is_sent_as_it_is(talk: Conversation, agent: ScriptedAgent, text: str):
    assert said(talk, agent, text)[1] == [text]


def test_clear_keeps_the_system_prompt(talk: Conversation, agent: ScriptedAgent):
    assert said(talk, agent, "one", '/set system """Be\nbrief."""', "two")[1] == ["Be\nbrief.", "one", "Fine.", "two"]
    assert said(talk, agent, "/clear", "three")[1] == ["Be\nbrief.", "three"]


def test_parameters_are_sent_until_they_are_reset(talk: Conversation, agent: ScriptedAgent):
    settings = ("top_p 0.5", "num_predict 9", 'stop "The end" END', "temperature hot")
    body, _ = said(talk, agent, *(f"/set parameter {each}" for each in settings), "one")
    assert [body[name] for name in ("top_p", "max_completion_tokens", "stop", "temperature")] == [
        0.5,
        9,
        ["The end", "END"],
        0,
    ]

    assert "top_p" not in said(talk, agent, "/set parameter top_p", "two")[0]


def test_a_saved_conversation_continues_with_its_model(talk: Conversation, agent: ScriptedAgent):
    body, texts = said(talk, agent, "one", "/model larg", "/save mine", "/load tiny", "two")
    assert (body["model"], texts) == ("tiny", ["two"])

    body, texts = said(talk, agent, "/load mine", "three")
    assert (body["model"], texts) == ("ana/large", ["one", "Fine.", "three"])


def test_ctrl_c_stops_the_answer_and_keeps_its_text(
    talk: Conversation, agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch
):
    def interrupt(_: str) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("meshinfer.cli.chat.repl.terminal_page", lambda: Page(interrupt))
        assert talk.handle("one")

    assert said(talk, agent, "two")[1] == ["one", "Fine.", "two"]


def test_history_is_private_and_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("meshinfer.cli.chat.line_editor.HISTORY_BYTES", 400)
    path = tmp_path / "new" / "history"
    for number in range(20):
        PrivateHistory(path).store_string(f"message {number}\n# more")
    assert is_private(path)

    kept = list(PrivateHistory(path).load_history_strings())

    assert 0 < path.stat().st_size <= 200
    assert kept == [f"message {19 - age}\n# more" for age in range(len(kept))]


@pytest.mark.ci
@pytest.mark.posix("needs a pseudo-terminal")
@pytest.mark.usefixtures("talk")
def test_terminal_input_is_edited_pasted_dragged_and_recalled(agent: ScriptedAgent, tmp_path: Path):
    import pty

    notes = tmp_path / "my notes.txt"
    notes.write_text("Plums.", encoding="utf-8")
    dragged = str(notes).replace(" ", "\\ ")
    code, long = "Explain:\nfor x in y:\n\tprint(x)", "Plum jam keeps. " * 400 + "How long?"
    typed = {
        "earlier": "\x1b[A\r",
        code: f"\x1b[200~{code}\x1b[201~\r".replace("\n", "\r"),
        "a red cat": "a red ct\x1b[Da\r",
        long: f"\x1b[200~{long}\x1b[201~\r",
        "two\nlines": '"""\rtwo\rlines\r"""\r',
        "my notes.txt:\n```\nPlums.\n```\n\nIs my notes.txt true?": f"Is\x1b[200~{dragged}\x1b[201~true?\r",
        f"Cannot open {notes}": f"\x1b[200~Cannot open {notes}\x1b[201~\r",
    }
    PrivateHistory(tmp_path / "chat-history").store_string("earlier")
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "meshinfer.cli", "chat", "tiny", "--api", agent.url, "--home", str(tmp_path)]
    environment = {**os.environ, "TERM": "xterm", "PROMPT_TOOLKIT_NO_CPR": "1"}
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)

    def await_screen(text: bytes) -> None:
        screen, deadline = b"", time.monotonic() + 60
        while not re.search(text, screen, re.DOTALL):
            assert time.monotonic() < deadline, screen
            if select.select([ours], [], [], 0.1)[0]:
                screen += os.read(ours, 65536)

    try:
        await_screen(b">>>")
        for keys in typed.values():
            threading.Thread(target=os.write, args=(ours, keys.encode()), daemon=True).start()
            await_screen(b"Fine.*>>>")
        os.write(ours, b"\x04")
        assert process.wait(60) == 0
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)

    assert [body["messages"][-1]["content"] for body in requests(agent)] == list(typed)


TYPING = """
import sys, win32console
from meshinfer.cli import main

def key(unit):
    record = win32console.PyINPUT_RECORDType(win32console.KEY_EVENT)
    record.KeyDown, record.RepeatCount, record.Char = True, 1, unit
    return record

win32console.GetStdHandle(win32console.STD_INPUT_HANDLE).WriteConsoleInput(list(map(key, "Grüße \\ud83d\\ude00\\r/bye\\r")))
if sys.argv.pop() == "redirected":
    sys.stdout = open("NUL", "w")
main()
"""


@pytest.mark.windows
@pytest.mark.usefixtures("talk")
@pytest.mark.parametrize("output", ["console", "redirected"])
def test_keys_of_a_console_become_a_message(agent: ScriptedAgent, tmp_path: Path, output: str):
    command = [sys.executable, "-c", TYPING, "chat", "tiny", "--api", agent.url, "--home", str(tmp_path), output]

    subprocess.run(command, creationflags=subprocess.CREATE_NO_WINDOW, timeout=120, check=True)

    assert [body["messages"][-1]["content"] for body in requests(agent)] == ["Grüße 😀"]


def test_every_sampler_of_the_api_can_be_set_within_its_range(talk: Conversation, agent: ScriptedAgent):
    assert {SYNONYMS.get(name, name) for name in PARAMETERS} >= SamplingOptions.model_fields.keys()
    settings = ("dry_multiplier 0.8", "typ_p 0.9", "typical_p 7", "ignore_eos True", 'logit_bias {"4": -9}')

    body, _ = said(talk, agent, *(f"/set parameter {each}" for each in settings), "one")

    assert [body[name] for name in ("dry_multiplier", "typical_p", "ignore_eos", "logit_bias")] == [
        0.8,
        0.9,
        True,
        {"4": -9},
    ]


def test_num_ctx_is_limited_to_the_usable_context(
    talk: Conversation, agent: ScriptedAgent, capsys: pytest.CaptureFixture[str]
):
    agent.says("/models", {"models": [{"model_id": "tiny", "context_length": 8192}]})
    agent.says("/instance", {"instances": []})

    talk.handle("/set parameter num_ctx 99999")

    assert agent.asked[-1][1]["context"] == 8192
    assert "Set num_ctx to 8192, the longest" in capsys.readouterr().err


def test_one_token_is_singular():
    assert Answer(completion_tokens=1).footer().startswith("1 token ·")
