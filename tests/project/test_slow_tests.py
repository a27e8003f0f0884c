"""`./scripts/test-slow` leaves out no file, and continues where it failed."""

import sys
from pathlib import Path

from scripts.slow_tests import ROOT, WINE_PARTS, all_parts, run


def test_every_file_is_in_one_part() -> None:
    words = [word for name, command in all_parts().items() if name.startswith("tests") for word in command]
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    others = [file for file in files if words.count(file) != 1 and "node_modules" not in file]
    assert others == ["tests/e2e/test_wine_and_linux.py"]


def test_every_test_for_windows_runs_under_wine() -> None:
    matches = [list(ROOT.glob(f"tests/{each}")) for patterns in WINE_PARTS.values() for each in patterns.split()]
    assert all(matches)
    chosen = {Path(__file__)}.union(*matches)
    marked = [path for path in ROOT.glob("tests/**/test_*.py") if b"mark.windows" in path.read_bytes()]
    assert [path.name for path in marked if chosen.isdisjoint((path, *path.parents))] == []


def test_only_failed_parts_are_repeated_until_all_have_passed(tmp_path: Path) -> None:
    log, record = tmp_path / "log", tmp_path / "passed"
    program = "import sys; open(sys.argv[1], 'a').write(sys.argv[2]); sys.exit(int(sys.argv[3]))"

    def attempt(*, restart: bool = False, **codes: int) -> tuple[list[str], str]:
        log.write_text("")
        parts = {name: [sys.executable, "-c", program, str(log), name, str(code)] for name, code in codes.items()}
        return run(parts, record, restart=restart), log.read_text()

    assert attempt(a=0, b=1, c=5) == (["b"], "abc")
    assert attempt(a=0, b=0, c=5) == ([], "b")
    assert attempt(a=1, b=0, c=5) == (["a"], "abc")
    assert attempt(a=0, b=0, c=5, restart=True) == ([], "abc")
