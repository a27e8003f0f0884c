"""Standard input of `meshinfer chat`: a text to ask about, with a question or alone.

    cat report.txt | meshinfer chat MODEL "Summarise this."      text, then question
    meshinfer chat MODEL - < question.txt                        text alone
    while read -r line; do meshinfer chat MODEL "$line"; done < questions.txt
                                                                 not ours: the loop is reading this file

Programs often start commands with a pipe that stays open and silent. So with a question, standard input has to begin
within SILENT_SECONDS. After `-` it may take any time.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Sequence

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import BadInput
from meshinfer.cli.terminal import err
from meshinfer.system.terminal import has_input

SILENT_SECONDS = 10.0
_STDIN = "-"


def whole_question(words: Sequence[str]) -> str | None:
    """What to ask: the arguments and piped text. None if there is neither, and a person at the terminal.

    Raises:
        BadInput: there is nothing to ask, or standard input is not text.
    """
    asked = [_text(os.fsencode(word), "the question") for word in words]
    reads_stdin = _STDIN in (asked[:1] + asked[-1:])
    if reads_stdin:
        asked = asked[1:] if asked[0] == _STDIN else asked[:-1]
    question = " ".join(asked)
    if reads_stdin or not question:
        if not reads_stdin and sys.stdin.isatty():
            return None
        piped = _read()
    else:
        piped = _read() if _brings_text() else ""
    parts = [part for part in (piped.rstrip("\n") if question else piped, question) if part.strip()]
    if not parts:
        raise BadInput(
            "there is nothing to ask: standard input is empty", do='give a question: `meshinfer chat MODEL "…"`'
        )
    return "\n\n".join(parts)


def _brings_text() -> bool:
    """Whether standard input has a text for the question."""
    try:
        number = sys.stdin.fileno()
        kind = os.fstat(number).st_mode
    except (OSError, ValueError, AttributeError):  # closed, or replaced by a program that calls us
        return sys.stdin is not None and not sys.stdin.closed
    if stat.S_ISREG(kind):
        return os.lseek(number, 0, os.SEEK_CUR) == 0
    if not (stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)):  # a terminal or /dev/null
        return False
    ready = has_input(number, SILENT_SECONDS)
    if not ready:
        err.print(
            f"Standard input was silent for {SILENT_SECONDS:.0f} s: asking without it. "
            "`meshinfer chat MODEL - QUESTION` waits for it.",
            style="yellow",
            soft_wrap=True,
        )
    return bool(ready)


def _read() -> str:
    return _text(sys.stdin.buffer.read(), "standard input")


def _text(content: bytes, what: str) -> str:
    text = decode_text(content)
    if "\0" in text:
        raise BadInput(f"{what} is not text", do="extract its text first, for example with `pdftotext`")
    return text
