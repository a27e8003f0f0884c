"""The list of a kit's files, and verified copies of them from a folder or from another laptop.

`kit.txt` has one record on each line, so that the shell scripts can read it:

    kit FORMAT BUILD
    repacked PYTHON                        only in a kit of one laptop's installed packages
    extra NAME
    file SHA256 SIZE ROLE SYSTEMS PATH
    lack SYSTEM TEXT
    end SHA256                             of all lines before

Models and the join code are never listed, so copying or serving the listed files leaves them out.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import re
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import IO, Literal, cast, get_args
from urllib import request
from urllib.parse import quote

from meshinfer.base.errors import BadInput, MeshinferError, Refused

LISTING, SOFTWARE, MODELS, JOIN_CODE = "kit.txt", "software", "models", "join-code.txt"
FINISHED = "finished"
"""The URL path that an installer requests last, so that the serving laptop can report the finished installation."""
CUDA = "cuda"
"""The name of the extra for NVIDIA GPUs, and the role of its wheels."""
_FORMAT = 1
DIGEST_DIGITS = 24
"""The number of hex digits of a SHA-256 that a user types or compares. Finding other content with these 96 bits is infeasible."""
_CHUNK_BYTES = 1024 * 1024
_LISTING_CHUNKS = 4
"""The list is read before it can be verified, so its size is limited. A real one has under 100 kB."""
_SILENCE_SECONDS = 60.0
_PATH = re.compile(r"(\w[\w.+!-]*/)*\w[\w.+!-]*", re.ASCII)
_WEB = request.build_opener(request.ProxyHandler({}))

KitRole = Literal["script", "python", "program", "package", "cuda", "llama"]
"""`program` is meshinfer's wheel. A wheel of `cuda` or `llama` is installed only if it works on the laptop."""


@dataclass(frozen=True, slots=True)
class KitFile:
    path: str
    size_bytes: int
    sha256: str
    role: KitRole
    systems: tuple[str, ...]

    @classmethod
    def of(cls, path: Path, directory: Path, role: KitRole, systems: Sequence[str]) -> KitFile:
        """The record of a file in the kit's `directory`."""
        return cls(path.relative_to(directory).as_posix(), path.stat().st_size, file_sha256(path), role, tuple(systems))

    def is_in(self, directory: Path) -> bool:
        """Whether the folder has this file, intact."""
        path = directory / self.path
        with suppress(OSError):
            return path.stat().st_size == self.size_bytes and file_sha256(path) == self.sha256
        return False


