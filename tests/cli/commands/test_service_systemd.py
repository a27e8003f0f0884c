"""`meshinfer service` with a real systemd, which runs in namespaces of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.real_agents.machines import needs_root

SYSTEMD = "/lib/systemd/systemd"

SCRIPT = f"""
set -eu
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system "$XDG_RUNTIME_DIR"
{SYSTEMD} --user >/dev/null 2>&1 &
until systemctl --user import-environment PYTHONPATH 2>/dev/null; do sleep 0.1; done
trap 'systemctl --user exit' EXIT
service() {{ "$PYTHON" -m meshinfer.cli service "$@"; }}
service status || true
service install --loopback --api-port 0 --no-discovery --api-key s3cret --name 'a "b" $HOME 50% c'
sed -i 's/"version": *"/&0.0./; s/"stamp": *"/&earlier/' "$MESHINFER_HOME/agent.build"
"$PYTHON" -m meshinfer.cli.updating apply
test "$(grep -c earlier "$MESHINFER_HOME/agent.build")" = 0
"$PYTHON" -m meshinfer.cli status --api-key s3cret
service status
service remove
service status || true
"""


@pytest.mark.root
@pytest.mark.slow
def test_the_agent_runs_as_a_service_with_its_options_until_it_is_removed(tmp_path: Path):
    if why_not := needs_root("unshare", "systemctl") or ("" if Path(SYSTEMD).exists() else "it needs systemd"):
        pytest.skip(why_not)
    places = {"HOME": "home", "XDG_CONFIG_HOME": "config", "XDG_RUNTIME_DIR": "run", "MESHINFER_HOME": "node"}
    environment = {**os.environ, "PYTHON": sys.executable, "MESHINFER_KERNELS": "off"}
    environment |= {key: str(tmp_path / at) for key, at in places.items()}
    (tmp_path / "home").mkdir()

    done = subprocess.run(
        ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "bash", "-c", SCRIPT],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
    )

    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert (lines[0], lines[-2], lines[-1]) == ("not installed", "running", "not installed")
    assert 'a "b" $HOME 50% c (asked)' in done.stdout
