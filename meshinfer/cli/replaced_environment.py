"""Restores the extras of an environment that an installer has replaced.

The old environment's Python interpreter may no longer exist. The llama.cpp and mlx-vlm packages work with every Python
version, so they are copied from its `lib` directory. That needs no internet, and keeps a build that the user chose or
compiled.
"""

from __future__ import annotations

import importlib
import os
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name

from meshinfer.base.errors import MeshinferError, cause_of
from meshinfer.cli.engine.extras import INDEX_VARIABLE, install_extra
from meshinfer.cli.engine.install import install_llama
from meshinfer.cli.installed_wheels import pack
from meshinfer.cli.output.terminal import say
from meshinfer.models.formats.extras import (
    LLAMA,
    LLAMA_PACKAGE,
    VLM,
    VLM_PACKAGE,
    extra_title,
    install_command,
    installed_extras,
)
from meshinfer.system.files import temporary_directory
from meshinfer.system.installer import install_packages

_PACKAGES = {LLAMA: (LLAMA_PACKAGE, "diskcache"), VLM: (VLM_PACKAGE,)}
"""The packages to restore for each extra: its main package, then any dependencies that meshinfer lacks."""


def restore_extras(lib: Path) -> None:
    """Install the extras found in the old environment's `lib`. If one fails, print the command that installs it."""
    places = (lib / "site-packages", *lib.parent.glob("lib64/*/site-packages"), *lib.glob("*/site-packages"))
    old: dict[str, metadata.Distribution] = {
        canonicalize_name(about.name.partition("-")[0]): metadata.Distribution.at(about)
        for place in places
        for about in place.glob("*.dist-info")
    }
    for extra, packages in _PACKAGES.items():
        if packages[0] not in old or extra in installed_extras():
            continue
        say(f"Restoring {extra_title(extra)} from the previous environment")
        try:
            _restore(extra, [old[name] for name in packages if name in old])
        except (MeshinferError, OSError) as error:
            say(f"Going on without {extra_title(extra)}: {cause_of(error)}. `{install_command(extra)}` adds it later.")


def _restore(extra: str, packages: list[metadata.Distribution]) -> None:
    # Try to reinstall the old packages. pip refuses any that were built for another Python or processor.
    with suppress(MeshinferError), temporary_directory() as scratch:
        install_packages("--quiet", "--no-deps", *(str(pack(package, scratch)) for package in packages))
    importlib.invalidate_caches()
    if extra in installed_extras():  # false if this release pins a different version
        return
    if extra == LLAMA:
        install_llama(index=os.environ.get(INDEX_VARIABLE, ""), may_compile=False)
    else:
        install_extra(extra)
