"""Operations that the CPU kernels replace, on seeded inputs: the same results with MLX's own code and with ours.

MLX can be loaded once in a process. So this file is also a program, `operations_kit.py FILE`, that writes every result
of plain MLX to a safetensors file, and the tests compare with that.
"""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path

import mlx.core as mx
import numpy as np
from mlx import nn
from mlx_lm.models.switch_layers import SwitchLinear

Results = dict[str, mx.array]
"""By what is special about each."""

FLOATS = {"float32": mx.float32, "bfloat16": mx.bfloat16, "float16": mx.float16}
INPUT_ROWS = (1, 2, 3, 5, 16, 17, 40)
"""Up to 16 rows take another path than more."""
OUTPUT_ROWS = (1, 7, 75)
WIDTHS = (8, 64, 80, 128)
CONTEXTS = (1, 5, 255, 256, 257, 1000)
"""Attention reads 256 keys at a time."""
QUERIES = (1, 3, 40)


class Inputs:
    """Random arrays, the same for the same name. `plain`: for MLX's own code."""

    def __init__(self, name: str, *, plain: bool = False) -> None:
        self.plain = plain
        self._random = np.random.default_rng(zlib.crc32(name.encode()))

    def normal(self, *shape: int, dtype: mx.Dtype = mx.float32) -> mx.array:
        array = mx.array(self._random.standard_normal(shape, dtype=np.float32)).astype(dtype)
        mx.eval(array)  # a parameter, not a step of a graph
        return array

    def below(self, limit: int, *shape: int) -> mx.array:
        return mx.array(self._random.integers(0, limit, shape, dtype=np.int32))


def layouts_of(inputs: Inputs, rows: int, columns: int, dtype: mx.Dtype = mx.float32) -> Iterator[tuple[str, mx.array]]:
    """Matrices of one shape that lie differently in memory."""
    yield "in order", inputs.normal(rows, columns, dtype=dtype)
    yield "transposed", inputs.normal(columns, rows, dtype=dtype).T
    yield "every second column", inputs.normal(rows, 2 * columns, dtype=dtype)[:, ::2]
    yield "every third row", inputs.normal(3 * rows, columns, dtype=dtype)[1::3]
    yield "part of a larger one", inputs.normal(rows + 2, columns + 5, dtype=dtype)[1:-1, 3:-2]
    yield "one row repeated", mx.broadcast_to(inputs.normal(columns, dtype=dtype), (rows, columns))
    yield "backwards", inputs.normal(rows, columns, dtype=dtype)[::-1, ::-1]


# --- products -------------------------------------------------------------------------------------


def quantized_matmul(inputs: Inputs, bits: int, group: int) -> Results:
    results: Results = {}
    for (scales, dtype), outputs, columns in product(FLOATS.items(), OUTPUT_ROWS, (group, 384)):
        packed = mx.quantize(inputs.normal(outputs, columns, dtype=dtype), group_size=group, bits=bits)
        for rows in INPUT_ROWS if columns > group else (1, 17):
            x = inputs.normal(rows, columns) / columns**0.5  # a lone result may be much smaller than its terms
            name = f"{rows} rows of {columns}, {outputs} outputs, {scales} scales"
            results[name] = mx.quantized_matmul(x, *packed, group_size=group, bits=bits)
    return results


def quantized_matmul_of_other_inputs(inputs: Inputs, bits: int) -> Results:
    results: Results = {}
    for scales, dtype in FLOATS.items():
        packed = mx.quantize(inputs.normal(75, 192, dtype=dtype), group_size=64, bits=bits)
        multiply = partial(mx.quantized_matmul, group_size=64, bits=bits)
        for rows in (3, 20):
            for layout, x in layouts_of(inputs, rows, 192):
                results[f"{rows} rows, {layout}, {scales} scales"] = multiply(x, *packed)
            for kind, half in list(FLOATS.items())[1:]:
                results[f"{rows} rows, {kind}, {scales} scales"] = multiply(
                    inputs.normal(rows, 192, dtype=half), *packed
                )
        results[f"a vector, {scales} scales"] = multiply(inputs.normal(192), *packed)
        results[f"a batch, {scales} scales"] = multiply(inputs.normal(2, 3, 5, 192), *packed)
        turned = inputs.normal(3, 5, 2, 192).transpose(2, 0, 1, 3)
        results[f"a transposed batch, {scales} scales"] = multiply(turned, *packed)
        computed = [part + 0 for part in packed]
        results[f"computed weights, {scales} scales"] = multiply(inputs.normal(3, 192), *computed)
        results[f"a part of the weights, {scales} scales"] = multiply(
            inputs.normal(3, 192), *(part[5:70:2] for part in packed)
        )
    packed = mx.quantize(inputs.normal(192, 128), group_size=64, bits=bits)
    results["not transposed"] = mx.quantized_matmul(
        inputs.normal(3, 192), *packed, transpose=False, group_size=64, bits=bits
    )
    return results