def file_sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@dataclass(frozen=True, slots=True)
class KitContents:
    build: str
    """The `build_version` of the meshinfer in this kit."""
    files: tuple[KitFile, ...]
    extras: tuple[str, ...] = ()
    lacks: tuple[tuple[str, str], ...] = ()
    """Pairs of a system and a warning, which names what that system lacks and the remedy."""
    repacked_for: str = ""
    """If the wheels are one laptop's installed packages: the minor version of Python that they need, such as `3.15`."""

    @property
    def systems(self) -> list[str]:
        return [system for file in self.files if file.role == "program" for system in file.systems]

    def only(self, systems: Collection[str], *, has_cuda: bool) -> KitContents:
        """The part of this kit that these systems need."""
        files = (replace(file, systems=tuple(each for each in file.systems if each in systems)) for file in self.files)
        return replace(
            self,
            files=tuple(file for file in files if file.systems and (has_cuda or file.role != CUDA)),
            extras=tuple(name for name in self.extras if has_cuda or name != CUDA),
            lacks=tuple(lack for lack in self.lacks if lack[0] in systems),
        )

    def missing_bytes(self, directory: Path) -> int:
        """The bytes that are still to be copied into `directory`. Existing files are compared only by size."""
        paths = ((file.size_bytes, directory / file.path) for file in self.files)
        return sum(size for size, path in paths if not (path.is_file() and path.stat().st_size == size))

    def encode(self) -> bytes:
        lines = [f"kit {_FORMAT} {self.build}", *[f"repacked {self.repacked_for}"] * bool(self.repacked_for)]
        lines += [f"extra {name}" for name in self.extras]
        lines += [f"file {f.sha256} {f.size_bytes} {f.role} {','.join(f.systems)} {f.path}" for f in self.files]
        lines += [f"lack {system} {' '.join(text.split())}" for system, text in self.lacks]
        text = "".join(f"{line}\n" for line in lines).encode()
        return text + f"end {hashlib.sha256(text).hexdigest()}\n".encode()

    @classmethod
    def decode(cls, content: bytes, where: str) -> KitContents:
        """Raises BadInput if the list is damaged, or of a later format."""
        text, _, digest = content.rpartition(b"end ")
        if hashlib.sha256(text).hexdigest().encode() != digest.strip():
            raise _damaged(where)
        try:
            (_, version, build), *records = (line.split(" ", 2) for line in text.decode().splitlines())
            if int(version) > _FORMAT:
                raise BadInput(f"a later release of meshinfer has written {where}", do="install from that kit first")
            files = tuple(_parse_file(*fields) for kind, *fields in records if kind == "file")
            extras = tuple(fields[0] for kind, *fields in records if kind == "extra")
            lacks = tuple((fields[0], fields[1]) for kind, *fields in records if kind == "lack")
            repacked_for = "".join(fields[0] for kind, *fields in records if kind == "repacked")
            return cls(build, files, extras, lacks, repacked_for)
        except (ValueError, IndexError, TypeError) as error:
            raise _damaged(where) from error


def _parse_file(sha256: str, rest: str) -> KitFile:
    size, role, systems, path = rest.split(" ")
    is_software = path.startswith(f"{SOFTWARE}/") or (role == "script" and "/" not in path and path != JOIN_CODE)
    if not (_PATH.fullmatch(path) and is_software and role in get_args(KitRole)):
        raise ValueError(path)
    return KitFile(path, int(size), sha256, cast("KitRole", role), tuple(systems.split(",")))


def short_digest(listing: bytes) -> str:
    """The digest of a kit's list, and so of all its software, in groups that a person can compare."""
    return "-".join(re.findall(r"....", hashlib.sha256(listing).hexdigest()[:DIGEST_DIGITS]))


def bound_installer(script: bytes, url: str, listing: bytes, *, is_sh: bool) -> bytes:
    """Make a kit's script fetch its files from `url`, and accept only the list `listing`."""
    url = "".join(char for char in url if char.isalnum() or char in ":/.-[]%_")  # nothing may end its quotes
    digest = hashlib.sha256(listing).hexdigest()
    if is_sh:
        return f"kit_address='{url}' kit_digest={digest}\n".encode() + script
    # Wrap the script in a block, so that a truncated download runs nothing and no variables stay in the terminal.
    return f"& {{\n$KitAddress, $KitDigest = '{url}', '{digest}'\n".encode() + script + b"} @args\n"


def release_of(version: str) -> list[int]:
    """The numeric components of a version or a build string, for comparing releases."""
    return [int(number) for number in re.findall(r"\d+", version.partition("+")[0])]


def kept_kit(home: Path) -> Path:
    """The folder of the kit that this laptop has last made, or was last installed from."""
    return home / "kit"


def kit_in(directory: Path) -> KitContents | None:
    """The kit in a folder; None if it has none that can be read."""
    with suppress(MeshinferError):
        return KitSource(str(directory)).contents()
    return None


