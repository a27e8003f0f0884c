"""Outside `engine/`, code knows engines by their profiles (`meshinfer.topology.engines`), and not by their names."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import meshinfer
from meshinfer.topology.engines import PROFILES

PACKAGE = Path(meshinfer.__file__).parent
PLACES = {
    "the engines, and their profiles": ("engine/", "topology/engines.py"),
    "settings": ("config.py",),
    "installation": (
        "cli/engine/",
        "cli/installed_wheels.py",
        "cli/replaced_environment.py",
        "cli/updating.py",
        "extras/kits/",
        "machine/installed_engines.py",
        "system/",
    ),
    "texts for users": ("cli/doctor/", "cli/commands/version.py", "models/forms.py"),
    "readers of stored data": (
        "migrations/",
        "models/catalogue.py",
        "models/formats/",
        "models/sources/",
        "text/",
    ),
}
"""The files and folders that may name an engine, by their kind."""
WORDS = {
    "settings": r"llama_kernels|MESHINFER_LLAMA_KERNELS|MlxRing|MlxJaccl",
    "installation: the optional package, and who lacks it": r"LLAMA|_?NEEDS_LLAMA|needs_llama|offers_llama",
    "readers of stored data: the format of a model's files": r"MLX_FORM|name_for_mlx",
    "no engine": r"\.?emlx|mllama|LlamaShape|llama_layout|_LLAMA_CPP_ORDER",
}
"""The words that are allowed in every file, by their kind."""
NAMESAKES = {("planning/files/model_form.py", "mlx"), ("models/random_model.py", "llama")}
"""A file format and a model type."""


def words(tree: ast.AST) -> Iterator[str]:
    """Every identifier, and every string that is one word. Longer strings are documentation or texts for users."""
    for node in ast.walk(tree):
        for _, value in ast.iter_fields(node):
            if isinstance(value, str) and re.fullmatch(r"[\w.]+", value):
                yield value


@cache
def engine_names() -> set[tuple[str, str]]:
    """Each file with each of its words that contains an engine's name."""
    return {
        (path.relative_to(PACKAGE).as_posix(), word)
        for path in PACKAGE.rglob("*.py")
        if "_vendor" not in path.parts
        for word in words(ast.parse(path.read_text(encoding="utf-8")))
        if any(name in word.lower().replace("ollama", "") for name in PROFILES)
    }


def test_no_other_code_names_an_engine() -> None:
    places, allowed = sum(PLACES.values(), ()), re.compile("|".join(WORDS.values()))
    found = engine_names() - NAMESAKES
    assert sorted(it for it in found if not (it[0].startswith(places) or allowed.fullmatch(it[1]))) == []


def test_each_allowed_place_still_names_an_engine() -> None:
    files = {file for file, _ in engine_names()}
    assert [it for each in PLACES.values() for it in each if not any(file.startswith(it) for file in files)] == []
