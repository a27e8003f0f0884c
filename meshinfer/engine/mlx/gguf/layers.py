"""Layers that keep their weights as GGUF quantisation blocks, exactly as the file stores them.

The config entry `BLOCKS` gives each layer's block type. The CPU kernels compute on the blocks directly, because their
`quantized_matmul` accepts GGUF types as extra modes. Without these kernels, the blocks are converted at load time
(`convert_blocks`), and GPUs then compute in bfloat16. An unconverted layer also works without the kernels, but converts
its blocks at every step. That is good enough for computing a model card.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.nn.layers.distributed import shard_inplace
from mlx.utils import tree_map_with_path
from mlx_lm.models.switch_layers import QuantizedSwitchLinear, SwitchLinear

from meshinfer.engine.mlx.gguf.blocks import GROUP, converted_bytes, packing, scale_bytes, to_float32, to_mlx
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import BLOCK_SIZES

UNUSED = "gguf."
"""Prefix of the tensors that mlx-lm does not use. They fill gaps in stored safetensors that were converted from GGUF."""


class BlockLayer(nn.Module):
    """Base class of layers with GGUF-quantised weights, which replace float layers before the weights load."""

    is_interleaved = False
    """Whether `weight` is in the interleaved layout of `cpu.weight_layout`.

    Only the CPU kernels' matrix products can read that layout.
    """

    def __init__(self, kind: str, replaced: nn.Module) -> None:
        nn.Module.__init__(self)  # Skip the initialisers of MLX's layers, which create random weights.
        self.mode, self.bits = kind, packing(kind)["bits"]
        self.group_size, self.block_bytes = BLOCK_SIZES[kind]
        *rows, columns = replaced["weight"].shape
        self.weight = mx.zeros((*rows, columns // self.group_size * self.block_bytes), mx.uint8)
        if "bias" in replaced:
            self.bias = replaced["bias"]
        self.freeze()

    @property
    def weight_count(self) -> int:
        """Number of weights, not of bytes."""
        return self.weight.size // self.block_bytes * self.group_size

    @property
    def additional_bytes(self) -> int:
        """The extra memory that the weights need after conversion to MLX's quantisation."""
        return converted_bytes(self.mode, self.weight_count) - self.weight.nbytes

    @property
    def scale_bytes(self) -> int:
        """Size of the float32 scales and biases after a conversion."""
        return scale_bytes(self.mode, self.weight_count)

    def quantised(self) -> dict[str, Any]:
        """Return the keyword arguments that pass these weights to MLX's quantised products."""
        if _have_kernels():
            mode = self.mode + "+" * self.is_interleaved
            # `scales` is a dummy: GGUF blocks contain their own scales.
            return {"w": self.weight, "scales": self.weight, "mode": mode}
        return _arguments(self.mode, self.weight, at_once=self.weight_count)


def _arguments(kind: str, blocks: mx.array, at_once: int) -> dict[str, Any]:
    made: dict[str, Any] = to_mlx(kind, blocks, at_once)
    return {"w": made.pop("weight"), **made, **packing(kind)}


def _have_kernels() -> bool:
    return prepare_process().keeps_weights


class BlockLinear(BlockLayer):
    """An `nn.Linear` with GGUF-quantised weights."""

    group: Any = None
    """The tensor group that all-reduces the results, if this rank has only a part of the input columns."""

    def __call__(self, x: mx.array) -> mx.array:
        x = _multiply(mx.quantized_matmul, x, self)
        if self.group is not None:
            x = mx.distributed.all_sum(x, group=self.group)
        return x + self["bias"] if "bias" in self else x

    def shard(self, sharding: str, segments: Any, group: Any) -> BlockLinear:
        """Shard the weights in place for tensor parallelism, keeping only this rank's slice."""
        shard_inplace(self, sharding, segments=segments, group=group)
        self.group = group if sharding == "sharded-to-all" else None
        return self


