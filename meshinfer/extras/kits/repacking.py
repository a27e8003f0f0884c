"""Makes a kit from this laptop's installed packages, which needs no internet.

Such a kit suits only this system and this minor version of Python. It has a Python only on Windows, which ships none.
"""

from __future__ import annotations

import sys
from pathlib import Path

from meshinfer.base.build import build_version
from meshinfer.cli.installed_wheels import needed, pack_all, pip_wheel
from meshinfer.cli.output.terminal import Steps, err
from meshinfer.extras.kits.making import add_wheel, write_scripts
from meshinfer.extras.kits.pythons import write_zip
from meshinfer.extras.kits.systems import WINDOWS
from meshinfer.models.formats.extras import LLAMA_PACKAGE
from meshinfer.system.kit.contents import SOFTWARE, KitContents, KitFile, KitRole, publish_kit
from meshinfer.system.kit.installation import this_system
from meshinfer.system.portable_python import own_python_files

_ROLES: dict[str, KitRole] = {"meshinfer": "program", LLAMA_PACKAGE.replace("-", "_"): "llama"}


def repack_kit(directory: Path) -> KitContents:
    """Make the kit in an empty folder.

    Raises:
        Refused: a package is missing here. OSError: `directory` cannot be written.
    """
    software = directory / SOFTWARE
    roles: dict[Path, KitRole] = dict.fromkeys(write_scripts(directory), "script")
    with Steps() as steps:
        steps.tell("packing …")
        packages = [each for each in needed() if each.name != "pip"]
        roles[add_wheel(pip_wheel(directory), software / "wheels")] = "package"
        for number, wheel in enumerate(pack_all(packages, directory), 1):
            name = wheel.name.partition("-")[0]
            roles[add_wheel(wheel, software / "wheels")] = _ROLES.get(name, "package")
            if err.can_redraw:
                steps.tell(f"packing {number} of {len(packages)}: {name} …")
        if this_system() == WINDOWS.name:
            write_zip(
                archive := software / "own-python.zip", ((name, file.read_bytes()) for name, file in own_python_files())
            )
            roles[archive] = "python"
    files = tuple(KitFile.of(path, directory, role, [this_system()]) for path, role in roles.items())
    contents = KitContents(build_version(), files, repacked_for="{}.{}".format(*sys.version_info))
    publish_kit(contents, directory)
    return contents
