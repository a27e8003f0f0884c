"""Asks a person before a command does what cannot be undone."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from meshinfer.base.errors import BadInput
from meshinfer.cli.output.terminal import printable
from meshinfer.system.terminal import is_terminal

YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")]


def confirm(consequence: str, question: str) -> None:
    """Return if the user agrees to `question`. Without a terminal, raise BadInput with the `consequence`."""
    if not is_terminal(sys.stdin):
        raise BadInput(consequence, do="confirm that with --yes")
    ask(question)


def ask(question: str) -> None:
    """End the command unless the user agrees."""
    if not typer.confirm(printable(question), err=True):
        raise typer.Exit(1)
