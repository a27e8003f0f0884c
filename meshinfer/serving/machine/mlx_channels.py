"""Which of MLX's own channels this machine can use between the ranks of a tensor group."""

from __future__ import annotations

from meshinfer.system.rdma import has_rdma
from meshinfer.topology.placement import JACCL, RING, ChannelKind


def mlx_channels() -> tuple[ChannelKind, ...]:
    """The ring works everywhere. RDMA needs Thunderbolt ports that were set up for it."""
    return (RING, JACCL) if has_rdma() else (RING,)
