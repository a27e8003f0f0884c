"""Debian's Avahi and nss-mdns as the resolver of one network namespace.

The daemon has a mount namespace of its own, with its socket, its user and nsswitch.conf, so the machine's resolver stays
as it is. `.ci/run` unpacks the packages into UNPACKED, because installing them would start a daemon.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.tools.real_agents.agent_group import wait_for
from tests.tools.real_agents.machines import needs_root

UNPACKED = Path.home() / ".cache" / "meshinfer" / "avahi"
_ROOT = UNPACKED if UNPACKED.exists() else Path("/")
_DAEMON = _ROOT / "usr" / "sbin" / "avahi-daemon"
_FILES = {
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files mdns4_minimal\n",
    "passwd": "root:x:0:0::/root:/bin/sh\navahi:x:0:0::/run/avahi-daemon:/bin/false\n",
    "group": "root:x:0:\navahi:x:0:\n",
}
_CONFIGURATION = "[server]\nhost-name={}\nenable-dbus=no\n[wide-area]\nenable-wide-area=no\n"
_START_SECONDS = 30.0


def why_no_avahi() -> str:
    if sys.platform == "linux" and not (_DAEMON.exists() and _libraries("libnss_mdns4_minimal.so.2")):
        return "it needs avahi-daemon and libnss-mdns, which .ci/run unpacks"
    return needs_root("unshare", "nsenter", "mount")


@contextmanager
def avahi(prefix: Sequence[str], directory: Path, host_name: str = "phone") -> Generator[list[str]]:
    """Run Avahi in the namespace that `prefix` enters. Yields the prefix for commands that resolve names with it."""
    directory.mkdir()
    for name, text in (_FILES | {"avahi.conf": _CONFIGURATION.format(host_name)}).items():
        (directory / name).write_text(text, encoding="utf-8")
    mounts = ["mount -t tmpfs run /run", *(f"mount --bind {name} /etc/{name}" for name in _FILES)]
    libraries = ["env", f"LD_LIBRARY_PATH={':'.join(_libraries('lib*.so.*'))}"] if _ROOT == UNPACKED else []
    daemon = [str(_DAEMON), "--no-drop-root", "--no-chroot", "--no-rlimits", "-f", str(directory / "avahi.conf")]
    isolated = ["unshare", "--mount", "sh", "-c", " && ".join([*mounts, 'exec "$@"']), "sh"]
    log = directory / "log"
    with (
        log.open("wb") as output,
        subprocess.Popen([*prefix, *isolated, *libraries, *daemon], cwd=directory, stderr=output) as process,
    ):
        try:
            wait_for(
                "Avahi starts", _START_SECONDS, lambda: b"startup complete" in log.read_bytes() or bool(process.poll())
            )
            assert process.poll() is None, log.read_text(encoding="utf-8")
            yield ["nsenter", "--target", str(process.pid), "--mount", "--net", *libraries]
        finally:
            process.kill()


def _libraries(pattern: str) -> list[str]:
    """The directories below the root that have such a library."""
    found = (each for folder in ("lib", "usr/lib") for each in _ROOT.glob(f"{folder}/*-linux-gnu/{pattern}"))
    return sorted({str(each.parent) for each in found})