def small_floats(inputs: Inputs, mode: str) -> Results:
    """MXFP4, MXFP8 or NVFP4. Each row has another scale."""
    results: Results = {}
    for outputs, columns in ((1, 32), (7, 96), (75, 608)):
        weights = inputs.normal(3, outputs, columns) * 2.0 ** inputs.below(4, 3, outputs, 1)
        values, scales = mx.quantize(weights, mode=mode)
        mx.eval(values, scales)
        for rows in INPUT_ROWS:
            x, name = inputs.normal(rows, columns), f"{rows} rows of {columns}"
            results[name] = mx.quantized_matmul(x, values[2], scales[2], mode=mode)
            which = inputs.below(3, rows)
            results[f"{name}, experts"] = mx.gather_qmm(x[:, None], values, scales, rhs_indices=which, mode=mode)
    results["bfloat16 inputs"] = mx.quantized_matmul(x.astype(mx.bfloat16), values[0], scales[0], mode=mode)
    return results


def experts_with_global_scales(inputs: Inputs) -> Results:
    """MLX multiplies these only on a GPU."""
    weights, which = inputs.normal(3, 75, 96) * mx.array([0.01, 1, 3])[:, None, None], inputs.below(3, 5, 2)
    largest, x = mx.abs(weights).max(axis=(1, 2)), inputs.normal(5, 1, 1, 96)
    each = [mx.quantize(weights[i], mode="nvfp4", global_scale=largest[i]) for i in range(3)]
    if inputs.plain:
        meant = [mx.dequantize(*each[i], mode="nvfp4", global_scale=largest[i], dtype=mx.float32) for i in range(3)]
        return {"": x @ mx.stack(meant)[which].swapaxes(-1, -2)}
    values, scales = (mx.stack(list(parts)) for parts in zip(*each, strict=True))
    return {"": mx.gather_qmm(x, values, scales, rhs_indices=which, mode="nvfp4", global_scale=largest)}


def matrix_per_head(inputs: Inputs, mode: str, bits: int = 0) -> Results:
    """As in latent attention, which also multiplies without the transpose. `mode` may be a type of floats."""
    results: Results = {}
    for (outputs, columns), transpose in product(((64, 96), (288, 288)), (True, False)):
        weights = inputs.normal(3, outputs, columns, dtype=FLOATS.get(mode, mx.bfloat16))
        options = {"mode": mode, "bits": bits, "group_size": 32} if bits else {"mode": mode}
        packed = [weights] if mode in FLOATS else mx.quantize(weights, **options)
        mx.eval(packed)
        for shape in ((1, 3, 1), (2, 3, 2), (2, 1, 20), (1, 200)):
            x, name = inputs.normal(*shape, columns if transpose else outputs), f"{shape}, {outputs}, {transpose=}"
            if mode in FLOATS:
                results[name] = x @ (weights.swapaxes(-1, -2) if transpose else weights)
            else:
                results[name] = mx.quantized_matmul(x, *packed, transpose=transpose, **options)
    return results


def copies_into_row_order(inputs: Inputs) -> Results:
    results: Results = {}
    for kind, dtype in FLOATS.items():
        results |= {f"{kind}, {name}": mx.contiguous(each) for name, each in layouts_of(inputs, 150, 130, dtype)}
        fused = inputs.normal(2, 3, 70, 100, dtype=dtype)
        results[f"{kind}, halves"] = mx.contiguous(fused[:, :, 35:])
        results[f"{kind}, transposed halves"] = mx.contiguous(fused[..., 50:].swapaxes(-1, -2))
    results["bytes"] = mx.contiguous(inputs.below(256, 150, 130).astype(mx.uint8).T).astype(mx.float32)
    return results


