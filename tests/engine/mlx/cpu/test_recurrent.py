"""The fused recurrences compute what mlx-lm's own code computes, however a sequence is cut into steps."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from itertools import pairwise, product
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from mlx_lm.models import gated_delta, ssm

from meshinfer.engine.mlx.cpu.captured_graph import CapturedGraph
from meshinfer.engine.mlx.cpu.library import thread_count
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.steps.recurrent import chunked_delta_rule, cuda_delta_rule
from tests.engine.mlx.cpu.operations_kit import FLOATS, Inputs

LIBRARY = prepare_process().kernels.path
pytestmark = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)

SHAPES = [(1, 1, 8, 1), (2, 4, 128, 128), (3, 3, 21, 37), (1, 2, 192, 70)]
"""Key heads, value heads, and the widths of keys and values."""
TOKENS = 9
Recurrence = Callable[..., tuple[mx.array, mx.array]]


def delta_rule(shape: tuple[int, ...], *, by_column: bool = False, dtype: mx.Dtype = mx.float32) -> Recurrence:
    """A function of a range of tokens, a state and a mask, over fixed inputs of two sequences."""
    inputs, (key_heads, heads, depth, width) = Inputs(f"delta rule {shape}"), shape
    q, k = (inputs.normal(2, TOKENS, key_heads, depth, dtype=dtype) * depth**-0.5 for _ in range(2))
    v = inputs.normal(2, TOKENS, heads, 2 * width, dtype=dtype)[..., width:]
    g = mx.sigmoid(3 * inputs.normal(2, TOKENS, heads, *([depth] if by_column else [])))
    beta = mx.sigmoid(inputs.normal(2, TOKENS, heads, dtype=dtype))

    def run(tokens: slice, state: mx.array | None, mask: mx.array | None = None, *, own: bool = False) -> Any:
        function: Any = gated_delta.gated_delta_ops
        return (function.args[0] if own else function)(*(a[:, tokens] for a in (q, k, v, g, beta)), state, mask)

    return run


def mamba(shape: tuple[int, ...], *, lengths: mx.array | None = None, dtype: mx.Dtype = mx.float32) -> Recurrence:
    """The same for Mamba's scan."""
    inputs, (groups, heads, depth, width) = Inputs(f"mamba {shape}"), shape
    b, c = (inputs.normal(2, TOKENS, groups, depth, dtype=dtype) * depth**-0.5 for _ in range(2))
    x, dt = inputs.normal(2, TOKENS, heads, width, dtype=dtype), inputs.normal(2, TOKENS, heads, dtype=dtype)
    a_log, d, bias = inputs.normal(heads), inputs.normal(heads, dtype=dtype), inputs.normal(heads)

    def run(tokens: slice, state: mx.array | None, mask: mx.array | None = None, *, own: bool = False) -> Any:
        function: Any = ssm.ssm_attn
        arguments = (x[:, tokens], a_log, b[:, tokens], c[:, tokens], d, dt[:, tokens], bias, state, (0.1, 1.5))
        return (function.args[0] if own else function)(*arguments, mask=mask, lengths=lengths)

    return run


KINDS: dict[str, Callable[..., Recurrence]] = {
    "delta rule": delta_rule,
    "delta rule with a gate per channel": lambda shape, **options: delta_rule(shape, by_column=True, **options),
    "mamba": mamba,
}


def state_of(shape: tuple[int, ...]) -> mx.array:
    return Inputs("state").normal(2, shape[1], shape[3], shape[2])


def assert_close(ours: mx.array, own: mx.array, tolerance: float = 1e-5) -> None:
    assert (ours.shape, ours.dtype) == (own.shape, own.dtype)
    assert mx.abs(ours - own).max().item() <= tolerance * mx.abs(own).max().item()


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_recurrence_gives_what_mlx_lm_gives(kind: str, dtype: str) -> None:
    for shape, tokens, is_first in product(SHAPES, (slice(1), slice(None)), (True, False)):
        run, state = KINDS[kind](shape, dtype=FLOATS[dtype]), None if is_first else state_of(shape)
        for ours, own in zip(run(tokens, state), run(tokens, state, own=True), strict=True):
            assert_close(ours, own, 1e-5 if dtype == "float32" else 5e-2)


