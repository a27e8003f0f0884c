"""Finds where a model can be split into stages, and which arrays cross each split, without reading a weight.

Nearly every model of mlx-lm is `for layer, c in zip(self.layers, cache): h = layer(h, mask, c)`, plus code of its own:
several masks, index tables, scaled embeddings, soft caps. Instead of special cases for a hundred models, this module
records how a model calls its layers. Each layer's `__call__` is wrapped in a recorder for one forward pass over a few
tokens. MLX is lazy, so this only builds a graph: no weight is read, and 30 layers take about 10 ms.

- Object identity shows what each layer gets from the previous one, and in which argument: nearly always one array, the
  hidden state; in rwkv7 two. It also shows which entries of the cache a layer uses.
- The graph (`engine.mlx.steps.graph`) shows what a layer gets from layers further back, even after arithmetic, such as shared
  keys and values in gemma4 and afm7.
- Two recordings with different batch sizes and lengths identify the batch and length axes of the arrays passed on.

A model cannot be split across a dependency that skips a layer, between layers that share a cache, or where the model
itself computes between two layers. A model that uses its layers in another way, for example by calling them twice, must
run as a single stage. A model of mlx-vlm must also pass the recordings of `engine.mlx.vlm.recording`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Literal

import mlx.core as mx
from mlx import nn
from mlx_lm.models import cache as caches
from mlx_lm.models.cache import CacheList, make_prompt_cache

from meshinfer.base.errors import BadInput
from meshinfer.engine.interface.arrays import Activations
from meshinfer.engine.mlx.steps.graph import LazyGraph
from meshinfer.wire.frames import TensorSpec

Slot = int | str
"""An argument of a layer's call: its position or keyword."""

_PROBES = ((2, 3), (5, 7))
"""(batch, length) of the two recordings. Different primes, so that the size of an axis identifies it."""


KNOWN_CACHES = caches._BaseCache  # noqa: SLF001 # pyright: ignore[reportPrivateUsage] - its kinds share no public base


class NotSplittable(BadInput):
    """This model or this range of layers cannot be a stage."""


Axis = int | Literal["batch", "length", "batch*length"]


@dataclass(frozen=True, slots=True)
class CarriedArray(Activations):
    """An array that goes from one stage to the next, with its type."""

    dtype: mx.Dtype

    def spec(self, batch: int, length: int) -> TensorSpec:
        return TensorSpec(dtype_name(self.dtype), self.shape(batch, length))


@dataclass(frozen=True, slots=True)
class LayerWiring:
    """How one layer connects to the rest of the model: its inputs, its outputs and its cache entries."""

    carried_slots: tuple[tuple[Slot, int], ...]
    """The arguments that come from the previous layer.

    Each pair is (argument position or keyword, index into the previous layer's flattened outputs).
    """
    outputs: Any
    """Structure of the layer's result: nested tuples with each array's flat index, and None for other values."""
    cache_indices: tuple[int, ...]
    """Indices of the cache entries that the layer uses. Empty if it has none, like an MLP between SSM layers."""

    @property
    def carried(self) -> tuple[int, ...]:
        """Flat indices of the previous layer's outputs that this layer needs, in the order in which they are sent."""
        return tuple(sorted({output for _, output in self.carried_slots}))


