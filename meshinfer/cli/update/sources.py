"""Fetches the release that a source offers, and makes the command that installs it. None of its code runs here."""

from __future__ import annotations

import json
import os
import re
import sys
import sysconfig
import zipfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from urllib.request import url2pathname

from packaging.requirements import Requirement
from packaging.tags import sys_tags
from packaging.utils import InvalidWheelFilename, parse_wheel_filename

import meshinfer
from meshinfer.base.display import without_login
from meshinfer.base.errors import BadInput, Refused
from meshinfer.cli.engine.downloads import download_with_bar
from meshinfer.system.checkout import commit_of, export, git, installed_commit, move_checkout
from meshinfer.system.kit.contents import LISTING, KitContents, KitSource, bound_installer, release_of, short_digest
from meshinfer.system.kit.installation import KIT_SCRIPT, KIT_SHELL, this_system
from meshinfer.system.locked_install import has_packages_of
from meshinfer.system.staged_update import BACK, previous_code

_SOURCES = "a wheel, a kit's folder, a clone, git+URL, or the address that `meshinfer share` shows on another laptop"
_ADDRESS = re.compile(r"(?:http://)?([\w.:\[\]%-]+/[0-9a-f]{10})/?", re.ASCII)
_STAGE = "import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.staged_update import main; main()"
_OWN = Path(meshinfer.__file__).parents[1]
_PYTHON: str = getattr(sys, "_base_executable", sys.executable)


@dataclass(frozen=True, slots=True)
class Offer:
    """A release, unpacked for reading."""

    place: str
    tree: Path
    """The directory that holds its package."""
    installer: list[str]
    variables: dict[str, str] = field(default_factory=dict[str, str])
    is_installed: bool = False
    has_digest: bool = False
    """Whether it is another laptop's kit. No other source is compared with a digest."""
    installed_tree: Path | None = None
    """The release that it replaces, if `git pull` may have replaced this process's code already."""

    @property
    def installed(self) -> Offer:
        return Offer("this laptop", self.installed_tree or _OWN, [])

    @property
    def version(self) -> str:
        return self._find("__init__.py", r'^__version__ = "([\w.+-]+)"')

    @property
    def protocol(self) -> int:
        return int(self._find("wire/codec.py", r"^PROTOCOL_VERSION = (\d+)"))

    @property
    def home_format(self) -> int:
        return int(self._find("config.py", r"^HOME_FORMAT = (\d+)", "1"))

    @property
    def upgrade_steps(self) -> list[str]:
        """The items under "Upgrade steps" in its changelog, for the releases after this laptop's."""
        own, later = (
            _changelog(it.tree).partition(f"\n## {self.installed.version}\n")[0] for it in (self.installed, self)
        )
        steps = re.split(r"(?m)^- ", "".join(re.findall(r"(?ms)^### Upgrade steps\n(.*?)(?=^#|\Z)", later)))
        return [" ".join(each.replace("**", "").split()) for each in steps if each.strip() not in own]

    def _find(self, file: str, pattern: str, default: str = "") -> str:
        with suppress(OSError, ValueError):
            if found := re.search(pattern, (self.tree / "meshinfer" / file).read_text("utf-8"), re.MULTILINE):
                return found[1]
        if default:
            return default
        raise BadInput(f"{self.place} holds no release of meshinfer", expected=_SOURCES)


def _changelog(tree: Path) -> str:
    """A wheel has it inside the package."""
    files = (tree / "meshinfer" / "CHANGELOG.md", tree / "CHANGELOG.md")
    return next((each.read_text("utf-8", "replace") for each in files if each.is_file()), "")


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
        wheel = download_with_bar(source, scratch / Path(unquote(urlsplit(source).path)).name)
        return _from_wheel(wheel, scratch, source)
    if os.path.isfile(path):  # noqa: PTH113 - never raises
        return _from_wheel(path.resolve(), scratch)
    if os.path.isdir(path):  # noqa: PTH112 - never raises
        if (path / LISTING).exists():
            return _from_kit(KitSource(str(path.resolve())), scratch, verify)
        if (path / "meshinfer" / "__init__.py").exists():
            return _from_clone(path.resolve(), scratch)
        if wheel := _newest_wheel(path.resolve()):
            raise _not_named(wheel)
    elif address := _ADDRESS.fullmatch(source):
        return _from_kit(KitSource(f"http://{address[1]}"), scratch, verify)
    raise BadInput(f"there is no release at {without_login(source)}", expected=_SOURCES)


def previous_offer() -> Offer:
    """The release that the last update has replaced."""
    if not (tree := previous_code(Path(sys.prefix))):
        raise Refused("this laptop keeps no previous release", do="reinstall that release as you first did")
    return Offer("the previous installation", tree, _staged(_OWN, BACK))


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
            return _from_clone(path, scratch, is_editable=origin["dir_info"].get("editable", False))
        if (wheel := _newest_wheel(path.parent)) and release_of(wheel.name.split("-")[1]) > release_of(
            meshinfer.__version__
        ):
            raise _not_named(wheel)
        if wheel and _has_requirements():
            return Offer(str(path.parent), _OWN, [], is_installed=True)
    where = without_login(str(path or origin.get("url") or "a kit"))
    raise Refused(
        f"meshinfer was installed from {where}, and no release can be found there",
        do=f"run `meshinfer update SOURCE` with {_SOURCES}",
    )


