"""Pins the newest conda-forge packages of a kit's Python for each system: `python -m scripts.lock_pythons`.

It needs micromamba. Afterwards, run the slow tests of `tests/extras/kits`, which check that no library is missing.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from pathlib import Path

from meshinfer.extras.kits.pythons import LOCK
from meshinfer.extras.kits.systems import PYTHON_VERSION, SYSTEMS

_OLDEST = {"CONDA_OVERRIDE_GLIBC": "2.35", "CONDA_OVERRIDE_OSX": "14.0"}
_LEFT_OUT = ("ca-certificates", "ld_impl", "libpython", "ncurses", "pip", "python_abi", "readline", "tk", "tzdata")  # fmt: skip
"""Beginnings of the names of packages that are empty, or that meshinfer does not use. Python is linked statically."""


def packages_for(subdir: str) -> list[str]:
    """The lock file's lines for one of conda's platforms."""
    wanted = "python={}.{}".format(*PYTHON_VERSION)
    with tempfile.TemporaryDirectory() as scratch:
        options = ("--dry-run", "--json", "--yes", "--override-channels", "--channel", "conda-forge")
        command = ["micromamba", "create", *options, "--platform", subdir, "--prefix", Path(scratch, "env"), wanted]
        solved = json.loads(subprocess.check_output(command, env=os.environ | _OLDEST))["actions"]["LINK"]
    used = (each for each in solved if not each["name"].startswith(_LEFT_OUT))
    return sorted(f"{each['subdir']}/{each['fn']} {each['size']} {each['sha256']}" for each in used)


if __name__ == "__main__":
    lines = [line for system in SYSTEMS.values() for line in packages_for(system.conda_subdir)]
    head = "# conda-forge's packages for a kit's Python, with size and SHA-256. `python -m scripts.lock_pythons` writes this."
    LOCK.write_text("\n".join([head, *lines, ""]), encoding="utf-8")
