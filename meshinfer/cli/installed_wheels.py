"""Makes wheels of installed packages, so that they can be installed elsewhere without a package index.

An installed package has the files of its wheel, listed in its RECORD. Scripts for entry points are left out: the installer
makes them for its own Python.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import sys
import sysconfig
import zipfile
from collections.abc import Generator, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import metadata
from pathlib import Path, PurePosixPath

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import meshinfer
from meshinfer.base.errors import Refused
from meshinfer.models.formats.extras import LLAMA, LLAMA_PACKAGE, installed_extras
from meshinfer.system.files import temporary_directory
from meshinfer.system.hardware.nvidia import cuda_build
from meshinfer.system.processes import module_command, run_tool

_OF_INSTALLATION = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json"}
_SOURCE_WHEEL = "Wheel-Version: 1.0\nGenerator: meshinfer share\nRoot-Is-Purelib: true\nTag: py3-none-any\n"


def needed(name: str = "meshinfer") -> list[metadata.Distribution]:
    """The installed package `name` and all its dependencies. For meshinfer, an installed llama.cpp is included.

    Raises:
        Refused: a required package is not installed.
    """
    found: dict[str, metadata.Distribution] = {}
    seen: set[tuple[str, str]] = set()
    wanted = [(name, "")]
    if name == "meshinfer" and LLAMA in installed_extras():
        wanted.append((LLAMA_PACKAGE, ""))
    while wanted:
        package, extra = one = wanted.pop()
        if one in seen:
            continue
        seen.add(one)
        try:
            distribution = found.setdefault(canonicalize_name(package), metadata.distribution(package))
        except metadata.PackageNotFoundError:
            raise Refused(f"{package} is not installed here", do="install meshinfer again") from None
        for line in distribution.requires or ():
            requirement = Requirement(line)
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                wanted += [(requirement.name, each) for each in ("", *requirement.extras)]
    if "mlx-cpu" in found and cuda_build():
        found["mlx-cpu"] = _cpu_build()
    return [found[key] for key in sorted(found)]


def _cpu_build() -> metadata.Distribution:
    """The mlx-cpu package from the engine's cache, because the CUDA build has overwritten the installed library."""
    done = run_tool(module_command("meshinfer.engine.mlx.machine.cuda", "--cpu-build"))
    for distribution in metadata.distributions(name="mlx-cpu", path=[done.stdout]) if done.returncode == 0 else ():
        return distribution
    raise Refused("MLX's CPU build is not on this machine", do="share again when the package index can be reached")


def pack_all(distributions: Iterable[metadata.Distribution], directory: Path) -> Generator[Path]:
    """Pack each package into a wheel in `directory`, and yield the wheels' paths."""
    with ThreadPoolExecutor() as pool:  # threads suffice, because zlib releases the GIL
        yield from pool.map(partial(pack, directory=directory), distributions)


def pack(distribution: metadata.Distribution, directory: Path, kernels: Mapping[str, bytes] | None = None) -> Path:
    """Make a wheel of an installed package. The same files always give the same bytes.

    `kernels` are the compiled kernels to add to meshinfer's own wheel, by their paths in the wheel. The default is
    those built on this machine.

    Raises:
        Refused: its installer has left no list of its files.
    """
    stem = f"{re.sub(r'[-_.]+', '_', distribution.name).lower()}-{distribution.version}"
    about = distribution.read_text("WHEEL") or _SOURCE_WHEEL
    contents = dict(_installed(distribution, stem))
    if stem.startswith("meshinfer-") and not {"meshinfer/__init__.py", f"{stem}.dist-info/METADATA"} <= contents.keys():
        # Pack the source tree, because meshinfer is an editable install.
        contents, about = dict(_from_clone(distribution, stem)), _SOURCE_WHEEL
    if stem.startswith("meshinfer-"):
        contents |= _kernels() if kernels is None else kernels
    # Match only the top-level dist-info, because a package may bundle other packages, as meshinfer does.
    own = (path.partition("/")[0] for path in contents if re.fullmatch(r"[^/]+\.dist-info/METADATA", path))
    information = next(own, None)
    if information is None:
        raise Refused(f"{distribution.name} has no list of its files", do="install meshinfer again, with pip or uv")
    contents = dict(sorted(contents.items()))
    record = [f'"{path}",sha256={_digest(content)},{len(content)}' for path, content in contents.items()]
    contents[f"{information}/RECORD"] = "\n".join([*record, f"{information}/RECORD,,", ""]).encode()
    wheel = directory / f"{stem}-{_tags(about)}.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, content in contents.items():
            entry = zipfile.ZipInfo(path)
            # Mark scripts executable: pip takes the file mode from the archive.
            entry.external_attr = (0o100755 if path.startswith(f"{stem}.data/scripts/") else 0o100644) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED, compresslevel=1)
    return wheel


