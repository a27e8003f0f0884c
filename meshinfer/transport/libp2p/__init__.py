"""The libp2p implementation of `transport.base.Transport`. No other package imports libp2p or sees its types."""

from meshinfer.transport.vendored import require_libp2p

require_libp2p()

from meshinfer.transport.libp2p.transport import Libp2pSettings, Libp2pTransport  # noqa: E402 - libp2p is found now

__all__ = ["Libp2pSettings", "Libp2pTransport"]
