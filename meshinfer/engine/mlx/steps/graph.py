"""Finds what lazy arrays depend on, without evaluating anything.

MLX can export the graph behind unevaluated arrays, with names for chosen arrays. Following it from outputs to inputs
shows which parameters a stage reads and which outputs of one layer another one uses, whatever the model computes in
between.
"""

from __future__ import annotations

import io
import re
from collections.abc import Hashable, Mapping, Sequence

import mlx.core as mx

_NAMES_PER_EXPORT = 1024
"""MLX's limit on named arrays per exported graph.

Large models need several exports: a 4-bit 70B model has 1,843 tensors.
"""
_LINE = re.compile(r'\n(?:"?([A-Za-z]\w*)"? -> |\d+ -> "?(\w+)|\{ \d+ \[label)')
"""Matches an operation's input, its output or its declaration in DOT text. The edges follow the declaration."""


class LazyGraph[Name: Hashable]:
    """The computation graph behind some unevaluated arrays.

    Args:
        named: arrays to look for among the dependencies.
        roots: arrays whose dependencies `read_by` can look up.
    """

    def __init__(self, named: Mapping[Name, mx.array], roots: Sequence[mx.array]) -> None:
        self._names = {f"named{index}": name for index, name in enumerate(named)}
        self._exports: list[dict[str, list[str]]] = []
        """For each exported graph, the inputs of each array. The exports differ only in which arrays are named."""
        # `stop_gradient` gives each root a node of its own, so that a root can also be one of the named arrays.
        of_roots = [(f"root{index}", mx.stop_gradient(root)) for index, root in enumerate(roots)]
        of_names = list(zip(self._names, named.values(), strict=True))
        for some_roots in _in_parts(of_roots, _NAMES_PER_EXPORT // 2):
            for some_names in _in_parts(of_names, _NAMES_PER_EXPORT - len(some_roots)):
                self._exports.append(_inputs(dict(some_roots + some_names)))

    def read_by(self, roots: Sequence[int]) -> frozenset[Name]:
        """The named arrays that an evaluation of these roots (by index) would read."""
        reached: set[str] = set()
        for inputs in self._exports:
            seen: set[str] = set()
            waiting = [f"root{index}" for index in roots]
            while waiting:
                node = waiting.pop()
                if node not in seen:
                    seen.add(node)
                    waiting += inputs.get(node, ())
            reached |= seen
        return frozenset(self._names[node] for node in reached & self._names.keys())


def _inputs(arrays: Mapping[str, mx.array]) -> dict[str, list[str]]:
    """Export the computation graph of `arrays`, and return a map from each array to the inputs of its operation."""
    text = io.StringIO()
    mx.export_to_dot(text, *arrays.values(), **arrays)
    inputs: dict[str, list[str]] = {}
    operands: list[str] = []
    # Tell operations apart by their declarations. Their ids are not unique, because all calls of a compiled function
    # share one primitive.
    for source, target in _LINE.findall(text.getvalue()):
        if source:
            operands.append(source)
        elif target:
            inputs[target] = operands
        else:
            operands = []
    return inputs


def _in_parts[Item](items: Sequence[Item], length: int) -> list[list[Item]]:
    """`items` in lists of at most `length`; one empty list if there are none."""
    return [list(items[start : start + length]) for start in range(0, max(1, len(items)), length)]
