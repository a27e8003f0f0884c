"""Text is never tested as a network path. A fixture takes the file system's place, so no host is contacted."""

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import BadInput
from meshinfer.cli.app import app
from meshinfer.cli.chat.repl import Conversation
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.cli.schemas import given_schema
from meshinfer.extras.documents.cli.dragged_files import is_only_paths
from tests.cli.chat.test_prompt_images import PNG
from tests.cli.scripted_agent import ScriptedAgent
from tests.network_paths import NETWORK_PATHS, record_network_paths

CHAT = "/v1/chat/completions"


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    for name in ("a.txt", "my a.txt"):
        (tmp_path / name).write_bytes(b"Plums.")
    (tmp_path / "a.png").write_bytes(PNG)
    return record_network_paths(monkeypatch, tmp_path)


@pytest.fixture
def talk(agent: ScriptedAgent, tmp_path: Path) -> Conversation:
    agent.streams(CHAT, {"choices": [{"delta": {"content": "Fine."}, "finish_reason": "stop"}]})
    agent.says(
        "/models", {"models": [{"model_id": "eyes", "node_ids": ["a"], "capabilities": ["completion", "vision"]}]}
    )
    return Conversation(Dials(agent.url, "", "eyes", None, 0, None), [], tmp_path / "home")


def _question(agent: ScriptedAgent) -> Any:
    return [body for path, body in agent.asked if path == CHAT][-1]["messages"][-1]["content"]


def _ask(talk: Conversation, *arguments: str) -> str:
    return CliRunner().invoke(app, ["chat", "eyes", *arguments, "--api", talk.dials.url], catch_exceptions=False).stderr


def test_text_opens_no_network_path(talk: Conversation, agent: ScriptedAgent, opened: list[str]):
    forms = [*NETWORK_PATHS, "https://nas.invalid/docs/a.txt", r"\/\/nas.invalid\/docs\/a.txt"]
    paths = [each for form in forms for each in (form, form.replace(".txt", ".png"))]
    sentences = ["Is {} up?", "{} is down, see b.txt", "Why? '{}'", 'src="{}"', "See:{}", "Log:\n{}\nWhy?", "(`{}`)"]
    log = "\n".join(sentence.format(path) for sentence in sentences for path in paths)
    texts = [log, *(f"{path} is down. Why?" for path in paths[::2]), "// nas.invalid/a/b", "//nas.invalid/npm/lib.js"]
    for text in texts:
        assert not is_only_paths(text)
    for text, pastes in ((log, []), (log, texts), *((text, []) for text in texts[1::5])):
        talk.handle(text, pastes)
        assert _question(agent) == text
    _ask(talk, log)
    _ask(talk, "unquoted", "words", *paths)
    with pytest.raises(BadInput):
        given_schema('//nas.invalid/docs/a.txt\n{"type": "object"}', "")
    assert opened == []


def test_the_user_learns_why_a_file_is_not_attached(talk: Conversation, opened: list[str]):
    said = _ask(talk, r"What is this? \\nas.invalid\docs\a.png")
    assert ("is a network path" in said, "no file" in said, opened) == (True, False, [])


@pytest.mark.usefixtures("opened")
@pytest.mark.parametrize(
    "path",
    [
        r"\\nas.invalid\docs\a.txt",
        r"\\nas.invalid\docs\my a.txt",
        r'"\\nas.invalid\docs\my a.txt"',
        r"& '\\?\UNC\nas.invalid\docs\my a.txt'",
        "file://nas.invalid/docs/my%20a.txt",
        pytest.param(r"/net/nas.invalid/my\ a.txt", marks=pytest.mark.posix("an automounter")),
    ],
)
def test_a_share_that_stands_alone_is_attached(talk: Conversation, agent: ScriptedAgent, path: str):
    assert is_only_paths(path)
    for text, pastes in ((path, []), (f"What is in {path} today?", [path])):
        talk.handle("/clear")
        talk.handle(text, pastes)
        assert "Plums." in _question(agent)


@pytest.mark.usefixtures("opened")
def test_an_argument_or_a_drag_may_name_an_image_on_a_share(talk: Conversation, agent: ScriptedAgent):
    image = r"\\nas.invalid\docs\a.png"
    talk.handle(f"What is {image} ?", [image])
    assert _question(agent)[0]["type"] == "image_url"
    for arguments in (["What is it?", image], ["--file", image, "What?"]):
        _ask(talk, *arguments)
        assert "image_url" in [part["type"] for part in _question(agent)]
