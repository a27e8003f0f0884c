"""Programs written against a release: every public name of it can be imported. `scripts/public_names.py` records them."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

DATA = Path(__file__).parent / "data"
RELEASES = sorted(path.name.split("_")[2] for path in DATA.glob("names_of_*_release.txt"))
IMPORT_ALL = """
import importlib, json, sys
missing = []
for line in open(sys.argv[1]):
    module, names = line.split(":")
    imported = importlib.import_module(module)
    missing += [f"{module}.{name}" for name in names.split() if not hasattr(imported, name)]
print(json.dumps(missing))
"""

FIND_MEMBERS = r"""
import importlib, inspect, json, re, sys
from functools import reduce
from meshinfer.renamed import RENAMED, RENAMED_MEMBERS
import meshinfer.engine.loader
missing = []
for line in open(sys.argv[1]):
    target, wanted = re.fullmatch(r"([^ (]+)[ (](.*?)\)?", line.strip()).groups()
    module, _, path = target.partition(":")
    first, *rest = path.split(".")
    owner = getattr(importlib.import_module(module), first)
    thing = reduce(lambda each, name: getattr(each, name, None), rest, owner)
    if "(" in line:
        if not callable(thing):
            continue  # found missing, or renamed, by its class's own line
        parameters = inspect.signature(thing).parameters
        present = {*parameters}
        if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            continue
        name = ".".join([owner.__name__, *(part for part in rest if part != "__init__")])
        present |= {*RENAMED_MEMBERS.get(f"{owner.__module__.removeprefix('meshinfer.')}:{name}", ())}
    else:
        present = {*dir(owner)}.union(*({*vars(base), *inspect.get_annotations(base)} for base in owner.__mro__))
    missing += [f"{target} {name}" for name in wanted.split() if name not in present]
print(json.dumps(missing))
"""
REPLACED = "meshinfer.engine.batching:CacheHandle"
"""It had the methods that mlx-lm's `BatchGenerator` called. Steps are built without that class now."""
CHANGED = {
    # The agent connects these parts with each other; what they need has changed.
    "meshinfer.mesh.key_copies:KeyCopies outbid_again",
    "meshinfer.serving.speed_probe:node_probe update_card",
    # Caches are found by their tokens, not by the session's id, and one method bounds all of them.
    "meshinfer.engine.keeping:Trace caches",
    "meshinfer.engine.keeping:Trace shared_length",
    "meshinfer.engine.keeping:Keeper keeps",
    "meshinfer.engine.keeping:Keeper bound_logs",
}


def run(code: str, *arguments: str) -> str:
    """In a process of its own, because the engine has to be imported in a certain order in this one."""
    return subprocess.run([sys.executable, "-c", code, *arguments], check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize("release", RELEASES)
def test_every_public_name_of_a_release_can_be_imported(release: str) -> None:
    assert json.loads(run(IMPORT_ALL, str(DATA / f"names_of_{release}_release.txt"))) == []


@pytest.mark.parametrize("release", RELEASES)
def test_every_argument_and_attribute_of_a_release_is_accepted(release: str) -> None:
    missing = json.loads(run(FIND_MEMBERS, str(DATA / f"members_of_{release}_release.txt")))
    assert {each for each in missing if not each.startswith(REPLACED)} == (CHANGED if release == "first" else set())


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


def test_a_name_that_never_was_is_an_error() -> None:
    with pytest.raises(AttributeError, match="Nothing"):
        import_module("meshinfer.serving.text").Nothing  # noqa: B018
    with pytest.raises(ModuleNotFoundError):
        import_module("meshinfer.mesh.edges")
