"""Documents in `meshinfer chat` and `run`: from a pipe, from `--file`, and dragged into a conversation."""

import re
from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner, Result

from meshinfer.cli.app import app
from meshinfer.cli.chat.repl import Conversation
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.extras.documents.cli.attachments import read_files
from meshinfer.extras.documents.cli.dragged_files import dragged_paths
from tests.api.api_server import MODEL, running
from tests.cli.document_files import LETTER, letter, pages, write_files
from tests.cli.scripted_agent import ScriptedAgent
from tests.extras.documents.handmade import at, pdf

CHAT = "/v1/chat/completions"
MODELS = {"eyes": ["completion", "vision"], "blind": ["completion"], "vectors": ["embedding"]}
NAME = "ada's notes (1).txt"
QUOTED = f"{NAME}:\n```\nPlums.\n```"
POSIX = pytest.mark.posix("shells escape with backslashes")


@pytest.fixture(autouse=True)
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    files = {NAME: b"Plums.\n", "a/x.json": b"1", "b/x.json": b"2", "Makefile": b"all:", "bad.pdf": b"%PDF-1.7"}
    return write_files(tmp_path, files) / NAME


@pytest.fixture
def talk(agent: ScriptedAgent, tmp_path: Path) -> Conversation:
    agent.streams(CHAT, {"choices": [{"delta": {"content": "Fine."}, "finish_reason": "stop"}]})
    listed = [{"model_id": name, "node_ids": ["a"], "capabilities": can} for name, can in MODELS.items()]
    agent.says("/models", {"models": listed})
    return Conversation(Dials(agent.url, "", "blind", None, 0, None), [], tmp_path / "home")


