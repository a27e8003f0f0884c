"""The process that tokenises the prompts for one model: `python -m meshinfer.text.prompt_process FD…`.

Its agent sends requests over the inherited sockets, each the name of a method, its arguments and its options, and gets
`(True, result)` or `(False, error)`. After the request `load`, the methods of `TextModel` can be called. Each socket has one request at
a time. The process ends when the agent closes one of them, and when it has had no request for a while.
"""

from __future__ import annotations

import os
import pickle
import socket
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.base.threads import pause
from meshinfer.system.processes import (
    parent_socket,
)
from meshinfer.text.model import TextModel
from meshinfer.text.tokenizer import vocabulary_difference

IDLE_SECONDS = 3600.0
"""Without prompts, the process ends after this time, which frees 100 to 300 MB. The next prompt starts another one, and waits for
up to a second."""
_LOOK_SECONDS = 60.0


class _Unpickler(pickle.Unpickler):
    """Joins long texts, which come in pieces."""

    def persistent_load(self, pid: tuple[str, ...]) -> str:
        return "".join(pid)


class _PromptServer:
    """Serves the agent's requests, on one thread for each socket."""

    def __init__(self) -> None:
        self._model: TextModel | None = None
        self._last = time.monotonic()
        """Time of the last request or reply."""

    def wait_until_idle(self) -> None:
        while time.monotonic() - self._last < IDLE_SECONDS:
            pause(_LOOK_SECONDS)

    def serve(self, connection: socket.socket) -> None:
        try:
            with connection, connection.makefile("rwb") as stream:
                while True:
                    name, arguments, options = _Unpickler(stream).load()
                    self._last = time.monotonic()
                    pickle.dump(self._answer(name, arguments, options), stream)
                    stream.flush()
                    self._last = time.monotonic()
        except (EOFError, OSError):
            os._exit(0)  # the agent is gone, or does not need this model any more

    def _answer(self, name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> tuple[bool, Any]:
        try:
            others = {"load": self._load, "vocabulary_difference": vocabulary_difference}
            return True, (others.get(name) or getattr(self._model, name))(*arguments, **options)
        except MeshinferError as error:
            return False, error
        except Exception as error:  # noqa: BLE001 - the agent must learn of any error
            traceback.print_exc()
            return False, RuntimeError(f"{type(error).__name__}: {error}"[:2048])

    def _load(self, directory: Path) -> dict[str, Any]:
        self._model = TextModel.load(directory)
        return self._model.for_answers()


def main() -> None:
    orders = _PromptServer()
    for descriptor in sys.argv[1:]:
        connection = parent_socket(descriptor)
        threading.Thread(target=orders.serve, args=(connection,), name=f"orders {descriptor}").start()
    orders.wait_until_idle()
    os._exit(0)


if __name__ == "__main__":
    main()
