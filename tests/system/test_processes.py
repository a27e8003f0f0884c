"""`system.processes` and `system.async_processes`: starting a child, messages, passed connections, and its end."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import psutil
import pytest
import trio.testing

from meshinfer.base.errors import NoRoom, ProtocolError
from meshinfer.system import async_processes
from meshinfer.system.processes import (
    PIPE,
    SOCKET_ARGUMENT,
    MessageSocket,
    error_line,
    has_ended,
    last_line,
    process_activity,
    reported_error,
    run_tool,
    run_watched,
    start_child,
    tool_output,
    without_secrets,
)
from meshinfer.system.signals import kill_trees

LIMIT = 2**24
LARGE = bytes(range(256)) * 8192
"""More than a socket's buffer holds."""
ECHO = f"""
import sys
from meshinfer.system.processes import MessageSocket, parent_socket
assert "trio" not in sys.modules
parent = MessageSocket(parent_socket(sys.argv[-1]), {LIMIT})
try:
    while True:
        message = parent.recv_bytes()
        if connection := parent.take_connection():
            connection.sendall(b"from the child")
        parent.send_bytes(message)
except EOFError:
    sys.exit(len(sys.argv) - 1)
"""
ECHO_COMMAND = [sys.executable, "-c", ECHO, SOCKET_ARGUMENT]

KILLED = 1 if sys.platform == "win32" else -9

Pair = tuple[socket.socket, socket.socket]


def python(code: str, *arguments: str) -> list[str]:
    return [sys.executable, "-Sc", f"import os, subprocess, sys, time; {code}", *arguments]


@pytest.fixture
def pair() -> Iterator[Pair]:
    one, other = socket.socketpair()
    with one, other:
        yield one, other


def test_a_child_gets_messages_and_connections_and_exits_with_its_socket(pair: Pair) -> None:
    process, (unused, end) = start_child(ECHO_COMMAND, sockets=2)
    with unused, end:
        child = MessageSocket(end, LIMIT, process.pid)
        for message, connection in ((b"", None), (LARGE, pair[0]), (b"last", None)):
            child.send_bytes(message, connection)
            assert child.recv_bytes() == message
        assert not child.poll()
    assert pair[1].recv(100) == b"from the child"
    assert process.wait() == 2, "one argument for each socket"


async def test_a_parent_on_trio_speaks_the_same_protocol(pair: Pair) -> None:
    process, (stream,) = await async_processes.start_child(ECHO_COMMAND, sockets=1)
    async with stream:
        for message, connection in ((b"", None), (LARGE, pair[0])):
            await async_processes.send_message(stream, message, connection, process.pid)
            assert await async_processes.receive_message(stream, LIMIT) == message
        await async_processes.kill_child(process)
        assert await async_processes.receive_message(stream, LIMIT) is None
    assert pair[1].recv(100) == b"from the child"


def test_a_failed_start_leaves_no_socket_open(tmp_path: Path) -> None:
    def open_handles() -> int:
        return psutil.Process().num_handles() if sys.platform == "win32" else psutil.Process().num_fds()

    counts, kept = [], []
    for _ in range(2):  # Winsock opens handles of its own at its first use
        with pytest.raises(FileNotFoundError) as error:
            start_child([str(tmp_path / "missing"), SOCKET_ARGUMENT], sockets=2)
        kept.append(error)
        counts.append(open_handles())
    assert counts[1] <= counts[0], kept


def test_a_message_over_the_limit_is_refused(pair: Pair) -> None:
    MessageSocket(pair[0], LIMIT).send_bytes(b"12345")
    with pytest.raises(ProtocolError, match="5 bytes"):
        MessageSocket(pair[1], 4).recv_bytes()


def test_half_a_message_counts_as_the_end(pair: Pair) -> None:
    pair[0].sendall(b"\0\0\0\x0512")
    pair[0].close()
    with pytest.raises(EOFError):
        MessageSocket(pair[1], LIMIT).recv_bytes()


def test_the_format_is_that_of_multiprocessing(pair: Pair) -> None:
    with Connection(pair[0].detach()) as other:
        MessageSocket(pair[1], LIMIT).send_bytes(b"hello")
        assert other.recv_bytes() == b"hello"


@pytest.mark.parametrize(
    ("code", "grace_seconds", "exit_code"), [("sys.stdin.read()", 60, 0), ("time.sleep(600)", 0, KILLED)]
)
async def test_a_child_is_killed_only_if_it_does_not_stop(code: str, grace_seconds: float, exit_code: int) -> None:
    command = [sys.executable, "-S", "-c", f"import sys, time; {code}"]
    process, _ = await async_processes.start_child(command, stdin=subprocess.PIPE)
    with trio.CancelScope() as scope:
        scope.cancel()
        await async_processes.stop_child(process, grace_seconds)
    assert process.returncode == exit_code


