"""A parser that does what each request names, as one that a file has taken over might."""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.parsers.process import serve_parser
from meshinfer.system.confinement import process

OUTSIDE = Path(__file__).parents[2] / "pyproject.toml"
"""A file of the checkout that belongs to no package."""
kept: list[Any] = []


def stream() -> Any:
    """The stream of `serve_parser`."""
    frame = sys._getframe()
    while "stream" not in frame.f_locals:
        frame = frame.f_back
        assert frame
    return frame.f_locals["stream"]


def can_read(path: str | Path) -> bool:
    with suppress(OSError):
        Path(path).read_bytes()
        return True
    return False


def descriptors() -> list[int]:
    """The open descriptors, except for the null device."""
    found = []
    for number in range(1024):
        with suppress(OSError):
            if not os.path.samestat(os.fstat(number), Path(os.devnull).stat()):
                found.append(number)
    return found


def trickle() -> None:
    stream().sendall(b"\0\0\x10\0")
    while True:
        stream().sendall(b"r")
        time.sleep(0.01)


def grow() -> None:
    kept.append(b"x" * 100_000_000)
    threading.Event().wait()


def refuse(text: str) -> None:
    raise BadInput(text, do=text)


DEEDS: dict[str, Any] = {
    "pid": os.getpid,
    "mechanism": lambda: sys.argv[2],
    "variables": lambda: dict(os.environ),
    "descriptors": descriptors,
    "read": can_read,
    "crash": lambda: os._exit(3),
    "send": lambda data: stream().sendall(data),
    "pass": lambda data: socket.send_fds(stream(), [data], [0]),
    "trickle": trickle,
    "grow": grow,
    "refuse": refuse,
}


def parse(deed: str, *arguments: object) -> str:
    return json.dumps(DEEDS[deed](*arguments))


def trial() -> None:
    if os.environ.get("LANGUAGE") == "needs no confinement" and sys.argv[2] != process.UNCONFINED:
        raise PermissionError("a library is unreadable")
    if os.environ.get("LANGUAGE") == "broken":
        raise ImportError("a library is missing")


if __name__ == "__main__":
    serve_parser(parse, trial)
