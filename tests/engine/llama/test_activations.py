"""`engine.llama.activations`: both engines write and read the same bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.llama.activations import from_tensors, to_tensors
from meshinfer.engine.mlx.distributed.activations import decode_activations, encode_activations
from meshinfer.engine.mlx.distributed.buffers import from_bytes
from meshinfer.engine.mlx.stepping import as_tensors
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.wire.frames import Tensor, TensorSpec

ENCODINGS = ("exact", "bf16", "int8")
TOKENS = np.array([[1, 2, 70_000], [4, 5, 6]], np.int32)


def hidden(width: int) -> Any:
    values = np.random.default_rng(0).standard_normal((2, 3, width), np.float32)
    values[0, 0, :32], values[1, 1, 5], values[1, 2, :2] = 0, 30_000, (1 + 2**-8, 1 + 3 * 2**-8)  # the last are ties
    return values


def decoded_by_mlx(tensors: Sequence[Tensor]) -> list[Any]:
    arrays = decode_activations([from_bytes(each.spec, each.data) for each in tensors])
    return [np.array(each if each.dtype == mx.int32 else each.astype(mx.float32)) for each in arrays]


@pytest.mark.parametrize("width", [64, 40])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_both_engines_send_the_same_bytes(encoding: ActivationEncoding, width: int) -> None:
    ours = to_tensors([TOKENS, hidden(width)], encoding)
    theirs = as_tensors(encode_activations([mx.array(TOKENS), mx.array(hidden(width))], encoding))
    assert [(each.spec, bytes(each.data)) for each in ours] == [(each.spec, bytes(each.data)) for each in theirs]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_what_mlx_sends_from_any_device_becomes_float32(encoding: ActivationEncoding, dtype: str) -> None:
    sent = as_tensors(encode_activations([mx.array(TOKENS), mx.array(hidden(40)).astype(getattr(mx, dtype))], encoding))
    tokens, received = from_tensors(sent)
    assert (tokens.dtype, received.dtype, tokens.tolist()) == (np.int32, np.float32, TOKENS.tolist())
    assert np.array_equal(received, decoded_by_mlx(sent)[1])


@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_value_that_is_not_finite_stays_so(encoding: ActivationEncoding, value: float) -> None:
    values = hidden(64)
    values[1, 0, 40] = value
    (received,) = from_tensors(to_tensors([values], encoding))
    assert not np.isfinite(received[1, 0, 40])
    assert np.isfinite(received[..., :32]).all()


def test_invalid_tensors_are_refused() -> None:
    numbers, scales = to_tensors([hidden(64)], "int8")
    short = Tensor(TensorSpec("float32", (3,)), memoryview(bytes(8)))
    unsigned = Tensor(TensorSpec("uint8", (8,)), memoryview(bytes(8)))
    for tensors in ([numbers], [numbers, numbers], [to_tensors([hidden(32)], "int8")[0], scales], [short], [unsigned]):
        with pytest.raises(ProtocolError):
            from_tensors(tensors)
