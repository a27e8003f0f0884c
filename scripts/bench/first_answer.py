"""How long a new user waits: from `pip install` in an empty environment to the first answer, step by step.

    python -m scripts.bench.first_answer [--source git+file:///path/to/clone | --installed] [--model smollm2-135m] [--rounds 3]

Each round has an environment, a home and a cache of its own, so nothing is left from an earlier one; pip's download cache
stays. `--installed` skips the installation and uses this environment. An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from scripts.bench import assets
from scripts.bench.tables import header, row, spread

INSTALL_STEPS = ("`python -m venv`", "`pip install`")
STEPS = ("first `meshinfer up`", "`meshinfer models pull`", "first `meshinfer chat`", "second `meshinfer chat`")
QUESTION = "What is the capital of France?"


def play(source: str | None, model: str, root: Path) -> list[float]:
    """The seconds of each step. Without a source, nothing is installed."""
    environment = {name: value for name, value in os.environ.items() if name not in {"PYTHONPATH", "VIRTUAL_ENV"}}
    environment |= {"HOME": str(root), "MESHINFER_HOME": str(root / "home"), "XDG_CACHE_HOME": str(root / "cache")}
    environment["PIP_CACHE_DIR"] = subprocess.run(
        [sys.executable, "-m", "pip", "cache", "dir"], capture_output=True, text=True, check=True
    ).stdout.strip()
    seconds: list[float] = []

    def run(*command: str | Path) -> None:
        began = time.monotonic()
        subprocess.run(command, env=environment, cwd=root, check=True, stdout=subprocess.DEVNULL)
        seconds.append(time.monotonic() - began)

    programs = root / "environment" / "bin" if source else Path(sys.executable).parent
    if source:
        run(sys.executable, "-m", "venv", root / "environment")
        run(programs / "pip", "install", "--quiet", source)
    meshinfer = programs / "meshinfer"
    began = time.monotonic()
    options = ("--json", "--loopback", "--no-discovery", "--api-port", "0")
    with subprocess.Popen([meshinfer, "up", *options], env=environment, cwd=root, stdout=subprocess.PIPE) as agent:
        try:
            assert agent.stdout is not None
            url = json.loads(agent.stdout.readline())["api_url"]
            seconds.append(time.monotonic() - began)
            run(meshinfer, "models", "pull", model)
            for _ in range(2):
                run(meshinfer, "chat", model, QUESTION, "--temperature", "0", "--api", url)
        finally:
            agent.terminate()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", default=f"git+file://{assets.ROOT}", help="what pip installs")
    parser.add_argument("--installed", action="store_const", const=None, dest="source", help="use this environment")
    parser.add_argument("--model", default=assets.SMALL)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    rounds: list[list[float]] = []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as root:
            rounds.append(play(options.source, options.model, Path(root)))
    header("from an empty home and cache", *(INSTALL_STEPS if options.source else ()), *STEPS)
    title = "SmolLM2-135M" if options.model == assets.SMALL else options.model
    row(f"{title}, seconds", *map(spread, zip(*rounds, strict=True)))


if __name__ == "__main__":
    main()
