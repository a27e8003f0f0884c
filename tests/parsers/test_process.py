"""The agent trusts no parser: it bounds each reply, separates keys, and lets no file weaken the confinement."""

from __future__ import annotations

import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

import msgpack
import psutil
import pytest

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.threads import pause
from meshinfer.base.units import GIB, MIB
from meshinfer.parsers import process as parser_process
from meshinfer.parsers.process import (
    Confinement,
    Parser,
    ParserEnded,
    ParserLimits,
    ParserTooLarge,
    ParserTooSlow,
)
from meshinfer.system.confinement import readable
from meshinfer.system.confinement.gaps import ALL_GAPS, READ_FILES
from meshinfer.system.confinement.process import UNCONFINED
from tests.parsers import scripted_parser
from tests.system.confinement.kit import USABLE

MODULE = scripted_parser.__name__
LIMITS = ParserLimits(60.0, GIB, 100_000)
STRONGEST = USABLE[0]


@pytest.fixture
def parser(monkeypatch: pytest.MonkeyPatch) -> Parser[str]:
    """A parser whose trial has passed."""
    monkeypatch.setenv("PYTHONPATH", str(scripted_parser.OUTSIDE.parent))
    monkeypatch.setattr(parser_process, "_confinements", {MODULE: Confinement(STRONGEST)})
    return Parser(MODULE, "test", str, 60.0)


@pytest.fixture
def untried(parser: Parser[str], monkeypatch: pytest.MonkeyPatch) -> Parser[str]:
    if STRONGEST == UNCONFINED:
        pytest.skip("this system offers no confinement")
    monkeypatch.setattr(parser_process, "_confinements", {})
    monkeypatch.setattr(parser_process, "mechanisms", lambda: (STRONGEST, UNCONFINED))
    return parser


def ask(parser: Parser[str], *arguments: object, key: str = "", limits: ParserLimits = LIMITS) -> Any:
    return parser.parse(key, arguments, limits, json.loads)


def framed(kind: bytes, value: object) -> bytes:
    body = kind + msgpack.Packer().pack(value)
    return len(body).to_bytes(4, "big") + body


def await_end(pid: int) -> None:
    while psutil.pid_exists(pid):
        pause(0.01)


