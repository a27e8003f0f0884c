"""The log in the home: what its owner reads, and what others may."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.base.node_names import note_name
from meshinfer.cli.agents.log_pages import pages
from meshinfer.cli.app import app
from meshinfer.node.logs import log_file
from meshinfer.node.logs.log_file import read_log, writing_log
from meshinfer.node.logs.wording import NOTICES
from meshinfer.wire.codec import encode
from meshinfer.wire.logs import LogQuery

BEN = "12D3KooW" + "b" * 44
notices, placement = logging.getLogger(NOTICES), logging.getLogger("meshinfer.failover.repairs")


@pytest.fixture(autouse=True)
def level(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.INFO, "meshinfer"):
        yield


def texts(home: Path, *, is_for_owner: bool = False) -> list[str]:
    found = pages(partial(read_log, home, is_for_owner=is_for_owner), LogQuery(details=True))
    return [entry.text for page in found for entry in page.entries]


def logs(home: Path, *options: str) -> list[str]:
    result = CliRunner().invoke(app, ["logs", "--home", str(home), *options])
    assert result.exit_code == 0, result.output
    return [line.split(" ", 2)[2] for line in result.stdout.splitlines()]


def test_others_get_no_text_id_path_or_key_of_a_person(tmp_path: Path) -> None:
    note_name(BEN, "ben")
    prompt = "the salaries"
    with writing_log(tmp_path, [Path("/disk/Ada Lovelace/models")], ["the-api-key"]):
        logging.getLogger("meshinfer.api.new_feature").warning("%d rows of %s are odd", 3, prompt)
        logging.getLogger("meshinfer.api.new_feature").info("a detail: %s", prompt)
        try:
            raise ValueError(prompt)  # noqa: TRY301
        except ValueError:
            logging.getLogger("meshinfer.http").exception("request %s failed", "resp_salaries")
        placement.warning("%s lacks %s for %s, %s", BEN, "/disk/Ada Lovelace/models/a.gguf", "ab" * 8, "the-api-key")
        placement.warning("%s cannot be read at 3 MiB/s", r"D:\salaries\a.gguf")

    shared = texts(tmp_path)
    assert shared[0] == "api.new_feature: 3 rows of <private> are odd"
    assert shared[2].startswith("http: request <private> failed: ValueError\n  test_logs.py:")
    assert shared[3:] == ["ben lacks <path> for <id>, <secret>", "<path> cannot be read at 3 MiB/s"]
    assert "salaries" not in "".join(shared)
    own = texts(tmp_path, is_for_owner=True)
    assert own[:2] == ["3 rows of the salaries are odd", "a detail: the salaries"]
    assert own[2].endswith("ValueError: the salaries")


def test_the_command_selects_as_docker_and_journalctl_do(tmp_path: Path) -> None:
    assert logs(tmp_path) == []
    with writing_log(tmp_path, (), ()):
        notices.info("ben joined.")
        placement.info("a detail")
    with (tmp_path / "log.jsonl").open("a", encoding="utf-8") as file:
        file.write('{"entry": {"number": 3, "ti')
    with writing_log(tmp_path, (), ()):
        placement.warning("after a crash")

    assert logs(tmp_path) == logs(tmp_path, "--since", "5m") == ["ben joined.", "warning: after a crash"]
    assert logs(tmp_path, "-v", "-n", "2") == ["a detail", "warning: after a crash"]
    assert logs(tmp_path, "-n", "0") == logs(tmp_path, "--since", "2999-01-01") == []
    assert CliRunner().invoke(app, ["logs", "--home", str(tmp_path), "--since", "soon"]).exit_code == 1


def test_following_shows_each_message_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    later = iter(["two", "three"])

    def write_instead_of_sleeping(_: float) -> None:
        if (text := next(later, None)) is None:
            raise KeyboardInterrupt
        with writing_log(tmp_path, (), ()):
            notices.info(text)

    with writing_log(tmp_path, (), ()):
        notices.info("zero")
        notices.info("one")
    monkeypatch.setattr("meshinfer.cli.commands.logs.time.sleep", write_instead_of_sleeping)
    result = CliRunner().invoke(app, ["logs", "-f", "-n", "1", "--home", str(tmp_path)])
    assert [line.split()[-1] for line in result.stdout.splitlines()] == ["one", "two", "three"]


@pytest.mark.ci
def test_the_log_is_bounded_and_its_pages_fit_a_message(tmp_path: Path) -> None:
    with writing_log(tmp_path, (), ()):
        for number in range(400):
            notices.info("%d %s", number, "x" * 5000)

    numbers = [int(text.split()[0]) for text in texts(tmp_path)]
    assert numbers == list(range(numbers[0], 400))
    assert 100 < numbers[0] < 300
    assert len(encode(read_log(tmp_path, LogQuery()))) < 256 * 1024
    log_file.delete_log(tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.ci
def test_starts_and_losses_outlast_the_log(tmp_path: Path) -> None:
    milestones = ["meshinfer 0.1.0+abc starts.", "ben was lost. `meshinfer doctor` says what to check."]
    with writing_log(tmp_path, (), ()):
        for text in (*milestones, "smollm2-135m is ready on ben.", *["x" * 5000] * 600):
            notices.info(text)

    assert [each for each in texts(tmp_path) if not each.startswith("x")] == milestones
