"""Makes the vendored copy of libp2p importable, with stubs for the dependencies that meshinfer does not use.

libp2p requires three libraries (`NOT_INSTALLED`) that must be compiled on Linux for some Python versions. It imports
them for features that meshinfer does not use. pip cannot leave out a requirement of a library, so our wheel contains
the files of libp2p's wheel unchanged, and pyproject.toml lists libp2p's remaining dependencies. The build fetches that
wheel (`scripts/bundled.py`); an editable installation gets the files in its clone.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from meshinfer.base.errors import MeshinferError

PIN = "0.8.1"
VENDORED = Path(__file__).parents[1] / "_vendor"

NOT_INSTALLED = {
    "coincurve": ("coincurve",),
    "fastecdsa": ("fastecdsa", "fastecdsa.encoding", "fastecdsa.encoding.sec1"),
    "miniupnpc": ("miniupnpc",),
}
"""The dependencies of libp2p that are replaced by stubs, each with the modules that libp2p imports from it.

They provide secp256k1 keys, SECIO and UPnP. meshinfer needs none of these: it uses Ed25519 keys and Noise.
"""


class _Anything(type):
    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return cls

    def __call__(cls, *_arguments: Any, **_named: Any) -> Any:
        raise ValueError("this feature of libp2p needs a library that is not installed with meshinfer")


class Absent(metaclass=_Anything):
    """A stub for a library of `NOT_INSTALLED` and all its attributes. Calling it raises ValueError, as an invalid key does."""


def find_libp2p() -> None:
    """Make `import libp2p` find the vendored copy, also where another version is installed."""
    if "libp2p" in sys.modules:
        return
    if str(VENDORED) not in sys.path:
        sys.path.insert(0, str(VENDORED))
    for library, modules in NOT_INSTALLED.items():
        if library not in sys.modules and find_spec(library) is None:
            sys.modules.update(dict.fromkeys(modules, Absent))  # type: ignore[arg-type]


def require_libp2p() -> None:
    """Like `find_libp2p`, but raises MeshinferError in a clone that was never installed."""
    find_libp2p()
    if "libp2p" not in sys.modules and find_spec("libp2p") is None:
        raise MeshinferError(f"libp2p is missing in {VENDORED}", do="run `./scripts/install` in the clone")


@contextmanager
def _stubbed(stubs: Mapping[str, object]) -> Generator[None]:
    """Make imports within the block find these stubs. Imports before and after it get the real modules."""
    real = {name: sys.modules[name] for name in stubs if name in sys.modules}
    sys.modules.update(stubs)  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name in stubs:
            del sys.modules[name]
        sys.modules.update(real)


def without_requests() -> AbstractContextManager[None]:
    """Stub out the HTTP, WebSocket and QUIC libraries while libp2p is imported. They would take 5 MiB in every agent.

    libp2p uses them only for AutoTLS, its metrics and transports other than TCP.
    """
    websockets = "trio_websocket", "websockets.legacy.server", "websockets.server"
    quic = ("aioquic.quic", *(f"aioquic.quic.{name}" for name in ("configuration", "connection", "events", "packet")))
    return _stubbed(dict.fromkeys(("requests", "libp2p.security.tls.autotls.acme", *websockets, *quic), Absent))


class _NoResolver:
    """A stub for libp2p's DNS resolver, which is never used: meshinfer dials by itself and resolves in `host_names`."""

    def __init__(self, **_named: object) -> None: ...


def without_resolvers() -> AbstractContextManager[None]:
    """Stub out the modules that use dnspython while libp2p is imported. It would take 7 MiB in every agent.

    libp2p also builds dnspython's resolvers on import and for each swarm. They raise if resolv.conf is missing, is
    malformed or names no server, or if the host's name is not a valid DNS name.
    """
    resolvers = SimpleNamespace(DNSResolver=_NoResolver)
    return _stubbed({"multiaddr.resolvers": resolvers, "libp2p.security.tls.autotls.broker": Absent})
