"""`meshinfer batch` against the real API, with a fake agent behind it."""

from __future__ import annotations

import csv
import json
import shutil
import tracemalloc
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner, Result

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import BadInput, NoRoom
from meshinfer.cli.agent_client import NoAgent
from meshinfer.cli.app import app
from meshinfer.extras.batches.api import job as served_job
from meshinfer.extras.batches.api.lines import _MAX_LINE_BYTES
from meshinfer.extras.batches.cli import folder, preview, submission, waiting
from meshinfer.extras.batches.cli.submission import BatchApi
from meshinfer.extras.batches.cli.waiting import _progress_text, _RowClock
from meshinfer.jobs.local_inputs import inputs_directory
from meshinfer.transport.home_lock import note_api, one_agent
from tests.api.api_server import MODEL, Server, running
from tests.cli.document_files import pages, write_files
from tests.extras.batches.cli.workbooks import xlsx
from tests.tools.backend import Script

REVIEWS = "id;text\r\n1;Größe\r\n2;\r\n3;gut\r\n"


@dataclass
class Desk:
    """A user's terminal, with a file of reviews."""

    server: Server
    file: Path
    home: Path

    async def batch(self, *words: str | Path, typed: str = "") -> Result:
        arguments = ["batch", *map(str, words), "--api", self.server.url, "--home", str(self.home)]
        return await trio.to_thread.run_sync(lambda: CliRunner().invoke(app, arguments, typed, catch_exceptions=False))

    async def start(self, *options: str | Path) -> Result:
        return await self.batch(MODEL, self.file, "Judge {text}", *options)

    def results(self, name: str = "reviews.results.csv") -> list[str]:
        return (self.file.parent / name).read_text(encoding="utf-8-sig").splitlines()

    async def leftovers(self) -> list[Any]:
        stored = [(await self.server.http("GET", path)).json()["data"] for path in ("/v1/files", "/v1/batches")]
        return [*stored[0], *stored[1], *inputs_directory(self.home).glob("*"), *self.file.parent.glob(".*")]


@pytest.fixture
async def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Desk]:
    monkeypatch.setattr(served_job, "_COMMIT_SECONDS", 0.02)
    monkeypatch.setattr(waiting, "_POLL_SECONDS", (0.02, 0.02))
    (file := tmp_path / "reviews.csv").write_bytes(REVIEWS.encode())
    async with running(tmp_path / "node") as server:
        server.backend.script = Script("fine")
        yield Desk(server, file, tmp_path / "home")


def before_call(monkeypatch: pytest.MonkeyPatch, method: str, number: int, error: BaseException) -> None:
    """Make one call of the API's client raise `error`."""
    real: Callable[..., Any] = getattr(BatchApi, method)
    calls: list[Any] = []

    def call(*arguments: Any) -> Any:
        calls.append(arguments)
        if len(calls) == number:
            raise error
        return real(*arguments)

    monkeypatch.setattr(BatchApi, method, call)


async def test_results_stand_beside_the_rows_in_a_new_file(desk: Desk):
    desk.file.with_name("reviews.results.csv").write_bytes(b"mine")
    desk.file.write_bytes(REVIEWS.encode("cp1252"))
    result = await desk.start("--encoding", "cp1252")
    assert (result.exit_code, result.stdout.strip()) == (0, str(desk.file.with_name("reviews.results-2.csv")))
    assert desk.results("reviews.results-2.csv") == [
        "id;text;response;error",
        "1;Größe;fine;",
        "2;;;skipped: the cells for the prompt are empty",
        "3;gut;fine;",
    ]
    assert (desk.results(), desk.file.read_bytes()) == (["mine"], REVIEWS.encode("cp1252"))
    assert await desk.leftovers() == []


async def test_the_properties_of_a_schema_become_columns(desk: Desk):
    desk.server.backend.script = Script('{"text": "=1", "score": 0.5}')
    schema = {"properties": {"text": {"type": "string"}, "score": {"type": "number"}}}
    assert (await desk.start("--schema", json.dumps(schema))).exit_code == 0
    assert desk.results()[:2] == ["id;text;text_2;score;error", "1;Größe;'=1;0,5;"]


