"""`scripts/_environment.sh` on a Mac. The system's commands, its Pythons and pip are fakes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.check_wheels import PYTHONS

SCRIPTS = Path(__file__).parents[2] / "scripts"
TOOLS = ("cat", "cksum", "cp", "cut", "dirname", "env", "ln", "mkdir", "mktemp", "mv", "rm", "sh", "tail", "touch")
PYTHON = """
case "$*" in
    -V | --version) echo Python VERSION.0 ;;
    *version_info*) exec "REAL" -S -c "FACTS
$2" ;;
    *"updating restore"*) cp -R "$5" "${0%/*}/../restored" ;;
    *platform.machine*) echo MACHINE ;;
    "-m venv "*) mkdir -p "$3/bin" "$3/lib" && cp "$0" "$3/bin/python" ;;
    *locked_install*)
        [ -z "${OFFLINE:-}" ] || exit 1
        mkdir -p "$CHECKOUT/meshinfer/_vendor/libp2p" "$CHECKOUT/meshinfer/api/web/vendor"
        touch "$CHECKOUT/meshinfer/api/web/vendor/preact.js" "${0%/*}/../meshinfer.pth" ;;
    *"import meshinfer") [ -f "${0%/*}/../meshinfer.pth" ] ;;
esac
"""
UV = """
case "$2" in
    install) cp "$PATH/download" "$HOME/fetched" ;;
    find) echo "$HOME/fetched" ;;
esac
"""

pytestmark = pytest.mark.posix("a shell script")


class Mac:
    """A Mac with Apple silicon and a checkout in Documents."""

    def __init__(self, root: Path) -> None:
        self.home, self.programs = root / "a home", root / "bin"
        self.checkout = self.home / "Documents" / "a checkout"
        (self.checkout / "scripts").mkdir(parents=True)
        self.programs.mkdir()
        script = (SCRIPTS / "_environment.sh").read_text(encoding="utf-8")
        for place in ("/opt/homebrew", "/Library/Frameworks"):  # hide the Pythons of a real Mac
            script = script.replace(place, "/nonexistent")
        (self.checkout / "scripts" / "_environment.sh").write_text(script, encoding="utf-8")
        (self.checkout / "scripts" / "run").write_text(
            'set -eu\n. "$(dirname -- "$0")/_environment.sh"\nenvironment runtime || exit 1\necho "$PYTHON"\n'
        )
        (self.checkout / "meshinfer" / "system").mkdir(parents=True)
        for name in (
            "pyproject.toml",
            "requirements-dev.txt",
            "meshinfer/system/requirements.txt",
            "meshinfer/__init__.py",
        ):
            (self.checkout / name).touch()
        for tool in TOOLS:
            (self.programs / tool).symlink_to(str(shutil.which(tool)))
        self.program("uname", 'if [ "$1" = -s ]; then echo Darwin; else echo arm64; fi')
        self.program("sysctl", 'echo "${TRANSLATED:-0}"')
        self.program("sw_vers", "echo 15.3.1")
        self.python("python3", "arm64")

    def program(self, name: str, text: str) -> None:
        (self.programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.programs / name).chmod(0o755)

    def python(self, name: str, machine: str = "arm64", version: str = "3.15") -> None:
        """A real Python runs the script's probe, with the facts of `version`. A final t means free-threaded."""
        facts = f"import sys, sysconfig; sys.version_info = (3, {version[2:].rstrip('t')}, 0); "
        facts += f"sysconfig.get_config_var = lambda _: {version.endswith('t')}"
        text = PYTHON.replace("MACHINE", machine).replace("VERSION", version).replace("FACTS", facts)
        self.program(name, text.replace("REAL", sys.executable))

    def version(self, **variables: str) -> str:
        """Run the script, and return the version of the environment's Python."""
        python = self.environment(**variables) / "bin" / "python"
        return subprocess.check_output([python, "-V"], text=True).split()[1].removesuffix(".0")

    def run(self, stdin: int = subprocess.DEVNULL, /, **variables: str) -> subprocess.CompletedProcess[str]:
        variables |= {"HOME": str(self.home), "PATH": str(self.programs), "CHECKOUT": str(self.checkout)}
        command = ["/bin/sh", self.checkout / "scripts" / "run"]
        return subprocess.run(
            command, stdin=stdin, env=variables, capture_output=True, text=True, timeout=30, check=False
        )

    def environment(self, **variables: str) -> Path:
        done = self.run(**variables)
        assert done.returncode == 0, done.stderr
        return Path(done.stdout.strip()).parents[1]


@pytest.fixture
def mac(tmp_path: Path) -> Mac:
    return Mac(tmp_path)


def test_the_environment_is_outside_the_folders_of_icloud_and_is_made_once(mac: Mac) -> None:
    environment = mac.environment()
    assert environment.is_relative_to(mac.home / "Library")
    assert (mac.checkout / ".venv").resolve() == environment.resolve()
    assert mac.run().stderr == ""


@pytest.mark.parametrize("lost", [".venv/meshinfer.pth", "meshinfer/api/web/vendor/preact.js"])
def test_an_environment_that_lost_a_file_is_installed_again(mac: Mac, lost: str) -> None:
    mac.environment()
    (mac.checkout / lost).unlink()
    mac.environment()
    assert (mac.checkout / lost).exists()


def test_an_intel_python_is_passed_over(mac: Mac) -> None:
    mac.python("python3", "x86_64")
    mac.python("python3.15", "arm64")
    assert "echo arm64" in (mac.environment() / "bin" / "python").read_text()


def test_an_intel_python_that_was_asked_for_is_refused_by_name(mac: Mac) -> None:
    mac.python("python3", "x86_64")
    done = mac.run(MESHINFER_PYTHON="python3")
    assert done.returncode == 1
    assert f"a Python for Apple silicon; found: {mac.programs}/python3, which is for Intel" in done.stderr


