"""Reads the messages of a conversation from the terminal: line editing, history, paste, several lines and completion."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from prompt_toolkit import PromptSession
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.enums import DEFAULT_BUFFER
from prompt_toolkit.filters import has_focus
from prompt_toolkit.history import FileHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import ColorDepth, Output, create_output
from prompt_toolkit.output.plain_text import PlainTextOutput
from prompt_toolkit.output.vt100 import Vt100_Output
from prompt_toolkit.shortcuts import CompleteStyle

from meshinfer.extras.documents.cli.dragged_files import is_only_paths
from meshinfer.system.files import write_atomically
from meshinfer.system.privacy import make_private_directory, touch_private
from meshinfer.system.terminal import is_terminal, name_default_editor, without_echo

QUOTES = '"""'
HISTORY_ENTRIES = 1000
HISTORY_BYTES = 4 * 2**20
"""Size above which the history file's older half is dropped. Pasted documents make the file grow fast."""

_OPENS_QUOTES = re.compile(rf"\s*(/set\s+system\s+)?{QUOTES}")


def unquoted(text: str) -> str:
    """`text` without the triple quotes around it, and without blank lines at its ends. Indentation stays."""
    bare = text.strip()
    encloses = bare.count(QUOTES) == 2 or bare.startswith(f"{QUOTES}\n")
    if len(bare) >= 6 and bare.startswith(QUOTES) and bare.endswith(QUOTES) and encloses:
        text = bare[3:-3]
    return re.sub(r"\A\s*\n", "", text.rstrip()) if "\n" in text.strip() else text.strip()


class PrivateHistory(FileHistory):
    """The input history, in a file that only its owner can read. If the file is unusable, it is kept in memory."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._path = path
        self.is_recording = True

    def load_history_strings(self) -> Iterable[str]:
        with suppress(OSError):
            if self._path.stat().st_size > HISTORY_BYTES:
                newer = self._path.read_bytes()[-HISTORY_BYTES // 2 :]
                write_atomically(self._path, b"".join(newer.partition(b"\n# ")[1:]))
            return list(islice(super().load_history_strings(), HISTORY_ENTRIES))
        return []

    def store_string(self, string: str) -> None:
        if self.is_recording:
            with suppress(OSError):
                make_private_directory(self._path.parent)
                touch_private(self._path)
                super().store_string(_valid(string))


class _Words(Completer):
    def __init__(self, words_after: Callable[[list[str]], Iterable[str]]) -> None:
        self._words_after = words_after

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:  # noqa: ARG002
        typed = document.text_before_cursor
        if typed.startswith("/") and "\n" not in typed:
            *before, last = re.split(" +", typed)
            yield from (Completion(word, -len(last)) for word in self._words_after(before) if word.startswith(last))


class LineEditor:
    """The interactive input prompt. `words_after` returns the completions that can follow a command's words."""

    def __init__(self, history: PrivateHistory, words_after: Callable[[list[str]], Iterable[str]]) -> None:
        name_default_editor()
        self.pastes: list[str] = []
        """What was pasted or dragged into any message so far, because Up may recall it."""
        self._output = _output()
        self._session: PromptSession[str] = PromptSession(
            [("bold ansicyan", ">>> ")],
            multiline=True,
            prompt_continuation=lambda _width, _line, wraps: "" if wraps else "... ",
            placeholder=[("ansibrightblack", "Send a message (/help lists commands)")],
            history=history,
            completer=_Words(words_after),
            complete_while_typing=False,
            complete_style=CompleteStyle.READLINE_LIKE,
            key_bindings=_keys(self.pastes),
            enable_suspend=True,
            enable_open_in_editor=True,
            output=self._output,
        )

    def read(self) -> str:
        """The next message or command, as typed.

        Raises:
            EOFError: Ctrl-D.
            KeyboardInterrupt: Ctrl-C.
        """
        try:
            return _valid(self._session.prompt())
        finally:
            self._output.enable_bracketed_paste()
            self._output.flush()

    @contextmanager
    def holding_terminal(self) -> Generator[None]:
        """Buffer keystrokes during a response for the next prompt, without echoing or truncating them.

        Bracketed paste mode is switched off on exit.
        """
        with without_echo(sys.stdin.fileno()):
            try:
                yield
            finally:
                with suppress(OSError):  # the terminal may be closed
                    self._output.disable_bracketed_paste()
                    self._output.flush()


def _output() -> Output:
    """Choose the prompt's output stream. On Windows, prompt_toolkit's default fails if stdout is redirected."""
    if is_terminal(sys.stdout):
        return create_output()
    if is_terminal(sys.stderr):
        return Vt100_Output.from_pty(sys.stderr, os.environ.get("TERM"), ColorDepth.from_env())
    return PlainTextOutput(sys.stdout)


def _keys(pastes: list[str]) -> KeyBindings:
    def enter(event: KeyPressEvent) -> None:
        buffer = event.current_buffer
        if _OPENS_QUOTES.match(buffer.text) and buffer.text.count(QUOTES) % 2:
            buffer.insert_text("\n")
        else:
            buffer.validate_and_handle()

    def line_break(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    def paste(event: KeyPressEvent) -> None:
        buffer, text = event.current_buffer, event.data.replace("\r\n", "\n").replace("\r", "\n")
        pastes.append(_valid(text))
        before = buffer.document.text_before_cursor[-1:]
        if is_only_paths(pastes[-1]) and before not in ("`", "'", '"'):  # some terminals put no spaces around a path
            text = f"{' ' if before.strip() else ''}{text.strip()} "
        buffer.insert_text(text)

    keys = KeyBindings()
    keys.add(Keys.BracketedPaste, filter=has_focus(DEFAULT_BUFFER))(paste)
    keys.add("enter", filter=has_focus(DEFAULT_BUFFER))(enter)
    keys.add("escape", "enter")(line_break)
    return keys


def _valid(text: str) -> str:
    """Join the surrogate pairs that Windows consoles send for emoji, and replace lone ones (invalid UTF-8 bytes)."""
    joined = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
    # Convert CRLF line endings, which Notepad writes.
    return joined.encode(errors="replace").decode().replace("\r\n", "\n")
