"""What the client programs in Python share.

A program is started with nothing but its library. `test_clients.py` writes a line of JSON for each thing that it has to do,
and reads a line with the result. The names of the functions are those of `FEATURES` there.
"""

from __future__ import annotations

import json
import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any

from pydantic import BaseModel

QUESTION = "What is the capital of France?"
HELLO = [{"role": "user", "content": QUESTION}]


class City(BaseModel):
    """A city."""

    name: str
    people: int


def add(a: int, b: int) -> int:
    """Add two numbers."""
    return a + b


ADD = {
    "name": "add",
    "description": "Add two numbers.",
    "parameters": {
        "type": "object",
        "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
        "required": ["a", "b"],
    },
}


def failure(call: Callable[[], object]) -> str:
    """The text of the exception that `call` raises."""
    try:
        result = call()
    except Exception as error:  # noqa: BLE001 - each library has its own
        return f"{type(error).__name__}: {error}"
    return f"no exception, but {result}"


def serve(functions: Mapping[str, Any]) -> None:
    """Do what the lines on standard input ask for: `{"do": name, "url": …, "model": …}`."""
    results, sys.stdout = sys.stdout, sys.stderr  # some libraries print
    for line in sys.stdin:
        wanted = json.loads(line)
        try:
            result = functions[wanted["do"]](wanted["url"], wanted["model"])
        except Exception as error:  # noqa: BLE001
            traceback.print_exc()
            result = f"raised {error!r}"
        print(json.dumps(result), file=results, flush=True)
