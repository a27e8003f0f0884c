"""Output for pipes, logs and all kinds of terminals."""

import os
import re
import subprocess
import sys

import pytest
from rich.console import Console

from meshinfer.base.errors import NoRoom
from meshinfer.cli.conversation.streaming import terminal_page
from meshinfer.cli.output.terminal import Table, folded, show_error

ROWS = """
import sys
from meshinfer.cli.output.progress import bars
from meshinfer.cli.output.terminal import Steps, Table, err, out
from meshinfer.models.progress import Progress
table = Table("NODE", "WHY", folds=("WHY",))
table.add_row("a-node-with-a-long-name-" + "x" * 60, "because of a reason of many words " * 3)
out.print(table, crop=False, style="green")
steps = Steps()
steps.tell("one")
steps.tell("two")
steps.stop()
with err.status("thinking"), bars() as show:
    for done in range(3):
        show(Progress("loading", done, 3))
"""


def run(**variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name not in {"NO_COLOR", "FORCE_COLOR"}}
    return subprocess.run(
        [sys.executable, "-c", ROWS],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
        env={**environment, **variables},
    )


def on_terminal(program: str = ROWS, **variables: str) -> str:
    """What a terminal with 80 columns receives."""
    import pty

    ours, theirs = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if name not in {"NO_COLOR", "FORCE_COLOR"}}
    environment |= {"TERM": "xterm", "COLUMNS": "80", **variables}
    process = subprocess.Popen(
        [sys.executable, "-c", program], stdin=theirs, stdout=theirs, stderr=theirs, env=environment
    )
    os.close(theirs)
    received = b""
    try:
        while part := os.read(ours, 4096):
            received += part
    except OSError:  # how Linux reports the end
        pass
    os.close(ours)
    assert process.wait(60) == 0
    return received.decode()


def test_rows_are_not_folded_in_a_pipe():
    _, row = run(COLUMNS="40").stdout.splitlines()

    assert "x" * 60 in row
    assert row.count("because") == 3


@pytest.mark.ci
@pytest.mark.parametrize("force", ["", "1"])
def test_log_has_a_line_per_step_and_no_animation(force: str):
    result = run(FORCE_COLOR=force)

    assert result.stderr == "one\ntwo\nloading\n"
    assert ("\x1b[32m" in result.stdout) == bool(force)


@pytest.mark.posix("needs a pseudo-terminal")
def test_names_stay_whole_on_a_narrow_terminal():
    assert "x" * 60 in on_terminal()


@pytest.mark.posix("needs a pseudo-terminal")
def test_simple_terminal_shows_every_step():
    received = on_terminal(TERM="dumb")

    assert received.endswith("one\r\ntwo\r\nloading\r\n")
    assert "\x1b" not in received


@pytest.mark.ci
@pytest.mark.posix("needs a pseudo-terminal")
def test_no_color_is_respected():
    assert "\x1b[32m" in on_terminal()
    assert "\x1b[32m" not in on_terminal(NO_COLOR="1")


def test_columns_that_do_not_fit_continue_below_their_row():
    table = Table("NAME", "PROCESSOR", "STATE", "LAYERS")
    table.add_row("mlx-community/Qwen3.6-35B-A3B-4bit", "MLX on Apple M4 Pro; llama.cpp on RTX 3060", "ready", "a 0–9")
    console = Console(width=80, color_system=None)
    with console.capture() as capture:
        console.print(table, crop=False)

    heading, row, rest = capture.get().splitlines()
    assert heading.index("PROCESSOR") == row.index("MLX")
    assert (len(row) <= 80, rest) == (True, "    STATE ready  LAYERS a 0–9")


def test_folding_keeps_commands_whole():
    text = folded("The engine is missing. Run `meshinfer engine install` there.", 40, 2)

    assert text == "The engine is missing. Run\n  `meshinfer engine install` there."


def test_long_names_get_a_line_of_their_own_and_the_rest_stays_a_table():
    table = Table("NAME", "STATE", "LAYERS", folds=("LAYERS",), lifts_names=True)
    table.add_row("x" * 70, "ready", "a 0–9")
    console = Console(width=80, color_system=None)
    with console.capture() as capture:
        console.print(table, crop=False)

    assert capture.get().splitlines() == ["NAME  STATE  LAYERS", "x" * 70, "      ready  a 0–9"]


@pytest.mark.posix("needs a pseudo-terminal")
def test_answers_reasoning_errors_and_warnings_break_between_words():
    program = """
from meshinfer.base.errors import NoRoom
from meshinfer.cli.conversation.streaming import terminal_page
from meshinfer.cli.output.terminal import show_error, warn
text, page = "an intricate matter " * 9 + "indeed", terminal_page()
for show in (page.think, page.write):
    for start in range(0, len(text), 3):
        show(text[start : start + 3])
page.tell(text)
warn(text)
show_error(NoRoom(text), None)
"""
    lines = re.sub(r"\x1b\[\d*m", "", on_terminal(program, NO_COLOR="1")).replace("meshinfer:", "").splitlines()

    assert max(map(len, lines)) <= 80
    assert " ".join(lines).split() == ("an intricate matter " * 9 + "indeed").split() * 5


def test_a_piped_answer_is_unchanged(capsys: pytest.CaptureFixture[str]):
    text = "word  " * 5000
    terminal_page().write(text)

    assert capsys.readouterr().out == text


@pytest.mark.parametrize(
    ("options", "shown"),
    [
        ({"offers_verbose": True}, "it is too large\nAdd a laptop.\n--verbose shows the details."),
        ({"offers_verbose": True, "verbose": True}, "its runners need 85 MiB\nAdd a laptop."),
        ({}, "its runners need 85 MiB\nAdd a laptop."),
    ],
)
def test_an_error_is_short_if_verbose_would_show_the_rest(
    capsys: pytest.CaptureFixture[str], options: dict[str, bool], shown: str
):
    show_error(NoRoom("its runners need 85 MiB", summary="it is too large", do="add a laptop"), None, **options)

    assert capsys.readouterr().err == f"meshinfer: {shown}\n"
