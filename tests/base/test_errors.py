"""The fields of errors, and their way to other nodes, processes and clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from meshinfer.api.errors import ContextExceeded, anthropic_body, ollama_body, openai_body
from meshinfer.base.errors import MeshinferError, NoRoom, OutOfMemory
from meshinfer.cli.agent_client import error_of
from meshinfer.system.processes import error_line, reported_error
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import CallError

FULL = NoRoom("3 + 4 > 5", do="run `meshinfer rm m`", reason="disk", node="ben", summary="the disk is full")


def _fields(error: MeshinferError | None) -> tuple[object, ...]:
    assert error is not None
    return type(error), str(error), error.do, error.reason, error.node, error.summary, error.command


def test_fields_have_defaults():
    error = NoRoom("it is full")
    assert (error.reason, error.node, error.summary, error.command) == ("", "", "it is full", "")
    assert OutOfMemory("no more").reason == "memory"


@pytest.mark.parametrize(
    ("do", "command"),
    [
        ("run `meshinfer resume` on ben", "meshinfer resume"),
        ("run `meshinfer pull org/Model-GGUF:Q4_K_M`", "meshinfer pull org/Model-GGUF:Q4_K_M"),
        ("run `meshinfer config set models_dir PATH`", ""),
        ("run `meshinfer config set drain 5` and `meshinfer restart`", ""),
    ],
)
def test_the_command_can_be_run_as_it_is(do: str, command: str):
    assert MeshinferError("it failed", do=do).command == command


def test_a_remedy_is_not_repeated():
    assert str(NoRoom("It is full. Add a laptop. See the plan.", do="add a laptop")).count("laptop") == 1


def test_fields_survive_a_child_process():
    assert _fields(reported_error(error_line(FULL))) == _fields(FULL)


@pytest.mark.parametrize("body_of", [openai_body, anthropic_body, ollama_body])
def test_the_client_restores_the_fields(body_of: Callable[[MeshinferError], dict[str, Any]]):
    assert _fields(error_of(body_of(FULL), 503)) == _fields(FULL)


def test_the_client_keeps_openais_wording_of_a_long_prompt():
    body = openai_body(ContextExceeded("messages", "too long", do="shorten it", prompt_tokens=(9, 7)))
    assert f"{error_of(body, 400)}." == body["error"]["message"]


def test_errors_of_earlier_releases_have_no_fields():
    assert decode(CallError, encode({"code": "no_room", "what": "full"})).reason == ""
    error = error_of({"error": {"message": "full. Wait.", "code": "no_room"}}, 503)
    assert (str(error), error.reason, error.summary) == ("full. Wait", "", "full. Wait")
