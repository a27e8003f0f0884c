"""A process exits when one of its threads runs out of memory, and on no other error of a thread."""

from __future__ import annotations

import subprocess
import sys

import pytest

from meshinfer.base.threads import EXIT_CODE

PROGRAM = """
import threading
from meshinfer.base.threads import exit_on_thread_resource_error

def work():
    raise {error}

exit_on_thread_resource_error()
thread = threading.Thread(target=work)
thread.start()
thread.join()
"""


@pytest.mark.parametrize(
    ("error", "code"),
    [
        ("MemoryError", EXIT_CODE),
        ('RuntimeError("can\'t start new thread")', EXIT_CODE),
        ("ValueError('a bad frame')", 0),
    ],
)
def test_process_exits_only_when_a_thread_gets_no_memory(error: str, code: int) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(error=error)], capture_output=True, timeout=60, check=False
    )
    assert ended.returncode == code
    assert b"Traceback" in ended.stderr
