"""A built wheel and a git URL each install outside the checkout, and give a first answer and the page.

Slow: each installs all dependencies into a new environment. The git URL names the last commit, not the working tree.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from meshinfer.system.host import is_windows
from meshinfer.transport.home_lock import api_of
from tests.e2e.mesh import FRANCE
from tests.tools.small_model import link_store

ROOT = Path(__file__).parents[3]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.not_wine("it has no git, and no settings for pip"),
]


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    done = subprocess.run(
        command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_an_installation_answers_and_shows_the_page(tmp_path: Path, model_store: Path, source: str) -> None:
    run(sys.executable, "-m", "venv", "environment", cwd=tmp_path)
    programs, home = tmp_path / "environment" / ("Scripts" if is_windows() else "bin"), tmp_path / "home"
    requirement = f"git+{ROOT.as_uri()}"
    if source == "wheel":
        run(programs / "pip", "wheel", "--no-deps", ROOT, cwd=tmp_path)
        requirement = str(next(tmp_path.glob("meshinfer-*.whl")))
    run(programs / "pip", "install", "--no-compile", requirement, cwd=tmp_path)
    home.mkdir()
    link_store(home, model_store)
    (home / "settings.toml").write_text("api_port = 0\ndiscovery = false\nloopback = true\n")

    def meshinfer(*arguments: str) -> str:
        return run(programs / "meshinfer", *arguments, cwd=tmp_path, MESHINFER_HOME=str(home))

    try:
        assert "Paris" in meshinfer("run", "smollm2-135m", FRANCE, "--temperature", "0")
        with httpx.Client(base_url=str(api_of(home)), headers={"accept": "text/html"}, trust_env=False) as client:
            assert "main.js" in client.get("/").raise_for_status().text
            for library in ("preact.js", "hooks.js", "htm.js", "markdown-it.js", "temml.js", "highlight.js"):
                assert "export" in client.get(f"/page/vendor/{library}").raise_for_status().text
            assert "=== preact" in client.get("/page/vendor/LICENSES.txt").text
    finally:
        meshinfer("leave")
    assert list(programs.parent.glob("lib/*/site-packages/meshinfer/_vendor/libp2p-*.dist-info/**/LICENSE*"))
