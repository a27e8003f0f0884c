"""Fetches the release that a source offers, and makes the command that installs it. None of its code runs here."""

from __future__ import annotations

import json
import os
import re
import sys
import zipfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import url2pathname

from packaging.tags import sys_tags
from packaging.utils import InvalidWheelFilename, parse_wheel_filename

import meshinfer
from meshinfer.base.display import without_login
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.cli.engine.wheels import index_errors
from meshinfer.models.sources.http_download import download_one, open_client
from meshinfer.system.kit.contents import LISTING, KitContents, KitSource, bound_installer, short_digest
from meshinfer.system.kit.installation import this_system
from meshinfer.system.processes import run_tool
from meshinfer.system.staged_update import KIT_SCRIPT, KIT_SHELL, OUTLIVES_COMMAND

_SOURCES = "a wheel, a kit's folder, a clone, git+URL, or the address that `meshinfer share` shows on another laptop"
_ADDRESS = re.compile(r"(?:http://)?([\w.:\[\]%-]+/[0-9a-f]{10})/?", re.ASCII)
_STAGE = "import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.staged_update import main; main()"
_MERGE_AND_INSTALL = """cd "$0" && before=$(git rev-parse HEAD) && git merge --quiet --ff-only "$1" || exit 1
./scripts/install && exit 0
echo "The installer has failed, so the earlier release is restored." >&2
git reset --quiet --keep "$before" && ./scripts/install
exit 1"""
_GIT_SECONDS = 900.0


@dataclass(frozen=True, slots=True)
class Offer:
    """A release, unpacked for reading."""

    place: str
    tree: Path
    """The directory that holds its package."""
    installer: list[str]
    then: list[str] = field(default_factory=list[str])
    """A second command, which must not be interrupted."""
    variables: dict[str, str] = field(default_factory=dict[str, str])
    is_installed: bool = False
    has_digest: bool = False
    """Whether it is another laptop's kit. No other source is compared with a digest."""

    @property
    def version(self) -> str:
        return self._find("__init__.py", r'^__version__ = "([\w.+-]+)"')

    @property
    def protocol(self) -> int:
        return int(self._find("wire/codec.py", r"^PROTOCOL_VERSION = (\d+)"))

    def _find(self, file: str, pattern: str) -> str:
        with suppress(OSError, ValueError):
            if found := re.search(pattern, (self.tree / "meshinfer" / file).read_text("utf-8"), re.MULTILINE):
                return found[1]
        raise BadInput(f"{self.place} holds no release of meshinfer", expected=_SOURCES)


def find_offer(source: str, scratch: Path, verify: Callable[[str], None]) -> Offer:
    """The release at `source`, or else where this installation came from.

    `verify` gets the digest of another laptop's kit before anything else is fetched, and raises unless it is right.
    """
    if not source:
        return _from_origin(scratch)
    path = Path(source).expanduser()
    if source.startswith("git+"):
        url, revision = _split_revision(source.removeprefix("git+"))
        return _from_git(url, revision, scratch)
    if source.startswith("https://") and urlsplit(source).path.endswith(".whl"):
        return _from_wheel(_download(source, scratch), scratch, source)
    if os.path.isfile(path):  # noqa: PTH113 - never raises
        return _from_wheel(path.resolve(), scratch)
    if os.path.isdir(path):  # noqa: PTH112 - never raises
        if (path / LISTING).exists():
            return _from_kit(KitSource(str(path.resolve())), scratch, verify)
        if (path / "meshinfer" / "__init__.py").exists():
            return _from_clone(path.resolve(), scratch)
        if wheel := _newest_wheel(path.resolve()):
            return _from_wheel(wheel, scratch)
    elif address := _ADDRESS.fullmatch(source):
        return _from_kit(KitSource(f"http://{address[1]}"), scratch, verify)
    raise BadInput(f"there is no release at {without_login(source)}", expected=_SOURCES)


def installed_origin() -> dict[str, Any]:
    """Where pip or uv took this installation from (PEP 610). Empty for a kit."""
    with suppress(metadata.PackageNotFoundError, ValueError):
        return json.loads(metadata.distribution("meshinfer").read_text("direct_url.json") or "{}")
    return {}


