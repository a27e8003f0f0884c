"""Encoded activations: the error is bounded, what is not a number stays so, and a sure answer keeps its tokens."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx_lm.utils import load_tokenizer

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.distributed.activations import decode_activations, encode_activations
from meshinfer.engine.mlx.distributed.buffers import from_bytes
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.stepping import as_tensors
from meshinfer.topology.activation_encoding import BLOCK, ActivationEncoding, encoded_bytes_per_element

SHAPES = [(1, 1, 1), (2, 3, 31), (1, 5, 32), (3, 1, 33), (2, 2, 2, 70), (7,), (2, 0, 32)]
LOSSY: Sequence[ActivationEncoding] = ("bf16", "int8")


def transferred(arrays: Sequence[mx.array], encoding: ActivationEncoding) -> tuple[mx.array, ...]:
    """The arrays as the next stage gets them."""
    tensors = as_tensors(encode_activations(arrays, encoding))
    return decode_activations([from_bytes(t.spec, t.data) for t in tensors])


def error(one: mx.array, other: mx.array) -> float:
    return mx.abs(one.astype(mx.float32) - other.astype(mx.float32)).max().item()  # type: ignore[return-value]


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("dtype", [mx.float32, mx.float16, mx.bfloat16])
def test_every_shape_survives_with_a_bounded_error(shape: tuple[int, ...], dtype: mx.Dtype):
    sent = mx.random.normal(shape, key=mx.random.key(1)).astype(dtype)
    bounds: dict[ActivationEncoding, float] = {"exact": 0.0, "bf16": 1 / 256, "int8": 1 / 250}
    for encoding, bound in bounds.items():
        (got,) = transferred([sent], encoding)
        assert got.shape == shape
        if sent.size:
            assert error(sent, got) <= bound * mx.abs(sent).max().item()  # type: ignore[operator]


def test_two_arrays_and_whole_numbers_stay_apart():
    sent = [mx.ones((1, 2, 40)), mx.arange(6).reshape(1, 6), 3 * mx.ones((1, 2, 5))]
    for encoding in LOSSY:
        got = transferred(sent, encoding)
        assert [array.shape for array in got] == [array.shape for array in sent]
        assert all(mx.allclose(a, b, rtol=0.01) for a, b in zip(sent, got, strict=True))
        assert got[1].dtype == mx.int32


def test_zeros_stay_and_an_outlier_only_affects_its_block():
    row = mx.concatenate([mx.zeros((1, BLOCK)), mx.full((1, BLOCK), 0.01), mx.full((1, BLOCK), 0.01)], axis=1)
    row[0, 2 * BLOCK] = 5000.0
    (got,) = transferred([row], "int8")
    assert error(got[:, :BLOCK], row[:, :BLOCK]) == 0
    assert error(got[:, BLOCK : 2 * BLOCK], row[:, BLOCK : 2 * BLOCK]) < 1e-4
    assert error(got, row) < 5000 / 250


@pytest.mark.parametrize("strange", [mx.nan, mx.inf, -mx.inf])
@pytest.mark.parametrize("encoding", LOSSY)
def test_what_is_not_finite_stays_so(encoding: ActivationEncoding, strange: float):
    rows = mx.ones((2, 40))
    rows[0, 35] = strange
    (got,) = transferred([rows], encoding)
    assert not mx.isfinite(got[0, 35])
    assert mx.isfinite(got[1]).all()


def test_extreme_sizes_survive():
    sizes = mx.array([[1e-30], [1e-6], [1e6], [1e30]]) * mx.ones((1, BLOCK))
    for encoding in LOSSY:
        (got,) = transferred([sizes], encoding)
        assert mx.allclose(got.astype(mx.float32) / sizes, mx.ones(sizes.shape), rtol=0.01)


@pytest.mark.parametrize(
    "wrong",
    [
        [mx.zeros((2, 40), mx.int8)],
        [mx.zeros((2, 40), mx.int8), mx.ones((2, 1), mx.bfloat16)],
        [mx.zeros((2, 40), mx.int8), mx.ones((2, 2), mx.float32)],
        [mx.zeros((), mx.int8), mx.ones((), mx.bfloat16)],
    ],
)
def test_wrong_scales_are_refused(wrong: list[mx.array]):
    with pytest.raises(ProtocolError, match="scales"):
        decode_activations(wrong)


@pytest.mark.parametrize("encoding", LOSSY)
def test_bytes_are_those_that_the_planner_expects(encoding: ActivationEncoding):
    arrays = encode_activations([mx.ones((3, 64))], encoding)
    assert sum(array.nbytes for array in arrays) == 3 * 64 * encoded_bytes_per_element(encoding, 4)


@pytest.mark.ci
def test_a_sure_answer_keeps_its_tokens(smollm2: Path):
    """Two hops. In this answer, each token is far more likely than the next one."""
    tokenizer = load_tokenizer(smollm2)
    question = [{"role": "user", "content": "What is the capital of France?"}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True)
    answer = tokenizer.encode("The capital of France is Paris.", add_special_tokens=False)
    stages = [load_seat(smollm2, a, b, computes_float32=True).stage for a, b in pairwise((0, 10, 20, 30))]
    for encoding in LOSSY:
        outputs: Any = ()
        for stage in stages:
            outputs = stage(mx.array([[*prompt, *answer]]), transferred(outputs, encoding), stage.make_cache())
        chosen: Any = mx.argmax(outputs[0], axis=-1).tolist()
        assert chosen[len(prompt) - 1 : -1] == answer
