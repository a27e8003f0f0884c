"""The systems that a kit can equip, and the wheels that fit each."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from packaging import tags
from packaging.utils import InvalidWheelFilename, parse_wheel_filename

from meshinfer.base.errors import BadInput

PYTHON_VERSION = (3, 14)
"""The newest Python that `scripts/lock_pythons.py` found on conda-forge for every system."""
_MACOS_RELEASES = (14, 15, 26)
"""The macOS releases for which MLX has separate wheels. Only the newest wheel uses the matrix units of recent Macs."""


@dataclass(frozen=True, slots=True)
class KitSystem:
    name: str
    title: str
    conda_subdir: str
    uv_platform: str
    processor: str
    llama_folders: tuple[str, ...]
    """The index folders of the llama.cpp builds for this system that need no runtime beyond a GPU's driver."""
    kernel_suffix: str
    """The file name suffix of this system's CPU kernel libraries. Empty if it needs none."""

    def best_wheels(self, names: Collection[str], *, for_each_release: bool = False) -> list[str]:
        """Choose among one package's wheels the best for the oldest supported release of this system.

        With `for_each_release`, choose the best wheel for every supported release.
        """
        releases = _ranks(self.name, self.processor)
        best = (_best(names, ranks) for ranks in (releases if for_each_release else releases[:1]))
        return list(dict.fromkeys(filter(None, best)))


LINUX, LINUX_ARM, MACOS, WINDOWS = _ALL = (
    KitSystem("linux", "Linux on x86-64", "linux-64", "x86_64-manylinux_2_35", "x86_64", ("cpu", "vulkan"), ".so"),
    KitSystem("linux-arm", "Linux on Arm", "linux-aarch64", "aarch64-manylinux_2_35", "aarch64", ("cpu",), ".so"),
    KitSystem("macos", "macOS", "osx-arm64", "aarch64-apple-darwin", "arm64", ("metal",), ""),
    KitSystem("windows", "Windows", "win-64", "x86_64-pc-windows-msvc", "x86_64", ("cpu", "vulkan"), ".dll"),
)
SYSTEMS = {system.name: system for system in _ALL}
UV_VARIABLES = {"MACOSX_DEPLOYMENT_TARGET": f"{_MACOS_RELEASES[-1]}.0"}
"""Environment variables that make uv list the wheels for every release of macOS."""
_OTHER_NAMES = {
    **dict.fromkeys(("linux-x86-64", "linux-x64", "linux-amd64"), LINUX),
    **dict.fromkeys(("arm", "linux-arm64", "linux-aarch64"), LINUX_ARM),
    **dict.fromkeys(("mac", "macos-arm64", "darwin", "osx"), MACOS),
    **dict.fromkeys(("win", "win64", "windows-x86-64"), WINDOWS),
}


def systems_named(words: Iterable[str]) -> list[KitSystem]:
    """The systems that `words` name, where `all` means every system. Raises BadInput for an unknown name."""
    chosen, known = set[KitSystem](), SYSTEMS | _OTHER_NAMES
    for word in words:
        if (name := word.casefold().replace("_", "-")) != "all" and name not in known:
            raise BadInput(f"there is no system {word[:64]!r}", expected=f"all, {', '.join(SYSTEMS)}")
        chosen.update(_ALL if name == "all" else (known[name],))
    return [system for system in _ALL if system in chosen]


def _best(names: Iterable[str], ranks: dict[tags.Tag, int]) -> str:
    ranked = list[tuple[int, str]]()
    for name in names:
        with suppress(InvalidWheelFilename):
            ranked += [(ranks[tag], name) for tag in parse_wheel_filename(name)[3] if tag in ranks]
    return min(ranked, default=(0, ""))[1]


@cache
def _ranks(system: str, processor: str) -> list[dict[tags.Tag, int]]:
    """The rank of each compatible wheel tag, in one table for each supported release of the system."""
    if system == MACOS.name:
        releases: Sequence[list[str]] = [list(tags.mac_platforms((each, 0), processor)) for each in _MACOS_RELEASES]
    elif system == WINDOWS.name:
        releases = [["win_amd64"]]
    else:
        kinds = (*(f"manylinux_2_{minor}" for minor in range(35, 4, -1)), "manylinux2014", "manylinux2010", "manylinux1", "linux")  # fmt: skip
        releases = [[f"{kind}_{processor}" for kind in kinds]]
    abi = "cp{}{}".format(*PYTHON_VERSION)
    ordered = (
        (*tags.cpython_tags(PYTHON_VERSION, [abi], each), *tags.compatible_tags(PYTHON_VERSION, abi, each))
        for each in releases
    )
    return [{tag: rank for rank, tag in enumerate(each)} for each in ordered]
