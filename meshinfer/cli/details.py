"""Hides the control plane's identifiers (seats, epochs, instance ids) in diagnostics, unless `--verbose` is given.

Errors between nodes name them, because logs need them. Such an error can reach a user through any command.
"""

from __future__ import annotations

import re

import typer

_VERBOSE = "meshinfer.verbose"
_INSTANCE = r"instance '?[0-9a-f]{16}'?(?: epoch \d+)?"
_WORDINGS = tuple(
    (re.compile(rf"(?<![\w/.-])(?:{pattern})(?![\w/-])"), wording)
    for pattern, wording in (
        (rf"no seat \d+ of {_INSTANCE}", "no part of the model"),
        (rf"seat \d+(?: of {_INSTANCE})?", "a part of the model"),
        (rf"no {_INSTANCE}", "the model is not loaded"),
        (rf"(?:an )?epoch (?:above )?\d+(?: of {_INSTANCE})?|an epoch", "a placement"),
        (rf"{_INSTANCE}|(?:the|this) instance", "the model"),
        (r"(?:higher|newer) epoch", "newer placement"),
        (r"that seat", "those layers"),
        (r"seats", "layers"),
    )
)


def show_details(context: typer.Context, verbose: bool) -> bool:
    """The callback of `--verbose`: remembers it for the handler of errors."""
    context.meta[_VERBOSE] = verbose
    return verbose


def is_verbose(context: typer.Context) -> bool:
    """Whether the command was given `--verbose`."""
    return bool(context.meta.get(_VERBOSE))


def without_details(text: str) -> str:
    """`text` in terms of models and layers."""
    for pattern, wording in _WORDINGS:
        text = pattern.sub(wording, text)
    return text
