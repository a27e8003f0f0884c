"""A GGUF model's layers for the layer check (`engine.layer_check`), on one of llama.cpp's devices or as its reference.

The reference uses llama.cpp's own CPU code on mapped weights, so it allocates no copy of them.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput
from meshinfer.engine.layer_check import Floats, LayerTraits, LoadedPart, layer_name
from meshinfer.engine.llama.context import CacheTraits, Context, ContextSize
from meshinfer.engine.llama.layer_range import LayerRange, load_range
from meshinfer.engine.llama.loading.cuts import LAYER_TENSOR, NGRAM_TABLE, layer_count, legal_cuts
from meshinfer.engine.llama.loading.layer_shapes import layer_shapes
from meshinfer.engine.llama.loading.slices import slice_of
from meshinfer.engine.llama.machine.devices import find_devices
from meshinfer.engine.llama.machine.tuning import kernel_choice, repacks
from meshinfer.models.formats.gguf import GGML_TYPES, GgufHeader, GgufTensor, read_model_header, stored_gguf
from meshinfer.system.hardware.memory import available_bytes
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import DeviceLayers, Offload
from meshinfer.wire.layer_check import CheckOrder

_SEQUENCES, _FURTHER_CELLS, _LOGIT_ROWS = 4, 256, 16
"""The check's llama.cpp context: its sequences, its KV cells in addition to one chunk, and its rows of logits."""


class LlamaCheckedModel:
    """Implements `engine.layer_check.CheckedModel`."""

    def __init__(self, order: CheckOrder, *, is_reference: bool) -> None:
        self._order, self._is_reference = order, is_reference
        if not (files := stored_gguf(Path(order.model_path))):
            raise BadInput(f"{order.model_path} has no GGUF file")
        self._header = header = read_model_header(files, vocabulary=False)
        self.layers: Sequence[LayerTraits] = _layer_traits(header)
        self.cut_points: Sequence[int] = legal_cuts(header)
        self.width: int = header.get("embedding_length")

    def size_bytes(self, start: int, end: int) -> int:
        sources = slice_of(self._header, start, end).sources
        return sum(tensor.size_bytes for tensor in sources if tensor.name != NGRAM_TABLE)

    def spare_bytes(self, start: int, end: int) -> int:
        if self._is_reference:
            embedding = slice_of(self._header, start, end).embedding
            return available_bytes() - (embedding.size_bytes if embedding else 0)
        device = next((each for each in find_devices() if each.device_id == self._order.device_id), None)
        size_bytes = self.size_bytes(start, end)
        if device is None or device.device_id == CPU_DEVICE:
            return available_bytes() - size_bytes
        return min(device.free_bytes - size_bytes, available_bytes() - size_bytes * device.is_integrated)

    @contextmanager
    def load(self, start: int, end: int, tokens: int) -> Generator[LoadedPart]:
        order = self._order
        layers = load_checked(order, start, end, is_reference=self._is_reference)
        with closing(layers):
            sequences = _SEQUENCES if CacheTraits.of(layers).shares_pool else 1
            size = ContextSize(tokens + _FURTHER_CELLS, sequences, tokens, _LOGIT_ROWS, order.kv_format)
            with closing(Context(layers, size)) as context:
                yield _LoadedLayers(layers, context)


def load_checked(order: CheckOrder, start: int, end: int, *, is_reference: bool) -> LayerRange:
    directory = Path(order.model_path)
    if is_reference:
        return load_range(directory, start, end, repacks=lambda _: False, maps_weights=True)
    if order.device_id == CPU_DEVICE:
        return load_range(directory, start, end, repacks=repacks, kernels=kernel_choice())
    return load_range(directory, start, end, Offload((DeviceLayers(order.device_id, end - start),)))


class _LoadedLayers:
    def __init__(self, layers: LayerRange, context: Context) -> None:
        self._context = context
        self.input_width, self.vocab_size = layers.input_width, layers.vocab_size
        self.can_batch = context.size.sequences > 1

    def run(
        self,
        sequences: Sequence[int],
        positions: Sequence[int],
        tokens: NDArray[np.int32],
        hidden: Floats | None,
        *,
        is_read: bool,
    ) -> Floats | None:
        outputs = self._context.run(sequences, positions, tokens, hidden, "all" if is_read else "none")
        return outputs.reshape(*tokens.shape, -1) if is_read else None

    def clear(self) -> None:
        for sequence in range(self._context.size.sequences):
            self._context.remove(sequence)


def _layer_traits(header: GgufHeader) -> list[LayerTraits]:
    count = layer_count(header)
    tensors: list[dict[str, GgufTensor]] = [{} for _ in range(count)]
    for name, tensor in header.tensors.items():
        if (match := LAYER_TENSOR.fullmatch(name)) and int(match[1]) < count:
            tensors[int(match[1])][match[2]] = tensor
    traits: list[LayerTraits] = []
    for own, caches in zip(tensors, layer_shapes(header, count), strict=True):
        types = {(GGML_TYPES[each.type][0], "exps" in name) for name, each in own.items() if each.shape[1:]}
        name = layer_name(
            has_state=caches.recurrence not in {"", "none"},
            has_window=bool(caches.window),
            has_experts=any(is_of_experts for _, is_of_experts in types),
        )
        structure = frozenset((name, each.shape) for name, each in own.items()), caches
        size_bytes = sum(each.size_bytes for each in own.values())
        traits.append(LayerTraits(structure, name, frozenset(types), size_bytes, caches.passes))
    return traits
