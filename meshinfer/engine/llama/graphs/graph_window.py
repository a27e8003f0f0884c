"""Narrows the graphs of a loaded model to some of its layers, for a shared prefill (`engine.interface.caches.LayerPrefill`).

    earlier layers ─▶ entry ─▶ the window's layers ─▶ exit ─▶ later layers, LM head
       (dropped)        ▲                              │          (dropped)
          hidden states ┘                              └▶ hidden states

The selected layers are called the *window*. It uses the weights, KV pool and compute buffers of the seat's own context.
Its entry and exit are found by the names that llama.cpp gives to layer outputs. If the window starts or ends where the
loaded layers do, that end keeps the wiring of `engine.llama.graphs.graph_cut`.
"""

from __future__ import annotations

import re
from contextlib import ExitStack
from math import prod

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.ggml import TENSOR_STRIDE, GgmlTensor
from meshinfer.engine.llama.graphs.graph_cut import Graph, drop_nodes, make_copy_of
from meshinfer.engine.llama.loading.slices import Slice, slice_of
from meshinfer.models.formats.gguf import GgufHeader

_LAYER_WEIGHT = re.compile(rb"blk\.(\d+)\.")
_NONE = ggml.op_number("NONE")


class GraphWindow:
    """Restricts graphs to `layers` of the `loaded` slice. Raises BadInput if those layers cannot run alone."""

    def __init__(
        self, header: GgufHeader, loaded: Slice, layers: range, most_tokens: int, resources: ExitStack
    ) -> None:
        wanted = slice_of(header, layers.start, layers.stop)
        self.has_entry, self.has_exit = layers.start > loaded.start, layers.stop < loaded.end
        # Some slices cannot drop their last layer: llama.cpp itself reads that layer's output, and aborts if the node
        # is missing. This applies to a non-final slice that has a vocabulary and no trailer layer.
        needs_last_layer = not loaded.is_last and loaded.has_vocabulary and not loaded.has_trailer
        if (self.has_entry and len(wanted.inputs) > 1) or (
            self.has_exit and (len(wanted.outputs) > 1 or needs_last_layer)
        ):
            raise _inseparable()
        self.input_width, self.output_width = (
            sum(each.width for each in side) for side in (wanted.inputs, wanted.outputs)
        )
        first = loaded.lead_in + layers.start - loaded.start
        self._places = range(first, first + len(layers))
        """Indices of the window's layers, in llama.cpp's numbering."""
        self.input = np.zeros((most_tokens, max(1, self.input_width)), np.float32)
        self._buffer = ggml.host_buffer(self.input.ctypes.data, self.input.nbytes)
        resources.callback(ggml.free_buffer, self._buffer)
        self._exit = self._tokens = 0
        """The latest graph's exit node and token count. The count is 0 if the graph could not be narrowed."""

    def narrow(self, graph: Graph, tokens: int) -> None:
        """Drop the nodes of a new graph that lie outside the selected layers. If that fails, `finish` raises later."""
        self._tokens = 0
        entry = _output_of(graph, self._places.start - 1, tokens * self.input_width) if self.has_entry else graph.first
        last = graph.end - TENSOR_STRIDE
        self._exit = _output_of(graph, self._places.stop - 1, tokens * self.output_width) if self.has_exit else last
        if not 0 < entry < self._exit or (needed := self._needed(graph, entry)) is None:
            return
        if self.has_entry:
            leaf = ggml.new_tensor(graph.context, ggml.F32, *GgmlTensor.from_address(entry).ne)
            ggml.bind(leaf, self._buffer, self.input.ctypes.data)
            ggml.add_to_graph(graph.graph, leaf)
            make_copy_of(entry, leaf)
        dropped, is_leaf = ~needed & (graph.rows["flags"] & ggml.INPUT_FLAG == 0), graph.rows["op"] == _NONE
        # Mark unused leaves as inputs, or ggml would assign them no device.
        graph.rows["flags"][dropped & is_leaf] |= ggml.INPUT_FLAG
        drop_nodes(graph, dropped)
        if self.has_exit:
            ggml.keep_as_output(self._exit)
        self._tokens = tokens

    def finish(self, outputs: NDArray[np.float32]) -> None:
        """Check that the batch ran on a narrowed graph, and copy the exit node, if any, into `outputs`.

        `outputs` has a row for each token.
        """
        if self._tokens != len(outputs):
            raise _inseparable()
        if self.has_exit:
            ggml.read_tensor(self._exit, outputs.ctypes.data, 0, outputs.nbytes)

    def _needed(self, graph: Graph, entry: int) -> NDArray[np.bool_] | None:
        """Return a mask of the nodes from entry to exit, and of their sources.

        Returns None if these nodes read another layer's weights, or if other nodes read the window's weights.
        """
        first, last = ((each - graph.first) // TENSOR_STRIDE for each in (entry, self._exit))
        needed = [first <= row <= last for row in range(len(graph.rows))]
        for row, sources in reversed(list(enumerate(graph.rows["src"].tolist()))):
            for source in () if row == first else filter(None, sources):
                if graph.first <= source < graph.end:
                    needed[(source - graph.first) // TENSOR_STRIDE] |= needed[row]
                elif weight := _LAYER_WEIGHT.match(GgmlTensor.from_address(source).name):
                    place = int(weight[1])
                    is_other = (self.has_entry and place < self._places.start) or (
                        self.has_exit and place >= self._places.stop
                    )
                    if needed[row] == is_other:
                        return None
        return np.array(needed)


def _output_of(graph: Graph, place: int, elements: int) -> int:
    """The address of the output node of layer `place`, or 0 unless it is contiguous with `elements` floats."""
    found = graph.named(f"l_out-{place}") or graph.named(f"l_last-{place}")
    if not found:
        return 0
    node = GgmlTensor.from_address(found[-1])
    return found[-1] if (node.type, prod(node.ne)) == (ggml.F32, elements) and ggml.is_contiguous(found[-1]) else 0


def _inseparable() -> MeshinferError:
    return BadInput("llama.cpp cannot run a part of this model's loaded layers")