def _not_named(wheel: Path) -> Refused:
    """A web page or another account can put a file into a folder such as Downloads."""
    return Refused(
        f"{wheel} was not named, so it is not installed", do=f'if you trust it, run `meshinfer update "{wheel}"`'
    )


def _local(url: str) -> Path | None:
    return Path(url2pathname(url, require_scheme=True)) if url.startswith("file:") else None


def _staged(tree: Path, *arguments: str | Path) -> list[str]:
    """The command that runs `system.staged_update` of the release in `tree`, for this environment."""
    if sys.prefix == sys.base_prefix:
        raise Refused(
            "meshinfer is not in a virtual environment, so it cannot try a release beside itself",
            do="update it with `pip install --force-reinstall SOURCE`, or from a kit",
        )
    return [_PYTHON, "-I", "-S", "-B", "-c", _STAGE, str(tree), sys.prefix, *map(str, arguments)]


def _is_installed(tree: Path) -> bool:
    """Whether this installation has the package in `tree`, and its dependencies. Kernels differ between machines."""
    files = (
        each
        for each in tree.glob("meshinfer/**/*")
        if each.is_file() and each.suffix not in (".pyc", ".so", ".dll", ".md")
    )
    with suppress(OSError):
        return (
            all((_OWN / each.relative_to(tree)).read_bytes() == each.read_bytes() for each in files)
            and _has_requirements()
        )
    return False


def _has_requirements() -> bool:
    with suppress(metadata.PackageNotFoundError):
        required = (
            each
            for each in map(Requirement, metadata.requires("meshinfer") or ())
            if not each.marker or each.marker.evaluate({"extra": ""})
        )
        return all(each.specifier.contains(metadata.version(each.name), prereleases=True) for each in required)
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


def _from_wheel(wheel: Path, scratch: Path, url: str = "") -> Offer:
    tree, place = _unpack(wheel, scratch), without_login(url) if url else str(wheel)
    origin: dict[str, Any] = {"url": place if url else wheel.as_uri(), "archive_info": {}}
    return Offer(place, tree, _staged(tree, wheel, json.dumps(origin)), is_installed=_is_installed(tree))


# --- git ------------------------------------------------------------------------------------------


def _split_revision(text: str) -> tuple[str, str]:
    """Split pip's `URL@REVISION`. An `@` before the path belongs to the login."""
    path, _, revision = urlsplit(text).path.partition("@")
    return (text.removesuffix(f"@{revision}"), revision) if path and revision else (text, "")


def _from_git(url: str, revision: str, scratch: Path) -> Offer:
    git(scratch, "init", "--quiet", "--bare", str(repository := scratch / "git"))
    git(repository, "fetch", "--quiet", "--depth=1", "--", url, revision or "HEAD")
    commit = git(repository, "rev-parse", "FETCH_HEAD^{commit}")
    vcs = {"vcs": "git", "commit_id": commit} | ({"requested_revision": revision} if revision else {})
    kept = re.sub(r"^(https?://)[^/]*@", r"\1", url)  # as pip does, record no password
    tree, place = export(repository, commit, scratch / "tree"), f"git+{kept}{f'@{revision}' * bool(revision)}"
    installer = _staged(tree, tree, json.dumps({"url": kept, "vcs_info": vcs}))
    return Offer(place, tree, installer, is_installed=_is_installed(tree))


def _from_clone(clone: Path, scratch: Path, *, is_editable: bool = False) -> Offer:
    """The clone's upstream if that is ahead, otherwise its files. It `is_editable` if meshinfer runs from it."""
    place, ahead, is_editable = str(clone), "", is_editable or _OWN.resolve() == clone.resolve()
    if (clone / ".git").exists() and commit_of(clone, "@{upstream}"):
        git(clone, "fetch", "--quiet")
        own, new = map(int, git(clone, "rev-list", "--left-right", "--count", "HEAD...@{upstream}").split())
        if own and new:
            raise Refused(f"{clone} has commits that its upstream lacks", do="run `git pull` there, and repeat this")
        ahead = commit_of(clone, "@{upstream}") if new else ""
    elif is_editable:
        raise Refused(
            f"meshinfer runs from {clone}, which follows no upstream branch", do="update it, then run its installer"
        )
    origin = json.dumps({"url": clone.as_uri(), "dir_info": {"editable": True} if is_editable else {}})
    if not is_editable:
        tree = export(clone, ahead, scratch / "tree") if ahead else clone
        return Offer(place, tree, _staged(tree, tree, origin), is_installed=_is_installed(tree))
    if not ahead and has_packages_of(clone, Path(sysconfig.get_path("purelib"))) and _is_installed(clone):
        return Offer(place, clone, [], is_installed=True)
    move_checkout(clone, commit := ahead or commit_of(clone, "HEAD"), only_checks=True)
    # `stash create` gives a commit with the user's changes, and leaves them in place.
    tree = export(clone, ahead or git(clone, "stash", "create") or commit, scratch / "tree")
    installed = export(clone, installed_commit(clone, Path(sys.prefix)), scratch / "installed")
    return Offer(place, tree, _staged(tree, tree, origin, clone, commit), installed_tree=installed)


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
        variables={"MESHINFER_PYTHON": _PYTHON},
        is_installed=_is_installed(tree),
        has_digest=source.directory is None,
    )
