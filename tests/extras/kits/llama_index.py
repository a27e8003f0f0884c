"""A stand-in for llama-cpp-python's index, with our own builds for this Linux and for Windows."""

from __future__ import annotations

import threading
import zipfile
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path

from meshinfer.cli.installed_wheels import pack
from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from scripts.windows import llama
from scripts.windows.environment import the_environment


class _Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None: ...


@contextmanager
def llama_index(directory: Path) -> Generator[str]:
    """Serve both as the index's CPU builds, and yield its address."""
    (folder := directory / "cpu" / LLAMA_PACKAGE).mkdir(parents=True, exist_ok=True)
    pack(metadata.distribution(LLAMA_PACKAGE), folder)
    stem = f"llama_cpp_python-{LLAMA_VERSION}"
    files = llama.wheel_files(the_environment().directory)
    files[f"{stem}.dist-info/WHEEL"] = b"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: py3-none-win_amd64\n"
    files[f"{stem}.dist-info/RECORD"] = "".join(f"{path},,\n" for path in files).encode()
    with zipfile.ZipFile(folder / f"{stem}-py3-none-win_amd64.whl", "w", zipfile.ZIP_DEFLATED) as wheel:
        for path, content in files.items():
            wheel.writestr(path, content)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(_Quiet, directory=directory)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
