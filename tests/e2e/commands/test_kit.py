"""A real kit for this system installs without the tests' Python, and its agent answers. `tests/extras/kits` has the rest."""

# Needs llama.cpp.

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.cli.engine.extras import INDEX_VARIABLE
from meshinfer.system.kit.installation import this_system
from tests.tools.small_model import link_store, small_model_store

QUESTION = "What is the name of the capital of France?"


@pytest.mark.ci
@pytest.mark.every_commit
@pytest.mark.posix("tests/extras/kits/test_blank_laptops.py has this for Windows")
@pytest.mark.timeout(900)
def test_a_kit_installs_meshinfer_with_its_model(tmp_path: Path):
    stick, user, home = tmp_path / "Zoë's stick", tmp_path / "Zoë", tmp_path / "home"
    home.mkdir()
    link_store(home, small_model_store())
    share = ("share", "--home", home, "--for", this_system(), "--model", "smollm2-135m", "--to", stick)
    # Without a PATH, no kernels are compiled for older processors. Port 1 stands for an index that is out of reach.
    online = os.environ | {"PATH": "", INDEX_VARIABLE: "http://127.0.0.1:1"}
    subprocess.run([sys.executable, "-m", "meshinfer", *share], env=online, check=True)

    blank = {"HOME": str(user), "PATH": f"{os.defpath}:/usr/sbin"}
    subprocess.run(
        ["sh", stick / "install.sh", "--no-keep"], env=blank | {"MESHINFER_HOME": str(user / "home")}, check=True
    )
    shutil.rmtree(stick)

    def typed(*arguments: str) -> str:
        frugal = {name: os.environ[name] for name in ("PYTHONPATH", "MESHINFER_THREADS")}
        command = [user / ".local" / "bin" / "meshinfer", *arguments, "--home", user / "home"]
        return subprocess.check_output(command, env=blank | frugal, stdin=subprocess.DEVNULL, text=True)

    (user / "home" / "settings.toml").write_text("api_port = 0\ndiscovery = false\n", encoding="utf-8")
    try:
        assert "Paris" in typed("run", "smollm2-135m", QUESTION, "--temperature", "0", "--max-tokens", "8")
    finally:
        typed("leave")