def chat(talk: Conversation, *arguments: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(app, ["chat", *arguments, "--api", talk.dials.url], input=stdin, catch_exceptions=False)


def contents(agent: ScriptedAgent) -> list[Any]:
    """The messages of the last request. An image is None among its message's texts."""
    found = [each["content"] for each in [body for path, body in agent.asked if path == CHAT][-1]["messages"]]
    return [each if isinstance(each, str) else [part.get("text") for part in each] for each in found]


@pytest.mark.parametrize("extension", ["docx", "pdf"])
def test_a_document_arrives_from_a_pipe_and_from_the_option(talk: Conversation, agent: ScriptedAgent, extension: str):
    chat(talk, "blind", "How much?", stdin=letter(extension))
    assert contents(agent) == [f"{LETTER}\n\nHow much?"]
    Path(f"a.{extension}").write_bytes(letter(extension))
    assert chat(talk, "blind", "How much?", "-f", f"a.{extension}").stdout == "Fine.\n"
    assert contents(agent) == [f"a.{extension}:\n```\n{LETTER}\n```\n\nHow much?"]


def test_pages_are_chosen_by_an_option_or_a_command(talk: Conversation, agent: ScriptedAgent):
    Path("a.pdf").write_bytes(pdf(*(at(50, 700, word) for word in ("One", "Two", "Three"))))
    chat(talk, "blind", "-f", "a.pdf", "--pages", "2", "Well?")
    assert contents(agent) == ["a.pdf:\n```\n[page 2]\nTwo\n```\n\nWell?"]
    for line in ("/pages 3", "./a.pdf", "./a.pdf"):
        talk.handle(line)
    chosen, _, whole = contents(agent)
    assert (chosen, "One" in whole) == ("a.pdf:\n```\n[page 3]\nThree\n```", True)


async def test_the_refusal_of_a_long_document_names_parts_that_fit(tmp_path: Path):
    write_files(tmp_path, {"a.txt": b"".join(b"the end of line %d\n" % number for number in range(2000))})
    async with running(tmp_path, context_tokens=4096) as server:

        def ask(*options: str) -> Result:
            return CliRunner().invoke(app, ["chat", MODEL, "Well?", "-f", "a.txt", "--api", server.url, *options])

        refusal = " ".join((await trio.to_thread.run_sync(ask)).stderr.split())
        advice = re.search(r"\d of the 14 parts of a.txt would fit Choose them with --pages ([\d-]+)", refusal)
        assert advice, refusal
        assert (await trio.to_thread.run_sync(ask, "--pages", advice[1])).exit_code == 0


def test_piped_html_stays_source(talk: Conversation, agent: ScriptedAgent):
    chat(talk, "blind", stdin=b"<!doctype html><p>a</p>\n")
    assert contents(agent) == ["<!doctype html><p>a</p>\n"]


def test_two_files_of_one_name_both_arrive(talk: Conversation, agent: ScriptedAgent):
    chat(talk, "blind", "-f", "a/x.json", "--file", "~/b/x.json", "-f", "./a/x.json", stdin=b"Which?")
    assert contents(agent) == ["a/x.json:\n```\n1\n```\n\nb/x.json:\n```\n2\n```\n\nWhich?"]


def test_pages_without_text_are_labelled_images(talk: Conversation, agent: ScriptedAgent):
    write_files(Path(), {"scan.pdf": pages("pdf"), "a.png": pages("png"), "fax.tif": pages("tiff", 2)})
    chat(talk, "eyes", "What?", "-f", "scan.pdf", "-f", "a.png")
    assert contents(agent)[0][0].endswith("scan.pdf, page 1:")
    assert contents(agent)[0][1:] == [None, "a.png:", None, "What?"]
    for words, piped in ((["./fax.tif"], None), (["-f", "fax.tif"], None), ([], pages("tiff", 2))):
        chat(talk, "eyes", "What?", *words, stdin=piped)
        assert contents(agent)[0].count(None) == 2
    for name in ("scan.pdf", "a.png", "fax.tif"):
        result = chat(talk, "blind", "What?", "-f", name)
        assert (result.exit_code, name in result.stderr) == (1, True)


def test_a_notice_is_printed_once_also_with_json(talk: Conversation):
    Path("pl.csv").write_bytes("Paweł Dąbrowski, Łódź, zażółć".encode("cp1250"))
    assert chat(talk, "blind", "Who?", "-f", "pl.csv", "--json").stderr.count("Windows-1250") == 1


@pytest.mark.parametrize("name", ["gone.pdf", "bad.pdf", "a"])
def test_a_bad_file_fails_before_an_agent_is_asked(agent: ScriptedAgent, name: str):
    result = CliRunner().invoke(app, ["run", "blind", "What?", "-f", name, "--api", agent.url])
    assert (result.exit_code, agent.asked, f" {name}" in result.stderr) == (1, [], True)


def test_an_embedding_model_gets_the_text_of_a_file(talk: Conversation, agent: ScriptedAgent):
    agent.says("/api/embed", {"embeddings": [[1]]})
    chat(talk, "vectors", "-f", NAME)
    assert agent.asked[-1] == ("/api/embed", {"model": "vectors", "input": "Plums.", "truncate": False})


def test_a_path_in_a_question_attaches_nothing(talk: Conversation, agent: ScriptedAgent):
    result = chat(talk, "blind", "Is ./a/x.json ./gone.pdf?")
    assert contents(agent) == ["Is ./a/x.json ./gone.pdf?"]
    assert ("--file" in result.stderr, "no file ./gone.pdf" in result.stderr) == (True, True)


@pytest.mark.parametrize(
    "written",
    [
        "{path}",
        '"{path}"',
        "{uri}",
        "~/ada's notes (1).txt",
        "'./ada''s notes (1).txt'",
        pytest.param(r"./ada\'s\ notes\ \(1\).txt", marks=POSIX),
        pytest.param(r"'./ada'\''s notes (1).txt'", marks=POSIX),
        pytest.param(r".\ada's notes (1).txt", marks=pytest.mark.windows),
    ],
)
def test_each_form_of_a_dragged_path_is_found(notes: Path, written: str):
    path = written.format(path=notes, uri=notes.as_uri())
    for text in (path, f"Is a/b in {path}, or not?", f"{path} What is it?", f"What is in {path}?", f"{path}\nWhat?"):
        (found,) = dragged_paths(text, ())
        assert (text[found.start : found.end], found.path.resolve()) == (path, notes.resolve())


@pytest.mark.parametrize(
    ("text", "pastes", "names"),
    [
        ("./a/x.json './Makefile'\n./b/x.json", [], ["x.json", "Makefile", "x.json"]),
        ("& './Makefile'", [], ["Makefile"]),
        ("Why\n./Makefile here?", ["./Makefile "], ["Makefile"]),
        ("Is ./Makefile or bad.pdf or a/x.json or `./a/x.json` used?", [], []),
        ('File "./a/x.json", line 3, or ./a/x.json:3', [], []),
        ("Is 1 / 2 in ./a ?", ["./a/x.json"], []),
        ("Traceback:\n  cannot open ./a/x.json\nWhy?", [], []),
        ("Why? INFO wrote ./bad.pdf", ["INFO wrote ./bad.pdf\n"], []),
        ("Why? wrote ./bad.pdf", ["INFO wrote ./bad.pdf"], []),
        ("Opened:\n./a/x.json\n./a/x.json ", ["Opened:\n./a/x.json\n", "./a/x.json"], ["x.json"]),
    ],
)
def test_only_paths_that_the_user_means_are_attached(text: str, pastes: list[str], names: list[str]):
    assert [each.path.name for each in dragged_paths(text, pastes)] == names


def test_a_dragged_file_is_read_once_and_stays_the_same(
    talk: Conversation, agent: ScriptedAgent, notes: Path, capsys: pytest.CaptureFixture[str]
):
    talk.handle(f"{notes} ")
    assert f"Attached {NAME}." in capsys.readouterr().err
    notes.unlink()
    for line in ("Is ./a/x.json one?", "/save x", "/clear", "/load x", "/model eyes", "Two?"):
        talk.handle(line)
    assert contents(agent)[::2] == [QUOTED, "x.json:\n```\n1\n```\n\nIs x.json one?", "Two?"]


def test_a_later_file_of_the_same_name_is_distinguished(talk: Conversation, agent: ScriptedAgent):
    for line in ("./a/x.json", "./b/x.json"):
        talk.handle(line)
    assert [each.partition(":")[0] for each in contents(agent)[::2]] == ["x.json", "b/x.json"]


def test_files_of_the_option_outlast_a_failure_and_go_with_one_message(
    talk: Conversation, agent: ScriptedAgent, notes: Path, capsys: pytest.CaptureFixture[str]
):
    talk.attach(read_files([notes]))
    assert talk.handle("What is ./bad.pdf?")
    assert "Up recalls your message" in capsys.readouterr().err
    for line in ("One?", "Two?"):
        talk.handle(line)
    assert contents(agent) == [f"{QUOTED}\n\nOne?", "Fine.", "Two?"]
