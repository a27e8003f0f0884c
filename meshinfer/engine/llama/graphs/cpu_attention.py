"""Speeds up long-context decode on a CPU, by copying each layer's keys and values into head-major order.

The KV cache stores all heads of a token side by side. In steps of fewer than 64 tokens, ggml's flash attention reads
the context once per query head, with strides that the processor does not prefetch. A contiguous copy gives
bit-identical results several times faster.

Decode would be faster still without flash attention. But prefill would then hold all attention scores in memory (6.5 GB
for 32 heads at 100,000 tokens), and the layout of KV cache blocks would differ from a GPU's.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import prod

from meshinfer.base.units import MIB
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.cpu.library import GgmlKernels
from meshinfer.engine.llama.ggml import GgmlTensor
from meshinfer.engine.llama.graphs.graph_cut import Graph

LEAST_CELLS = 2048
"""Keys and values are copied only from this context length on. A shorter context fits the CPU's caches."""
_LEAST_READS = 3
"""Keys and values are copied only if a step reads each KV cell at least this many times on average.

The copy costs about as much as one read, and also covers other conversations' cells.
"""
_TILED_TOKENS = 64
"""Steps of at least this many tokens need no copy of keys and values, because ggml then copies tiles itself."""
_SPARE_SHARE = 0.1
"""Fraction of the compute buffer reserved for fragmentation and for arrays that do not shrink with the step."""
_ATTENTION, _PERMUTE, _VIEW, _CONT = map(ggml.op_number, ("FLASH_ATTN_EXT", "PERMUTE", "VIEW", "CONT"))
_COMPUTE_BUFFER = re.compile(r"(\S+) compute buffer size = +([\d.]+) MiB")


def cpu_buffer_bytes(lines: Sequence[str]) -> int:
    """Return the size of the CPU compute buffer from a context's log.

    Returns 0 if the context has a GPU. That disables `copy_by_head`, whose copies ggml might send to the GPU.
    """
    sizes = {found[1]: float(found[2]) for found in map(_COMPUTE_BUFFER.search, lines) if found}
    return int(sizes["CPU"] * MIB) if sizes.keys() == {"CPU"} else 0


def copy_by_head(graph: Graph, buffer_bytes: int, chunk_tokens: int, kernels: GgmlKernels | None) -> int:
    """Add head-major copies of the keys and values to a new graph, and return the number of copies.

    The compute buffer is sized for a prefill chunk. The copies use only what this step leaves free, so they need no
    additional memory. The nodes that our `kernels` compute need no copy.
    """
    copies = 0
    for address in graph.where(graph.rows["op"] == _ATTENTION):
        node = GgmlTensor.from_address(address)
        if not node.src[3] or (kernels and kernels.takes_attention(address)):
            continue
        queries, keys, values, mask = map(GgmlTensor.from_address, node.src[:4])
        tokens, reads = queries.ne[1] * queries.ne[3], prod(queries.ne[1:]) * mask.ne[0]
        if tokens >= _TILED_TOKENS or mask.ne[0] < LEAST_CELLS or reads < _LEAST_READS * prod(keys.ne[1:]):
            continue
        room_bytes = buffer_bytes * (1 - _SPARE_SHARE - tokens / chunk_tokens)
        for each in (keys, values):
            if _is_interleaved(graph, each) and (size_bytes := each.nb[2] * prod(each.ne[1:])) <= room_bytes:
                _make_contiguous(each)
                room_bytes -= size_bytes
                copies += 1
    return copies


def _is_interleaved(graph: Graph, permuted: GgmlTensor) -> bool:
    """Whether `permuted` is a permute node that `_make_contiguous` can turn into a copy.

    It must be the only reader of a KV cache view, in which each cell holds several heads without gaps.
    """
    if (
        permuted.op != _PERMUTE
        or permuted.ne[2] == 1
        or permuted.nb[2] != ggml.row_bytes(permuted.type, permuted.ne[0])
    ):
        return False
    return GgmlTensor.from_address(permuted.src[0]).op == _VIEW and len(graph.readers(permuted.src[0])) == 1


def _make_contiguous(permuted: GgmlTensor) -> None:
    """Turn the permute node into a contiguous copy.

    The view that it reads takes over the permutation, so the graph needs no additional node.
    """
    view = GgmlTensor.from_address(permuted.src[0])
    view.ne, view.nb = permuted.ne, permuted.nb
    permuted.nb[1:] = [view.nb[2] * prod(view.ne[1:axis]) for axis in (1, 2, 3)]
    permuted.op, permuted.view_src, permuted.view_offs, permuted.data = _CONT, 0, 0, None
