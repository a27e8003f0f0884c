"""Runs the real Claude Code, Codex, opencode and pi, with their own home and no network but loopback."""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import platformdirs
import trio
from filelock import FileLock

from meshinfer.api.app import listen, make_app, serve
from meshinfer.config import Settings
from tests.tools.scripted_model import ScriptedModel

ELSEWHERE = "http://127.0.0.1:8080"
"""A stand-in for another provider, in the program's own network. `launch` fails if a request for a model reaches it."""
TASK = "Write the report."

_UNATTENDED = {
    "claude": ("--allowedTools", "Read,Write,Edit,Bash", "--permission-mode", "acceptEdits", "-p"),
    "codex": ("exec", "--skip-git-repo-check", "--sandbox", "workspace-write"),
    "opencode": ("run",),
    "pi": ("-p",),
}


def installed(agent: str = "") -> Path:
    """The directory with a program. npm installs it once per machine. pi is apart, because it needs a newer Node.js."""
    versions = Path(__file__).parent / ("pi/package.json" if agent == "pi" else "package-lock.json")
    digest = hashlib.sha256(versions.read_bytes()).hexdigest()[:12]
    directory = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / f"coding-agents-{digest}"
    with FileLock(f"{directory}.lock"):
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
                copy = shutil.copytree(versions.parent, Path(scratch, "packages"))
                # Not `npm ci`: it refuses a lock file that lacks the optional packages of other systems.
                subprocess.run(["npm", "install", "--no-audit", "--no-fund"], cwd=copy, check=True)
                copy.rename(directory)
    return directory / "node_modules" / ".bin"


async def launch(
    agent: str,
    model: ScriptedModel,
    project: Path,
    prefill_seconds: float = 0.0,
    *,
    arguments: tuple[str, ...] = (),
    status: int = 0,
    mode: tuple[str, ...] | None = None,
    variables: Mapping[str, str] | None = None,
    until: Callable[[], bool] | None = None,
) -> str:
    """Let `meshinfer launch` run a task in `project`, and return the program's output.

    `mode` replaces the arguments that permit all tools. With `until`, the program has a terminal, and runs until then.
    """
    home, log = project.with_name("home"), project.with_name("output")
    home.mkdir(exist_ok=True)
    environment = {"HOME": str(home), "PATH": f"{installed(agent)}:{os.environ['PATH']}", "LANG": "C.UTF-8"}
    environment |= variables or {}
    strays: list[bytes] = []
    settings = Settings(home=home, api_port=0)
    # A network namespace belongs to a thread, and to the sockets and processes that it makes.
    with ThreadPoolExecutor(1, initializer=_leave_network) as isolated, log.open("wb", buffering=0) as output:
        async with model.serving(prefill_seconds) as backend, trio.open_nursery() as nursery:
            api = await nursery.start(serve, make_app(backend, settings), isolated.submit(listen, settings).result())
            other = isolated.submit(socket.create_server, ("127.0.0.1", 8080)).result()
            nursery.start_soon(_record, other, strays)
            command = ["unshare", "--pid", "--mount-proc", "--kill-child"]  # no process outlives the program
            command += [sys.executable, "-m", "meshinfer", "launch", agent, "--api", api.url]
            command += ["--", *(_UNATTENDED[agent] if mode is None else mode), *arguments, TASK]
            import pty  # Windows lacks it

            screen, terminal = pty.openpty()
            nursery.start_soon(_copy, screen, output.write)
            source, sink = (terminal, terminal) if until else (subprocess.DEVNULL, output)
            process = isolated.submit(
                lambda: subprocess.Popen(command, cwd=project, env=environment, stdin=source, stdout=sink, stderr=sink)
            ).result()
            try:
                with trio.move_on_after(600 + prefill_seconds):  # opencode takes minutes on busy cores
                    while process.poll() is None and not strays and not (until and until()):  # noqa: ASYNC110
                        await trio.sleep(0.1)
            finally:
                process.kill()
                os.close(terminal)
            nursery.cancel_scope.cancel()
    text = log.read_text(encoding="utf-8", errors="replace")
    ended = process.wait()
    assert not strays, text
    assert until() if until else ended == status, text
    return text


async def _record(server: socket.socket, requests: list[bytes]) -> None:
    async def read(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            line = (await stream.receive_some()).partition(b"\r")[0]
            # As a proxy, it also gets the programs' searches for plugins.
            if line and not (line.startswith(b"CONNECT") and b"127.0.0.1" not in line):
                requests.append(bytes(line))

    await trio.serve_listeners(read, [trio.SocketListener(trio.socket.from_stdlib_socket(server))])


async def _copy(descriptor: int, write: Callable[[bytes], object]) -> None:
    async with trio.lowlevel.FdStream(descriptor) as stream:
        with suppress(trio.BrokenResourceError):  # the terminal is closed
            async for data in stream:
                write(data)


def _leave_network() -> None:
    os.unshare(os.CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