@pytest.mark.parametrize("kind", KINDS)
def test_padding_changes_neither_the_state_nor_other_tokens(kind: str) -> None:
    run, state = KINDS[kind](SHAPES[2]), state_of(SHAPES[2])
    for first, end in ((4, TOKENS), (0, 5), (0, 0)):
        mask = mx.array([[True] * TOKENS, [first <= t < end for t in range(TOKENS)]])
        y, after = run(slice(None), state, mask)
        assert mx.array_equal(after[0], run(slice(None), state)[1][0]).item()
        if first == end:
            assert mx.array_equal(after[1], state[1]).item()
            continue
        expected_y, expected = run(slice(first, end), state, own=True)
        assert_close(y[1, first:end], expected_y[1])
        assert_close(after[1], expected[1])


def test_mamba_stops_at_the_length_of_each_sequence() -> None:
    state = state_of(SHAPES[2])
    _, after = mamba(SHAPES[2], lengths=mx.array([TOKENS, 4]))(slice(None), state)
    assert_close(after[0], mamba(SHAPES[2])(slice(None), state, own=True)[1][0])
    assert_close(after[1], mamba(SHAPES[2])(slice(4), state, own=True)[1][1])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("shape", SHAPES[1:3], ids=str)
def test_results_depend_neither_on_steps_nor_on_threads(kind: str, shape: tuple[int, ...]) -> None:
    """Bit for bit."""
    run, library = KINDS[kind](shape), ctypes.CDLL(str(LIBRARY))
    whole = run(slice(None), None)
    mx.eval(whole)
    try:
        for threads, cuts in ((1, range(TOKENS + 1)), (3, (0, 1, 6, TOKENS))):
            library.meshinfer_use_threads(threads)
            state, parts = None, list[mx.array]()
            for first, end in pairwise(cuts):
                y, state = run(slice(first, end), state)
                mx.eval(y, state)
                parts.append(y)
            assert state is not None
            assert mx.array_equal(mx.concatenate(parts, axis=1), whole[0]).item()
            assert mx.array_equal(state, whole[1]).item()
    finally:
        library.meshinfer_use_threads(thread_count())


def test_a_state_that_has_another_owner_is_not_overwritten() -> None:
    """The prefix cache keeps such states."""
    kept = state_of(SHAPES[1])
    mx.eval(delta_rule(SHAPES[1])(slice(None), kept))
    assert mx.array_equal(kept, state_of(SHAPES[1])).item()


def test_a_captured_recurrence_reads_new_inputs() -> None:
    inputs = Inputs("captured")
    x, taps, gate = inputs.normal(1, 4, 32), inputs.normal(32, 4, 1), inputs.normal(1, 1, 2)
    state = inputs.normal(1, 2, 16, 16)

    def step() -> list[mx.array]:
        q = mx.conv1d(x, taps, groups=32).reshape(1, 1, 2, 16)
        return mx.fast.gated_delta_update(q, q, q, mx.sigmoid(gate), mx.sigmoid(gate), state)

    graph = CapturedGraph(step)
    memoryview(x)[0, 2, 5] = memoryview(state)[0, 1, 2, 3] = 7.0  # pyright: ignore[reportArgumentType, reportCallIssue]
    graph.run()
    assert all(mx.array_equal(*pair).item() for pair in zip(graph.outputs, step(), strict=True))


def test_shapes_that_do_not_fit_are_refused() -> None:
    q, gate = mx.ones((1, 3, 2, 8)), mx.ones((1, 3, 2))
    for v, state in ((mx.ones((1, 4, 2, 8)), None), (mx.ones((1, 3, 3, 8)), None), (q, mx.ones((1, 2, 8, 9)))):
        with pytest.raises(ValueError, match=r"[sS]hapes"):
            mx.fast.gated_delta_update(q, q, v, gate, gate, state)


