"""Converts between llama.cpp's sequences and KV cache blocks (`prefix_cache.blocks`), with one payload per layer.

A payload consists of a header, then the rows of each of the layer's cache tensors in position order. A layer with
n-gram embeddings appends the token ids.

| layer kind     | rows in the payload                                                          |
| full attention | the block's positions                                                        |
| sliding window | the positions that the next token attends to, only in a block `with_state`   |
| recurrent      | the recurrent state, only in a block `with_state`                            |

A payload does not depend on the stage boundaries, the device or the order of llama.cpp's cells. The caches of
placeholder layers are never read, so they are omitted on export and filled with zeros on import. DeepSeek V4 is not
supported, because it saves its compressed caches in a format of its own.
"""

from __future__ import annotations

import copy
import logging
import struct
import sys
import zlib
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.llama.caches.sequences import KvSequence
from meshinfer.engine.llama.caches.state_format import NO_CELLS, Cells, MemoryKind, Rows, State, StateLayout
from meshinfer.engine.llama.context import Context
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.loading.cuts import NGRAM_LAYERS, legal_cuts
from meshinfer.engine.llama.loading.slices import LayerRole
from meshinfer.prefix_cache.blocks import KvBlock, Pieces, block_start

log = logging.getLogger(__name__)

_PAYLOAD_VERSION = 1
_HEADER = struct.Struct("<4I")
"""Payload header: layer, block end, whether a state is included, and a checksum of the tensors' types and widths."""
_CHUNKED = frozenset({"llama4"})
"""Architectures whose attention windows do not slide: each window begins at a multiple of its size."""


