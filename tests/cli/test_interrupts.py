"""Ctrl-C ends a command whenever it comes."""

import _thread
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshinfer.base.errors import DeadlineExceeded
from meshinfer.cli import agent_client

PROGRAM = """
import signal, time
import meshinfer.cli
from meshinfer.cli.app import app

class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)

@app.command()
def wait():
    Finalized()
    time.sleep(60)  # the repeated Ctrl-C ends this; without it the exit code is 0

signal.signal(signal.SIGINT, signal.default_int_handler)
meshinfer.cli.main()
"""


@pytest.mark.ci
def test_ctrl_c_during_a_finalizer_ends_the_command():
    done = subprocess.run([sys.executable, "-c", PROGRAM, "wait"], capture_output=True, text=True, check=False)
    assert done.returncode == 130, done.stderr
    assert "Traceback" not in done.stderr


def test_ctrl_c_ends_a_wait_for_a_silent_agent_without_a_signal(monkeypatch: pytest.MonkeyPatch):
    """As on Windows, `interrupt_main` only sets a flag, and does not end a system call."""
    monkeypatch.setattr(agent_client, "WAITS_IGNORE_INTERRUPTS", True)
    usual = signal.signal(signal.SIGINT, signal.default_int_handler)

    def interrupt_and_wait() -> bytes:
        with server.accept()[0] as connection, connection.makefile("rb") as request:
            connection.settimeout(30)  # less than the client's limit
            while request.readline().strip():
                pass
            _thread.interrupt_main()
            return request.read()

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        until_closed = pool.submit(interrupt_and_wait)
        with pytest.raises(KeyboardInterrupt):
            agent_client.get(f"http://127.0.0.1:{server.getsockname()[1]}", "", "/")
        signal.signal(signal.SIGINT, usual)
        assert until_closed.result() == b""


def test_reading_in_slices_keeps_the_time_limit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(agent_client, "WAITS_IGNORE_INTERRUPTS", True)
    monkeypatch.setattr(agent_client, "_ANSWER_SECONDS", 0.15)

    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(DeadlineExceeded):
        agent_client.get(f"http://127.0.0.1:{server.getsockname()[1]}", "", "/")