async def test_a_row_that_violates_its_schema_fails(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(served_job, "_RETRIES", Backoff(0.01, 3600.0))
    desk.server.backend.script = Script('{"tags": ["a", "a"]}')
    schema = {"properties": {"tags": {"type": "array", "uniqueItems": True}}}
    assert (await desk.start("--schema", json.dumps(schema))).exit_code == 1
    assert desk.results()[3].startswith("3;gut;;")
    assert "violates its schema" in desk.results()[3]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("content", "option", "sent"),
    [
        (b'id\ttext\n1\t"a\n2\tb"\n', "--no-quotes", ['"a', 'b"']),
        ("id;text\n1;Größe\n".encode("cp1252"), "--encoding cp1252", ["Größe"]),
        (b"text,n\n,\nname,kg\na,1\nb,2\nTotal,3\n", "--skip-row 3", ["a", "b"]),
        (b"id,text,note\n1,a, b\n", "--yes", ["a"]),
    ],
    ids=["quotes", "code page", "units", "space"],
)
async def test_a_doubt_stops_a_script_until_its_option_settles_it(
    desk: Desk, requests: list[Any], content: bytes, option: str, sent: list[str]
):
    desk.file.write_bytes(content)
    refused = await desk.batch(MODEL, desk.file, "{text}")
    assert (refused.exit_code, option in " ".join(refused.stderr.split())) == (1, True), refused.stderr
    assert (requests, await desk.leftovers()) == ([], [])
    assert (await desk.batch(MODEL, desk.file, "{text}", *option.split())).exit_code == 0
    assert requests == sent