def matmul_with_parameters(inputs: Inputs, weights: str) -> Results:
    """`x @ w.T` is multiplied with the weights as they lie."""
    results: Results = {}
    for outputs, columns in product(OUTPUT_ROWS, (33, 64, 300)):
        w = inputs.normal(outputs, columns, dtype=FLOATS[weights])
        bias = inputs.normal(outputs, dtype=FLOATS[weights])
        for rows in INPUT_ROWS:
            x = inputs.normal(rows, columns)
            results[f"{rows} rows of {columns}, {outputs} outputs"] = x @ w.T
            results[f"{rows} rows of {columns}, {outputs} outputs, bias"] = mx.addmm(bias, x, w.T)
    w = inputs.normal(33, 33, dtype=FLOATS[weights])
    for layout, x in layouts_of(inputs, 5, 33):
        results[f"square, {layout}"] = x @ w.T
    results["transposed twice"] = inputs.normal(5, 33) @ w.T.T
    results["transposed into the same order"] = inputs.normal(5, 33) @ w.transpose(0, 1)
    results["half-precision inputs"] = inputs.normal(5, 33, dtype=FLOATS[weights]) @ w.T
    results["a batch"] = inputs.normal(2, 3, 5, 33) @ w.T
    results["no rows"] = mx.zeros((0, 33)) @ w.T
    results["a vector"] = inputs.normal(33) @ w.T
    results["not transposed"] = inputs.normal(2, 5, 33) @ w
    results["cast first"] = inputs.normal(5, 33) @ w.astype(mx.float32).T
    return results


def matmul_in_any_layout(inputs: Inputs, rows: int) -> Results:
    """MLX hands these to BLAS."""
    results: Results = {}
    for outputs, columns in ((1, 33), (75, 300), (7, 1)):
        c = inputs.normal(rows, outputs)
        for left, right in product(layouts_of(inputs, rows, columns), layouts_of(inputs, columns, outputs)):
            name = f"{left[0]} times {right[0]}, {columns} to {outputs}"
            results[name] = left[1] @ right[1]
            results[f"{name}, addmm"] = mx.addmm(c, left[1], right[1], alpha=2.0, beta=0.5)
    for batch in ((2,), (2, 3)):
        a, b = inputs.normal(*batch, rows, 33), inputs.normal(*batch, 21, 33)
        results[f"batch {batch}"] = a @ mx.contiguous(b.swapaxes(-1, -2))
        results[f"batch {batch}, transposed"] = a @ b.swapaxes(-1, -2)
        results[f"batch {batch}, repeated"] = a @ b[:1].swapaxes(-1, -2)
    results["nothing to sum"] = mx.zeros((rows, 0)) @ mx.zeros((0, 4))
    return results


# --- mixtures of experts --------------------------------------------------------------------------


def experts(inputs: Inputs, weights: str, bits: int) -> Results:
    """Called as mlx-lm's mixtures do: a few tokens as they are, many sorted by expert. `bits` 0: not packed."""
    results: Results = {}
    layer = SwitchLinear(96, 50, 6, bias=False)
    layer.weight = inputs.normal(6, 50, 96, dtype=FLOATS[weights])
    needs_float32 = inputs.plain and not bits  # MLX has no others on a CPU
    if needs_float32:
        layer.set_dtype(mx.float32)
    packed = layer.to_quantized(32, bits) if bits else layer
    mx.eval(packed.parameters())

    def chosen(x: mx.array, which: mx.array, *, is_sorted: bool = False) -> mx.array:
        return packed(x.astype(mx.float32) if needs_float32 else x, which, sorted_indices=is_sorted).astype(x.dtype)

    for activations in dict.fromkeys(("float32", weights)):
        for tokens in (1, 3, 20):
            x = inputs.normal(2, tokens, 1, 1, 96, dtype=FLOATS[activations])
            results[f"{tokens} {activations} tokens"] = chosen(x, inputs.below(6, 2, tokens, 2))
        x = inputs.normal(80, 1, 96, dtype=FLOATS[activations])
        results[f"sorted {activations}"] = chosen(x, mx.sort(inputs.below(6, 80)), is_sorted=True)
        for name, which in (("first", mx.zeros(80, mx.int32)), ("last", mx.full(80, 5))):
            results[f"all {activations} tokens of the {name} expert"] = chosen(x, which, is_sorted=True)
        x = inputs.normal(2, 3, 2, 1, 96, dtype=FLOATS[activations])  # what comes from another expert layer
        results[f"{activations} inputs for each expert"] = chosen(x, inputs.below(6, 2, 3, 2))
    return results


