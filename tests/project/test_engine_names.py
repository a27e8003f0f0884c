"""Planning, placement and failover know engines only by their profiles (`meshinfer.topology.engines`)."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import meshinfer
from meshinfer.topology.engines import PROFILES

PACKAGE = Path(meshinfer.__file__).parent
ALLOWED = {
    "MLX_FORM": "a file format",
    "needs_llama": "a field of the HTTP API",
    "mllama": "a model type",
    "planning/files/model_form.py: mlx": "that file format",
}


def words(tree: ast.AST) -> Iterator[str]:
    """Every identifier, and every string that is one word. Longer strings are documentation or texts for users."""
    for node in ast.walk(tree):
        for _, value in ast.iter_fields(node):
            if isinstance(value, str) and re.fullmatch(r"[\w.]+", value):
                yield value


@pytest.mark.parametrize("package", ["planning", "placement", "failover"])
def test_no_code_names_an_engine(package: str) -> None:
    found = {
        f"{path.relative_to(PACKAGE).as_posix()}: {word}"
        for path in (PACKAGE / package).rglob("*.py")
        for word in words(ast.parse(path.read_text(encoding="utf-8")))
        if any(name in word.lower() for name in PROFILES) and word not in ALLOWED
    }
    assert not found - ALLOWED.keys()
