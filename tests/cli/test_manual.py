"""The manual has every option, variable and route. It and the advice in messages name only what exists."""

import re
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from meshinfer.cli.app import app
from scripts import reference

ROOT = Path(__file__).parents[2]
PAGES = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
SOURCES = sorted([*ROOT.glob("meshinfer/**/*.py"), *ROOT.glob("tests/tools/**/*.py")])
TAKES_OPTIONS_OF = {"service install": "up", "batch": "batch run"}
COMMON = {"--home", "--api", "--api-key", "--json", "--help", "--verbose"}
"""Options that one sentence of the manual explains for all commands."""


def _commands() -> dict[str, set[str]]:
    """The options of each command, by its name."""
    found: dict[str, set[str]] = {}

    def look(command: Any, name: str) -> None:
        found[name] = {
            option
            for each in command.params
            if not getattr(each, "hidden", False)
            for option in (*each.opts, *each.secondary_opts)
            if option.startswith("--")
        }
        for sub_name, sub in getattr(command, "commands", {}).items():
            look(sub, f"{name} {sub_name}".strip())

    look(get_command(app), "")
    for name, other in TAKES_OPTIONS_OF.items():
        found[name] |= found[other]
    return found


OPTIONS = _commands()


def _headings(page: Path) -> set[str]:
    """The anchors that GitHub makes."""
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    return {
        re.sub(r"[^\w\- ]", "", line.lower()).replace(" ", "-") for line in re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    }


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CHANGELOG.md"], ids=lambda page: page.relative_to(ROOT).as_posix())
def test_links_between_pages_lead_somewhere(page: Path):
    for target in re.findall(
        r"\]\(([^)]+)\)", re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    ):
        name, _, heading = target.partition("#")
        if not target.startswith("http"):
            linked = page.parent / name if name else page
            assert linked.exists(), target
            assert not heading or heading in _headings(linked), target


def test_pages_that_messages_comments_and_the_web_page_name_exist():
    others = (
        "meshinfer/api/web/*.*",
        "meshinfer/**/*.ps1",
        "scripts/*",
        "scripts/*/*.py",
        "Dockerfile",
        "pyproject.toml",
    )
    files = [*SOURCES, *(path for pattern in others for path in ROOT.glob(pattern) if path.is_file())]
    texts = (path.read_text(encoding="utf-8", errors="replace") for path in files if "_vendor" not in path.parts)
    named = {found for text in texts for found in re.findall(r"(?<!/)(docs/[\w/-]+\.md)(?:#([\w-]+))?", text)}

    assert named
    for name, heading in named:
        assert heading in {"", *_headings(ROOT / name)}, name


def test_the_index_has_every_page():
    index = ROOT / "docs" / "README.md"
    listed = {index.parent / name for name in re.findall(r"\]\(([^)]+)\)", index.read_text(encoding="utf-8"))}

    assert {ROOT / "README.md", index, *listed} == {*PAGES}


def test_the_generated_references_are_current():
    for page, text in reference.pages().items():
        assert page.read_text(encoding="utf-8") == text, "run python -m scripts.reference"


@pytest.mark.parametrize("files", [PAGES, SOURCES], ids=["manual", "messages"])
def test_commands_that_users_are_told_to_type_exist(files: tuple[Path, ...]):
    typed = re.compile(
        r"(?:^\$ |`)meshinfer ((?:models |service |cache |engine |keys |stored (?=rm)|batch (?=collect|cancel|list|rm))?[a-z]+)\b([^`#\n|]*)",
        re.MULTILINE,
    )

    wrong = [
        f"{path.name}: meshinfer {name}{rest}"
        for path in files
        for name, rest in typed.findall(path.read_text(encoding="utf-8"))
        if name not in OPTIONS
        or (name != "launch" and not {*re.findall(r" (--[a-z-]+)", rest)} <= OPTIONS[name] | COMMON)
    ]

    assert not wrong


def test_every_option_is_in_the_manual():
    manual = " ".join(page.read_text(encoding="utf-8") for page in PAGES)

    missing = [
        f"{name} {option}"
        for name, options in OPTIONS.items()
        if name and name != "simulate"
        for option in options - COMMON
        if not re.search(rf"{option}\b", manual)
    ]

    assert not missing


def test_every_variable_is_in_the_manual():
    named = re.compile(r"MESHINFER_[A-Z]+(?:_[A-Z]+)*")
    used = {name for path in SOURCES for name in named.findall(path.read_text(encoding="utf-8"))}

    assert used <= {*named.findall((ROOT / "docs" / "reference" / "settings.md").read_text(encoding="utf-8"))}


def test_every_route_is_in_the_manual():
    page = (ROOT / "docs" / "reference" / "http-api.md").read_text(encoding="utf-8")
    declared = [
        line for path in SOURCES for line in re.findall(r"(?:@route|Route)\(.*", path.read_text(encoding="utf-8"))
    ]
    routes = {route for line in declared for route in re.findall(r'"(/[^"{]+)', line)}

    assert len(routes) > 20
    assert not [route for route in routes if route.rstrip("/") not in page and not route.startswith("/page/")]