@dataclass(frozen=True, slots=True)
class Structure:
    """How a model calls its layers."""

    layers: tuple[LayerWiring, ...]
    cache_count: int
    cut_points: tuple[int, ...]
    """Layers before which the model can be split, ascending, without 0 and `layer_count`."""
    carried_arrays: tuple[tuple[CarriedArray, ...], ...]
    """For each layer, the arrays that it gets from the previous one. Empty for layer 0 and where no cut is possible."""
    logits_size: int
    """Number of logits per token."""
    float_dtype: mx.Dtype
    """The type in which the model computes: that of its first layer's output."""
    batches: bool = True
    """Whether several sequences can share a step. If not, sessions run one at a time, on mlx-lm's own caches."""

    @property
    def layer_count(self) -> int:
        return len(self.layers)

    @staticmethod
    def probe(model: nn.Module) -> Structure:
        """Determine the structure of `model` by recording lazy forward passes.

        Raises:
            NotSplittable: it has no list of layers, or is a stage already.
            BadInput: it cannot compute on this machine.
        """
        confirm = getattr(model, "confirm", None)  # mlx-vlm's models run other code in other steps
        found = Structure._of_prefill(model, traces=confirm is None)
        return confirm(found) if confirm else found

    @staticmethod
    def _of_prefill(model: nn.Module, *, traces: bool) -> Structure:
        """Without `traces`, the caller must remove the cut points that a dependency crosses."""
        try:
            small, large = (_record(model, batch, length) for batch, length in _PROBES)
        except _OtherUse as other:
            return _one_stage(model, other.recording)
        layers = tuple(_wiring(small.calls, index) for index in range(len(small.calls)))
        cuts = _cut_points(small.calls, layers, _dependencies(small.calls, layers) if traces else [])
        carried = tuple(
            _carried_arrays(small.calls[index - 1], large.calls[index - 1], wiring.carried) if index in cuts else ()
            for index, wiring in enumerate(layers)
        )
        return Structure(layers, small.cache_count, cuts, carried, small.logits_size, _dtype(small), _can_batch(model))

    def check_range(self, start: int, end: int) -> None:
        """Check that layers `[start, end)` can be a stage.

        Raises:
            NotSplittable: they cannot. The error names the possible cut points.
        """
        if not 0 <= start < end <= self.layer_count:
            raise NotSplittable(
                f"layers [{start}, {end}) are not a stage", expected=f"0 ≤ start < end ≤ {self.layer_count}"
            )
        for cut in (start, end):
            if cut not in (0, self.layer_count, *self.cut_points):
                raise NotSplittable(
                    f"this model cannot be cut before layer {cut}",
                    expected=f"one of {list(self.cut_points)}" if self.cut_points else "no cut at all",
                    do="plan again with the cut points of its model card",
                )


def dtype_name(dtype: mx.Dtype) -> str:
    """The dtype's short name, such as `float32` for `mlx.core.float32`."""
    return str(dtype).rpartition(".")[2]


def arrays_in(value: Any) -> Iterator[mx.array]:
    """All arrays in nested tuples, lists and dicts, in order."""
    if isinstance(value, mx.array):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from arrays_in(item)
    elif type(value) is dict:
        for item in value.values():
            yield from arrays_in(item)


def layers_of(model: nn.Module) -> list[nn.Module]:
    """The model's layers: by mlx-lm's convention its attribute `layers`.

    Raises:
        NotSplittable: there are none, or one layer object is used more than once.
    """
    layers: list[nn.Module] = list(getattr(model, "layers", ()))
    if not layers:
        raise NotSplittable(f"{_name(model)} has no list of layers", expected="a model with `layers`")
    if len({id(layer) for layer in layers}) != len(layers):
        raise NotSplittable(f"{_name(model)} uses one layer object at several depths", expected="layers of their own")
    return layers


def override_call(layer: nn.Module, call: Callable[..., Any]) -> type[nn.Module]:
    """Replace only a layer's `__call__`, by giving the layer a subclass. Returns the original class."""
    before = type(layer)
    members = {"__call__": call, "__module__": before.__module__, OVERRIDDEN: True}
    layer.__class__ = type(before.__name__, (before,), members)
    return before


OVERRIDDEN = "_meshinfer_overridden"
"""Marks classes made by `override_call`. A model with such layers must not be recorded or made a stage again."""


def is_overridden(layer: nn.Module) -> bool:
    return hasattr(type(layer), OVERRIDDEN)


Hook = Callable[..., Any]
"""A replacement for a module's `__call__`, called as `hook(original_call, module, *args, **kwargs)`."""