def _installed(distribution: metadata.Distribution, stem: str) -> Generator[tuple[str, bytes]]:
    """Yield each file of an installed package as (path in the wheel, content)."""
    made = {entry.name for entry in distribution.entry_points if entry.group in {"console_scripts", "gui_scripts"}}
    scripts, root = Path(sysconfig.get_path("scripts")).resolve(), Path(sys.prefix).resolve()
    for file in distribution.files or ():
        path = PurePosixPath(str(file).replace("\\", "/"))  # some wheels for Windows list their files with backslashes
        if path.suffix == ".pyc" or (path.name in _OF_INSTALLATION and ".dist-info" in path.parent.name):
            continue
        place = Path(str(distribution.locate_file(str(path))))
        if not place.exists():
            continue  # skip files that are listed but missing: the package works here without them
        if ".." not in path.parts:
            yield str(path), place.read_bytes()
            continue
        outside = Path(os.path.normpath(place.parent.resolve() / place.name))
        if outside.parent == scripts:
            if outside.name.removesuffix(".exe") not in made:
                yield f"{stem}.data/scripts/{outside.name}", _any_python(outside.read_bytes())
        elif outside.is_relative_to(root):
            yield f"{stem}.data/data/{outside.relative_to(root).as_posix()}", outside.read_bytes()


def _from_clone(distribution: metadata.Distribution, stem: str) -> Generator[tuple[str, bytes]]:
    clone = Path(meshinfer.__file__).parents[1]
    for path in sorted(clone.glob("meshinfer/**/*")):
        # Skip hidden files, because one such as `.env` may hold a token.
        if path.is_file() and not any(part.startswith((".", "__pycache__")) for part in path.relative_to(clone).parts):
            yield path.relative_to(clone).as_posix(), path.read_bytes()
    if (changelog := clone / "CHANGELOG.md").exists():
        yield "meshinfer/CHANGELOG.md", changelog.read_bytes()
    about = distribution.read_text("METADATA") or ""
    yield f"{stem}.dist-info/METADATA", about.encode()
    yield f"{stem}.dist-info/WHEEL", _SOURCE_WHEEL.encode()
    yield f"{stem}.dist-info/entry_points.txt", (distribution.read_text("entry_points.txt") or "").encode()


def _kernels() -> dict[str, bytes]:
    """The CPU kernels compiled on this machine, included because the receiving laptop may have no compiler."""
    found: dict[str, bytes] = {}
    for engine in ("mlx", "llama"):
        with temporary_directory() as scratch:
            run_tool(module_command(f"meshinfer.engine.{engine}.cpu.build", str(scratch)), stderr=None)
            found |= {f"meshinfer/engine/{engine}/cpu/{file.name}": file.read_bytes() for file in scratch.iterdir()}
    return found


def _any_python(script: bytes) -> bytes:
    """Replace a script's Python shebang with `#!python`, which installers rewrite to their own interpreter."""
    first, end, rest = script.partition(b"\n")
    return b"#!python" + end + rest if first.startswith(b"#!") and b"python" in first else script


def _tags(about: str) -> str:
    """The tag suffix of a wheel's file name, such as `py2.py3-none-any`, from the `Tag:` lines of its WHEEL file."""
    tags = [line.removeprefix("Tag:").strip().split("-") for line in about.splitlines() if line.startswith("Tag:")]
    return "-".join(".".join(dict.fromkeys(part)) for part in zip(*tags, strict=True))


def _digest(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()


def pip_wheel(directory: Path) -> Path:
    """Put a wheel of pip in `directory`, for installing the other wheels. Raises Refused if pip is unavailable."""
    try:
        return pack(metadata.distribution("pip"), directory)
    except metadata.PackageNotFoundError:
        pass
    import ensurepip  # noqa: PLC0415 - Debian's Python has none without python3-venv

    folders = (Path(ensurepip.__file__).parent / "_bundled", Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or "/"))
    for folder in folders:
        for found in folder.glob("pip-*.whl"):
            (directory / found.name).write_bytes(found.read_bytes())
            return directory / found.name
    raise Refused("there is no pip here, which the other laptop needs", do="`python -m ensurepip`, in this environment")