def gather_with_a_cube(inputs: Inputs) -> Results:
    """Experts of a stack whose sizes are all the same: shapes do not tell which axes were exchanged."""
    w, x, which = inputs.normal(6, 6, 6), inputs.normal(4, 1, 6), inputs.below(6, 4)
    axes = ((0, 2, 1), (1, 0, 2), (2, 1, 0), (1, 2, 0), (2, 0, 1))
    return {str(order): mx.gather_mm(x, w.transpose(order), rhs_indices=which) for order in axes}


# --- between the products -------------------------------------------------------------------------


def rms_norm(inputs: Inputs, activations: str) -> Results:
    results: Results = {}
    for width in (1, 8, 100, 576):
        x = inputs.normal(2, 5, width, dtype=FLOATS[activations])
        results[f"{width} wide, no weight"] = mx.fast.rms_norm(x, None, 1e-5)
        for weights, dtype in FLOATS.items():
            if activations in ("float32", weights):
                weight = inputs.normal(width, dtype=dtype)
                results[f"{width} wide, {weights} weight"] = mx.fast.rms_norm(x, weight, 1e-5)
                results[f"{width} wide, computed {weights} weight"] = mx.fast.rms_norm(x, 1.0 + weight, 1e-5)
    for layout, x in layouts_of(inputs, 7, 100, FLOATS[activations]):
        results[layout] = mx.fast.rms_norm(x, inputs.normal(100, dtype=FLOATS[activations]), 1e-3)
    results["nothing"] = mx.fast.rms_norm(mx.zeros((0, 8), FLOATS[activations]), None, 1e-5)
    return results


def layer_norm(inputs: Inputs) -> Results:
    results: Results = {}
    for width in (1, 8, 100, 576):
        x, weight, bias = inputs.normal(2, 40, width) + 3, inputs.normal(width), inputs.normal(width, dtype=mx.float16)
        for kind, given in enumerate(product((None, weight), (None, bias))):
            results[f"{width} wide, parameters {kind}"] = mx.fast.layer_norm(x, *given, 1e-5)
    for layout, x in layouts_of(inputs, 7, 100):
        results[layout] = mx.fast.layer_norm(x, inputs.normal(100), inputs.normal(100), 1e-3)
    return results


def exact_gelu(inputs: Inputs) -> Results:
    """The formula of `nn.gelu`, and others that look like it."""
    results: Results = {}
    for rows in (1, 400):
        x, y = inputs.normal(rows, 100) * 3, inputs.normal(rows, 100)
        for name, (inner, root, last) in enumerate([(x, 2**0.5, 2), (y, 2**0.5, 2), (x, 1.5, 2), (x, 2**0.5, 3)]):
            results[f"{rows} rows, formula {name}"] = x * (1 + mx.erf(inner / root)) / last
    return results