@pytest.mark.parametrize("case", ["random", "no state", "one key", "closed gates", "padding", "bfloat16"])
def test_the_chunked_form_for_cuda_gives_what_mlx_lm_gives(case: str) -> None:
    """Two chunks and one token."""
    inputs, dtype = Inputs(case), FLOATS.get(case, mx.float32)
    q, k = (mx.fast.rms_norm(inputs.normal(2, 129, 2, 16, dtype=dtype), None, 1e-6) / 4 for _ in range(2))
    v, beta = inputs.normal(2, 129, 4, 24, dtype=dtype), mx.sigmoid(inputs.normal(2, 129, 4, dtype=dtype) + 2)
    g = mx.sigmoid(inputs.normal(2, 129, 4) + 4)
    k = mx.broadcast_to(k[:, :1], k.shape) if case == "one key" else k
    g = g * (inputs.normal(2, 129, 4) < 1) if case == "closed gates" else g
    mask = mx.arange(129) >= mx.array([[0], [70]]) if case == "padding" else None
    arguments = q, k, v, g, beta, None if case == "no state" else inputs.normal(2, 4, 24, 16), mask
    (y, state), (own_y, own_state) = (
        chunked_delta_rule(pytest.fail, *arguments),
        gated_delta.gated_delta_ops.args[0](*arguments),
    )
    first = 70 if case == "padding" else 0
    assert_close(y[:, first:], own_y[:, first:], 1e-2 if case == "bfloat16" else 1e-4)
    assert_close(state, own_state, 1e-4)


@pytest.mark.parametrize(
    ("width", "has_mask", "is_fused"), [(128, False, True), (128, True, False), (64, False, False)]
)
def test_cuda_takes_the_fused_operation_only_where_it_has_a_kernel(width: int, has_mask: bool, is_fused: bool) -> None:
    q, beta, mask = mx.ones((1, 3, 2, width)), mx.ones((1, 3, 2)), mx.ones((1, 3), mx.bool_) if has_mask else None
    for gate in (beta, q):  # for each head, and for each channel
        assert (cuda_delta_rule(lambda *_: (), q, q, q, gate, beta, None, mask) != ()) == is_fused


def test_cuda_leaves_short_steps_and_gates_per_channel_to_the_model() -> None:
    for tokens, gates in ((15, (1, 15, 2)), (40, (1, 40, 2, 8))):
        q = mx.ones((1, tokens, 2, 8))
        assert chunked_delta_rule(lambda *_: "own", q, q, q, mx.ones(gates), q[..., 0]) == "own"


@pytest.mark.parametrize(("rows", "tokens"), [(1, 1), (2, 2), (3, 3), (2, 9)])
def test_a_wide_convolution_reads_its_state_and_its_masked_tokens_in_place(rows: int, tokens: int) -> None:
    inputs, channels = Inputs("wide convolution"), 6150
    state, x, taps = (
        inputs.normal(*shape) for shape in ((rows, 3, channels), (rows, tokens, channels), (channels, 4, 1))
    )
    mask = inputs.below(3, rows, tokens, 1) > 0
    whole = mx.concatenate([state, mx.where(mask, x, 0)], axis=1)
    result, tail = mx.conv1d(whole, taps, groups=channels), mx.contiguous(whole[:, -3:])
    expected = np.concatenate([state, np.where(mask, x, 0)], axis=1)
    convolved = sum(expected[:, tap : tap + tokens] * np.array(taps)[:, tap, 0] for tap in range(4))
    np.testing.assert_allclose(result, convolved, atol=1e-5)
    np.testing.assert_array_equal(tail, expected[:, -3:])
    np.testing.assert_array_equal(whole, expected)


def test_large_states_leave_and_join_a_batch_in_place_unless_they_are_shared() -> None:
    def address(array: mx.array) -> int:
        return np.asarray(array).ctypes.data

    expected = np.random.default_rng(0).random((9, 5, 128, 128), np.float32)
    states, joining = mx.array(expected[:8]), mx.array(expected[8:])
    before, kept = address(states), [0, 7, 2, 3, 4, 5, 6]
    states = states[kept]
    assert address(states) == before
    states = mx.concatenate([states, joining])
    assert address(states) == before
    np.testing.assert_array_equal(states, expected[[*kept, 8]])
    other = states[[7, 1, 2, 3, 4, 5, 6]]
    np.testing.assert_array_equal(other, expected[[8, *kept[1:]]])
    np.testing.assert_array_equal(states, expected[[*kept, 8]])
    states = states[[1, 2, 3, 4, 5, 6, 7]]
    np.testing.assert_array_equal(states, expected[[*kept[1:], 8]])
    before, states = address(states), states[[0, 1, 2]]
    assert address(states) != before, "most of the buffer is freed"
