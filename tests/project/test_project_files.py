"""The lock file, the changelog and the repository agree with the package."""

from __future__ import annotations

import itertools
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

import meshinfer
from meshinfer.api.images.decoding import HEIC_MIN_VERSION, HEIC_PACKAGE
from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.system.locked_install import LOCK
from scripts.check_wheels import PYTHONS, requirement_sets
from scripts.test_needs import needs_of
from tests.outside_tools import required_program

ROOT = Path(__file__).parents[2]


def _applying(lines: list[str], system: str, python: str) -> dict[str, SpecifierSet]:
    facts = {"sys_platform": system, "python_version": python, "python_full_version": f"{python}.0"}
    found: dict[str, SpecifierSet] = {}
    for each in map(Requirement, lines):
        if not each.marker or each.marker.evaluate(facts):
            name = canonicalize_name(each.name)
            found[name] = each.specifier & found.get(name, "")
    return found


def test_the_lock_file_satisfies_every_requirement() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines, lock = [*project["dependencies"], *project["optional-dependencies"]["dev"]], requirement_sets()["lock file"]
    for system, python in itertools.product(("darwin", "linux", "win32"), PYTHONS):
        locked = _applying(lock, system, python)
        for name, wanted in _applying(lines, system, python).items():
            assert any(pin.version in wanted for pin in locked.get(name, ())), f"{name}{wanted}: run ./scripts/lock"


def test_users_get_the_locked_versions_that_are_tested() -> None:
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]
    for_users, tested = (
        re.findall(r"(?m)^(\w.*) \\$", LOCK.read_text(encoding="utf-8")),
        requirement_sets()["lock file"],
    )
    for system, python in itertools.product(("darwin", "linux", "win32"), PYTHONS):
        locked = _applying(for_users, system, python)
        assert locked.items() <= _applying(tested, system, python).items(), "run ./scripts/lock"
        assert locked.keys() >= {"uv", *_applying(needed, system, python)}, "run ./scripts/lock"


@pytest.mark.ci
def test_the_quick_tests_and_those_of_the_planner_need_no_llama_cpp() -> None:
    quick = re.sub(r"#.*", "", (ROOT / "tests" / "quick.txt").read_text(encoding="utf-8")).split()
    assert (needs_of(quick), needs_of(["tests/planning", "-k", "llama"])) == (["kernels"], [])
    assert needs_of(["-n", "3", "--ignore", "tests/sim"]) == ["kernels", "llama", "browser", "fonts"]
    assert needs_of(["mistyped/planning"]) == []
    for file in ("tests/pipeline/speculation/test_mtp.py::test_a", "tests/e2e/engines/test_llama_engine.py"):
        assert needs_of([file]) == ["kernels", "llama"]


def test_the_package_and_the_installers_accept_the_checked_pythons() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert tuple(SpecifierSet(project["requires-python"]).filter(f"3.{minor}" for minor in range(30))) == PYTHONS
    for installer in ("scripts/_environment.sh", "scripts/install.ps1"):
        assert f"version_info < (3, {int(PYTHONS[-1][2:]) + 1})" in (ROOT / installer).read_text(encoding="utf-8")


@pytest.mark.ci
def test_the_modules_that_texts_run_or_import_exist() -> None:
    """No linter sees a module's name in a script, a workflow, the manual or a string."""
    named = re.compile(
        r"""(?:-m |["'; ]import |["']from |(?<!\w)(?:module_command\(\s*|"-m", ))"?(meshinfer(?:\.\w+)+)(?![\w.{])"""
    )
    patterns = ("scripts/**/*", ".ci/*", ".github/**/*", "Dockerfile", "docs/**/*.md", "meshinfer/**/*.py", "meshinfer/**/install.*")  # fmt: skip
    files = (path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file() and path.suffix != ".pyc")
    modules = {name for path in files for name in named.findall(path.read_text(encoding="utf-8"))}
    paths = [ROOT.joinpath(*name.split(".")) for name in sorted(modules)]
    assert "meshinfer.cli.updating" in modules
    assert [path for path in paths if not (path.with_suffix(".py").exists() or (path / "__init__.py").exists())] == []


def _on_a_mac(kind: str, python: str) -> dict[str, SpecifierSet]:
    return _applying(requirement_sets()[kind], "darwin", python)


def test_every_installation_gets_the_heic_decoder_that_the_code_accepts() -> None:
    sets = requirement_sets()
    for system, python in itertools.product(("darwin", "linux", "win32"), PYTHONS):
        assert _applying(sets["meshinfer"], system, python)[HEIC_PACKAGE] == f">={HEIC_MIN_VERSION}"
    assert not [line for line in sets["lock file"] if line.startswith("pi-heif")]


def test_the_table_of_native_parsers_has_the_locked_versions() -> None:
    page = (ROOT / "docs" / "internals" / "releasing.md").read_text(encoding="utf-8")
    rows = re.findall(r"(?m)^\| ([\w-]+) \| (\d\S*) \|", page)
    locked = _applying([*requirement_sets()["lock file"], f"{LLAMA_PACKAGE}=={LLAMA_VERSION}"], "linux", PYTHONS[0])
    assert HEIC_PACKAGE in dict(rows)
    assert [name for name, version in rows if locked[name] != f"=={version}"] == [], "update the rows in releasing.md"


@pytest.mark.parametrize("kind", ["extras", "lock file"])
def test_a_mac_gets_no_opencv_that_lacks_a_wheel_for_macos_14(kind: str) -> None:
    assert "5.1.0.95" not in _on_a_mac(kind, PYTHONS[-1])["opencv-python"]


def test_the_changelog_begins_with_this_version() -> None:
    versions = re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert versions[0] == meshinfer.__version__


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a clone")
@pytest.mark.not_wine("it has no git")
def test_the_repository_holds_no_library_of_others() -> None:
    files = subprocess.run(
        [required_program("git"), "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.splitlines()
    assert [name for name in files if "vendor/" in name or name.endswith((".whl", ".tgz", ".min.js"))] == []
