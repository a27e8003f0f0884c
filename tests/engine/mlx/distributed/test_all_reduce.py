"""MLX's ring gives all ranks the same bits: otherwise they might choose different experts."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from unittest.mock import Mock

import pytest

from meshinfer.engine.mlx.distributed import all_reduce as mlx_sums
from meshinfer.topology.placement import JACCL

RANKS = 3
SUMS = """
import sys, hashlib
from meshinfer.engine.mlx.machine.platform import prepare_process
prepare_process()
import mlx.core as mx
from meshinfer.engine.mlx.distributed.all_reduce import open_ring
rank, *addresses = sys.argv[1:]
group = open_ring(int(rank), addresses)
mx.random.seed(int(rank))
digest = hashlib.sha256()
for size in (1, 2, 7, 576, 2048, 100_003):
    digest.update(memoryview(mx.distributed.all_sum(mx.random.normal((size,)), group=group)).cast("B"))
print(digest.hexdigest())
"""


@pytest.mark.slow
def test_all_ranks_get_the_same_bits():
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(RANKS)]
    addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    for listener in listeners:
        listener.close()
    ranks = [
        subprocess.Popen([sys.executable, "-c", SUMS, str(rank), *addresses], stdout=subprocess.PIPE)
        for rank in range(RANKS)
    ]
    try:
        digests = [rank.communicate(timeout=90)[0].split()[-1] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert len(set(digests)) == 1


def test_rdma_uses_the_cable_although_the_tls_channel_uses_another_network(monkeypatch: pytest.MonkeyPatch):
    others_ports = json.dumps([("rdma_en4", "192.168.0.0/30")]).encode()
    exchange = Mock(exchange=lambda data: [bytes(data) if len(data) == 1 else others_ports.ljust(len(data))])
    monkeypatch.setattr(mlx_sums, "was_in_group", lambda: False)
    monkeypatch.setattr(mlx_sums, "rdma_ports", lambda: [("rdma_en2", "192.168.0.0/30")])
    monkeypatch.setattr(mlx_sums, "open_jaccl", opened := Mock())

    mlx_sums.open_mlx_sums(JACCL, 1, [Mock(seat=0)], exchange, Mock(), Mock()).close("the test has ended")

    assert opened.call_args.args[:2] == (1, [[None, "rdma_en4"], ["rdma_en2", None]])