def _from_origin(scratch: Path) -> Offer:
    origin = installed_origin()
    if vcs := origin.get("vcs_info"):
        return _from_git(origin["url"], vcs.get("requested_revision", ""), scratch)
    if path := _local(origin.get("url", "")):
        if "dir_info" in origin and path.is_dir():
            return _from_clone(path, scratch)
        if wheel := _newest_wheel(path.parent):
            return _from_wheel(wheel, scratch)
    where = without_login(str(path or origin.get("url") or "a kit"))
    raise Refused(
        f"meshinfer was installed from {where}, and no release can be found there",
        do=f"run `meshinfer update SOURCE` with {_SOURCES}",
    )


def _local(url: str) -> Path | None:
    return Path(url2pathname(url, require_scheme=True)) if url.startswith("file:") else None


def _staged(place: str, tree: Path, project: Path, origin: dict[str, Any] | None) -> list[str]:
    """The command that installs `project` into this environment. Without `origin`, it only tries it."""
    if sys.prefix == sys.base_prefix:
        raise Refused(
            "meshinfer is not in a virtual environment, so it cannot try a release beside itself",
            do=f"update it with `pip install --force-reinstall {place}`, or from a kit",
        )
    python: str = getattr(sys, "_base_executable", sys.executable)
    arguments = [str(tree), sys.prefix, str(project), *[json.dumps(origin)] * bool(origin)]
    return [python, "-I", "-S", "-B", "-c", _STAGE, *arguments]


def _is_installed(tree: Path) -> bool:
    """Whether this installation has all files of the package in `tree`. Compiled kernels differ between machines."""
    own, theirs = Path(meshinfer.__file__).parent, tree / "meshinfer"
    files = (each for each in theirs.rglob("*") if each.is_file() and each.suffix not in (".pyc", ".so", ".dll"))
    with suppress(OSError):
        return all((own / each.relative_to(theirs)).read_bytes() == each.read_bytes() for each in files)
    return False


def _unpack(archive: Path, scratch: Path) -> Path:
    try:
        with zipfile.ZipFile(archive) as opened:
            opened.extractall(scratch / "tree")
    except zipfile.BadZipFile as error:
        raise BadInput(f"{archive} is no intact wheel", expected=_SOURCES) from error
    return scratch / "tree"


# --- wheels ---------------------------------------------------------------------------------------


def _newest_wheel(directory: Path) -> Path | None:
    """The latest release's wheel for this system. That for one processor is preferred, because it has CPU kernels."""
    usable, ranked = set(sys_tags()), list[tuple[Any, ...]]()
    for path in directory.glob("meshinfer-*.whl"):
        with suppress(InvalidWheelFilename):
            _, version, _, tags = parse_wheel_filename(path.name)
            ranked += [(version, tag.platform != "any", path.stat().st_mtime, path) for tag in tags & usable]
    return max(ranked)[-1] if ranked else None


def _download(url: str, scratch: Path) -> Path:
    wheel = scratch / Path(unquote(urlsplit(url).path)).name
    with open_client() as client, index_errors(url):
        download_one(client, url, wheel, None, lambda _done, _pause: None)
    return wheel


def _from_wheel(wheel: Path, scratch: Path, url: str = "") -> Offer:
    tree, place = _unpack(wheel, scratch), without_login(url) if url else str(wheel)
    origin: dict[str, Any] = {"url": place if url else wheel.as_uri(), "archive_info": {}}
    return Offer(place, tree, _staged(place, tree, wheel, origin), is_installed=_is_installed(tree))


# --- git ------------------------------------------------------------------------------------------


def _split_revision(text: str) -> tuple[str, str]:
    """Split pip's `URL@REVISION`. An `@` before the path belongs to the login."""
    path, _, revision = urlsplit(text).path.partition("@")
    return (text.removesuffix(f"@{revision}"), revision) if path and revision else (text, "")


def _git(directory: Path, *arguments: str) -> str:
    try:
        done = run_tool(["git", "-C", str(directory), *arguments], _GIT_SECONDS, stdin=None)
    except OSError as error:
        raise Refused(f"git does not run or answer: {error}", do="install git, or name a wheel or a kit") from error
    if done.returncode:
        said = re.sub(r"//[^/\s]*@", "//", " ".join(done.stderr.split()))[:300].rstrip(".")
        raise Refused(f"`git {arguments[0]}` fails: {said}", do="without internet, name a kit or another laptop")
    return done.stdout.strip()