class BlockCodec:
    """Exports and imports KV cache blocks for contexts with a given range of layers and KV format."""

    def __init__(self, context: Context, layout: StateLayout) -> None:
        layers = context.layers
        self._layout, self._vocab_size = layout, layers.vocab_size
        self._window_tokens, self._is_chunked = context.traits.window_tokens, layers.header.architecture in _CHUNKED
        self._ngram_layers: Sequence[int] = layers.header.get(NGRAM_LAYERS, ())
        self._places: dict[int, list[tuple[int, int]]] = {layer: [] for layer in range(layers.start, layers.end)}
        """Locates each layer's tensors in a saved sequence, as (section index, tensor index) pairs."""
        self._checksums = dict.fromkeys(self._places, 0)
        owners = _owners(layers, {tensor.layer for section in layout.sections for tensor in section.tensors})
        for number, section in enumerate(layout.sections):
            for index, tensor in enumerate(section.tensors):
                if (layer := owners.get(tensor.layer)) is not None:
                    self._places[layer].append((number, index))
                    description = section.kind.encode() + section.rotation + tensor.header
                    self._checksums[layer] = zlib.crc32(description, self._checksums[layer])
        self._ahead_tokens = self._ahead_end = 0
        self._ahead: tuple[KvSequence, range, list[Cells]] | None = None
        versions = f"{sys.modules['llama_cpp'].__version__}/{_PAYLOAD_VERSION}"
        self.format = f"{context.kv_format} {versions}"
        """Identifies the payload format.

        It includes llama-cpp-python's version, which determines llama.cpp's state format: another version may cache
        different values in the same layout.
        """

    @classmethod
    def detect(cls, sample: KvSequence) -> Self | None:
        """Build a codec from a sample sequence of `SAMPLE_TOKENS` tokens. None if its saved layout is unknown."""
        context, seq_id = sample.table.context, sample.seq_id
        assert seq_id is not None
        layers = context.layers
        ngram_layers = _slice_value(layers, NGRAM_LAYERS) or ()
        samples = context.save(seq_id), context.save(seq_id, only_state=True)
        if (layout := StateLayout.detect(context.memories, ngram_layers, *samples)) is None:
            log.info("the KV cache of %s models cannot be stored on disk", layers.header.architecture)
            return None
        return cls(context, layout)

    def of_layers(self, layers: range) -> Self:
        """Return a codec for blocks of only `layers`. On import, the other layers are filled with zeros."""
        part = copy.copy(self)
        part._places = {layer: self._places[layer] for layer in layers}  # noqa: SLF001 - a copy of this codec
        return part

    def _positions(self, kind: MemoryKind, end: int, *, with_state: bool) -> range:
        """Return the token positions that a block stores for a full-attention, window or recurrent cache.

        A stored window has at least one position, because llama.cpp derives the sequence length from it.
        """
        if kind == "full":
            return range(block_start(end), end)
        if not with_state:
            return range(0)
        if kind == "recurrent":
            return range(end - 1, end)
        first = end - end % self._window_tokens if self._is_chunked else end + 1 - self._window_tokens
        return range(min(max(0, first), end - 1), end)

    @contextmanager
    def reading_ahead(self, tokens: int, end: int) -> Generator[None]:
        """See `EngineStage.exporting`. Each copy passes over the whole pool several times, and waits for every tensor."""
        self._ahead_tokens, self._ahead_end = tokens, end
        try:
            yield
        finally:
            self._ahead_tokens, self._ahead_end, self._ahead = 0, 0, None

    def _saved(self, cache: KvSequence, start: int, end: int) -> list[Cells]:
        if self._ahead and self._ahead[0] is cache and start in self._ahead[1] and end <= self._ahead[1].stop:
            return self._ahead[2]
        end = max(end, min(start + self._ahead_tokens, self._ahead_end, cache.length))
        content = self._layout.read(cache.table.saved_range(cache, start, end))
        self._ahead = (cache, range(start, end), content) if self._ahead_tokens else None
        return content

    def export_block(self, cache: KvSequence, end: int, *, with_state: bool) -> list[Pieces] | None:
        """Return each layer's payload for the block that ends at `end`. None if the cache lacks any of its cells."""
        sections = self._layout.sections
        content = self._saved(cache, block_start(end), end)
        if with_state:
            state, only_state = cache.table.saved_state(cache)
            others = self._layout.read(state, only_state=only_state)
            content = [(content if each.kind == "full" else others)[at] for at, each in enumerate(sections)]
        chosen: list[slice | NDArray[np.intp]] = []
        for section, cells in zip(sections, content, strict=True):
            if (found := _find(cells.positions, self._positions(section.kind, end, with_state=with_state))) is None:
                return None
            chosen.append(found)
        payloads: list[Pieces] = []
        for layer, places in self._places.items():
            rows = [content[at].rows[index][chosen[at]] for at, index in places if content[at].rows]
            tokens = [content[0].tokens[chosen[0]]] * (layer in self._ngram_layers)
            header = _HEADER.pack(layer, end, with_state, self._checksums[layer])
            parts = [np.ascontiguousarray(each).data for each in (*rows, *tokens)]
            # A view of a whole sequence would keep all of it in memory after its eviction.
            payloads.append(Pieces([b"".join((header, *parts))] if cache.parked else [header, *parts]))
        return payloads

    def import_blocks(self, cache: KvSequence, blocks: Iterable[KvBlock]) -> None:
        """Fill an empty cache, one block at a time. Raises as `EngineStage.import_blocks` does."""
        has_state = False
        for block in blocks:
            if has_state or block.name.start != cache.length:
                raise ProtocolError(f"a block that ends at {block.name.end}", expected="the next one of a chain")
            cache.table.append(cache, self._state_of(block), block.name.end)
            has_state = block.name.with_state
        if not (has_state or cache.table.context.traits.is_truncatable):
            raise ProtocolError("a chain without a snapshot", expected="one in its last block")

    def _state_of(self, block: KvBlock) -> State:
        """Convert a block to llama.cpp's state format. Raises ProtocolError if its layers or format do not match."""
        if list(block.layers) != list(self._places):
            raise ProtocolError(f"a block of the layers {block.layers}", expected=f"{list(self._places)}")
        end, with_state, sections = block.name.end, block.name.with_state, self._layout.sections
        positions = [self._positions(section.kind, end, with_state=with_state) for section in sections]
        rows: dict[tuple[int, int], Rows] = {}
        tokens = np.zeros(end - block.name.start, np.int32)
        for (layer, places), payload in zip(self._places.items(), block.payloads, strict=True):
            sizes = [len(positions[at]) * sections[at].tensors[index].row_bytes for at, index in places]
            sizes = [_HEADER.size, *sizes, tokens.nbytes * (layer in self._ngram_layers)]
            header = _HEADER.pack(layer, end, with_state, self._checksums[layer])
            if len(payload) != sum(sizes) or payload[: _HEADER.size] != header:
                raise ProtocolError(
                    f"a payload of {len(payload)} bytes",
                    expected=f"{sum(sizes)} bytes of layer {layer} up to position {end}, in the format {self.format}",
                )
            _, *parts, ids = np.split(np.frombuffer(payload, np.uint8), np.cumsum(sizes[:-1]))
            for (at, index), part in zip(places, parts, strict=True):
                rows[at, index] = sections[at].tensors[index].rows(part, len(positions[at]))
            tokens = ids.view(np.int32) if len(ids) else tokens
        if tokens.min() < 0 or tokens.max() >= self._vocab_size:
            raise ProtocolError("a token id outside the vocabulary", expected=f"one below {self._vocab_size}")
        return self._layout.write([self._cells(at, each, tokens, rows) for at, each in enumerate(positions)])

    def _cells(self, at: int, positions: range, tokens: NDArray[np.int32], rows: dict[tuple[int, int], Rows]) -> Cells:
        section, count = self._layout.sections[at], len(positions)
        if not count:
            return NO_CELLS
        return Cells(
            np.arange(positions.start, positions.stop, dtype=np.int32),
            tokens if section.kind == "full" else np.zeros(count, np.int32),
            [
                rows[at, index] if (at, index) in rows else each.rows(np.zeros(count * each.row_bytes, np.uint8), count)
                for index, each in enumerate(section.tensors)
            ],
        )


def _find(positions: NDArray[np.int32], wanted: range) -> slice | NDArray[np.intp] | None:
    """Return the cell indices of the `wanted` positions, in order, or None if a position is missing.

    Consecutive cells are returned as a slice, which avoids a copy.
    """
    (cells,) = np.nonzero((positions >= wanted.start) & (positions < wanted.stop))
    cells = cells[np.argsort(positions[cells])]
    if not np.array_equal(positions[cells], np.arange(wanted.start, wanted.stop)):
        return None
    return slice(cells[0], cells[-1] + 1) if len(cells) and (np.diff(cells) == 1).all() else cells


def _owners(layers: LayerRange, cached: set[int]) -> dict[int, int]:
    """Map llama.cpp's layer indices to the full model's. Placeholder layers and MTP layers are omitted."""
    in_slice = layers.slice.layers
    owners = {place: layer.original for place, layer in enumerate(in_slice) if layer.role is LayerRole.OWN}
    further = [place for place in cached if place >= len(in_slice)]
    # In a looped model, each further pass through the layers has its own KV caches.
    if loop_end := _slice_value(layers, "loop.end"):
        loop = range(_slice_value(layers, "loop.start"), loop_end)
        owners |= {place: owners[loop[(place - len(in_slice)) % len(loop)]] for place in further}
    elif further and not legal_cuts(layers.header):
        owners |= dict.fromkeys(further, layers.end - 1)
    return owners


def _slice_value(layers: LayerRange, key: str) -> Any:
    return layers.slice.metadata.get(f"{layers.header.architecture}.{key}", (None,))[0]
