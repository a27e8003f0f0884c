"""What the user docs of the last release show still exists, unless the changelog says otherwise.

`python -m tests.releases.test_interface` records it at a release. An entry is a kind and some names, such as
`command bench --prompt`. A line of the record has one subject, and after a colon its options, arguments or fields.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from typer.main import get_command

import meshinfer
from meshinfer.api.security.access import ACCESS
from meshinfer.cli.app import app
from meshinfer.cli.configuration.settings import shown_name
from meshinfer.config import SPECS

ROOT = Path(meshinfer.__file__).parents[1]
RECORD = Path(__file__).with_name("data") / "interface.txt"

Names = dict[str, set[str]]
"""The members of each subject."""


def _page(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def _plain(text: str) -> str:
    """Without the names of a route's parameters, which no client sends."""
    return re.sub(r"\{[\w:]+\}", "{}", text)


def _python() -> Iterator[tuple[str, Iterable[str]]]:
    for name in meshinfer.__all__:
        subject = getattr(meshinfer, name)
        if is_dataclass(subject):
            yield name, [each.name for each in fields(subject)]
        elif subject is meshinfer.MeshinferError:
            yield name, vars(subject)
        else:
            yield name, inspect.signature(subject).parameters
    for name, method in inspect.getmembers(meshinfer.Node("127.0.0.1")):
        yield f"node {name}", inspect.signature(method).parameters if inspect.ismethod(method) else ()


def _commands(command: Any, name: str) -> Iterator[tuple[str, Iterable[str]]]:
    yield name, [word for each in command.params for word in (*each.opts, *each.secondary_opts) if word[0] == "-"]
    for word, member in getattr(command, "commands", {}).items():
        yield from _commands(member, f"{name} {word}".removeprefix("meshinfer "))


def _variables() -> set[str]:
    files = (*ROOT.glob("meshinfer/**/*.py"), *ROOT.glob("scripts/install*"), ROOT / "scripts" / "_environment.sh")
    texts = (path.read_text(encoding="utf-8") for path in files if "_vendor" not in path.parts)
    return {name for text in texts for name in re.findall(r"""["{:]([A-Z]+(?:_[A-Z]+)+)\b""", text)}


def existing() -> Names:
    return {
        **{f"python {name}": {*members} for name, members in _python()},
        **{f"command {name}": {*members} for name, members in _commands(get_command(app), "meshinfer")},
        **{f"setting {name}": set() for field, spec in SPECS.items() for name in (shown_name(field), *spec.aliases)},
        **{f"variable {name}": set() for name in _variables()},
        **{f"route {_plain(route)}": set() for route in ACCESS},
    }


def _quoted_words(text: str) -> set[str]:
    spans = re.findall(r"`([^`]+)`", _plain(re.sub(r"(?s)```.*?```", "", text)))
    return {word for span in spans for word in re.findall(r"/[\w/{}.-]*|[\w-]+", span)}


def documented() -> Names:
    """The existing names that the reference of their kind shows."""
    settings = re.sub(r".*\| internal \|", "", _page("docs/reference/settings.md"))
    shown = {
        "python": _quoted_words(_page("docs/reference/python-api.md").partition("| name |")[2]),
        "command": _quoted_words(_page("docs/reference/commands.md")),
        "setting": {*re.findall(r"(?m)^\| `(\w+)`", settings)},
        "variable": _quoted_words(settings),
        "route": _quoted_words(_page("docs/reference/http-api.md")),
    }
    return {
        subject: members & shown[kind]
        for subject, members in existing().items()
        for kind, *words in [subject.split()]
        if shown[kind] >= {*words}
    }


def unexplained(released: Names, present: Names, changes: str) -> list[str]:
    """The released entries that are gone, and whose names no single item of `changes` quotes."""
    items = [_quoted_words(item) for item in re.split(r"(?m)^- ", changes)]
    gone = [subject for subject in released if subject not in present]
    gone += [
        f"{subject} {each}" for subject in released.keys() & present for each in released[subject] - present[subject]
    ]
    return sorted(entry for entry in gone if not any(words >= {*entry.split()[1:]} for words in items))


def test_the_changelog_names_what_is_gone_of_the_last_release() -> None:
    version, *lines = RECORD.read_text(encoding="utf-8").splitlines()
    released = {subject: {*members.split()} for subject, _, members in (line.partition(":") for line in lines)}
    changes, found, _ = _page("CHANGELOG.md").partition(f"\n## {version}\n")

    assert found
    assert {subject.split()[0] for subject in released} == {"python", "command", "setting", "variable", "route"}
    assert unexplained(released, existing(), changes) == [], "restore them, or quote them in an upgrade step"


def test_one_item_of_the_changelog_must_name_an_entry() -> None:
    released = {"command bench": {"--seed", "--plot"}, "command name": {"--remove"}, "route GET /a/{}": set[str]()}
    changes = "- `bench --plot` and `GET /a/{id}` are gone.\n- `run --seed` has a new name."
    assert unexplained(released, {"command bench": set()}, changes) == ["command bench --seed", "command name"]


if __name__ == "__main__":
    entries = (
        f"{subject}: {' '.join(sorted(members))}".removesuffix(": ") for subject, members in documented().items()
    )
    RECORD.write_text("".join(f"{line}\n" for line in (meshinfer.__version__, *sorted(entries))), "utf-8", newline="\n")
