"""Activation functions are as exact as float32 allows, also at the ends of their range."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Callable
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from meshinfer.engine.mlx.machine.platform import prepare_process, uses_gpu_path
from tests.engine.mlx.cpu.operations_kit import Inputs, layouts_of

pytestmark = pytest.mark.skipif(prepare_process().kernels.path is None, reason=prepare_process().kernels.told)

FUNCTIONS: dict[str, tuple[Callable[[mx.array], mx.array], Callable[[Any], Any]]] = {
    "sigmoid": (mx.sigmoid, lambda x: 1 / (1 + np.exp(-x))),
    "tanh": (mx.tanh, np.tanh),
    "erf": (mx.erf, np.vectorize(math.erf)),
    "exp": (mx.exp, np.exp),
    "softplus": (lambda x: mx.logaddexp(x, 0), lambda x: np.logaddexp(x, 0)),
    "logaddexp": (lambda x: mx.logaddexp(x, -math.inf), lambda x: np.logaddexp(x, -math.inf)),
    "square": (lambda x: x**2, lambda x: x**2),
    "cube": (lambda x: x**3, lambda x: x**3),
    "power": (lambda x: x**1.5, lambda x: x**1.5),
}
"""Ours, and the same in float64."""


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_is_exact_over_its_whole_range(name: str) -> None:
    ours, exact = FUNCTIONS[name]
    sizes = np.concatenate([np.geomspace(1e-12, 1e6, 2001), np.linspace(0, 100, 2001), [math.inf, math.nan]])
    x = np.concatenate([sizes, -sizes]).astype(np.float32)
    with np.errstate(all="ignore"):
        expected = exact(x.astype(np.float64)).astype(np.float32)
    np.testing.assert_allclose(ours(mx.array(x)), expected, rtol=1e-6, atol=1e-6 if name == "erf" else 2e-38)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_result_depends_neither_on_layout_nor_on_position(name: str) -> None:
    """Bit for bit, with enough rows for several threads."""
    ours, _ = FUNCTIONS[name]
    for layout, x in layouts_of(Inputs(name), 200, 101):
        flat = np.array(x).ravel()
        np.testing.assert_array_equal(np.array(ours(x)).ravel()[3:], ours(mx.array(flat[3:])), layout)
        np.testing.assert_array_equal(np.array(x).ravel(), flat, "the input has changed")


@pytest.mark.skipif(uses_gpu_path(), reason="`mx.compile` hides the steps of an activation")
@pytest.mark.parametrize("activation", [nn.silu, nn.gelu_approx], ids=["silu", "gelu"])
@pytest.mark.parametrize("rows", [1, 300])
def test_a_gated_layer_is_one_operation(activation: Callable[[mx.array], mx.array], rows: int) -> None:
    """The kernels recognise MLX's formulas, which a new version may change."""
    inputs, graph = Inputs("gated"), io.StringIO()
    x, gate, up = inputs.normal(rows, 64), inputs.normal(96, 64), inputs.normal(96, 64)
    mx.export_to_dot(graph, activation(x @ gate.T) * (x @ up.T))
    assert re.findall(r'label ="(\w+)"', graph.getvalue()) == ["GatedLinear"]


@pytest.mark.skipif(uses_gpu_path(), reason="`mx.compile` hides the steps of an activation")
@pytest.mark.parametrize("rows", [1, 600])
def test_the_exact_gelu_is_one_operation(rows: int) -> None:
    graph = io.StringIO()
    mx.export_to_dot(graph, nn.gelu(Inputs("gelu").normal(rows, 64)))
    assert re.findall(r'label ="(\w+)"', graph.getvalue()) == ["Gelu"]