class BlockEmbedding(BlockLayer, nn.QuantizedEmbedding):
    """An `nn.Embedding` with GGUF-quantised weights. Returns float32."""

    def __init__(self, kind: str, replaced: nn.Module) -> None:
        BlockLayer.__init__(self, kind, replaced)

    def __call__(self, x: mx.array) -> mx.array:
        rows = self.weight[x]
        if _have_kernels():
            return mx.dequantize(rows, scales=rows, mode=self.mode)
        return to_float32(self.mode, rows)

    def as_linear(self, x: mx.array) -> mx.array:
        return _multiply(mx.quantized_matmul, x, self)


class BlockExperts(BlockLayer, QuantizedSwitchLinear):
    """A `SwitchLinear` (a stack of experts) with GGUF-quantised weights."""

    def __init__(self, kind: str, replaced: nn.Module) -> None:
        BlockLayer.__init__(self, kind, replaced)

    def __call__(self, x: mx.array, indices: mx.array, sorted_indices: bool = False) -> mx.array:
        x = _multiply(mx.gather_qmm, x, self, rhs_indices=indices, sorted_indices=sorted_indices)
        return x + mx.expand_dims(self["bias"][indices], -2) if "bias" in self else x


def _multiply(product: Callable[..., mx.array], x: mx.array, layer: BlockLayer, **options: Any) -> mx.array:
    arguments = layer.quantised()
    return product(x, arguments.pop("w"), **arguments, **options)


_REPLACEMENTS: tuple[tuple[type[nn.Module], type[BlockLayer]], ...] = (
    (nn.Linear, BlockLinear),
    (nn.Embedding, BlockEmbedding),
    (SwitchLinear, BlockExperts),
)


def use_blocks(model: nn.Module, kinds: Mapping[str, str]) -> None:
    """Replace a newly built model's float layers with layers for GGUF blocks, before the weights load.

    `kinds` maps the path of each layer to replace to its block type.

    Raises:
        ValueError: the model has no such layer, or the block type is unknown.
    """

    def replaced(path: str, layer: nn.Module) -> nn.Module:
        if path not in kinds:
            return layer
        missing.discard(path)
        for plain, ours in _REPLACEMENTS:
            if isinstance(layer, plain) and kinds[path] in BLOCK_SIZES:
                return ours(kinds[path], layer)
        raise ValueError(f"{path} is a {type(layer).__name__} and has blocks of the type {kinds[path][:32]}")

    missing = set(kinds)
    _replace(model, replaced)
    if missing:
        raise ValueError(f"the model has no {min(missing)}")


def without_unused(weights: Mapping[str, mx.array]) -> dict[str, mx.array]:
    return {name: array for name, array in weights.items() if not name.startswith(UNUSED)}


def convert_blocks(model: nn.Module) -> None:
    """Lazily convert all GGUF layers to MLX's quantised layers, for platforms without GGUF kernels."""
    _replace(model, lambda _, layer: _converted(layer) if isinstance(layer, BlockLayer) else layer)


def _converted(layer: BlockLayer) -> nn.Module:
    options = packing(layer.mode)
    # Create layers of minimal size, because their random weights are replaced immediately.
    if isinstance(layer, BlockEmbedding):
        new = nn.QuantizedEmbedding(1, GROUP, **options)
    elif isinstance(layer, BlockExperts):
        new = QuantizedSwitchLinear(GROUP, 1, 1, bias=False, **options)
    else:
        new = nn.QuantizedLinear(GROUP, 1, bias=False, **options)
    new.update(to_mlx(layer.mode, layer.weight))
    if "bias" in layer:
        new.bias = layer["bias"]
    return new


def _replace(model: nn.Module, replace: Callable[[str, nn.Module], nn.Module]) -> None:
    leaves: Any = tree_map_with_path(replace, model.leaf_modules(), is_leaf=nn.Module.is_module)
    model.update_modules(leaves)
