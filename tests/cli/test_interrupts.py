"""Ctrl-C ends a command whenever it comes."""

import subprocess
import sys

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


def test_ctrl_c_during_a_finalizer_ends_the_command():
    done = subprocess.run([sys.executable, "-c", PROGRAM, "wait"], capture_output=True, text=True, check=False)
    assert done.returncode == 130, done.stderr
    assert "Traceback" not in done.stderr