def test_each_key_has_its_own_process_and_guests_never_displace_the_owner(
    parser: Parser[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(parser_process, "MAX_PROCESSES", 2)
    owner, ada, ada_again, ben = (ask(parser, "pid", key=key) for key in ("", "ada", "ada", "ben"))
    assert len({owner, ada, ben}) == 3
    assert (ada_again, ask(parser, "pid")) == (ada, owner)
    await_end(ada)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("deed", "limits", "error"),
    [
        (("crash",), LIMITS, ParserEnded),
        (("send", b"\xff\xff\xff\xff"), LIMITS, ParserEnded),
        (("send", framed(b"r", ["another", "type"])), LIMITS, ParserEnded),
        (("send", framed(b"r", "not JSON")), LIMITS, ParserEnded),
        (("send", framed(b"e", {"what": "long" * 300})), LIMITS, ParserEnded),
        (("trickle",), LIMITS._replace(seconds=0.2), ParserTooSlow),
        (("grow",), LIMITS._replace(memory_bytes=90 * MIB), ParserTooLarge),
    ],
    ids=["crash", "size", "type", "value", "long error", "trickle", "memory"],
)
def test_a_bad_reply_ends_the_process_and_never_the_confinement(
    parser: Parser[str], deed: tuple[object, ...], limits: ParserLimits, error: type[Exception]
):
    pid = ask(parser, "pid")
    with pytest.raises(error):
        ask(parser, *deed, limits=limits)
    await_end(pid)
    assert parser.confinement() == Confinement(STRONGEST)


def test_an_error_is_only_printable_bad_input(parser: Parser[str]):
    with pytest.raises(BadInput, match=r"^x{1000}\. Xx{999}\.$"):
        ask(parser, "refuse", "x" * 5000)
    with pytest.raises(BadInput) as raised:
        ask(parser, "send", framed(b"e", {"what": "a\x1b[2J\nb", "code": "peer_lost", "command": "rm"}))
    assert (type(raised.value), str(raised.value), raised.value.command) == (BadInput, "a\ufffd[2J\ufffdb", "")


def test_the_parent_ends_an_idle_process(parser: Parser[str]):
    hasty = Parser(MODULE, "test", str, 0.0)
    await_end(ask(hasty, "pid"))
    assert ask(hasty, "mechanism") == STRONGEST


@pytest.mark.posix("passes descriptors")
def test_no_descriptor_passes_in_either_direction(parser: Parser[str]):
    parser_process._confinements[MODULE] = Confinement(UNCONFINED)
    with socket.socket() as inheritable:
        inheritable.set_inheritable(True)
        assert len(ask(parser, "descriptors")) == 1
    before = psutil.Process().num_fds()
    assert ask(parser, "pass", framed(b"r", "1")) == 1
    assert psutil.Process().num_fds() <= before


def test_no_variable_of_another_program_is_inherited(parser: Parser[str], monkeypatch: pytest.MonkeyPatch):
    for name in ("MESHINFER_JOIN_CODE", "AWS_SECRET_ACCESS_KEY", "https_proxy"):
        monkeypatch.setenv(name, "private")
    assert "private" not in ask(parser, "variables").values()


def test_packages_are_readable_but_not_their_checkout_or_a_home_below_them(
    parser: Parser[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    if sys.platform == "win32" or READ_FILES in parser.confinement().gaps:
        pytest.skip("this system does not limit reading by path")
    packages, plain = tmp_path / "site-packages", tmp_path / "plain"
    files = {
        packages / "library/code.py": True,
        packages / "var/home/join-code": False,
        plain / "installed/code.py": True,
        plain / ".env": False,
    }
    for path in (*files, record := plain / "installed-1.dist-info/RECORD"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    record.write_text("installed/code.py,,\n../../bin/tool,,\n", encoding="utf-8")
    (packages / "link").symlink_to(packages / "var/home")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (packages, plain, scripted_parser.OUTSIDE.parent))))
    monkeypatch.setenv(readable.HIDDEN_VARIABLE, "")
    monkeypatch.syspath_prepend(packages)
    readable.hide(packages / "var/home")
    files |= {scripted_parser.OUTSIDE: False, packages / "link/join-code": False, Path(readable.__file__): True}
    assert {path: ask(parser, "read", str(path)) for path in files} == files


# --- the trial --------------------------------------------------------------------------------------


def test_files_are_read_without_confinement_if_it_breaks_the_trial(
    untried: Parser[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    monkeypatch.setenv("LANGUAGE", "needs no confinement")
    assert ask(untried, "mechanism") == UNCONFINED
    assert untried.confinement().gaps == ALL_GAPS
    assert "a library is unreadable" in untried.confinement().failure
    assert "not fully confined" in caplog.text


def test_a_trial_that_fails_anyway_keeps_the_confinement(untried: Parser[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("LANGUAGE", "broken")
    assert (ask(untried, "mechanism"), untried.confinement().is_broken) == (STRONGEST, True)


def test_a_trial_that_fails_once_keeps_the_confinement(untried: Parser[str], monkeypatch: pytest.MonkeyPatch):
    start, failures = parser_process.ConfinedProcess, [OSError("too many open files")]

    def start_after_a_failure(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return start(*arguments)

    monkeypatch.setattr(parser_process, "ConfinedProcess", start_after_a_failure)
    assert (ask(untried, "mechanism"), untried.confinement()) == (STRONGEST, Confinement(STRONGEST))


def test_a_trial_under_load_decides_nothing(untried: Parser[str], monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patch:
        patch.setattr(parser_process, "_TRIAL_LIMITS", LIMITS._replace(seconds=0.0))
        with pytest.raises(MeshinferError, match="did not finish its start"):
            ask(untried, "pid")
    assert ask(untried, "mechanism") == STRONGEST
