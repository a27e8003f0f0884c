"""Records further steps of an mlx-vlm model, to confirm what `engine.mlx.loading.structure` found in a prefill.

mlx-vlm's models choose their code by a step's length and rows, and some hand values from layer to layer in lists or
attributes. So each kind of step is recorded, lazily, with the graph severed around every layer and cache:

    placeholder ─▶ layer 0 ─▶ ✂   placeholder ─▶ layer 1 ─▶ ✂   …   placeholder ─▶ norm, LM head

A result that still depends on another layer's placeholder has reached it by some other route than the carried arrays.
Both layers must then be in one stage.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_map

from meshinfer.base.errors import BadInput
from meshinfer.engine.mlx.loading.structure import CallHooks, Hook, Structure, arrays_in, layers_of
from meshinfer.engine.mlx.stage import state_of
from meshinfer.engine.mlx.steps.graph import LazyGraph
from meshinfer.engine.mlx.vlm.general_caches import ForeignCache

_LENGTHS = (11, 1, 3, 9)
"""Tokens of the recorded steps: prefill, decode, draft tokens, a later chunk. Up to 8 tokens count as a short step."""
_SELECTED_TOKENS = 2048
"""The tokens that an indexer selects if its config has no `index_topk`."""
_LONG_TOKENS = 2**16
_WEIGHTS = ("weight", "bias", "scales", "biases")
"""Attributes that are no state, although a compiled function replaces them with equal arrays."""


def check_keeps_no_state(model: Any) -> None:
    """Check that a step leaves nothing in the model's modules.

    The first session may add constants, such as fused weights. A second one with fewer tokens must change nothing.

    Raises:
        BadInput: it does.
    """
    cache, other = model.make_cache(), model.make_cache()
    for length in (5, 1, 2):
        model(_tokens(1, length), cache)
    before = _attributes(model)
    for length in (3, 1):
        model(_tokens(1, length), other)
        for name, values in _attributes(model).items():
            earlier = before.get(name, [])
            if len(values) != len(earlier) or not all(map(_is_same, values, earlier, strict=False)):
                raise BadInput(
                    f"mlx-vlm's {model.model_type} keeps a conversation's state in the model ({name})",
                    do="take another model, or its GGUF form",
                )


def _attributes(model: Any) -> dict[str, list[Any]]:
    """The values that each attribute of each module holds."""
    return {
        f"{path}.{name}": list(_leaves(value))
        for path, module in model.named_modules()
        for name, value in (*module.items(), *vars(module).items())
        if name not in _WEIGHTS
    }


def _leaves(value: Any) -> Iterator[Any]:
    if type(value) in (list, tuple, dict):
        for each in value.values() if type(value) is dict else value:
            yield from _leaves(each)
    elif value is not None:
        yield value


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (isinstance(one, int | float | str) and type(one) is type(other) and one == other)


def confirmed_cuts(model: Any, structure: Structure) -> tuple[int, ...]:
    """The cut points of `structure` that are safe in every kind of step of one sequence."""
    cuts = set(structure.cut_points)
    # A stage skips the other layers by passing their inputs on, which is impossible if a layer has none.
    if not cuts or not all(wiring.carried_slots for wiring in structure.layers):
        return ()
    cache = model.make_cache()
    for length in _LENGTHS:
        cuts &= _SeveredStep(model, structure, cache).cuts(1, length)
    # Sparse attention selects keys, and may hand them to later layers, only in a long context.
    if any("index" in path for path, _ in model.named_modules()):
        _lengthen(model, cache)
        for length in _LENGTHS[:2]:
            cuts &= _SeveredStep(model, structure, cache).cuts(1, length)
    return tuple(sorted(cuts))


def batches_allow(model: Any, structure: Structure, cuts: Collection[int]) -> bool:
    """Whether `cuts` are also safe in the steps of a padded batch, and of a batch with one row."""
    for count in (2, 1):
        rows = [model.make_cache() for _ in range(count)]
        for length, own in enumerate(rows, start=2):
            model(_tokens(1, length), own)
        cache = [same[0].merge(list(same)) for same in zip(*rows, strict=True)]
        try:
            if not all(_SeveredStep(model, structure, cache).cuts(count, length) >= {*cuts} for length in _LENGTHS[:2]):
                return False
        except AttributeError, ValueError, TypeError, IndexError:
            return False
    return True


def _lengthen(model: Any, cache: Sequence[Any]) -> None:
    """Lazily add more tokens to `cache` than an indexer selects."""
    if isinstance(cache[0], ForeignCache):
        model(_tokens(1, 2 * model.settings.get("index_topk", _SELECTED_TOKENS)), cache)
        return
    for part in (part for entry in cache for part in getattr(entry, "caches", (entry,))):
        if getattr(part, "keys", None) is not None:  # much faster than a step of the model
            arrays = part.keys, part.values
            part.update_and_fetch(
                *(mx.zeros((*each.shape[:2], _LONG_TOKENS, each.shape[3]), each.dtype) for each in arrays)
            )


class _SeveredStep:
    """The recording of one step on `cache`."""

    def __init__(self, model: nn.Module, structure: Structure, cache: Sequence[Any]) -> None:
        self._model, self._structure, self._cache = model, structure, cache
        self._order: list[int] = []
        self._outputs: list[list[mx.array]] = []
        """The placeholders that each call returned."""
        self._placeholders: list[tuple[int, mx.array]] = []
        """All placeholders, each with its layer."""
        self._results: list[tuple[int, mx.array]] = []
        self._miswired: set[int] = set()
        """Layers that did not get the previous layer's outputs as they did in `structure`."""

    def cuts(self, rows: int, length: int) -> set[int]:
        """Run the step, and return the cut points that it allows."""
        structure, layers = self._structure, layers_of(self._model)
        for index, wiring in enumerate(structure.layers):
            for at in wiring.cache_indices:
                self._sever_cache(index, self._cache[at])
        with CallHooks().applied((layer, partial(self._call, index)) for index, layer in enumerate(layers)):
            logits = self._model(_tokens(rows, length), self._cache)
        if self._order != list(range(len(layers))):
            return set()
        self._results.append((len(layers) - 1, logits))
        for index, wiring in enumerate(structure.layers):
            states = [state_of(self._cache[at]) for at in wiring.cache_indices]
            self._results += ((index, array) for array in arrays_in(states))
        named = {(layer, place): array for place, (layer, array) in enumerate(self._placeholders)}
        graph, cuts = LazyGraph(named, [array for _, array in self._results]), set(structure.cut_points)
        for index in range(len(layers)):
            read = graph.read_by([place for place, (layer, _) in enumerate(self._results) if layer == index])
            together = [index, *(layer for layer, _ in read)]
            cuts -= set(range(min(together) + 1, max(together) + 1))
        return {
            cut
            for cut in cuts - self._miswired
            if [self._outputs[cut - 1][at].shape for at in structure.layers[cut].carried]
            == [array.shape(rows, length) for array in structure.carried_arrays[cut]]
        }

    def _sever_cache(self, index: int, entry: Any) -> None:
        """Replace a cache's content by placeholders, which also keeps the graph small. Offsets have one axis, and stay."""

        def severed(value: Any) -> Any:
            return self._placeholder(index, value) if isinstance(value, mx.array) and value.ndim > 1 else value

        for part in entry.members if isinstance(entry, ForeignCache) else getattr(entry, "caches", (entry,)):
            for name, value in vars(part).items():
                vars(part)[name] = list(map(severed, value)) if type(value) is list else severed(value)

    def _call(self, index: int, call: Hook, layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        given: dict[Any, Any] = dict(enumerate(args)) | kwargs
        previous = self._outputs[-1] if self._outputs else []
        for slot, output in self._structure.layers[index].carried_slots:
            if index and (output >= len(previous) or given.get(slot) is not previous[output]):
                self._miswired.add(index)
            elif slot in given:
                given[slot] = self._placeholder(index, given[slot])
        outputs = call(layer, *(given[at] for at in range(len(args))), **{name: given[name] for name in kwargs})
        self._results += ((index, array) for array in arrays_in(outputs))
        outputs = tree_map(partial(self._placeholder, index), outputs)
        self._order.append(index)
        self._outputs.append(list(arrays_in(outputs)))
        return outputs

    def _placeholder(self, index: int, value: Any) -> Any:
        if not isinstance(value, mx.array):
            return value
        placeholder = mx.zeros(value.shape, value.dtype)
        self._placeholders.append((index, copy.copy(placeholder)))  # the model may write into the one that it gets
        return placeholder


def _tokens(rows: int, length: int) -> mx.array:
    return mx.zeros((rows, length), mx.int32)
