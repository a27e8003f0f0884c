"""Tells whether code that some tests run has changed since a commit. In doubt, it has.

Tests run what they import at any depth, the modules that they name in strings, and the other files beside those modules,
such as C++ sources. Comments and docstrings do not count.
"""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

from scripts.passes import CODE, git

_MODULE = re.compile(r"\b(?:meshinfer|scripts|tests)(?:\.\w+)+")


def changed_files(commit: str, clone: Path) -> set[Path] | None:
    """The files whose code differs from `commit`. None if the clone lacks that commit."""
    try:
        names = git(clone, "diff", "--name-only", "--no-renames", "-z", commit, *CODE)
    except OSError, subprocess.CalledProcessError:
        return None
    names += git(clone, "ls-files", "-z", "--others", "--exclude-standard", *CODE)
    return {clone / name for name in names.decode().split("\0") if name and not _has_same_code(name, commit, clone)}


def runs_any(tests: Iterable[Path], files: Iterable[Path], clone: Path) -> bool:
    """Whether the test files run or read one of `files`."""
    modules = _modules_of(tests, clone)
    directories = {clone, clone / "scripts", *(each.parent for each in modules)}  # the first two make the environment

    def is_run(file: Path) -> bool:
        if file.suffix != ".py":
            return _home_of(file, clone) in directories
        # Imports show neither a deleted module, nor a helper that tests start by its path.
        is_helper = file.is_relative_to(clone / "tests") and not file.name.startswith("test_")
        is_tool = file.is_relative_to(clone / "tests" / "tools")  # imported, or named as a module
        return file in modules or (is_helper and not is_tool) or not file.exists()

    return any(map(is_run, files))


def _has_same_code(name: str, commit: str, clone: Path) -> bool:
    try:
        return name.endswith(".py") and _code(git(clone, "show", f"{commit}:{name}")) == _code(
            (clone / name).read_bytes()
        )
    except OSError, SyntaxError, subprocess.CalledProcessError:  # it is new, deleted or broken
        return False


@cache
def _code(source: bytes) -> str:
    return ast.dump(_without_docstrings(source))


def _without_docstrings(source: bytes) -> ast.Module:
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [
                each for each in node.body if not (isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant))
            ]
    return tree


def _home_of(file: Path, clone: Path) -> Path:
    """The nearest directory with modules. The data of tests can have modules of its own, which nothing imports."""
    return next((each for each in file.parents if each == clone or (each / "__init__.py").exists()), clone)


def _modules_of(tests: Iterable[Path], clone: Path) -> set[Path]:
    waiting = [*tests]
    waiting += [each / "conftest.py" for file in waiting for each in file.parents if each.is_relative_to(clone)]
    # These two import most of the package: to seed its randomness, and to offer it to programs.
    found = {clone / "tests" / "conftest.py", clone / "meshinfer" / "__init__.py"}
    while waiting:
        if (file := waiting.pop()) not in found and file.is_file():
            found.add(file)
            waiting += _used_by(file.read_bytes(), file.parent, clone)
    if (settings := clone / "tests" / "conftest.py").is_file():
        found.update(_used_by(settings.read_bytes(), settings.parent, clone))  # without what those import
    return found


@cache
def _used_by(source: bytes, directory: Path, clone: Path) -> list[Path]:
    """Every path at which a module that `source` uses could be."""
    tree = _without_docstrings(source)
    paths = [*directory.glob("*.py")] if b"{__package__}" in source else []  # it imports a neighbour by a computed name
    for name in _names_in(tree):
        path = clone
        for step in name.split("."):
            path /= step
            paths += [path / "__init__.py", path.with_name(f"{step}.py")]
    return paths


def _names_in(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from (each.name for each in names)
            case ast.ImportFrom(module=str(module), names=names):
                yield from (f"{module}.{each.name}" for each in names)
            case ast.Constant(value=str(text)):
                yield from (f"{name}.__main__" for name in _MODULE.findall(text))
            case ast.List(elts=words) | ast.Tuple(elts=words) | ast.Call(args=words):
                if {"-m", "meshinfer"} <= {each.value for each in words if isinstance(each, ast.Constant)}:
                    yield "meshinfer.__main__"
            case _:
                pass
