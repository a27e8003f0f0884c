"""Installing on a Debian that has Python and git but no compiler, as a user without root. `debootstrap` makes it in a directory.

Slow: it downloads about a gigabyte, and compiles the kernels for the wheel. On Debian: `apt-get install debootstrap`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.real_agents.machines import needs_root

ROOT = Path(__file__).parents[3]
INSTALL_SECONDS = 900
PACKAGES = "ca-certificates,git,pipx,python3-venv"
NETWORK = ("/etc/resolv.conf", "/etc/hosts", "/etc/pip.conf", "/etc/ssl/certs/ca-certificates.crt")
"""Files with which this machine reaches a package index."""
SETTINGS = ("PIP_", "UV_", "HTTP_", "HTTPS_", "NO_", "SSL_", "NPM_CONFIG_", "npm_config_")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(needs_root("debootstrap")), reason=needs_root("debootstrap")),
]


class Debian:
    """A directory with an installed system, and a user in it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        subprocess.run(
            ["debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", root], check=True, timeout=1800
        )
        for file in NETWORK:
            if Path(file).exists():
                shutil.copyfile(file, root / file[1:])
        settings = [f"{name}={value}\n" for name, value in os.environ.items() if name.startswith(SETTINGS)]
        (root / "etc" / "environment").write_text("".join(settings))
        self._run("useradd --create-home --shell /bin/bash anna")

    def as_user(self, script: str) -> str:
        """What the script prints in a new terminal of the user."""
        (self.root / "tmp" / "script").write_text(f"set -eu\n{script}\n")
        return self._run("su - anna -c 'sh /tmp/script'")

    def _run(self, command: str) -> str:
        # All processes and mounts end with the command.
        enter = 'mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev" && exec chroot "$0" /bin/sh -c "$1"'
        done = subprocess.run(
            ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", enter, self.root, command],
            capture_output=True,
            text=True,
            timeout=INSTALL_SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Debian:
    """The system, with the current commit of this repository in the user's home."""
    system = Debian(tmp_path_factory.mktemp("debian") / "root")
    home = system.root / "home" / "anna"
    subprocess.run(["git", "clone", "--quiet", ROOT.as_uri(), home / "source"], check=True)
    system._run("chown -R anna: /home/anna/source")
    assert not list((system.root / "usr" / "bin").glob("*g++*")) + list((system.root / "usr" / "bin").glob("*gcc*"))
    return system


def test_the_wheel_answers_with_the_kernels(debian: Debian) -> None:
    made = subprocess.run([sys.executable, "scripts/wheel.py"], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    wheel = Path(made.stdout.splitlines()[-1])
    shutil.copyfile(wheel, debian.root / "tmp" / wheel.name)
    answer = debian.as_user(f"""
        python3 -m venv ~/environment
        . ~/environment/bin/activate
        pip install --quiet /tmp/{wheel.name}
        meshinfer models pull smollm2-135m
        meshinfer up --no-discovery --api-port 0 >up.log 2>&1 &
        until meshinfer status >/dev/null 2>&1; do kill -0 $! || {{ cat up.log; exit 1; }}; sleep 1; done
        meshinfer chat smollm2-135m "What is the capital of France?"
        meshinfer doctor | grep engine
        meshinfer leave
    """)
    assert "Paris" in answer
    assert "slower" not in answer


# Debian's pipx 1.1 takes no git address without a host.
@pytest.mark.parametrize(
    ("tool", "source"),
    [("pipx", "~/source"), ("uv tool", "~/source"), ("uv tool", "git+file:///home/anna/source")],
)
def test_one_line_puts_the_command_on_the_path(debian: Debian, tool: str, source: str) -> None:
    debian.as_user(f"pipx install uv; PATH=~/.local/bin:$PATH {tool} install --force {source}")
    assert debian.as_user("meshinfer version").startswith("meshinfer ")
    debian.as_user(f"{tool} uninstall meshinfer")
