"""Adds to meshinfer's wheel what the repository does not hold: bundled libraries, and CPU kernels from `scripts/wheel`."""

from __future__ import annotations

import platform
import runpy
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class WheelContents(BuildHookInterface):
    """Found by hatchling, because it is the only hook in this file."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Called before the wheel is written."""
        if sys.platform == "darwin" and platform.machine() != "arm64":
            # pip would only say that it finds no version of mlx.
            sys.exit(
                f"{sys.executable} is a Python for Intel processors, and MLX needs one for Apple silicon. "
                "Install one from python.org, or with Homebrew in /opt/homebrew."
            )
        project = Path(self.root)
        self._scratch = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)  # a virus scanner may hold a file
        target = project if version == "editable" else Path(self._scratch.name)
        bundled = runpy.run_path(str(project / "scripts" / "bundled.py"))  # this directory is not on sys.path
        try:
            bundled["unpack_all"](project, target)
        except bundled["CannotFetch"] as error:
            sys.exit(str(error))
        if version == "editable":
            return  # the agent compiles the kernels
        for directory in (bundled["PYTHON_LIBRARIES"], bundled["PAGE_LIBRARIES"]):
            build_data["force_include"][str(target / directory)] = directory
        build_data["force_include"][str(project / "CHANGELOG.md")] = (
            "meshinfer/CHANGELOG.md"  # `update` shows its steps
        )
        kernels = sorted((project / "build" / "kernels").glob("*/*"))
        if kernels:
            build_data["force_include"] |= {
                str(path): f"meshinfer/engine/{path.parent.name}/cpu/{path.name}" for path in kernels
            }
            # It fits every Python on one kind of processor, and the systems that MLX's own wheel fits.
            processor = "aarch64" if kernels[0].name.startswith("arm") else "x86_64"
            system = "win_amd64" if kernels[0].suffix == ".dll" else f"manylinux_2_35_{processor}"
            build_data |= {"pure_python": False, "tag": f"py3-none-{system}"}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Called after the wheel was written."""
        del version, build_data, artifact_path
        self._scratch.cleanup()
