"""Opens MLX's own groups (`mx.distributed`). A process can be in only one, for the rest of its life.

MLX reads the other ranks' addresses from a file, which environment variables name.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Sequence

import mlx.core as mx

_opened: list[str] = []


def was_in_group() -> bool:
    """Whether this process was in a group already: then it cannot be in another."""
    return bool(_opened)


def open_ring(rank: int, addresses: Sequence[str]) -> mx.distributed.Group:
    """Connect this process with its neighbours in the ring. Waits for both, without a deadline, and blocks all of Python.

    Args:
        rank: of this process.
        addresses: `host:port` of each rank; this one will listen there.

    Raises:
        RuntimeError: MLX cannot reach the next rank.
    """
    return _open("ring", rank, "MLX_HOSTFILE", [[address] for address in addresses])


def open_jaccl(
    rank: int, devices: Sequence[Sequence[str | None]], gather: Callable[[bytes], bytes]
) -> mx.distributed.Group:
    """Connect this process with all others over RDMA.

    Args:
        rank: of this process.
        devices: for each rank, its RDMA device that is connected with each other rank, and None for itself.
        gather: exchanges equally long data between all ranks, and returns theirs in the order of the ranks.

    Raises:
        RuntimeError, ValueError: the devices cannot be connected.
    """
    return _open("jaccl", rank, "MLX_IBV_DEVICES", devices, lambda _rank, _size: lambda data, _count: gather(data))


def _open(
    backend: str,
    rank: int,
    variable: str,
    ranks: Sequence[Sequence[str | None]],
    factory: Callable[[int, int], Callable[[bytes, int], bytes]] | None = None,
) -> mx.distributed.Group:
    _opened.append(backend)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(ranks, file)
        file.flush()
        os.environ |= {variable: file.name, "MLX_RANK": str(rank)}
        return mx.distributed.init(strict=True, backend=backend, all_gather_factory=factory)
