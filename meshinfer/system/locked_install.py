"""Installs meshinfer and its locked dependencies. The installers run this file in an environment that has only pip.

    python -I locked_install.py [--lock FILE] [--editable] PROJECT

It tries these methods in order:

    uv, locked versions     uv reads no configuration of pip, so it gets pip's index, certificates and proxy from here
    pip, locked versions
    pip, version ranges     offline, or if the index or the user's constraints exclude a locked version

A package with a wrong hash ends the installation.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib
import os
import platform
import re
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

LOCK = Path(__file__).with_name("requirements.txt")
STAMP = ".meshinfer-sources"
"""A file among the packages, with a digest of what a clone required when they were installed."""

_PIP = (sys.executable, "-I", "-m", "pip", "--disable-pip-version-check")
_UV = (sys.executable, "-I", "-m", "uv", "--no-config", "pip", "install", "--python", sys.executable)
_ELSEWHERE = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON", "PYTHONPATH", "PYTHONHOME")
_UV_ENTRY = re.compile(r"^uv==(\S+).*(\n +--hash.*)*", re.MULTILINE)
_MLX_ENTRY = re.compile(r"^mlx(?:-metal)?==.*(?:\n +--hash.*)*", re.MULTILINE)
_UNAVAILABLE = re.compile(r"No matching distribution|ResolutionImpossible")
"""pip's errors for a version that it cannot get."""


def macos_for_wheels() -> int:
    """The release of macOS whose wheels run on this Mac.

    MLX's wheel for 26 needs 26.2, which its tag cannot say. The kernel's version decides, because a Python with an old
    SDK may take macOS 26 for 16.
    """
    darwin = tuple(map(int, platform.release().split(".")[:2]))
    return darwin[0] + 1 if darwin >= (25, 2) else min(darwin[0] - 9, 15)


def needs_macos_update() -> bool:
    """Whether this is macOS 26.0 or 26.1, on which the wheel that MLX tags for it does not work."""
    return sys.platform == "darwin" and platform.release().startswith(("25.0.", "25.1."))


def _digest(clone: Path) -> bytes:
    names = "pyproject.toml", "meshinfer/__init__.py", f"meshinfer/system/{LOCK.name}"
    return hashlib.sha256(b"".join((clone / each).read_bytes() for each in names if (clone / each).exists())).digest()


def has_packages_of(clone: Path, packages: Path) -> bool:
    """Whether the directory `packages` was installed for the present state of `clone`."""
    return (packages / STAMP).exists() and (packages / STAMP).read_bytes() == _digest(clone)


def install(project: list[str], lock: Path) -> bool:
    """Install meshinfer and its dependencies, and return True on success.

    `project` holds the pip or uv arguments for meshinfer itself.
    """
    options, text = _pip_options(), lock.read_text(encoding="utf-8")
    has_index = not (options and options.no_index)
    if has_index and options and _uv_can_follow(options) and _ensure_uv(text) and _with_uv(project, lock, options):
        return True
    return _with_pip(project, text, has_index=has_index) and (not needs_macos_update() or _replace_mlx(text))


def _with_pip(project: list[str], lock: str, *, has_index: bool) -> bool:
    if has_index:
        _say("Installing with pip, which takes a few minutes")
        if not (errors := _pip_locked(_UV_ENTRY.sub("", lock))):
            return not _pip("--no-deps", "--force-reinstall", *project)
        if not _UNAVAILABLE.search(errors):
            return False
        _say("A locked version is not available, so pip chooses the versions")
    # Force a reinstall: pip skips a wheel whose version is installed, even if its files differ.
    if project[-1].endswith(".whl") and _pip("--no-deps", "--force-reinstall", *project):
        return False
    return not _pip("--prefer-binary", *project)  # prefer an older wheel to a release that needs a compiler


def _replace_mlx(lock: str) -> bool:
    """Install MLX's wheels for an older macOS. Only `pip download` can choose a platform, so this takes two steps."""
    _say(f"Installing MLX's build for macOS {macos_for_wheels()}, because that for macOS 26 needs 26.2")
    with tempfile.TemporaryDirectory() as wheels:
        options = f"--platform=macosx_{macos_for_wheels()}_0_arm64", "--only-binary=:all:", f"--dest={wheels}"
        if _pip_locked("\n".join(_MLX_ENTRY.findall(lock)), *options, command="download"):
            return False
        return not _pip("--no-deps", "--force-reinstall", *map(str, Path(wheels).glob("*.whl")))


def _pip_options() -> Any:
    """The settings of pip, from all its files and variables. None if this pip's internal API is incompatible."""
    try:
        return importlib.import_module("pip._internal.commands").create_command("install").parse_args([])[0]
    except ImportError, AttributeError, TypeError:
        return None


def _uv_can_follow(options: Any) -> bool:
    return not (options.format_control.no_binary or getattr(options, "uploaded_prior_to", None))


