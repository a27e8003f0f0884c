"""The time from a kit to the first answer on a blank Debian, and the rate of a large model's import beside `cp`.

    python -m scripts.bench.kit [--rounds 3] [--only answer|import]

The kit is for all systems, and the installer keeps it, as by default. Making it is not timed. The first answer includes
the agent's first start. This part needs root and debootstrap.

Both copies start with the files out of the page cache, and end when the bytes are on the disk. `pull` is the whole
command, including its start. Source and target are on one disk, which is faster than any USB stick.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench.assets import run
from scripts.bench.gguf_shapes import whole_depth_gguf
from scripts.bench.tables import header, row, spread
from tests.extras.kits.laptops import ASK, COMMAND, STICK, DebianLaptop
from tests.tools.real_agents.machines import CabledMachines
from tests.tools.small_model import link_store, small_model_store

MESHINFER = (sys.executable, "-m", "meshinfer")


def evict(directory: Path) -> None:
    """Drop the files from the page cache."""
    os.sync()
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def first_answer(scratch: Path, rounds: int) -> None:
    (home := scratch / "maker").mkdir()
    link_store(home, small_model_store())
    run(
        *MESHINFER,
        "share",
        "--home",
        home,
        "--for",
        "all",
        "--model",
        "smollm2-135m",
        "--to",
        stick := scratch / "stick",
        "--yes",
    )
    installs, totals = list[float](), list[float]()
    with CabledMachines(scratch) as machines, redirect_stdout(sys.stderr):
        for number in range(rounds):
            laptop = DebianLaptop(machines, f"lap{number}")
            try:
                evict(stick)
                began = time.monotonic()
                laptop.type(f'sh "{STICK}/install.sh"', stick)
                installs.append(time.monotonic() - began)
                assert "Paris" in laptop.type(f"{COMMAND} {shlex.join(ASK)}")
                totals.append(time.monotonic() - began)
            finally:
                laptop.switch_off()
    row("the installer, s", spread(installs, 0))
    row("from the stick to the first answer of SmolLM2-135M, s", spread(totals, 0))


def import_rate(scratch: Path, rounds: int) -> None:
    info = pull(str(whole_depth_gguf("moe")), ModelStore(scratch / "source" / "models"), lambda _: None, "large")
    run(*MESHINFER, "export", "large", folder := scratch / "export", "--home", scratch / "source")
    target, size_bytes = scratch / "target", sum(file.size_bytes for file in info.files)
    commands = {
        "cp": ("cp", "-r", "--reflink=never", folder, target),
        "pull": (*MESHINFER, "pull", folder, "--home", target),
    }
    rates = {name: list[float]() for name in commands}
    for _ in range(rounds):
        for name, command in commands.items():
            evict(folder)
            began = time.monotonic()
            subprocess.run(command, check=True, capture_output=True)
            os.sync()
            rates[name].append(size_bytes / 1e6 / (time.monotonic() - began))
            shutil.rmtree(target)
    for name, values in rates.items():
        row(f"`{name}` of a model of {size_bytes / 1e9:.1f} GB, MB/s", spread(values, 0))
    row(
        "`pull` against `cp`",
        spread((ours / theirs for ours, theirs in zip(rates["pull"], rates["cp"], strict=True)), 2),
    )


def main() -> None:
    parts = {"answer": first_answer, "import": import_rate}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=parts)
    given = parser.parse_args()
    header("a kit", "median (range)")
    for name, part in parts.items():
        if given.only in (None, name):
            with tempfile.TemporaryDirectory() as scratch:
                part(Path(scratch), given.rounds)


if __name__ == "__main__":
    main()
