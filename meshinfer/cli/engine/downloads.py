"""Downloads the software that meshinfer installs: wheels, llama.cpp's archives, a compiler and a kit's packages."""

from __future__ import annotations

import shutil
import zipfile
import zlib
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

import httpx

from meshinfer.base.display import without_login
from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.cli.output.progress import bars
from meshinfer.models.progress import Progress
from meshinfer.models.sources.http_download import download_one, one_line, open_client, other_host
from meshinfer.system.files import move, remove
from meshinfer.system.kit.contents import file_sha256


@contextmanager
def index_errors(index: str) -> Generator[None]:
    """Raise PeerLost if a package index cannot be reached, and MeshinferError if it refuses."""
    try:
        yield
    except httpx.HTTPStatusError as error:
        place = other_host(error, index) or without_login(str(error.request.url))
        raise MeshinferError(f"{place} answers {error.response.status_code}") from error
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        place = other_host(error, index) or without_login(index)
        raise PeerLost(f"{place} cannot be reached: {one_line(error)}") from error


def size_at(client: httpx.Client, url: str) -> int:
    """The size that the server announces for a file, or 0. Errors are left to the download, which retries."""
    with suppress(httpx.HTTPError, httpx.InvalidURL):
        return int(client.head(url).raise_for_status().headers.get("Content-Length", 0))
    return 0


def download_with_bar(url: str, path: Path, digests: Collection[str] = (), size_bytes: int = 0) -> Path:
    """Like `download_intact`, for a single file. Returns `path`."""
    if path.exists() and is_intact(path, digests):
        return path
    with open_client() as client, bars() as show:
        what, total_bytes = f"downloading {path.name}", size_bytes or size_at(client, url)

        def report(done_bytes: int, pause: str) -> None:
            show(Progress(pause or what, done_bytes, total_bytes, "waiting" if pause else "downloading"))

        download_intact(client, url, path, digests, size_bytes, report)
    return path


def download_intact(
    client: httpx.Client,
    url: str,
    path: Path,
    digests: Collection[str],
    size_bytes: int,
    report: Callable[[int, str], None],
) -> None:
    """Download a file to `path`, or continue with it, unless an intact copy is there. `size_bytes` is 0 if unknown.

    Raises:
        PeerLost: the server cannot be reached. MeshinferError: it refuses, or the file is not intact.
    """
    if path.exists() and is_intact(path, digests):
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished, address = path.with_name(f"{path.name}.part"), urlsplit(url)
    if address.scheme == "file":
        shutil.copyfile(url2pathname(address.path), unfinished)
    else:
        with index_errors(f"{address.scheme}://{address.netloc}"):
            download_one(client, url, unfinished, size_bytes or None, report)
    if not is_intact(unfinished, digests):
        remove(unfinished)
        fault = "has arrived with a wrong checksum" if digests else "is no intact wheel"
        raise MeshinferError(f"{path.name} {fault}", do="check the address, and run the same command again")
    move(unfinished, path)


def is_intact(file: Path, digests: Collection[str]) -> bool:
    """Whether a file has one of these SHA-256 digests. Without any, it must be an undamaged ZIP archive."""
    if digests:
        return file_sha256(file) in digests
    try:
        with zipfile.ZipFile(file) as wheel:
            return wheel.testzip() is None
    except zipfile.BadZipFile, zlib.error, EOFError:
        return False