async def test_lines_are_joined_and_the_last_needs_no_line_end() -> None:
    sending, receiving = trio.testing.memory_stream_one_way_pair()
    lines: list[str] = []
    async with trio.open_nursery() as nursery, sending:
        nursery.start_soon(async_processes.read_lines, receiving, lines.append)
        for piece in (b"one\r\nt", b"wo\n\xff"):
            await sending.send_all(piece)
            await trio.testing.wait_all_tasks_blocked()
    assert lines == ["one", "two", "\ufffd"]


def test_the_error_of_a_job_keeps_its_class_and_text() -> None:
    error = NoRoom("too large", expected="less", do="free memory")
    restored = reported_error(last_line(f"a library's warning\n{error_line(error)}\n".encode()))
    assert (type(restored), str(restored)) == (NoRoom, str(error))


@pytest.mark.parametrize("line", [b"", b"half a li", b"[]", b'{"runs": true}', b'{"error": "text"}', b"\xff"])
def test_other_lines_are_no_errors(line: bytes) -> None:
    assert reported_error(line) is None


def test_only_the_named_secrets_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "x")
    monkeypatch.setenv("MESHINFER_API_KEY", "x")
    assert without_secrets(keep={"HF_TOKEN"}).keys() - without_secrets().keys() == {"HF_TOKEN"}


def test_a_tool_gets_no_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHINFER_JOIN_CODE", "secret")
    done = run_tool(python("print('é✓', os.getenv('MESHINFER_JOIN_CODE')); sys.exit(3)"))
    assert (done.returncode, done.stdout) == (3, "é✓ None\n")


@pytest.mark.posix("Windows has consoles instead of sessions")
def test_a_tool_stays_in_our_session() -> None:
    assert int(run_tool(python("print(os.getsid(0))")).stdout) == os.getsid(0)


def test_a_tool_that_hangs_is_killed() -> None:
    with pytest.raises(TimeoutError):
        run_tool(python("time.sleep(600)"), 0.01)


def test_a_missing_or_failing_tool_reports_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.system.processes.QUERY_SECONDS", 60)
    assert tool_output(*python("print('on')")) == "on\n"
    assert tool_output(*python("print('usage'); sys.exit(1)")) == ""
    assert tool_output(str(tmp_path / "missing")) == ""


def test_a_watched_job_may_print_more_than_a_pipe_holds() -> None:
    command = python("print('x' * 5_000_000); print('result'); sys.stderr.write('warning')")
    done = run_watched(command, 600, "printing", lambda: None, do="wait")
    assert (done.returncode, last_line(done.stdout), done.stderr) == (0, b"result", b"warning")
    assert len(done.stdout) < 5_000_000


async def test_a_job_may_fill_both_pipes_and_writes_utf_8() -> None:
    done = await async_processes.run_job(python("sys.stderr.write('x' * 200_000); print('é✓'); sys.exit(3)"), 600)
    assert done is not None
    assert (done.returncode, last_line(done.stdout).decode(), len(done.stderr)) == (3, "é✓", 200_000)


def test_a_child_notices_the_end_of_its_input() -> None:
    code = "from meshinfer.system.processes import wait_for_end_of_stdin as wait; print(flush=True); wait()"
    process, _ = start_child([sys.executable, "-c", code], stdin=PIPE, stdout=PIPE)
    with process:
        assert process.stdout is not None
        assert process.stdout.readline()
        assert not has_ended(process, 0.1)
        process.communicate(b"ignored")
    assert process.returncode == 0


def test_a_program_that_replaces_us_gets_its_arguments_and_sets_the_exit_code() -> None:
    program = python("print(sys.argv[1], os.environ['GREETING']); sys.exit(7)", 'a "b" & c')
    code = "import os, sys; from meshinfer.system.processes import replace_process as go; "
    done = run_tool([sys.executable, "-c", code + "go(sys.argv[1:], {**os.environ, 'GREETING': 'hi'})", *program])
    assert (done.returncode, done.stdout) == (7, 'a "b" & c hi\n')


def test_killing_a_tree_ends_the_descendants() -> None:
    grandchild = python("os.write(1, b'started\\n'); time.sleep(600)")
    process, _ = start_child(python("subprocess.run(sys.argv[1:], stdout=1)", *grandchild), stdout=PIPE)
    assert process.stdout is not None
    with process.stdout as output:
        assert output.readline() == b"started\n"
        kill_trees(process)
        assert output.read() == b""  # the grandchild held the pipe open
    assert process.returncode is not None


def test_reading_a_mapped_file_shows_as_activity(tmp_path: Path) -> None:
    (file := tmp_path / "weights").write_bytes(bytes(size := 2**24))
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        before = process_activity(os.getpid())
        assert mapped.find(b"x") == -1
        assert process_activity(os.getpid()).taken_bytes - before.taken_bytes > size / 2