def test_a_terminal_under_rosetta_runs_the_script_natively(mac: Mac) -> None:
    mac.program(
        "uname", 'if [ "$1" = -s ]; then echo Darwin; elif [ "$TRANSLATED" = 1 ]; then echo x86_64; else echo arm64; fi'
    )
    mac.program("arch", '[ "$1" = -arm64 ] && shift && TRANSLATED=0 exec "$@"')
    assert mac.environment(TRANSLATED="1").is_dir()


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("uname", 'if [ "$1" = -s ]; then echo Darwin; else echo x86_64; fi', "has an Intel processor"),
        ("sw_vers", "echo 13.7", "needs macOS 14 or newer; this Mac has 13.7"),
    ],
)
def test_a_mac_that_cannot_run_mlx_is_told_why(mac: Mac, name: str, text: str, reason: str) -> None:
    mac.program(name, text)
    done = mac.run()
    assert done.returncode == 1
    assert reason in done.stderr


@pytest.mark.ci
@pytest.mark.parametrize("version", [PYTHONS[0], PYTHONS[-1]])
@pytest.mark.parametrize("unfit", ["3.13", "3.15t", "3.16"])
def test_a_python_without_wheels_is_passed_over(mac: Mac, unfit: str, version: str) -> None:
    mac.python("python3", version=unfit)
    mac.python(f"python{version}", version=version)
    assert mac.version() == version


def test_an_old_python_is_named_in_the_refusal(mac: Mac) -> None:
    mac.program("python3", 'test "$1" = --version && echo Python 3.11.2')
    assert "found: Python 3.11.2." in mac.run().stderr


@pytest.mark.parametrize("place", [".pyenv/versions/3.15.1", ".local/share/uv/python/cpython-3.15.1-macos"])
def test_the_pythons_of_pyenv_and_uv_are_found(mac: Mac, place: str) -> None:
    mac.python("python3", version="3.9")
    (mac.home / place / "bin").mkdir(parents=True)
    mac.python(str(mac.home / place / "bin" / "python3"), version="3.15")
    assert mac.version() == "3.15"


def test_a_named_python_replaces_the_environment_and_stays(mac: Mac) -> None:
    mac.python("other", version="3.14")
    assert (mac.version(), mac.version(MESHINFER_PYTHON="other")) == ("3.15", "3.14")
    (mac.programs / "python3").unlink()
    (mac.checkout / "pyproject.toml").write_text("an update")
    assert mac.version() == "3.14"


def test_an_unfit_environment_is_replaced_and_its_extras_outlive_a_failure(mac: Mac) -> None:
    environment = mac.environment()
    (environment / "lib" / "llama_cpp").touch()
    mac.python(str(environment / "bin" / "python"), version="3.16")
    assert mac.run(OFFLINE="1").returncode == 1
    assert mac.version() == "3.15"
    assert (environment / "restored" / "llama_cpp").exists()
    assert not (environment / ".meshinfer-replaced").exists()


def _notes(*files: Path) -> tuple[Path, ...]:
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    return files


@pytest.mark.parametrize("name", ["thesis/notes.txt", ".hidden", "lib/notes.txt", "pyvenv.cfg"])
def test_a_folder_of_the_user_stays_as_it_is(mac: Mac, name: str) -> None:
    _notes((folder := mac.home / "mine") / name)
    before = set(mac.home.rglob("*"))
    done = mac.run(MESHINFER_VENV=str(folder))
    assert done.returncode == 1
    assert "did not make it" in done.stderr
    assert set(mac.home.rglob("*")) == before


@pytest.mark.ci
@pytest.mark.parametrize("is_ours", [False, True])
def test_only_an_environment_that_the_scripts_have_made_is_replaced(mac: Mac, is_ours: bool) -> None:
    folder = mac.home / "env"
    package, *notes = _notes(folder / "lib/package", folder / "notes", folder / "bin/tool", mac.home / "env.replaced/a")
    _notes(folder / "pyvenv.cfg", *[folder / ".meshinfer-made"] * is_ours)
    mac.python(str(folder / "bin" / "python"))
    assert mac.environment(MESHINFER_VENV=str(folder)) == folder

    mac.python(str(folder / "bin" / "python"), version="3.16")
    assert (mac.run(MESHINFER_VENV=str(folder)).returncode == 0) == is_ours
    assert package.exists() != is_ours
    assert all(file.exists() for file in notes)


@pytest.mark.ci
@pytest.mark.parametrize("has_uv", [True, False])
@pytest.mark.parametrize(
    ("typed", "variable", "agrees"),
    [(b"y\n", "", True), (b"\n", "", False), (b"", "", False), (b"", "yes", True), (b"y\n", "no", False)],
)
def test_python_is_downloaded_only_with_consent(
    mac: Mac, has_uv: bool, typed: bytes, variable: str, agrees: bool
) -> None:
    mac.python("python3", version="3.9")
    mac.python("download", version="3.15")
    mac.program("uv" if has_uv else "remote-uv", UV)
    mac.program("curl", """touch "$HOME/curl"; echo 'cp "$PATH/remote-uv" "$UV_UNMANAGED_INSTALL/uv"' """)
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal, "rb"):
        keys.write(typed)
        done = mac.run(terminal if typed else subprocess.DEVNULL, MESHINFER_FETCH_PYTHON=variable)
    assert (done.returncode == 0) == (mac.home / "fetched").exists() == agrees, done.stderr
    assert (mac.home / "curl").exists() == (agrees and not has_uv)
    assert ("MESHINFER_FETCH_PYTHON=yes" in done.stderr) != agrees
