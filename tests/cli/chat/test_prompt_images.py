"""Images and embedding models in `meshinfer chat`."""

import base64
import json
from pathlib import Path
from typing import Any

import PIL.Image
import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.chat.repl import Conversation
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.extras.coding_agents.supported import models_to_use
from meshinfer.extras.documents.cli.attachments import image_format
from meshinfer.extras.documents.cli.prompt_images import split_paths
from tests.cli.scripted_agent import ScriptedAgent

CHAT = "/v1/chat/completions"
PNG = b"\x89PNG\r\n\x1a\n\0\0"
IMAGE = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(PNG).decode()}"}}
MODELS = {"eyes": ["completion", "vision"], "blind": ["completion"], "vectors": ["embedding"]}
POSIX = pytest.mark.posix("shells escape with backslashes")


@pytest.fixture(autouse=True)
def photo(agent: ScriptedAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    agent.streams(CHAT, {"choices": [{"delta": {"content": "Fine."}, "finish_reason": "stop"}]})
    listed = [{"model_id": name, "node_ids": ["a"], "capabilities": can} for name, can in MODELS.items()]
    agent.says("/models", {"models": listed})
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    file = tmp_path / "ada's cat (1).PNG"
    file.write_bytes(PNG)
    return file


def _chat(agent: ScriptedAgent, *arguments: str, stdin: str | bytes | None = None):
    return CliRunner().invoke(app, ["chat", *arguments, "--api", agent.url], input=stdin)


@pytest.mark.parametrize("extension", ["avif", "bmp", "gif", "jpg", "png", "tif", "webp"])
def test_every_format_of_the_server_is_recognised(tmp_path: Path, extension: str):
    file = tmp_path / f"green.{extension}"
    PIL.Image.new("RGB", (8, 8), "green").save(file)
    assert split_paths(f"What is {file}?")[1] == [file]
    assert image_format(file.read_bytes())
    assert not image_format(b"BMW and II*")


def _contents(agent: ScriptedAgent) -> list[Any]:
    return [each["content"] for each in [body for path, body in agent.asked if path == CHAT][-1]["messages"]]


@pytest.mark.parametrize(
    "written",
    [
        "{path}",
        '"{path}"',
        "{uri}",
        "~/ada's cat (1).PNG",
        "./ada's cat (1).PNG",
        pytest.param(r"./ada\'s\ cat\ \(1\).PNG", marks=POSIX),
        pytest.param(r"'./ada'\''s cat (1).PNG'", marks=POSIX),
        pytest.param(r".\ada's cat (1).PNG", marks=pytest.mark.windows),
    ],
)
def test_a_dragged_path_leaves_the_text(photo: Path, written: str):
    text, files, missing = split_paths(f"Is a/b in {written.format(path=photo, uri=photo.as_uri())} a cat?")
    assert (text, [file.resolve() for file in files], missing) == ("Is a/b in a cat?", [photo.resolve()], [])


def test_names_urls_and_missing_files_stay_in_the_text(photo: Path):
    text = f"Compare {photo.name}, ./gone.jpg, https://example.org/a.png and {'x' * 5000}.png. "
    assert split_paths(text) == (text.strip(), [Path(photo.name)], ["./gone.jpg"])


def test_images_come_from_paths_and_from_standard_input(agent: ScriptedAgent, photo: Path):
    result = _chat(agent, "eyes", "What is", str(photo), stdin=PNG)
    assert _contents(agent) == [[IMAGE, IMAGE, {"type": "text", "text": "What is"}]]
    assert (result.stdout, "Added image" in result.stderr) == ("Fine.\n", True)
    _chat(agent, "eyes", stdin=PNG)
    assert _contents(agent) == [[IMAGE]]


def test_a_piped_text_names_no_files(agent: ScriptedAgent, photo: Path):
    _chat(agent, "eyes", "Summarise", stdin=f"See {photo}")
    assert _contents(agent) == [f"See {photo}\n\nSummarise"]


def test_a_model_without_vision_gets_only_a_quoted_path(agent: ScriptedAgent, photo: Path):
    refused = _chat(agent, "blind", f"Describe {photo}")
    assert (refused.exit_code, "takes no images" in refused.stderr) == (1, True)
    assert "takes no images" in _chat(agent, "blind", f"Rename `{photo}`").stderr
    assert _contents(agent) == [f"Rename `{photo}`"]


@pytest.mark.parametrize(
    ("question", "code"),
    [("Summarise lease.pdf.", 1), ("Summarise notes.txt", 1), ("Rename `lease.pdf`", 0), ("ls says:\nlease.pdf", 0)],
)
def test_a_question_about_a_document_needs_it_attached(agent: ScriptedAgent, question: str, code: int):
    Path("lease.pdf").touch()
    Path("notes.txt").touch()
    result = _chat(agent, "blind", question)
    assert (result.exit_code, "--file" in result.stderr) == (code, True)


@pytest.mark.parametrize(
    "words", [["What is this? ./gone.png"], ["What is this?", "gone.png"], ["'/my photos/gone.png' What is it?"]]
)
def test_a_question_about_a_missing_image_is_refused(agent: ScriptedAgent, words: list[str]):
    result = _chat(agent, "eyes", *words)
    assert (result.exit_code, result.stdout, "gone.png" in result.stderr) == (1, "", True)


@pytest.mark.parametrize(
    ("words", "piped", "said"),
    [
        (["Save the plot as ./out.png"], b"", "no file ./out.png"),
        (["What is in photos/gone.png?"], b"", "no file photos/gone.png"),
        (["Describe https://example.org/a.png"], b"", "download it"),
        (["Explain setup.py."], b"", "only the name of setup.py. To attach the file, use --file"),
        (["Translate"], "Добрый день".encode("cp1251"), "guessed as Windows-1251"),
    ],
)
def test_input_that_the_model_lacks_is_named(agent: ScriptedAgent, words: list[str], piped: bytes, said: str):
    Path("setup.py").touch()
    result = _chat(agent, "eyes", *words, stdin=piped)
    assert (result.stdout, result.stderr.count(said)) == ("Fine.\n", 1)


def test_a_cut_character_does_not_garble_the_others(agent: ScriptedAgent):
    _chat(agent, "blind", stdin="日本語です".encode()[:-1])
    assert _contents(agent) == ["日本語で\ufffd"]


def test_warnings_of_the_agent_are_shown(agent: ScriptedAgent):
    agent.streams(CHAT, {"warnings": ["left out"], "choices": [{"finish_reason": "stop"}]})
    agent.says("/api/embed", {"embeddings": [[1]], "warnings": ["truncated"]})
    assert "Warning: left out" in _chat(agent, "eyes", "Hi").stderr
    assert "Warning: truncated" in _chat(agent, "vectors", "Hi").stderr


def test_a_file_that_is_no_image_is_refused(agent: ScriptedAgent, photo: Path):
    photo.write_bytes(b"text")
    result = _chat(agent, "eyes", str(photo))
    assert (result.exit_code, "PNG, JPEG" in result.stderr) == (1, True)


def test_a_conversation_keeps_its_images_when_it_is_saved_or_changes_its_model(
    agent: ScriptedAgent, photo: Path, tmp_path: Path
):
    talk = Conversation(Dials(agent.url, "", "eyes", None, 0, None), [], tmp_path)
    for line in (str(photo), "/save cat", "/clear", "/load cat", "/model blind", "/model vectors", "And?"):
        talk.handle(line)
    assert (talk.dials.model, _contents(agent)) == ("blind", ["[image]", "Fine.", "And?"])
    for line in ("/model eyes", "Now?"):
        talk.handle(line)
    assert _contents(agent)[0] == [IMAGE]


def test_an_embedding_model_prints_the_vector(agent: ScriptedAgent):
    agent.says("/api/embed", {"embeddings": [[0.6, 0.8]]})
    assert json.loads(_chat(agent, "vectors", "a cat").stdout) == [0.6, 0.8]
    assert agent.asked[-1] == ("/api/embed", {"model": "vectors", "input": "a cat", "truncate": False})
    agent.says("/api/embed", {"error": "too long", "reason": "input_length"}, status=400)
    assert "--truncate" in _chat(agent, "vectors", "a cat").stderr
    _chat(agent, "vectors", "a cat", "--truncate")
    assert agent.asked[-1][1]["truncate"]


def test_embedding_models_are_never_the_default(agent: ScriptedAgent):
    agent.says("/instance", {"instances": [{"model_id": "vectors", "state": "ready"}]})
    agent.says("/v1/models", {"data": [{"id": name, "root": name, "meshinfer": {}} for name in MODELS]})
    assert models_to_use(agent.url, "") == ["blind", "eyes"]


def test_the_list_says_which_models_take_images(agent: ScriptedAgent):
    lines = CliRunner().invoke(app, ["models", "list", "--api", agent.url], env={"COLUMNS": "200"}).stdout.splitlines()
    assert [line.split()[0] for line in lines if "takes images" in line] == ["eyes"]
