"""A layer's experts are one operation, and interleaved weights give the bits of those in the file's order."""

from __future__ import annotations

import ctypes
import io
import re
from collections.abc import Iterator
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.models.switch_layers import SwitchGLU

from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
from meshinfer.engine.mlx.cpu.library import parts_of_step
from meshinfer.engine.mlx.cpu.weight_layout import interleave_weights
from meshinfer.engine.mlx.gguf.layers import use_blocks
from meshinfer.engine.mlx.machine.platform import prepare_process, uses_gpu_path
from meshinfer.system.hardware.cpu import thread_count
from tests.engine.mlx.cpu.test_narrow_prefill import LIBRARY, in_bits, normal
from tests.engine.mlx.gguf.test_blocks import random_blocks

pytestmark = pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)

EXPERTS, HIDDEN, INNER, CHOSEN = 12, 512, 256, 3
K_QUANTS = ("q2_k", "q3_k", "q4_k", "q5_k", "q6_k")
STACKS = {"gate_proj": (INNER, HIDDEN), "up_proj": (INNER, HIDDEN), "down_proj": (HIDDEN, INNER)}


@pytest.fixture
def library() -> Iterator[Any]:
    yield (found := ctypes.CDLL(str(LIBRARY)))
    found.meshinfer_use_threads(thread_count())


def experts_of(*kinds: str) -> tuple[SwitchGLU, list[np.ndarray]]:
    """A module with blocks of these types for gate, up and down, and the weights that they stand for."""
    module, meant = SwitchGLU(HIDDEN, INNER, EXPERTS), []
    use_blocks(module, dict(zip(STACKS, kinds, strict=True)))
    for (name, (rows, columns)), kind in zip(STACKS.items(), kinds, strict=True):
        blocks, weights = random_blocks(kind, EXPERTS + (name == "up_proj"), rows, columns=columns)
        module[name].weight = blocks[-EXPERTS:]
        meant.append(weights[-EXPERTS:])
    compute_in_float32(module)
    mx.eval(module.parameters())
    return module, meant


def choices(tokens: int) -> mx.array:
    """Every token takes the first expert, so that it has more rows than one task."""
    chosen = np.random.default_rng(tokens).integers(1, EXPERTS, (tokens, CHOSEN), np.uint32)
    chosen[:, 0] = 0
    return mx.array(chosen)


def interleaved(module: nn.Module) -> None:
    flat: Any = tree_flatten(module.parameters())
    interleave_weights(module, (array for _, array in flat))


@pytest.mark.ci
@pytest.mark.parametrize("tokens", [1, 2, 5, 130])
@pytest.mark.parametrize(
    "kinds", [("q4_k", "q4_k", "q6_k"), ("q8_0", "q4_0", "q5_k"), ("q3_k", "q8_0", "q4_1")], ids=str
)
def test_experts_are_right_with_any_number_of_threads(kinds: tuple[str, ...], tokens: int, library: Any) -> None:
    (module, (gate, up, down)), x, chosen = experts_of(*kinds), normal(tokens, HIDDEN) / 64, choices(tokens)
    interleaved(module)
    left, right = (np.einsum("th,eih->tei", np.array(x), each) for each in (gate, up))
    of_all = np.einsum("tei,ehi->teh", np.array(nn.silu(mx.array(left))) * right, down)
    expected = np.take_along_axis(of_all, np.array(chosen).astype(int)[..., None], axis=1)
    results = []
    for threads in (1, 2, 8):
        library.meshinfer_use_threads(threads)
        results.append(np.array(module(x, chosen)))
    np.testing.assert_allclose(results[0], expected, rtol=0, atol=3e-4 * np.abs(expected).max())
    assert all(np.array_equal(results[0], each) for each in results)


@pytest.mark.skipif(uses_gpu_path(), reason="`mx.compile` hides the steps of an activation")
@pytest.mark.parametrize("tokens", [1, 130])
def test_gated_experts_are_one_operation(tokens: int) -> None:
    (module, _), graph = experts_of("q4_k", "q4_k", "q6_k"), io.StringIO()
    mx.export_to_dot(graph, module(normal(tokens, HIDDEN), choices(tokens)))
    operations = re.findall(r'label ="(\w+)"', graph.getvalue())
    assert [each for each in operations if re.search("Experts|Sort|Gather", each)] == ["GatedExperts"]


def test_a_part_of_a_prompt_is_rounded_like_the_whole() -> None:
    """As a wave of experts from the disk is."""
    (module, _), x, chosen = experts_of("q4_k", "q4_k", "q6_k"), normal(130, HIDDEN), choices(130)
    whole = in_bits(0, lambda: module(x, chosen))
    assert not np.array_equal(in_bits(0, lambda: module(x[:2], chosen[:2])), whole[:2])
    with parts_of_step(chosen.size):
        np.testing.assert_array_equal(in_bits(0, lambda: module(x[:2], chosen[:2])), whole[:2])


class Tied(nn.Module):
    def __init__(self, kind: str) -> None:
        super().__init__()
        self.embedding, self.head, self.other = (
            nn.Embedding(75, 512),
            *(nn.Linear(512, 75, bias=False) for _ in range(2)),
        )
        use_blocks(self, dict.fromkeys(("embedding", "head", "other"), kind))
        self.embedding.weight = self.head.weight = random_blocks(kind, 75, columns=512)[0]
        self.other.weight = mx.array(np.array(self.head.weight))
        compute_in_float32(self)
        mx.eval(self.parameters())

    def __call__(self, tokens: int) -> mx.array:
        x = self.embedding(mx.arange(tokens))
        return mx.stack([self.head(x), self.other(x)])


@pytest.mark.parametrize("kind", K_QUANTS)
def test_interleaving_changes_neither_results_nor_memory_nor_a_tied_embedding(kind: str) -> None:
    model = Tied(kind)

    def results() -> list[np.ndarray]:
        return [in_bits(bits, lambda tokens=tokens: model(tokens)) for bits in (0, 16) for tokens in (1, 2, 7, 40)]

    before, address = results(), np.asarray(model.other.weight).ctypes.data
    for _ in range(2):
        interleaved(model)
    assert (model.head.is_interleaved, model.other.is_interleaved) == (False, True)
    assert np.asarray(model.other.weight).ctypes.data == address
    assert not np.array_equal(model.other.weight, model.head.weight)
    assert all(np.array_equal(old, new) for old, new in zip(before, results(), strict=True))
