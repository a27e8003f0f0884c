"""Programs written against a release: every public name of it can be imported. `scripts/public_names.py` records them."""

# Needs llama.cpp.
from __future__ import annotations

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from packaging.version import Version

pytestmark = pytest.mark.ci

DATA = Path(__file__).parent / "data"
RELEASES = sorted(
    (path.parent for path in DATA.glob("*/names.txt")), key=lambda path: Version(path.name.replace("-", "+"))
)
IMPORT_ALL = """
import fileinput, importlib, json, sys
missing = []
for line in fileinput.input(sys.argv[1:]):
    module, names = line.split(":")
    imported = importlib.import_module(module)
    missing += [f"{module}.{name}" for name in names.split() if not hasattr(imported, name)]
print(json.dumps(missing))
"""


def run(code: str, *arguments: str) -> str:
    """In a process of its own, because the engine has to be imported in a certain order in this one."""
    return subprocess.run([sys.executable, "-c", code, *arguments], check=True, capture_output=True, text=True).stdout


@pytest.mark.posix("no release ran on Windows, and their modules import mlx-lm, which needs `resource`")
def test_every_public_name_of_a_release_can_be_imported() -> None:
    assert json.loads(run(IMPORT_ALL, *(str(release / "names.txt") for release in RELEASES))) == []


@pytest.mark.posix("no release ran on Windows, and their modules import mlx-lm, which needs `resource`")
def test_every_attribute_and_call_of_a_release_is_accepted() -> None:
    """Also by position, and without the arguments that were added since."""
    lists = [str(release / "members.txt") for release in reversed(RELEASES)]
    assert json.loads(run((DATA.parent / "released_members.py").read_text(), *lists)) == []


def test_an_old_name_is_the_same_class_as_the_new_one() -> None:
    run(
        "from meshinfer.mesh.edge import Edge\n"
        "from meshinfer.serving.text import TextModel\n"
        "import meshinfer.mesh.link_state, meshinfer.serving.text.model\n"
        "assert Edge is meshinfer.mesh.link_state.LinkState\n"
        "assert TextModel is meshinfer.serving.text.model.TextModel\n"
    )


def test_an_old_name_of_an_argument_is_accepted() -> None:
    run(
        "from meshinfer.api.generation import session_id_for\n"
        "assert session_id_for('a', choice=1) == session_id_for('a', answer=1) != session_id_for('a', answer=2)\n"
    )


def test_old_names_of_a_named_tuple_are_accepted() -> None:
    run(
        "from meshinfer.serving.service import Serving\n"
        "serving = Serving('node', None, None, None, None, None)\n"
        "assert serving == Serving(ports='node', seats=None, planner=None, placer=None, links=None, sessions=None)\n"
        "assert serving.ports == serving.this_node == 'node'\n"
    )


def test_an_old_attribute_has_the_value_of_the_new_one() -> None:
    run(
        "from meshinfer.serving.seat_calls import Tried\n"
        "tried = Tried('no answer', 1, unheard=frozenset({'a'}))\n"
        "assert tried.unheard == tried.silent == {'a'}\n"
    )


@pytest.mark.parametrize("first", ["meshinfer.cli", "meshinfer.cli.app"])
def test_the_package_cli_has_its_commands_and_their_list(first: str) -> None:
    run(f"import {first}, typer\nassert meshinfer.cli.status.status and isinstance(meshinfer.cli.app, typer.Typer)")


def test_a_name_that_never_was_is_an_error() -> None:
    with pytest.raises(AttributeError, match="Nothing"):
        import_module("meshinfer.serving.text").Nothing  # noqa: B018
    with pytest.raises(ModuleNotFoundError):
        import_module("meshinfer.mesh.edges")