class CallHooks:
    """Intercepts module calls for one step at a time, so that other steps have no overhead."""

    def __init__(self) -> None:
        self._hooks: dict[int, Hook] = {}
        """The active hooks, keyed by the id of their module."""
        self._classes: dict[type[nn.Module], type[nn.Module]] = {}
        """For each hooked module class, a subclass that calls the hooks."""

    @contextmanager
    def applied(self, hooks: Iterable[tuple[nn.Module, Hook]]) -> Generator[None]:
        """Route each module's calls through its hook within this context. If it has several, the last wins."""
        by_id = {id(module): (module, hook) for module, hook in hooks}
        originals = [(module, type(module)) for module, _ in by_id.values()]
        self._hooks.update({key: hook for key, (_, hook) in by_id.items()})
        for module, original in originals:
            object.__setattr__(module, "__class__", self._hooked_class(original))
        try:
            yield
        finally:
            self._hooks.clear()
            for module, original in originals:
                object.__setattr__(module, "__class__", original)

    def _hooked_class(self, original: type[nn.Module]) -> type[nn.Module]:
        if original not in self._classes:
            # The closure must not capture `self`. The new class lives until a garbage collection, and would keep the
            # weights alive through `self`.
            hooks = self._hooks

            def call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
                return hooks[id(module)](original.__call__, module, *args, **kwargs)

            members = {"__call__": call, "__module__": original.__module__}
            self._classes[original] = type(original.__name__, (original,), members)
        return self._classes[original]


# --- recording ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _LayerCall:
    """One layer's call. It keeps its arrays alive, so that their ids stay unique."""

    slots: dict[Slot, Any]
    outputs: Any
    cache_indices: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Recording:
    calls: list[_LayerCall]
    cache_count: int
    logits: mx.array

    @property
    def logits_size(self) -> int:
        return int(self.logits.shape[-1])


class _OtherUse(Exception):
    """The model does not call its layers once each, in order, with their own caches."""

    def __init__(self, recording: _Recording) -> None:
        self.recording = recording
        super().__init__()


