"""Runs the real Claude Code, Codex and opencode of `package-lock.json`, with an empty home and no network but loopback."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import platformdirs
import trio
from filelock import FileLock

from meshinfer.api.app import listen, make_app, serve
from meshinfer.config import Settings
from meshinfer_testing.real_agents.proxied_connections import NEW_NETWORK, check, libc
from meshinfer_testing.scripted_model import ScriptedModel

_UNATTENDED = {
    "claude": ("--allowedTools", "Read,Write,Edit,Bash", "--permission-mode", "acceptEdits", "-p"),
    "codex": ("exec", "--skip-git-repo-check", "--sandbox", "workspace-write"),
    "opencode": ("run",),
}


def installed() -> Path:
    """The directory with the three programs. npm installs them once per machine."""
    here = Path(__file__).parent
    digest = hashlib.sha256((here / "package-lock.json").read_bytes()).hexdigest()[:12]
    directory = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / f"coding-agents-{digest}"
    with FileLock(f"{directory}.lock"):
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
                copy = shutil.copytree(here, Path(scratch, "packages"))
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
) -> str:
    """Let `meshinfer launch` run a task in `project`, and return the program's output."""
    home, log = project.with_name("home"), project.with_name("output")
    home.mkdir(exist_ok=True)
    environment = {"HOME": str(home), "PATH": f"{installed()}:{os.environ['PATH']}", "LANG": "C.UTF-8"}
    settings = Settings(home=home, api_port=0)
    # A network namespace belongs to a thread, and to the sockets and processes that it makes.
    with ThreadPoolExecutor(1, initializer=_leave_network) as isolated, log.open("wb") as output:
        async with model.serving(prefill_seconds) as backend, trio.open_nursery() as nursery:
            api = await nursery.start(serve, make_app(backend, settings), isolated.submit(listen, settings).result())
            command = ["unshare", "--pid", "--mount-proc", "--kill-child"]  # no process outlives the program
            command += [sys.executable, "-m", "meshinfer", "launch", agent, "--api", api.url]
            command += ["--", *_UNATTENDED[agent], *arguments, "Write the report."]
            process = isolated.submit(
                lambda: subprocess.Popen(
                    command, cwd=project, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
                )
            ).result()
            try:
                with trio.move_on_after(600 + prefill_seconds):  # opencode takes minutes on busy cores
                    await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True)
            finally:
                process.kill()
            nursery.cancel_scope.cancel()
    text = log.read_text(encoding="utf-8")
    assert process.wait() == status, text
    return text


def _leave_network() -> None:
    check(libc().unshare(NEW_NETWORK))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