async def test_a_person_is_asked_about_a_doubt_once(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(preview, "is_terminal", lambda _: True)
    desk.file.write_bytes(b"text,n\na, b\nc,1\nd,2\nTotal,3\n")
    tried = await desk.start("--try", "1")
    assert (tried.exit_code, "response: fine" in tried.stdout, "line 2" in tried.stderr) == (1, True, True)
    assert (await desk.batch(MODEL, desk.file, "{text}", typed="\n")).exit_code == 1
    assert await desk.leftovers() == []
    assert (await desk.batch(MODEL, desk.file, "{text}", "--detach", typed="y\n")).exit_code == 0
    assert (await desk.batch(MODEL, desk.file, "{text}")).exit_code == 0
    assert desk.results()[3:] == ["d,2,fine,", "Total,3,,skipped: the row is no data"]


async def test_a_cut_response_is_kept_and_marked(desk: Desk):
    assert (await desk.start("--max-tokens", "2")).exit_code == 0
    assert desk.results()[3].startswith("3;gut;fi;cut at --max-tokens")
    desk.server.backend.script = Script("long " * 1000)
    assert (await desk.start()).exit_code == 1, "nobody asked for the end of the context"


@pytest.mark.parametrize(("limit", "value"), [("_MOST_ROWS", 2), ("_MOST_BYTES", 1500)])
async def test_a_large_file_is_split_and_a_failed_row_is_marked(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
):
    monkeypatch.setattr(submission, limit, value)
    desk.file.write_bytes(b"".join(b"%d,%s\n" % (row, b"x y " * (300 if row == 3 else 1)) for row in range(5)))
    started = await desk.batch(MODEL, desk.file, "{#2}", "--no-header", "--detach", "--json")
    assert len(json.loads(started.stdout)["batch_ids"]) == 3
    result = await desk.batch("collect", "--json")
    assert (result.exit_code, json.loads(result.stdout)["failed"]) == (1, 1)
    rows = [line.split(",", 3) for line in desk.results()]
    assert [(row[0], row[2]) for row in rows] == [(str(row), "" if row == 3 else "fine") for row in range(5)]
    assert "tokens" in rows[3][3]


async def test_a_batch_outlives_ctrl_c_and_an_edit_of_its_file(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    desk.server.backend.script = Script("fine", load=(load := trio.Event()))
    before_call(monkeypatch, "get", 2, KeyboardInterrupt())
    left = await desk.start()
    batch_id = (await desk.start("--detach")).stdout.strip()  # the same command finds the same batch
    assert left.exit_code == 130
    assert f"meshinfer batch collect {batch_id} --api" in left.stderr
    (listed,) = (await desk.batch("list")).stdout.splitlines()[1:]
    assert listed.split()[0] == batch_id
    assert "reviews.csv" in listed

    desk.file.write_bytes(b"id;text\n9;other\n")
    load.set()
    collected = await desk.batch("collect", desk.file)
    assert "has changed" in collected.stderr
    assert desk.results()[1] == "1;Größe;fine;"
    assert "waits to be collected" in (await desk.batch("collect", batch_id)).stderr


async def test_waiting_outlasts_a_restart_of_the_agent(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    desk.server.backend.script = Script("fine", load=(load := trio.Event()))
    await desk.start("--detach")
    before_call(monkeypatch, "get", 2, NoAgent("gone"))
    monkeypatch.setattr(waiting.Steps, "tell", lambda *_: trio.from_thread.run_sync(load.set))
    assert (await desk.batch("collect")).exit_code == 0


async def test_a_cancelled_batch_has_all_rows(desk: Desk):
    desk.server.backend.script = Script(load=trio.Event())
    await desk.start("--detach")
    assert "is cancelled" in (await desk.batch("cancel")).stderr
    assert (await desk.batch("collect", "-o", desk.file.with_name("part.csv"))).exit_code == 1
    assert desk.results("part.csv")[3] == "3;gut;;the batch was cancelled"
    assert "there is no batch" in (await desk.batch("cancel", "batch_0")).stderr


async def test_rm_deletes_one_batch_and_all_only_after_a_confirmation(desk: Desk):
    first, _ = [(await desk.start("--detach", "--system", each)).stdout.strip() for each in "ab"]
    assert [(await desk.batch("rm", *words)).exit_code for words in ((), (desk.file,), (first,))] == [2, 1, 0]
    await desk.server.http("POST", "/v1/responses", json={"model": MODEL, "input": "hello"})
    refused = " ".join((await desk.batch("rm", "--all")).stderr.split())
    assert "deletes your 1 file, 1 batch, 1 stored response and 1 local copy of a batch's input" in refused
    assert "The results of reviews.csv" in refused
    assert await desk.leftovers()
    assert (await desk.batch("rm", "--all", "--yes")).exit_code == 0
    assert await desk.leftovers() == []
    assert (await desk.batch("rm", "--all")).exit_code == 0, "nothing is at stake"


async def test_rm_all_deletes_an_input_whose_batch_the_mesh_no_longer_lists(desk: Desk):
    await desk.start("--detach")
    await desk.server.http("DELETE", "/stored")
    assert await desk.leftovers()
    assert "Deleted your 1 local copy" in (await desk.batch("rm", "--all", "--yes")).stderr
    assert await desk.leftovers() == []
    assert "You have stored nothing" in (await desk.batch("rm", "--all")).stderr


async def test_a_laptop_without_the_input_collects_by_the_id(desk: Desk, tmp_path: Path):
    batch_id = (await desk.start("--detach")).stdout.strip()
    other = Desk(desk.server, desk.file, tmp_path / "reinstalled")
    assert (await other.batch("collect", batch_id, "-o", tmp_path / "rows.jsonl")).exit_code == 0
    rows = map(json.loads, desk.results("rows.jsonl"))
    texts = {each["custom_id"]: each["response"]["body"]["choices"][0]["message"]["content"] for each in rows}
    assert texts == {"0": "fine", "2": "fine"}
    assert (await desk.batch("collect")).exit_code == 0, "the batch stays for its own laptop"


async def test_a_client_s_key_runs_a_batch_at_the_agent_of_its_home(desk: Desk):
    key = (await desk.server.http("POST", "/keys", json={"name": "ann"})).json()["key"]
    arguments = ["batch", MODEL, str(desk.file), "{text}", "--home", str(desk.home), "--api-key", key]
    desk.home.mkdir()
    with one_agent(desk.home):
        note_api(desk.home, desk.server.url)
        result = await trio.to_thread.run_sync(CliRunner().invoke, app, arguments)
    assert result.exit_code == 0, result.output
    assert desk.results()[3] == "3;gut;fine;"


async def test_removing_a_key_with_a_batch_needs_a_confirmation(desk: Desk):
    async def remove(*options: str) -> Result:
        arguments = ["keys", "remove", "ann", "--api", desk.server.url, "--home", str(desk.home), *options]
        return await trio.to_thread.run_sync(lambda: CliRunner().invoke(app, arguments))

    key = (await desk.server.http("POST", "/keys", json={"name": "ann"})).json()["key"]
    desk.server.backend.script = Script(load=trio.Event())
    batch_id = (await desk.start("--detach", "--api-key", key)).stdout.strip()
    owner = Desk(desk.server, desk.file, desk.home.with_name("owner"))
    (listed,) = (await owner.batch("list")).stdout.splitlines()[1:]
    assert ("somebody else" in listed, batch_id in listed) == (True, False)
    assert "only its sender" in (await owner.batch("rm", handle := listed.split()[0])).stderr
    assert "is cancelled" in (await owner.batch("cancel", handle)).stderr
    assert "deletes its 1 file and 1 batch" in (await remove()).stderr
    assert (await remove("--yes")).exit_code == 0


async def test_a_file_names_its_running_or_newest_batch(desk: Desk):
    desk.server.backend.script = Script("fine", load=(load := trio.Event()))
    first, _ = [(await desk.start("--detach", "--system", each)).stdout.strip() for each in "ab"]
    assert "there are 2 batches" in (await desk.batch("cancel", desk.file)).stderr
    await desk.batch("cancel", first)
    load.set()
    assert (await desk.batch("collect", desk.file)).exit_code == 0
    assert "already ended" in (await desk.batch("cancel", desk.file)).stderr


@pytest.mark.ci
async def test_rows_that_expire_go_on_in_a_new_batch(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    outcome, held = served_job.BatchJob._outcome, list[Any]()

    async def hold_the_last_row_once(self: Any, line: Any, *rest: Any) -> Any:
        if line.custom_id == "2" and not held:
            held.append(line)
            await trio.sleep_forever()
        return await outcome(self, line, *rest)

    monkeypatch.setattr(served_job.BatchJob, "_outcome", hold_the_last_row_once)
    path = f"/v1/batches/{(await desk.start('--detach')).stdout.strip()}"

    async def state() -> Any:
        return (await desk.server.http("GET", path)).json()

    while not (await state())["request_counts"]["completed"]:
        await trio.lowlevel.checkpoint()
    with monkeypatch.context() as later:
        later.setattr(served_job, "WINDOW_SECONDS", 0)
        while (await state())["status"] != "expired":
            await trio.lowlevel.checkpoint()
    desk.server.backend.script = Script("later")
    assert (await desk.batch("collect")).exit_code == 0
    assert desk.results()[1::2] == ["1;Größe;fine;", "3;gut;later;"]
    assert await desk.leftovers() == []


async def test_mistakes_are_reported_before_any_upload(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    before_call(monkeypatch, "create", 1, AssertionError("uploaded"))
    desk.server.backend.script = Script(fail=BadInput("no such model"))
    for words, said in (
        ((MODEL, desk.file, "{txet}"), "Write {text}"),
        ((MODEL, desk.file, "{text}", "--schema", "{"), "not JSON"),
        ((MODEL, desk.file, "{text}", "-o", desk.file), "never overwritten"),
        ((MODEL, desk.file, "{text}", "-o", desk.home / "no" / "out.csv"), "cannot be written"),
        ((MODEL, desk.file, "{text}", "-o", desk.home / "out.xlsx"), "format of the input"),
        ((MODEL, desk.file, "{text}", "--encoding", "ascii"), "line 2 of reviews.csv"),
        ((MODEL, desk.file, "{text}", "--skip-row", "1"), "not below the header"),
        ((MODEL, desk.home / "no.csv", "{text}"), "cannot be read"),
        (("nobody/nothing", desk.file, "{text}"), "no such model"),
    ):
        result = await desk.batch(*words)
        assert (result.exit_code, result.stdout) == (1, ""), said
        assert said in result.stderr
    assert await desk.leftovers() == []


async def test_a_refused_part_takes_the_earlier_ones_back(desk: Desk, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(submission, "_MOST_ROWS", 1)
    before_call(monkeypatch, "create", 2, NoRoom("the disk is full"))
    assert "the disk is full" in (await desk.start()).stderr
    assert await desk.leftovers() == []


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The content of each uploaded request's last message."""
    create, contents = BatchApi.create, list[Any]()

    def record(api: BatchApi, path: Path, name: str) -> str:
        contents.extend(json.loads(line)["body"]["messages"][-1]["content"] for line in path.read_bytes().splitlines())
        return create(api, path, name)

    monkeypatch.setattr(BatchApi, "create", record)
    return contents


async def test_each_file_of_a_folder_is_a_row_and_fails_alone(desk: Desk, tmp_path: Path, requests: list[Any]):
    files = {
        "b/a.txt": "Größe passt nicht".encode("cp1252"),
        "=a.txt": b"One\n",
        "c.pdf": b"%PDF-1.7",
        "d.png": pages("png"),
    }
    skipped = dict.fromkeys((".DS_Store", ".git/HEAD", "~$a.docx", "Thumbs.db"), b"x")
    skipped["b.results.csv"] = b"\xef\xbb\xbfname,response,notices,error\r\n"
    papers = write_files(tmp_path / "my.papers", files | skipped)
    await desk.batch(MODEL, papers, "Judge", "--detach")
    shutil.rmtree(papers)
    result = await desk.batch("collect", papers)
    assert requests == ["=a.txt:\n```\nOne\n```\n\nJudge", "b/a.txt:\n```\nGröße passt nicht\n```\n\nJudge"]
    header, *rows = csv.reader(desk.results("my.papers.results.csv"))
    assert header == ["name", "response", "notices", "error"]
    assert [row[:2] for row in rows] == [["'=a.txt", "fine"], ["b/a.txt", "fine"], ["c.pdf", ""], ["d.png", ""]]
    assert ("guessed" in rows[1][2], "c.pdf" in rows[2][3], "no images" in rows[3][3]) == (True, True, True)
    assert (result.exit_code, "2 of 4 files" in result.stderr, rows[1][2] in result.stderr) == (1, True, True)
    assert await desk.leftovers() == []


async def test_a_folder_fills_placeholders_and_skips_its_results(desk: Desk, tmp_path: Path, requests: list[Any]):
    papers = write_files(tmp_path / "papers", {"a.txt": b"{name}\n"})
    for output in (papers / "out.csv", tmp_path / "out.jsonl"):
        assert (await desk.batch(MODEL, papers, "{Name}: {text}?", "-o", output)).exit_code == 0
    assert requests == ["a.txt: {name}?"] * 2
    assert json.loads(*desk.results("out.jsonl")) == {
        "name": "a.txt",
        "response": "fine",
        "notices": None,
        "error": None,
    }


async def test_a_model_with_vision_gets_the_images_of_a_folder(desk: Desk, tmp_path: Path, requests: list[Any]):
    desk.server.backend.take_images()
    papers = write_files(tmp_path / "papers", {"a.png": pages("png"), "b.tif": pages("tiff", 2)})
    await desk.batch(MODEL, papers, "Judge", "--detach")
    assert [[part.get("text") for part in content] for content in requests] == [
        ["a.png:", None, "Judge"],
        ["b.tif, page 1:", None, "b.tif, page 2:", None, "Judge"],
    ]


async def test_a_cell_attaches_no_file(desk: Desk, requests: list[Any]):
    desk.file.write_text(f"text\n{desk.file}\n", encoding="utf-8")
    await desk.start("--detach")
    assert requests == [f"Judge {desk.file}"]


async def test_an_unusable_folder_or_workbook_gets_advice(desk: Desk, tmp_path: Path):
    write_files(tmp_path, {"empty/.hidden": b"", "bad/a.pdf": b"%PDF-1.7", "a.xlsx": b"PK\x03\x04"})
    write_files(tmp_path, {"a.xls": b"\xd0\xcf\x11\xe0"})
    for name, prompt, said in (
        ("empty", "Judge", "has no files"),
        ("bad", "Judge", "no file in bad can be read"),
        ("bad", "{txet}", "Write {text}"),
        ("a.xlsx", "{text}", "a.xlsx is damaged"),
        ("a.xls", "{text}", "Save it as .xlsx"),
    ):
        result = await desk.batch(MODEL, tmp_path / name, prompt)
        assert (result.exit_code, said in " ".join(result.stderr.split())) == (1, True), result.stderr
    assert await desk.leftovers() == []


async def test_the_rows_and_the_first_prompt_are_shown_before_the_start(desk: Desk):
    desk.file.write_text(f"id,text\n1,\n2,{'a' * 1000}\x1b\n3,b\n", encoding="utf-8")
    lines = (await desk.batch(MODEL, desk.file, "Judge {text} {Q2: Why?}", "--detach", "-y")).stderr.splitlines()
    assert lines[0] == "The batch has 2 rows to send, and 1 skipped. The first prompt:"
    assert (lines[1][:10], lines[2]) == ("  Judge aa", "  [218 more characters are sent, but not shown here]")
    assert "\x1b" not in lines[3]
    assert lines[4].startswith("In doubt: {Q2: Why?} in the prompt is sent as it is written")


async def test_a_trial_prints_responses_and_leaves_nothing(desk: Desk):
    tried = await desk.start("--try", "1")
    assert (tried.exit_code, tried.stdout) == (0, "Row 1:\n  prompt: Judge Größe\n  response: fine\n")
    desk.file.write_text(f"text\n{'x y ' * 300}\nb\n", encoding="utf-8")
    tried = await desk.start("--try", "5", "--json")
    too_long, second = json.loads(tried.stdout)["rows"]
    assert (tried.exit_code, "tokens" in too_long["error"], second["values"]) == (1, True, {"response": "fine"})
    assert ([*desk.file.parent.glob("*.results*")], await desk.leftovers()) == ([], [])


@pytest.mark.ci
async def test_a_workbook_is_collected_as_a_workbook(desk: Desk, requests: list[Any]):
    (file := desk.file.with_name("in.xlsx")).write_bytes(xlsx(Notes=[["a"], ["b"]], Data=[["text"], ["good"]]))
    started = await desk.batch(MODEL, file, "{text}", "--detach")
    assert "Only the sheet 'Data' of in.xlsx is read, not 'Notes'" in started.stderr
    result = (await desk.batch("collect", file)).stdout.strip()
    await desk.batch(MODEL, result, "{text} is {response}", "--sheet", "2", "-o", file.with_name("out.csv"))
    assert (Path(result).name, requests) == ("in.results.xlsx", ["good", "good is fine"])
    assert desk.results("out.csv") == ["text,response,error,response_2,error_2", "good,fine,,fine,"]


async def test_several_files_work_like_a_folder(desk: Desk, tmp_path: Path, requests: list[Any]):
    papers = write_files(tmp_path / "papers", {"a.txt": b"A", "b.txt": b"B", "c.md": b"C", "prompt": b"{name}!"})
    await desk.batch(MODEL, papers / "b.txt", papers / "a.txt", "{text}?", "--detach")
    assert (await desk.batch("collect", papers / "b.txt")).stdout.strip() == str(papers / "papers.results.csv")
    await desk.batch(MODEL, papers / "*.md", "{text}?")
    await desk.batch(MODEL, papers / "a.txt", papers / "c.md", "--prompt-file", papers / "prompt", "--detach")
    assert [each[-6:] for each in requests] == ["A?", "B?", "C?", "a.txt!", "\nc.md!"]
    assert desk.results("papers/c.results.csv")[1] == "c.md,fine,,"


async def test_a_forgotten_word_is_named(desk: Desk, tmp_path: Path):
    for words, said in (
        ((desk.file, "Judge {text}"), "the model is missing"),
        ((desk.file, "--prompt-file", desk.file), "the model is missing"),
        ((tmp_path, "Judge"), "the model is missing"),
        ((MODEL, desk.file), "the prompt is missing"),
        ((MODEL, desk.file, desk.file), "the prompt is missing"),
        ((MODEL, desk.file, "Judge", "{text}"), "put the prompt in quotes"),
        ((MODEL, desk.file, "Judge {text}", "--prompt-file", desk.file), "either a prompt or"),
    ):
        result = await desk.batch(*words)
        assert (bool(result.exit_code), said in result.stderr) == (True, True), result.stderr


@pytest.mark.ci
def test_a_folder_is_read_one_file_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    assert folder._MOST_MESSAGE_BYTES < _MAX_LINE_BYTES
    monkeypatch.setattr(folder, "_MOST_MESSAGE_BYTES", 60_000)
    files = {f"{number}.txt": b"word " * 10_000 for number in range(300)} | {"large.txt": b"word " * 13_000}
    papers, copy = folder.DocumentFolder(write_files(tmp_path / "papers", files), tmp_path / "home"), tmp_path / "copy"
    folder.AttachedFile(b"Imports the reader.")
    tracemalloc.start()
    try:
        papers.read_into(copy, "Judge", has_vision=False)
        failed = [bool(each.error) for each in folder.FolderRows(copy).prompts()]
        assert tracemalloc.get_traced_memory()[1] < 7_000_000  # half of the files' size; imports take up to 2 MB
    finally:
        tracemalloc.stop()
    assert failed == [False] * 300 + [True]


def test_the_time_left_excludes_the_load_of_the_model():
    clock = _RowClock()
    left = [clock.seconds_left(done, 100, now) for now, done in ((0, 0), (300, 10), (310, 15), (320, 20))]
    assert left == [None, None, 170, 160]
    batch = {"request_counts": {"total": 100, "completed": 18, "failed": 2}}
    assert _progress_text([batch], 160) == "20 of 100 rows (20%), 2 failed, 3 min left"