def _record(model: nn.Module, batch: int, length: int) -> _Recording:
    name = _name(model)
    layers = layers_of(model)
    if any(is_overridden(layer) for layer in layers):
        raise NotSplittable(f"this {name} is a stage already", expected="a freshly loaded model")
    cache = make_prompt_cache(model)
    index_of_cache = {id(part): index for index, entry in enumerate(cache) for part in (entry, *_parts(entry))}
    order: list[int] = []
    calls: list[_LayerCall] = []

    def recording(index: int, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
            used = {index_of_cache[id(item)] for item in _flat((*args, *kwargs.values())) if id(item) in index_of_cache}
            outputs = original(self, *args, **kwargs)
            order.append(index)
            calls.append(_LayerCall(dict(enumerate(args)) | kwargs, outputs, tuple(sorted(used))))
            return outputs

        return call

    classes = [override_call(layer, recording(i, type(layer).__call__)) for i, layer in enumerate(layers)]
    try:
        logits = model(mx.zeros((batch, length), mx.int32), cache=cache)
    except (RuntimeError, ValueError, TypeError, KeyError, IndexError, AttributeError, ZeroDivisionError) as error:
        # MLX lacks an operation on this device, or the config does not match the weights.
        raise BadInput(
            f"{name} cannot compute on this machine ({type(error).__name__}: {str(error)[:200]})",
            expected="a model that mlx-lm can run here",
            do="use it on a Mac with Apple silicon"
            if "metal" in str(error).lower()
            else "take another conversion of it",
        ) from error
    finally:
        for layer, before in zip(layers, classes, strict=True):
            recorder, layer.__class__ = type(layer), before
            # The recorder class lives until a garbage collection, so delete its method at once. The method references
            # the recorded arrays, and would keep the unsharded weights alive on a tensor-parallel rank.
            del recorder.__call__
    found = _Recording(calls, len(cache), logits)
    seen = {index for call in calls for index in call.cache_indices}
    outside = [index for index, entry in enumerate(cache) if index not in seen and not entry.empty()]
    # An n-gram embedding's token history goes with the first layer. `confirm` checks that no later layer depends on it.
    # No layer may have a cache of its class, because a stage would take that one as its stand-in.
    is_history = {type(cache[index]) for index in outside} == {caches.ArraysCache}
    is_history = is_history and all(type(cache[index]) is not caches.ArraysCache for index in seen)
    if calls and hasattr(model, "confirm") and is_history:
        calls[0] = replace(calls[0], cache_indices=(*outside, *calls[0].cache_indices))
        outside = []
    # The model cannot be split if it calls layers out of order, writes caches outside its layers, or has a custom cache
    # class. `engine.mlx.stage` has no placeholder for custom caches.
    if order != list(range(len(layers))) or outside or not all(isinstance(entry, KNOWN_CACHES) for entry in cache):
        raise _OtherUse(found)
    return found


def _one_stage(model: nn.Module, recording: _Recording) -> Structure:
    """The structure of a model that cannot be split. All its caches are assigned to the first layer."""
    count = len(layers_of(model))
    layers = tuple(
        LayerWiring((), None, () if index else tuple(range(recording.cache_count))) for index in range(count)
    )
    return Structure(
        layers,
        recording.cache_count,
        (),
        ((),) * count,
        recording.logits_size,
        recording.logits.dtype,
        _can_batch(model),
    )


NOT_BATCHED = frozenset({"afm7"})
"""mlx-lm models excluded from batching, because a sequence's output would depend on the other rows."""


def _can_batch(model: nn.Module) -> bool:
    """Whether the model supports batching, tested by a lazy step of three sequences with different lengths.

    The test fails if mlx-lm cannot merge the caches (Llama 4's chunked attention), or if the model cannot use merged
    caches (gemma2's masks). It needs three sequences, because a wrongly shaped two-row mask could broadcast over two
    heads without an error.
    """
    if _name(model) in NOT_BATCHED:
        return False
    sequences = [make_prompt_cache(model) for _ in range(3)]
    try:
        for length, cache in enumerate(sequences, start=2):
            model(mx.zeros((1, length), mx.int32), cache=cache)
        merged = [same[0].merge(list(same)) for same in zip(*sequences, strict=True)]
        for length in (2, 1):
            model(mx.zeros((len(sequences), length), mx.int32), cache=merged)
    except AttributeError, ValueError, TypeError, RuntimeError, IndexError:
        return False
    return True


def _name(model: nn.Module) -> str:
    """The model's type: the name of its module in mlx-lm, or of its package in mlx-vlm."""
    return str(model.model_type) if hasattr(model, "confirm") else type(model).__module__.rpartition(".")[2]


def _parts(entry: Any) -> tuple[Any, ...]:
    return tuple(entry.caches if isinstance(entry, CacheList) else getattr(entry, "members", ()))


def _flat(value: Any) -> Iterator[Any]:
    if isinstance(value, list | tuple):
        for item in value:
            yield from _flat(item)
    else:
        yield value


def _dtype(recording: _Recording) -> mx.Dtype:
    return next(arrays_in(recording.calls[0].outputs)).dtype


def _wiring(calls: Sequence[_LayerCall], index: int) -> LayerWiring:
    # Layer 0 has no previous layer, so it borrows layer 1's argument wiring. Later stages skip layer 0, which must then
    # pass the embedding through in the form that layer 1 expects.
    taken_by = max(index, 1) if len(calls) > 1 else 0
    slots = _slots_from_previous(calls, taken_by) if taken_by else ()
    if index == 0:
        slots = tuple((slot, output) for slot, output in slots if slot in calls[0].slots)
    return LayerWiring(slots, _outline(calls[index].outputs), calls[index].cache_indices)


def _slots_from_previous(calls: Sequence[_LayerCall], index: int) -> tuple[tuple[Slot, int], ...]:
    produced = {id(array): flat for flat, array in reversed(list(enumerate(arrays_in(calls[index - 1].outputs))))}
    return tuple(
        (slot, produced[id(value)])
        for slot, value in calls[index].slots.items()
        if isinstance(value, mx.array) and id(value) in produced
    )


def _cut_points(
    calls: Sequence[_LayerCall], layers: Sequence[LayerWiring], bonds: list[tuple[int, int]]
) -> tuple[int, ...]:
    """Return the layer indices before which the model can be split.

    A split is possible where only one layer's direct outputs cross to the next layer, and no cache is shared across it.
    """
    users: dict[int, list[int]] = {}
    for index, wiring in enumerate(layers):
        for entry in wiring.cache_indices:
            users.setdefault(entry, []).append(index)
    bonds += [(sharing[0], sharing[-1]) for sharing in users.values()]
    return tuple(
        cut
        for cut in range(1, len(layers))
        if layers[cut].carried_slots
        and _has_only_arrays(calls[cut - 1].outputs)
        and not any(producer < cut <= consumer for producer, consumer in bonds)
    )


def _dependencies(calls: Sequence[_LayerCall], layers: Sequence[LayerWiring]) -> list[tuple[int, int]]:
    """Return the (producer, consumer) pairs of layers that must be in the same stage.

    In each pair, an argument of the consumer depends on the producer's output. Direct outputs of the previous layer do
    not count, because they can be sent between stages.
    """
    given: list[tuple[int, mx.array]] = []
    for index, call in enumerate(calls):
        direct = {slot for slot, _ in layers[index].carried_slots} if index else {0}
        given += [
            (index, array) for slot, value in call.slots.items() if slot not in direct for array in arrays_in(value)
        ]
    if not given:
        return []
    # If several layers return the same array, `LazyGraph` keeps the last key given for it. Reverse the order, so that
    # the array is attributed to the first layer, which produced it.
    outputs = {(index, flat): a for index, call in enumerate(calls) for flat, a in enumerate(arrays_in(call.outputs))}
    outputs = dict(reversed(outputs.items()))
    unique = {id(array): array for _, array in given}
    graph = LazyGraph(outputs, list(unique.values()))
    read = {key: graph.read_by([place]) for place, key in enumerate(unique)}
    return [
        (max(producers), consumer)
        for consumer, array in given
        if (producers := [layer for layer, _ in read[id(array)] if layer < consumer])
    ]


def _has_only_arrays(value: Any) -> bool:
    """Whether a layer's result holds only arrays and None. Custom objects (kimi_k3) cannot be sent between stages."""
    return all(item is None or isinstance(item, mx.array) for item in _flat(value))


def _outline(value: Any) -> Any:
    flat = iter(range(2**31))

    def walk(item: Any) -> Any:
        if isinstance(item, mx.array):
            return next(flat)
        return tuple(walk(part) for part in item) if isinstance(item, list | tuple) else None

    return walk(value)


def _carried_arrays(small: _LayerCall, large: _LayerCall, wanted: Sequence[int]) -> tuple[CarriedArray, ...]:
    first, second = list(arrays_in(small.outputs)), list(arrays_in(large.outputs))
    return tuple(_carried_array(first[index], second[index]) for index in wanted)


def _carried_array(small: mx.array, large: mx.array) -> CarriedArray:
    (batch, length), (more_batch, more_length) = _PROBES
    axes_by_sizes: dict[tuple[int, int], Axis] = {
        (batch, more_batch): "batch",
        (length, more_length): "length",
        (batch * length, more_batch * more_length): "batch*length",
    }
    axes: list[Axis] = []
    for sizes in zip(small.shape, large.shape, strict=True):
        axis: Axis | None = sizes[0] if sizes[0] == sizes[1] else axes_by_sizes.get(sizes)
        if axis is None:
            raise NotSplittable(
                f"an array between two layers has the shape {small.shape}", expected="batch × length × …"
            )
        axes.append(axis)
    return CarriedArray(tuple(axes), small.dtype)