def rope(inputs: Inputs, traditional: bool, activations: str) -> Results:
    results: Results = {}
    rotate = partial(mx.fast.rope, traditional=traditional)
    for tokens, dims in product((1, 3, 40), (64, 32, 2)):
        x = inputs.normal(2, 4, tokens, 64, dtype=FLOATS[activations])
        name = f"{tokens} tokens, {dims} of 64"
        results[name] = rotate(x, dims, base=10000.0, scale=1.0, offset=0)
        results[f"{name}, offset"] = rotate(x, dims, base=500000.0, scale=1.0, offset=1000)
        results[f"{name}, scale"] = rotate(x, dims, base=10000.0, scale=0.25, offset=7)
        each = mx.array([3, 500])
        results[f"{name}, offset for each sequence"] = rotate(x, dims, base=10000.0, scale=1.0, offset=each)
        freqs = mx.abs(inputs.normal(dims // 2)) * 100 + 1
        mx.eval(freqs)
        results[f"{name}, given frequencies"] = rotate(x, dims, base=None, scale=0.5, offset=11, freqs=freqs)
    heads_last = inputs.normal(2, 9, 4, 80, dtype=FLOATS[activations]).transpose(0, 2, 1, 3)
    results["transposed"] = rotate(heads_last, 80, base=10000.0, scale=1.0, offset=5)
    results["a slice"] = rotate(heads_last[:, :, 1:, 8:72], 64, base=10000.0, scale=1.0, offset=5)
    return results


def gate(inputs: Inputs, activations: str) -> Results:
    results: Results = {}
    for layout, x in layouts_of(inputs, 7, 100, FLOATS[activations]):
        y = inputs.normal(7, 100, dtype=FLOATS[activations])
        results[layout] = x * mx.sigmoid(x) * y
        results[f"{layout}, for all rows"] = x * mx.sigmoid(x) * y[:1]
    wide = 30 * inputs.normal(3, 50, dtype=FLOATS[activations])
    results["large numbers"] = wide * mx.sigmoid(wide) * wide
    gated = x * mx.sigmoid(x)
    results["used twice"] = gated * y + gated
    results["another gate"] = x * mx.sigmoid(y) * y
    return results


def gelu_gate(inputs: Inputs) -> Results:
    """The formula of `nn.gelu_approx`, which `mx.compile` would hide, and others that look like it."""

    def gelu(x: mx.array, cubed: mx.array, half: float = 0.5, power: int = 3) -> mx.array:
        return half * x * (1 + mx.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * cubed**power)))

    results: Results = {}
    left, right = inputs.normal(500, 64), inputs.normal(500, 64)
    for rows in (1, 40):
        x, y, hidden = 3 * inputs.normal(rows, 500), inputs.normal(rows, 500), inputs.normal(rows, 64) / 4
        results[f"{rows} rows"] = gelu(x, x) * y
        results[f"{rows} rows, of products"] = nn.gelu_approx(hidden @ left.T) * (hidden @ right.T)
        results[f"{rows} rows, another factor"] = gelu(x, x, half=0.6) * y
        results[f"{rows} rows, another power"] = gelu(x, x, power=2) * y
        results[f"{rows} rows, another cube"] = gelu(x, y) * y
    return results


def large_arrays(inputs: Inputs) -> Results:
    """Large enough for several threads."""
    results: Results = {}
    others = {
        "a number": mx.array(0.5),
        "a row": inputs.normal(300),
        "a column": inputs.normal(130, 1),
        "two of them": inputs.normal(2, 1, 1),
        "bfloat16": inputs.normal(130, 300, dtype=mx.bfloat16),
        "integers": inputs.below(3, 300),
    }
    for layout, x in layouts_of(inputs, 130, 300):
        for function in (mx.add, mx.multiply, mx.maximum, mx.minimum):
            results[f"{layout}, {function.__name__}"] = function(x + 1, function(x, x * 2))
        results[f"{layout}, rows"] = x[inputs.below(260, 2, 70) - 130]
        results[f"{layout}, joined"] = mx.concatenate([x[:3], x, x[:1]])
    for name, other in others.items():
        results[name] = mx.maximum(other, x * other) + other
    x = inputs.normal(3, 2, 50, 130)
    results["blocks"] = x[mx.array([2, 0, 0], mx.uint32)]
    results["negative blocks"] = x[mx.array([-1, 0, -3])]
    for axis in range(-4, 4):
        results[f"joined along {axis}"] = mx.concatenate([x, mx.take(x, mx.array([1]), axis), -x], axis)
    gaps = mx.where(x > 1, mx.nan, x)
    results["not numbers"] = (mx.isnan(mx.maximum(gaps, 0)) & mx.isnan(mx.minimum(0, gaps))).astype(mx.float32)
    return results