def _export(repository: Path, commit: str, scratch: Path) -> Path:
    _git(repository, "archive", "--format=zip", f"--output={scratch / 'tree.zip'}", commit)
    return _unpack(scratch / "tree.zip", scratch)


def _from_git(url: str, revision: str, scratch: Path) -> Offer:
    _git(scratch, "init", "--quiet", "--bare", str(repository := scratch / "git"))
    _git(repository, "fetch", "--quiet", "--depth=1", "--", url, revision or "HEAD")
    commit = _git(repository, "rev-parse", "FETCH_HEAD^{commit}")
    vcs = {"vcs": "git", "commit_id": commit} | ({"requested_revision": revision} if revision else {})
    kept = re.sub(r"^(https?://)[^/]*@", r"\1", url)  # as pip does, record no password
    tree, place = _export(repository, commit, scratch), f"git+{kept}{f'@{revision}' * bool(revision)}"
    installer = _staged(place, tree, tree, {"url": kept, "vcs_info": vcs})
    return Offer(place, tree, installer, is_installed=_is_installed(tree))


def _upstream_ahead(clone: Path) -> str | None:
    """Fetch the clone's upstream, and return its commit if that is new. None for a folder without an upstream."""
    if not (clone / ".git").exists():
        return None
    try:
        _git(clone, "rev-parse", "@{upstream}")
    except MeshinferError:
        return None
    _git(clone, "fetch", "--quiet")
    own, new = map(int, _git(clone, "rev-list", "--left-right", "--count", "HEAD...@{upstream}").split())
    if own and new:
        raise Refused(f"{clone} has commits that its upstream lacks", do="run `git pull` there, then its installer")
    return _git(clone, "rev-parse", "@{upstream}") if new else ""


def _from_clone(clone: Path, scratch: Path) -> Offer:
    commit, place = _upstream_ahead(clone), str(clone)
    tree = _export(clone, commit, scratch) if commit else clone
    if Path(meshinfer.__file__).resolve().parents[1] != clone.resolve():
        installer = _staged(place, tree, tree, {"url": clone.as_uri(), "dir_info": {}})
        return Offer(place, tree, installer, is_installed=_is_installed(tree))
    if OUTLIVES_COMMAND or commit is None:
        why = "it cannot update" if OUTLIVES_COMMAND else "follows no upstream branch"
        raise Refused(f"meshinfer runs from {clone}, which {why}", do="update it, then run its installer")
    # meshinfer runs from this clone, so its files and its dependencies must change together.
    then = ["sh", "-c", _MERGE_AND_INSTALL, place, commit]
    variables = {} if (clone / ".venv").resolve() == Path(sys.prefix).resolve() else {"MESHINFER_VENV": sys.prefix}
    return Offer(place, tree, _staged(place, tree, tree, None), then, variables, is_installed=not commit)


# --- kits -----------------------------------------------------------------------------------------


def _from_kit(source: KitSource, scratch: Path, verify: Callable[[str], None]) -> Offer:
    listing = source.listing()
    contents = KitContents.decode(listing, source.place)
    if source.directory is None:
        verify(short_digest(listing))
    files = [each for each in contents.files if this_system() in each.systems]
    program = [each for each in files if each.role == "program"]
    if not (program and (script := [each for each in files if each.path == KIT_SCRIPT])):
        raise Refused(
            f"that kit has nothing for {this_system()}",
            do=f"on a laptop with internet, add it with `meshinfer share --for {this_system()}`",
        )
    source.copy([*program, *script], scratch, lambda _done, _total: None)
    installer = (source.directory or scratch) / KIT_SCRIPT
    if source.directory is None:
        bound = bound_installer(installer.read_bytes(), source.place, listing, is_sh=installer.suffix == ".sh")
        installer.write_bytes(bound)
    tree = _unpack(scratch / program[0].path, scratch)
    return Offer(
        source.place,
        tree,
        [*KIT_SHELL, str(installer), "--no-models", "--replaces", sys.prefix],
        variables={"MESHINFER_PYTHON": getattr(sys, "_base_executable", sys.executable)},
        is_installed=_is_installed(tree),
        has_digest=source.directory is None,
    )
