"""What `./scripts/test-windows` installs, and when it compiles llama.cpp."""

from __future__ import annotations

import pytest

from scripts.windows.__main__ import QUICK, plan_for, quick_tests
from scripts.windows.environment import locked, needed

LOCK = """# a comment
colorama==0.4.6 ; sys_platform == 'win32' \\
    --hash=sha256:aa \\
    --hash=sha256:bb
scipy==1.17.1 ; python_full_version < '3.12' \\
    --hash=sha256:cc
scipy==1.18.1 ; python_full_version >= '3.12' \\
    --hash=sha256:dd
trio==0.35.0 \\
    --hash=sha256:ee
"""


def test_markers_are_evaluated_for_windows_also_those_of_dependencies() -> None:
    names = needed(["pytest>=8", "pywin32; sys_platform == 'win32'", "uvloop; sys_platform == 'linux'", "ruff"])
    assert names >= {"pytest", "colorama", "pywin32"}
    assert names.isdisjoint({"uvloop", "ruff"})


def test_locked_entries_keep_their_hashes_and_lose_their_markers() -> None:
    assert [line.split() for line in locked(LOCK, {"colorama", "scipy"}).splitlines()] == [
        ["colorama==0.4.6", "--hash=sha256:aa", "--hash=sha256:bb"],
        ["scipy==1.18.1", "--hash=sha256:dd"],
    ]


def test_a_package_that_is_not_locked_is_named() -> None:
    with pytest.raises(SystemExit, match="lacks pywin32 for Windows"):
        locked(LOCK, {"trio", "pywin32"})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "is_needed"),
    [
        (["--quick"], False),
        (["-x"], True),
        (["tests/engine/llama/test_stage.py::test_a"], True),
        (["tests/wire", "-k", "llama"], False),
    ],
)
def test_llama_cpp_is_compiled_only_for_tests_that_may_use_it(arguments: list[str], is_needed: bool) -> None:
    assert plan_for(arguments).with_llama == is_needed


def test_the_quick_tests_exist() -> None:
    assert {(QUICK.parents[1] / each.partition("::")[0]).exists() for each in quick_tests()} == {True}