def convolution(inputs: Inputs, weights: str) -> Results:
    results: Results = {}
    for channels, taps, tokens in product((1, 37, 1100), (1, 3, 4), (1, 20)):
        x, w = inputs.normal(2, tokens + taps - 1, channels), inputs.normal(channels, taps, 1, dtype=FLOATS[weights])
        results[f"{channels} channels, {taps} taps, {tokens} tokens"] = mx.conv1d(x, w, groups=channels)
    w = inputs.normal(20, 3, 1, dtype=FLOATS[weights])
    for layout, x in layouts_of(inputs, 9, 20):
        results[layout] = mx.conv1d(x[None], w, groups=20)
    x = inputs.normal(2, 9, 20)
    results["inputs of the same type"] = mx.conv1d(x.astype(w.dtype), w, groups=20)
    results["reversed taps"] = mx.conv1d(x, w[:, ::-1], groups=20)
    results["flipped"] = mx.conv_general(x, w, groups=20, flip=True)
    for option in ("stride", "padding", "dilation"):
        results[option] = mx.conv1d(x, w, groups=20, **{option: 2})
    results["two outputs for each channel"] = mx.conv1d(x[..., :10], w, groups=10)
    return results


# --- attention ------------------------------------------------------------------------------------


def attention(inputs: Inputs, kind: str, width: int) -> Results:
    results: Results = {}
    for context, length in product(CONTEXTS, QUERIES):
        if length > context and kind != "no mask":
            continue  # rows that see nothing
        q = inputs.normal(1, 4, length, width)
        k, v = (inputs.normal(1, 2, context, width) for _ in range(2))
        mask, sinks = _mask(inputs, kind, length, context)
        results[f"{length} queries, {context} keys"] = mx.fast.scaled_dot_product_attention(
            q, k, v, scale=width**-0.5, mask=mask, sinks=sinks
        )
    return results


def _mask(inputs: Inputs, kind: str, length: int, context: int) -> tuple[str | mx.array | None, mx.array | None]:
    queries, keys = mx.arange(context - length, context)[:, None], mx.arange(context)[None]
    seen = queries >= keys
    match kind:
        case "no mask":
            return None, None
        case "causal":
            return "causal", None
        case "window":
            return seen & (queries < keys + 7), None
        case "boolean":  # each sees at least its own position
            return (inputs.normal(1, 4, length, context) > 0) | (queries == keys), None
        case "added":
            return mx.where(seen, inputs.normal(length, context), -mx.inf), None
        case "sinks":
            return "causal", inputs.normal(4)
    raise ValueError(kind)


MASKS = ("no mask", "causal", "window", "boolean", "added", "sinks")


def attention_over_other_caches(inputs: Inputs, keys: str, length: int) -> Results:
    """Keys and values as models pass them: parts of a larger cache, in half precision, in unusual layouts."""
    results: Results = {}
    dtype = FLOATS[keys]

    def attend(name: str, k: mx.array, v: mx.array, heads: int = 4, mask: str | None = "causal") -> None:
        q = inputs.normal(k.shape[0], heads, length, k.shape[-1])
        results[name] = mx.fast.scaled_dot_product_attention(q, k, v, scale=0.1, mask=mask)

    for width in (64, 80):
        cache = inputs.normal(2, 2, 512, width, dtype=dtype), inputs.normal(2, 2, 512, width, dtype=dtype)
        attend(f"{width} wide, the start of a cache", *(part[:, :, :300] for part in cache))
        attend(f"{width} wide, the end of a cache", *(part[:, :, 100:] for part in cache))
        attend(f"{width} wide, every second key", *(part[:, :, ::2] for part in cache))
        attend(f"{width} wide, one sequence of a cache", *(part[1:, :, :300] for part in cache))
    parts = [inputs.normal(2, 300, 2, 64, dtype=dtype) for _ in range(2)]
    attend("heads after tokens", *(part.transpose(0, 2, 1, 3) for part in parts))
    parts = [inputs.normal(2, 2, 64, 300, dtype=dtype) for _ in range(2)]
    attend("columns in order", *(part.swapaxes(-1, -2) for part in parts))
    joined = inputs.normal(1, 2, 300, 128, dtype=dtype)
    attend("keys and values in one array", joined[..., :64], joined[..., 64:])
    attend("narrower values", joined[..., :80], joined[..., 80:90])
    attend("wider values", joined[..., :10], joined[..., 10:])
    one = inputs.normal(1, 1, 300, 64, dtype=dtype)
    attend("eight heads share one", one, one, heads=8)
    attend("a head each", *(inputs.normal(1, 8, 300, 64, dtype=dtype) for _ in range(2)), heads=8)
    attend("one head repeated", *(mx.broadcast_to(one, (1, 4, 300, 64)) for _ in range(2)))
    q = inputs.normal(1, 4, length, 64, dtype=dtype)
    results["queries of the same type"] = mx.fast.scaled_dot_product_attention(q, one, one, scale=0.1)
    wide = one.astype(mx.float32)
    results["queries of this type, float32 keys"] = mx.fast.scaled_dot_product_attention(q, wide, wide, scale=0.1)
    return results


