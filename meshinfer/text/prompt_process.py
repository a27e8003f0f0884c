"""The process that tokenizes the prompts for one model: `python -m meshinfer.text.prompt_process FD…`.

A request is the name of a method, its arguments and its options, as in `wire.large_values`. The reply is one of

    ("result", value)
    ("too long", (tokens, limit))    `PromptTooLong`
    ("error", text)                  `error_line` of another `MeshinferError`, or the text of a bug

After the request `load`, the methods of `TextModel` can be called. Each socket has one request at a time. The process
exits when the agent closes a socket, or after `IDLE_SECONDS` without a request.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.base.threads import pause
from meshinfer.system.hardware.memory import map_large_blocks, release_freed_memory
from meshinfer.system.processes import MessageSocket, error_line, parent_socket
from meshinfer.text.model import TextModel
from meshinfer.text.templates.ollama_templates import template_texts
from meshinfer.text.tokens.encoding import PromptTooLong
from meshinfer.text.tokens.tokenizer import vocabulary_difference
from meshinfer.text.tool_calls.recognition import writes_unknown_calls
from meshinfer.wire.large_values import STEP_BYTES, pack, receive_value, send_packed

IDLE_SECONDS = 3600.0
"""Idle time after which the process exits, freeing 100 to 300 MB. The next prompt waits up to 1 s for a restart."""
_POLL_SECONDS = 60.0
_LARGE_REQUEST_SECONDS = 0.05
"""After a request that takes longer than this, the process returns its freed memory to the operating system.

Such a request may have freed tens of megabytes. Returning them takes a few milliseconds.
"""


class _PromptServer:
    """Serves the agent's requests, on one thread for each socket."""

    def __init__(self) -> None:
        self._model: TextModel | None = None
        self._last = time.monotonic()
        """Time of the last request or reply."""

    def wait_until_idle(self) -> None:
        while time.monotonic() - self._last < IDLE_SECONDS:
            pause(_POLL_SECONDS)

    def serve(self, connection: MessageSocket) -> None:
        try:
            while True:
                request = receive_value(connection)
                self._last = began = time.monotonic()
                reply = self._reply(*request)
                del request
                if time.monotonic() - began > _LARGE_REQUEST_SECONDS:
                    release_freed_memory()
                send_packed(connection, reply)
                self._last = time.monotonic()
        except EOFError, OSError:
            os._exit(0)  # the agent is gone, or does not need this model any more
        finally:
            connection.close()  # after any other error, the agent must not wait for a reply

    def _reply(self, name: str, arguments: list[Any], options: dict[str, Any]) -> bytes:
        try:
            others = {
                "load": self._load,
                "vocabulary_difference": vocabulary_difference,
                "template_texts": template_texts,
                "writes_unknown_calls": writes_unknown_calls,
            }
            if name in others:
                return pack(("result", others[name](*arguments, **options)))
            assert self._model is not None
            return pack(("result", self._model.delegated(name, arguments, options)))
        except PromptTooLong as error:
            return pack(("too long", (error.tokens, error.most_tokens)))
        except MeshinferError as error:
            return pack(("error", error_line(error)))
        except Exception as error:  # noqa: BLE001 - the agent must learn of any error
            traceback.print_exc()
            return pack(("error", f"{type(error).__name__}: {error}"[:2048]))

    def _load(self, directory: Path) -> dict[str, Any]:
        self._model = TextModel.load(directory)
        return self._model.plain_facts()


def main() -> None:
    map_large_blocks()
    server = _PromptServer()
    for descriptor in sys.argv[1:]:
        connection = MessageSocket(parent_socket(descriptor), STEP_BYTES)
        threading.Thread(target=server.serve, args=(connection,), name=f"requests {descriptor}").start()
    server.wait_until_idle()
    os._exit(0)


if __name__ == "__main__":
    main()
