"""Prefills one sequence on some of a stage's layers (`engine.interface.caches.LayerPrefill`).

The sequence occupies KV cells in all layers of the stage's context, but only the cells of the selected layers are
written and read.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.llama.activations import from_tensors, to_tensors
from meshinfer.engine.llama.caches.block_codec import BlockCodec
from meshinfer.engine.llama.caches.sequences import KvSequence, SequenceTable
from meshinfer.engine.llama.graphs.graph_window import GraphWindow
from meshinfer.prefix_cache.blocks import KvBlock, Pieces
from meshinfer.wire.frames import Tensor


class LlamaLayerPrefill:
    """Prefills a new sequence of `table` on only the given `layers`."""

    def __init__(self, table: SequenceTable, codec: BlockCodec, layers: range) -> None:
        loaded, most_tokens = table.context.layers, table.context.most_tokens
        self._resources, self._table, self._codec = ExitStack(), table, codec.of_layers(layers)
        self._window = GraphWindow(loaded.header, loaded.slice, layers, most_tokens, self._resources)
        self._cache = KvSequence(table, is_attached=True)

    def restore(self, blocks: Iterable[KvBlock]) -> None:
        self._codec.import_blocks(self._cache, blocks)

    def prefill(self, token_ids: Sequence[int], activations: Sequence[Tensor]) -> tuple[Tensor, ...]:
        window, cache, arrays = self._window, self._cache, from_tensors(activations)
        expected = [(1, len(token_ids), window.input_width)] if window.input_width else []
        if (shapes := [each.shape for each in arrays]) != expected:
            raise ProtocolError(f"hidden states of shapes {shapes}", expected=str(expected))
        self._table.prepare([cache], len(token_ids))
        assert cache.seq_id is not None
        hidden = arrays[0][0] if arrays else None
        outputs = self._table.context.run_window(window, cache.seq_id, cache.length, list(token_ids), hidden)
        cache.length += len(token_ids)
        return to_tensors([outputs[None]] if window.output_width else [], "exact")

    def export_block(self, end: int, *, with_state: bool) -> list[Pieces] | None:
        return self._codec.export_block(self._cache, end, with_state=with_state)

    def close(self) -> None:
        self._cache.shorten(0)
        self._table.context.use_variant()
        self._resources.close()