def steps_one_after_another(inputs: Inputs) -> Results:
    """Decoding: each step is dispatched while the last one runs, and writes to the same cache."""
    w, keys = inputs.normal(64, 64), mx.zeros((1, 1, 40, 64))
    x, results = inputs.normal(1, 1, 1, 64), {}
    for step in range(30):
        keys[:, :, step : step + 1] = x
        seen = keys[:, :, : step + 1]
        attended = mx.fast.scaled_dot_product_attention(x, seen, seen, scale=0.125)
        x = mx.fast.rms_norm(attended @ w.T + x, None, 1e-5)
        mx.async_eval(x, keys)
        results[f"step {step}"] = x
    return results | {"cache": keys}


# --- all of them ----------------------------------------------------------------------------------


def _cases() -> Iterator[tuple[str, Callable[[Inputs], Results]]]:
    for bits in (2, 3, 4, 5, 6, 8):
        for group in (32, 64, 128):
            yield f"quantized_matmul, {bits} bits, groups of {group}", partial(quantized_matmul, bits=bits, group=group)
        yield f"quantized_matmul of other inputs, {bits} bits", partial(quantized_matmul_of_other_inputs, bits=bits)
    yield "quantized_matmul, 4 bits, MXFP4", partial(small_floats, mode="mxfp4")
    for mode in ("mxfp8", "nvfp4"):
        yield f"quantized_matmul, {mode}", partial(small_floats, mode=mode)
    yield "experts with global scales", experts_with_global_scales
    for bits in (3, 4, 8):
        yield f"quantized_matmul, {bits} bits, per head", partial(matrix_per_head, mode="affine", bits=bits)
    yield "quantized_matmul, 4 bits, MXFP4, per head", partial(matrix_per_head, mode="mxfp4")
    for mode in ("mxfp8", "nvfp4", "bfloat16", "float16"):
        yield f"a matrix of {mode} per head", partial(matrix_per_head, mode=mode)
    yield "copies into row order", copies_into_row_order
    for rows in INPUT_ROWS:
        yield f"matmul in any layout, {rows} rows", partial(matmul_in_any_layout, rows=rows)
    for dtype in FLOATS:
        yield f"matmul with {dtype} parameters", partial(matmul_with_parameters, weights=dtype)
        for bits in (0, 3, 4, 8):
            kind = f"{bits}-bit experts, {dtype} scales" if bits else f"{dtype} experts"
            yield kind, partial(experts, weights=dtype, bits=bits)
        yield f"rms_norm of {dtype}", partial(rms_norm, activations=dtype)
        for traditional in (False, True):
            kind = "traditional rope" if traditional else "rope"
            yield f"{kind} of {dtype}", partial(rope, traditional=traditional, activations=dtype)
        yield f"silu(x) * y of {dtype}", partial(gate, activations=dtype)
        yield f"convolution with {dtype} weights", partial(convolution, weights=dtype)
        for length in QUERIES:
            kind = f"attention over other {dtype} caches, {length} queries"
            yield kind, partial(attention_over_other_caches, keys=dtype, length=length)
    yield "gelu(x) * y", gelu_gate
    yield "exact gelu", exact_gelu
    yield "layer_norm", layer_norm
    yield "large arrays", large_arrays
    yield "experts of a cube", gather_with_a_cube
    for mask, width in product(MASKS, WIDTHS):
        yield f"attention, {mask}, {width} wide", partial(attention, kind=mask, width=width)
    yield "steps one after another", steps_one_after_another


CASES = dict(_cases())


def results_of(case: str, *, plain: bool = False) -> Results:
    results = CASES[case](Inputs(case, plain=plain))
    mx.eval(results)
    return results


if __name__ == "__main__":
    everything = {f"{case}: {name}": array for case in CASES for name, array in results_of(case, plain=True).items()}
    mx.save_safetensors(str(Path(sys.argv[1])), everything)