def _ensure_uv(lock: str) -> bool:
    """Install the locked version of uv if it is missing, and return whether it is available."""
    if (entry := _UV_ENTRY.search(lock)) is None:
        return False
    with suppress(metadata.PackageNotFoundError):
        if metadata.version("uv") == entry[1]:
            return True
    _say(f"Fetching uv {entry[1]}")
    return not _pip_locked(entry[0], "--quiet", "--only-binary", "uv")


def _with_uv(project: list[str], lock: Path, options: Any) -> bool:
    shared = [f"--find-links={each}" for each in _existing(options.find_links)]
    shared += [f"--constraints={each}" for each in options.constraints]
    # Omit --require-hashes, which would make uv reject version ranges in the constraints. uv still verifies the lock
    # file's hashes.
    locked, variables = ["--requirement", str(lock)], _uv_variables(options)
    if needs_macos_update():
        locked += ["--python-platform=aarch64-apple-darwin", "--reinstall-package=mlx", "--reinstall-package=mlx-metal"]
        variables["MACOSX_DEPLOYMENT_TARGET"] = f"{macos_for_wheels()}.0"
    steps = (locked, ["--reinstall-package", "meshinfer", *project])
    return all(subprocess.call([*_UV, "--no-deps", *shared, *step], env=variables, stdout=2) == 0 for step in steps)


def uv_environment() -> dict[str, str]:
    """This process's environment, with pip's settings for uv if pip is installed."""
    options = _pip_options()
    return _uv_variables(options) if options else {"UV_SYSTEM_CERTS": "1", **os.environ}


def _uv_variables(options: Any) -> dict[str, str]:
    """Build an environment that passes pip's settings to uv.

    Variables are used because command-line arguments would expose passwords to other users.
    """
    is_directory = options.cert and Path(options.cert).is_dir()
    bundle = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    settings = {
        "UV_DEFAULT_INDEX": options.index_url != "https://pypi.org/simple" and options.index_url,
        "UV_EXTRA_INDEX_URL": " ".join(_existing(options.extra_index_urls)),
        "UV_INDEX_STRATEGY": "unsafe-best-match",  # consider the versions of all indexes, as pip does
        "UV_INSECURE_HOST": " ".join(options.trusted_hosts),
        "UV_SYSTEM_CERTS": "1",
        "SSL_CERT_DIR" if is_directory else "SSL_CERT_FILE": options.cert or bundle,
        "SSL_CLIENT_CERT": options.client_cert,
        "UV_HTTP_TIMEOUT": options.timeout > 30 and str(int(options.timeout)),  # uv's default is 30 s
        "UV_NO_CACHE": not options.cache_dir and "1",
    }
    inherited = dict(os.environ)
    if options.proxy:  # pip's proxy setting overrides the *_proxy variables
        inherited = {name: value for name, value in inherited.items() if not name.lower().endswith("_proxy")}
        settings |= dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), options.proxy)
    return inherited | {name: str(value) for name, value in settings.items() if value}


def _existing(places: list[str]) -> list[str]:
    """Return the URLs and paths in `places`, except missing directories, which pip ignores but uv refuses."""
    paths = (unquote(urlsplit(each).path) if each.startswith("file:") else each for each in places)
    paths = (re.sub(r"^/(?=\w:)", "", each) for each in paths)  # turn /C:/wheels into C:/wheels
    return [each for each, path in zip(places, paths, strict=True) if "://" in path or Path(path).exists()]


def _pip_locked(entries: str, *arguments: str, command: str = "install") -> str:
    """Pass these lock file entries to pip, which verifies their hashes. Return pip's errors, or "" on success."""
    with tempfile.TemporaryDirectory() as scratch:
        (file := Path(scratch, "requirements.txt")).write_text(entries, encoding="utf-8")
        return _pip(*arguments, "--require-hashes", "--no-deps", "--requirement", str(file), command=command)


def _pip(*arguments: str, command: str = "install") -> str:
    """Run pip, showing its progress and login prompts. Return its errors, or "" on success."""
    words = [*_PIP, command, *arguments]
    with subprocess.Popen(words, stdout=2, stderr=subprocess.PIPE, text=True, errors="replace") as pip:
        errors = ""
        for line in pip.stderr or ():
            _say(line.rstrip())
            errors += line
    return (errors or "no message") if pip.returncode else ""


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)  # noqa: T201


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("project", help="a clone or a wheel")
    parser.add_argument("--editable", action="store_true")
    parser.add_argument("--lock", type=Path, default=LOCK)
    given = parser.parse_args()
    for name in _ELSEWHERE:
        os.environ.pop(name, None)
    os.environ["PIP_USER"] = "0"
    try:
        if not install([*["--editable"] * given.editable, given.project], given.lock):
            sys.exit("The installation failed; see above. Run it again once the cause is gone: finished packages stay.")
        if given.editable:
            (stamp := Path(sysconfig.get_path("purelib"), STAMP)).unlink(missing_ok=True)  # it may be a hard link
            stamp.write_bytes(_digest(Path(given.project)))
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
