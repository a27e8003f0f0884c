"""`./scripts/test-slow` and `./scripts/chaos` leave nothing out, and resume where they failed."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from scripts.passes import SLOW_PASSES, code_version
from scripts.slow_tests import ROOT, WINE_PARTS, all_parts, listing, run
from tests.outside_tools import required_program


def test_every_file_is_in_one_part() -> None:
    files = [path.relative_to(ROOT) for path in ROOT.glob("tests/**/test_*.py")]
    words = [word for name, command in all_parts(files).items() if name.startswith("tests") for word in command]
    others = [file.as_posix() for file in files if words.count(file.as_posix()) != 1]
    assert others == ["tests/e2e/machine/test_wine_and_linux.py"]


def test_every_test_for_windows_runs_under_wine() -> None:
    matches = [list(ROOT.glob(f"tests/{each}")) for patterns in WINE_PARTS.values() for each in patterns.split()]
    assert all(matches)
    chosen = {Path(__file__)}.union(*matches)
    marked = [path for path in ROOT.glob("tests/**/test_*.py") if b"mark.windows" in path.read_bytes()]
    assert [path.name for path in marked if chosen.isdisjoint((path, *path.parents))] == []


def git_in(clone: Path, *arguments: str) -> str:
    subprocess.run(
        [required_program("git"), "-c", "user.name=t", "-c", "user.email=t@t", *arguments], cwd=clone, check=True
    )
    return code_version(clone)


def commit(clone: Path, file: str, text: str) -> str:
    (clone / file).write_text(text)
    git_in(clone, "add", ".")
    return git_in(clone, "commit", "-qm", text)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    git_in(tmp_path, "init", "-q", "clone")
    commit(tmp_path / "clone", "code", "first")
    return tmp_path / "clone"


def attempt(clone: Path, *, restart: bool = False, **codes: int) -> tuple[list[str], str]:
    """Run parts with these exit codes. Returns those that failed, and those that ran."""
    (log := clone.with_name("log")).write_text("")
    parts = {name: ["sh", "-c", f'printf {name} >>"$0"; exit {code}', str(log)] for name, code in codes.items()}
    return run(parts, clone, restart=restart), log.read_text()


def listed(clone: Path, names: str) -> list[list[str]]:
    return [line.split()[:2] for line in listing({name: [] for name in names}, clone)]


@pytest.mark.posix("it needs git and sh")
def test_only_parts_that_are_due_run(clone: Path) -> None:
    assert attempt(clone, a=0, b=1, c=0) == (["b"], "abc")
    assert attempt(clone, a=0, b=0, c=0) == ([], "b")
    assert attempt(clone, a=0, b=0, c=0) == ([], "")
    assert attempt(clone, a=1, b=0, c=0, restart=True) == (["a"], "abc")
    assert attempt(clone, a=0, b=0, c=0) == ([], "a")


@pytest.mark.posix("it needs git and sh")
def test_a_pass_lasts_until_the_code_changes(clone: Path) -> None:
    first = code_version(clone)
    attempt(clone, b=0, a=0)
    assert (clone / SLOW_PASSES).read_text() == f"a\t{first}\nb\t{first}\n"
    assert commit(clone, "CHANGELOG.md", "with the record") != first
    assert listed(clone, "ac") == [["passed", first], ["due", "never"]]
    second = commit(clone, "code", "second")
    assert attempt(clone, a=0, b=1) == (["b"], "ab")
    assert listed(clone, "ab") == [["passed", second], ["due", first]]
    (clone / SLOW_PASSES).write_text("a\t12345678\n")
    assert listed(clone, "a") == [["due", "12345678"]]


@pytest.mark.ci
@pytest.mark.posix("it needs git and sh")
@pytest.mark.parametrize(
    ("file", "text", "is_due"),
    [
        ("meshinfer/a/late.py", '"""Other words."""\nx = 1  # and a comment', False),
        ("meshinfer/b/unused.py", "x = 2", False),
        ("meshinfer/b/table.tsv", "2", False),
        ("tests/test_other.py", "x = 2", False),
        ("meshinfer/a/late.py", "x = 2", True),
        ("meshinfer/a/child.py", "x = 2", True),
        ("meshinfer/a/sources/kernel.cpp", "2", True),
        ("requirements-dev.txt", "2", True),
        ("tests/started_by_its_path.py", "x = 2", True),
        ("meshinfer/a/seeding.py", "x = 2", True),
    ],
)
def test_a_part_is_due_if_code_that_it_runs_has_changed(clone: Path, file: str, text: str, is_due: bool) -> None:
    sources = dict.fromkeys(("meshinfer/a/__init__.py", "meshinfer/b/__init__.py", file), "x = 1") | {
        "tests/conftest.py": "import meshinfer.a.seeding",
        "tests/test_a.py": "from meshinfer.a import used",
        "meshinfer/a/used.py": "def run():\n    import meshinfer.a.late\n    start('-m', 'meshinfer.a.child')",
    }
    for name, source in sources.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(source)
    commit(clone, "code", "with modules")
    parts = {"tests/a": ["true", "tests/test_a.py"]}
    run(parts, clone)
    commit(clone, file, text)
    assert listing(parts, clone)[0].startswith("due") == is_due


@pytest.mark.posix("it needs git and sh")
def test_only_passes_of_committed_code_are_recorded(clone: Path) -> None:
    with pytest.raises(SystemExit, match="has changed"):
        run({"a": ["sh", "-c", "echo edited >code"]}, clone)
    assert attempt(clone, a=0) == ([], "a")
    assert not (clone / SLOW_PASSES).exists()


@pytest.mark.not_wine("it has no git")
def test_each_change_of_the_code_has_another_version(tmp_path: Path) -> None:
    git = partial(git_in, tmp_path)
    git("init", "-q")
    versions = [git("commit", "-qm", "first", "--allow-empty")]
    for text in ("new", "changed"):
        (tmp_path / "file").write_text(text)
        versions.append(code_version(tmp_path))
    git("add", "file")
    versions.append(git("commit", "-qm", "second"))
    (tmp_path / "file").write_text("edited")
    assert len({*versions, code_version(tmp_path)} - {""}) == 5


@pytest.mark.posix("chaos runs only there")
@pytest.mark.parametrize(
    "arguments",
    [["--only", "kill middle", "--only", "mistyped"], ["--machines", "mistyped"], ["--sample", "0"]],
)
def test_chaos_fails_without_scenarios(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    from scripts import chaos

    monkeypatch.setattr(sys, "argv", ["chaos", *arguments])
    with pytest.raises(SystemExit, match="2"):
        chaos.main()


@pytest.mark.posix("chaos runs only there")
@pytest.mark.slow
def test_chaos_resumes_and_counts_skips(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from scripts import chaos

    few, play, played = chaos.scenarios()[:2], chaos.chaos_simulation.play, []

    def crashing_once(scenario, seed, form):
        played.append(scenario)
        assert len(played) != 2
        return play(scenario, seed, form=form)

    def result(*arguments: str) -> tuple[int, dict[str, int]]:
        monkeypatch.setattr(sys, "argv", ["chaos", "--no-figures", "--sim-runs", "1", *arguments])
        return chaos.main(), json.loads(capsys.readouterr().out.splitlines()[-1])

    monkeypatch.setattr(chaos, "LOG", tmp_path)
    monkeypatch.setattr(chaos, "code_version", lambda: "1")
    monkeypatch.setattr(chaos, "simulated_sections", lambda chosen: [(chaos.PIPELINE, few if chosen else [])])
    monkeypatch.setattr(chaos.chaos_simulation, "play", crashing_once)
    monkeypatch.setattr(chaos.OneMachine, "why_not", lambda: "it needs root")
    monkeypatch.setenv("CI", "")
    assert result("--real-runs", "0") == (1, {"runs": 2, "broken": 1, "skipped": 0})
    assert result("--real-runs", "0") == (0, {"runs": 2, "broken": 0, "skipped": 0})
    assert played == [*few, few[1]]
    assert result("--sample", "1", "--machines", "real small") == (1, {"runs": 0, "broken": 0, "skipped": 1})
    assert result("--real-runs", "0")[0] == 0
    assert played[3:] == [*few], "a run that has passed is repeated"
    assert result("--machines", "real small")[0] == 0
    monkeypatch.setenv("CI", "true")
    assert result("--machines", "real small")[0] == 1