@dataclass(frozen=True, slots=True)
class KitSource:
    """A kit's folder, or the address at which `meshinfer share` serves it."""

    place: str

    @property
    def directory(self) -> Path | None:
        return None if self.place.startswith("http://") else Path(self.place)

    def contents(self) -> KitContents:
        return KitContents.decode(self.listing(), self._named(LISTING))

    def listing(self) -> bytes:
        return b"".join(islice(self._read(LISTING), _LISTING_CHUNKS))

    def copy(self, files: Sequence[KitFile], directory: Path, report: Callable[[int, int], None]) -> None:
        """Copy the files that `directory` lacks, and verify them. `report` gets the bytes done and the total bytes.

        Raises:
            BadInput: a file is damaged. Refused: the source is gone. OSError: `directory` cannot be written.
        """
        total_bytes, done_bytes = sum(file.size_bytes for file in files), 0
        for file in files:
            if not file.is_in(directory):
                with _replacing(directory / file.path) as copy:
                    digest, size_bytes = hashlib.sha256(), 0
                    for chunk in self._read(file.path):
                        if (size_bytes := size_bytes + len(chunk)) > file.size_bytes:
                            break
                        digest.update(chunk)
                        copy.write(chunk)
                        report(done_bytes + size_bytes, total_bytes)
                    if (size_bytes, digest.hexdigest()) != (file.size_bytes, file.sha256):
                        raise _damaged(self._named(file.path))
            report(done_bytes := done_bytes + file.size_bytes, total_bytes)

    def copy_kit(self, contents: KitContents, directory: Path, report: Callable[[int, int], None]) -> None:
        """Make `directory` a copy of the kit. An earlier kit there stays usable until the new software is complete."""
        self.copy([file for file in contents.files if file.role != "script"], directory, report)
        self.copy([file for file in contents.files if file.role == "script"], directory, lambda _done, _total: None)
        publish_kit(contents, directory)

    def say_finished(self) -> None:
        if self.directory is None:
            with suppress(MeshinferError):
                list(self._read(FINISHED))

    def _named(self, path: str) -> str:
        return str(self.directory / path) if self.directory else f"{path} of the other laptop's kit"

    def _read(self, path: str) -> Iterator[bytes]:
        try:
            with self._open(path) as file:
                while chunk := file.read(_CHUNK_BYTES):
                    yield chunk
                if getattr(file, "length", 0):  # http.client reports no error for a response that ends early
                    raise ConnectionResetError(0, "the connection has ended")
        except (OSError, http.client.HTTPException) as error:
            if self.directory and isinstance(error, FileNotFoundError) and os.path.exists(self.directory / LISTING):  # noqa: PTH110 - never raises
                raise _damaged(self._named(path), "missing") from error
            reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
            do = "connect the stick" if self.directory else "check that `meshinfer share` still runs there"
            raise Refused(f"{self._named(path)} cannot be read ({reason})", do=f"{do}, and run this again") from error

    def _open(self, path: str) -> IO[bytes]:
        if self.directory:
            return (self.directory / path).open("rb")
        return _WEB.open(f"{self.place}/{quote(path)}", timeout=_SILENCE_SECONDS)


def publish_kit(contents: KitContents, directory: Path) -> None:
    """Write `kit.txt` once all files are in `directory`, and delete the software files that it does not list."""
    with _replacing(directory / LISTING) as listing:
        listing.write(contents.encode())
    listed = {directory / file.path for file in contents.files}
    for path in sorted((directory / SOFTWARE).rglob("*"), reverse=True):
        with suppress(OSError):  # `rmdir` fails for a folder that is not empty
            if path.is_dir():
                path.rmdir()
            elif path not in listed:
                path.unlink()


@contextmanager
def _replacing(path: Path) -> Generator[IO[bytes]]:
    """Yield a new file, which replaces `path` once it is on the disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(f"{path.name}.part")
    try:
        with unfinished.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(path)
    finally:
        with suppress(OSError):
            unfinished.unlink()


def _damaged(where: str, state: str = "damaged") -> BadInput:
    return BadInput(
        f"{where} is {state}", do="write the kit again with `meshinfer share --to FOLDER`, which repairs it"
    )
