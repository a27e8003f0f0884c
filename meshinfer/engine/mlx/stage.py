"""One stage: layers `[start, end)` of any mlx-lm model, run by the model's own `__call__`.

No model is reimplemented. The whole model is built with lazy weights, and the `__call__` of some layers is replaced:

    layer:      0 … start−1     start           …    end−1            end … n−1
    its call:   returns its     uses the output      also stores      returns its
                input           of the previous      its output       input
                                stage

MLX evaluates only what the requested outputs depend on. So a stage never reads the embedding, norm, LM head and layers
that it does not need. Every stage gets the token ids (four bytes each), so models with per-layer embeddings work too.

**Caches.** A model reads masks and offsets from the caches of *fixed* layers (`cache[swa_idx]`), which may belong to
another stage. So `make_cache` returns a list of full length. An entry for another stage's layer aliases one of this
stage's caches of the same kind. If the stage has no cache of that kind, the entry is a *shadow*: a dummy cache, one per
kind, that each step advances with data of width one. Without this, sliding-window models would silently give wrong
results (there is a test for it).

A stage is synchronous code for the one thread that uses MLX. Its results are lazy: the caller evaluates them together
with `state_arrays`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_map
from mlx_lm.models import cache as caches
from mlx_lm.models.cache import make_prompt_cache

from meshinfer.base.errors import BadInput
from meshinfer.engine.mlx.caches.kv_format import using_format
from meshinfer.engine.mlx.drafting.recurrences import Recurrences
from meshinfer.engine.mlx.loading.structure import (
    KNOWN_CACHES,
    NotSplittable,
    Structure,
    arrays_in,
    dtype_name,
    is_overridden,
    layers_of,
    override_call,
)
from meshinfer.engine.mlx.steps.step_images import ImageHooks, StepImages
from meshinfer.engine.mlx.vlm.general_caches import ForeignCache
from meshinfer.topology.kv_format import KvFormat
from meshinfer.wire.frames import TensorSpec

Cache = list[Any]
"""mlx-lm's caches, one per entry of the model's cache list.

Entries for other stages' layers alias one of this stage's caches or a dummy (shadow) cache.
"""

PART_LAYERS = 8
"""The most layers in one part of a step. The GPU computes each part while Python builds the next one.

Larger parts need fewer submissions, but hold more temporary arrays.
"""
_FIRST_PARTS = (1, 4)
"""Layer counts after which the first parts end. They are short, so that an idle GPU starts early."""

_LEAST_CHUNK_TOKENS = 8
"""Minimum number of tokens in a step for recurrent states to be copied after each layer.

The copy frees the layer's input early. Shorter steps hold little memory, so they skip the copy to keep their graphs
small.
"""


class Stage:
    """Layers `[start, end)` of `model`. The stage changes the model, so nothing else may use it until `release`.

    Raises:
        NotSplittable: the model cannot be split at these layers.
    """

    def __init__(self, model: nn.Module, start: int, end: int, structure: Structure | None = None) -> None:
        self.structure = structure or Structure.probe(model)
        self.structure.check_range(start, end)
        self.model = model
        self.kv_format: KvFormat = "f32"
        """Storage format of keys and values. Changing it invalidates caches that were filled in another format."""
        self._early_counts: tuple[int, ...] = (*_FIRST_PARTS, *range(PART_LAYERS, end - start, PART_LAYERS))
        """Layer counts at which an early-submission hook has yet to be installed."""
        self._submit: Callable[[list[mx.array]], None] = mx.async_eval
        if any(is_overridden(layer) for layer in layers_of(model)):
            raise NotSplittable("this model is a stage already", expected="a freshly loaded model")
        self.recurrences = Recurrences.probe(model)
        """Rollback support for recurrent states, or None if they cannot be rolled back.

        The whole model is probed, so that all stages agree on whether speculative decoding is possible.
        """
        self._original_classes = [type(layer) for layer in layers_of(model)]
        self._take_layers(start, end)
        self._images = ImageHooks(model, start, end)
        self._attributes = _speed_up_lookups(model)

    def _take_layers(self, start: int, end: int) -> None:
        self.start, self.end, self._step = start, end, _Step()
        self._own_indices = sorted({i for wiring in self.structure.layers[start:end] for i in wiring.cache_indices})
        self._classes: list[tuple[nn.Module, type[nn.Module]]] = []
        """The layers whose `__call__` was replaced, each with its original class."""
        layers, cache = layers_of(self.model), make_prompt_cache(self.model)
        for index, layer in enumerate(layers):
            if start <= index < end and any(_states(cache[at]) for at in self.structure.layers[index].cache_indices):
                self._classes.append((layer, override_call(layer, self._storing_states(index, type(layer).__call__))))
            if not start <= index < end:
                self._classes.append((layer, override_call(layer, self._pass_through(index))))
            elif (index == start and not self.is_first) or (index == end - 1 and not self.is_last):
                self._classes.append((layer, override_call(layer, self._boundary(index, type(layer).__call__))))
        self._layer_classes = [type(layer) for layer in layers]

    def part(self, start: int, end: int) -> Stage:
        """Make a sub-stage of layers `[start, end)` that shares this stage's weights.

        It can be called only inside its `applied` context, and without images.
        """
        self.structure.check_range(start, end)
        assert self.start <= start < end <= self.end
        part = copy.copy(self)
        with _with_classes(self.model, self._original_classes):
            part._take_layers(start, end)  # noqa: SLF001 - a copy of this stage
        return part

    def applied(self) -> AbstractContextManager[None]:
        """A context in which the model runs as this sub-stage, which was made by `part`."""
        return _with_classes(self.model, self._layer_classes)

    def release(self) -> None:
        """Restore the model. The stage cannot be used afterwards."""
        while self._attributes:
            module, name = self._attributes.pop()
            vars(module).pop(name, None)
        while self._classes:
            layer, before = self._classes.pop()
            layer.__class__ = before

    def allow_early_submission(self, submit: Callable[[list[mx.array]], None]) -> None:
        """Install the layer hooks that steps with `submits_early=True` need. Other steps are unaffected.

        `submit` is called with the outputs of each part but the last.
        """
        layers, counts = layers_of(self.model), self._early_counts
        self._early_counts, self._submit = (), submit
        for index in (self.start + count - 1 for count in counts if self.start + count < self.end):
            call = self._submitting(self.structure.layers[index + 1].carried, type(layers[index]).__call__)
            self._classes.append((layers[index], override_call(layers[index], call)))

    @property
    def is_first(self) -> bool:
        return self.start == 0

    @property
    def is_last(self) -> bool:
        return self.end == self.structure.layer_count

    def carried_shapes(self, batch: int, length: int) -> tuple[TensorSpec, ...]:
        """Type and shape of each array that this stage receives for a step of `batch` rows of `length` tokens.

        The previous stage may send another float type, the one in which it computes. Such arrays are converted.
        """
        return tuple(array.spec(batch, length) for array in self.structure.carried_arrays[self.start])

    # --- caches -----------------------------------------------------------------------------------

    def make_cache(self) -> Cache:
        """Create an empty cache for one sequence, with an entry for each entry of the model's cache list."""
        full: Cache = make_prompt_cache(self.model)
        stand_ins: dict[Any, Any] = {}
        for index in self._own_indices:
            stand_ins.setdefault(_kind(full[index]), full[index])
        return [
            entry if index in self._own_indices else stand_ins.setdefault(_kind(entry), entry)
            for index, entry in enumerate(full)
        ]

    def own_caches(self, cache: Cache) -> list[Any]:
        """The caches of this stage's own layers, without the dummy (shadow) caches for other stages' layers."""
        return [cache[index] for index in self._own_indices]

    def state_arrays(self, cache: Cache) -> list[mx.array]:
        """All arrays of `cache` including dummy caches.

        Evaluate them with each step, or the lazy graph keeps growing.
        """
        unique = {id(entry): entry for entry in cache}.values()
        return [array for entry in unique for array in arrays_in(state_of(entry))]

    # --- one step ---------------------------------------------------------------------------------

    def __call__(
        self,
        tokens: mx.array,
        carried: Sequence[mx.array] | None,
        cache: Cache,
        *,
        submits_early: bool = False,
        images: StepImages | None = None,
    ) -> mx.array | tuple[mx.array, ...]:
        """Run one step over `tokens` [batch, length] (int32), lazily.

        Args:
            tokens: token ids. MLX does not check them, so the caller must ensure that each is in the vocabulary or
                belongs to an image.
            carried: the outputs of the previous stage; None or empty on the first stage.
            cache: from `make_cache`, or batched from such caches.
            submits_early: the device starts on the first layers while the graph of the others is built. This needs
                `allow_early_submission`.
            images: the images of the step's sessions.

        Returns:
            Logits [batch, length, vocabulary] on the last stage, else the carried arrays.

        Raises:
            BadInput: `carried` does not match `carried_shapes`.
        """
        batch, length = tokens.shape
        self._step = _Step(
            batch,
            length,
            incoming=self._accept(tuple(carried or ()), batch, length),
            advanced={id(entry) for entry in self.own_caches(cache)},
        )
        step = self._step
        step.submits_early, step.cache = submits_early, cache
        try:
            with using_format(self.kv_format), self._images.applied(images, cache) if images else nullcontext():
                logits = self.model(self._images.token_ids(tokens, images) if images else tokens, cache=cache)
        finally:
            self._step = _Step()
        # Layers get the content of a foreign cache, so `_pass_through` has not seen its shadow.
        for shadow in {id(each): each for each in cache if type(each) is ForeignCache}.values():
            if id(shadow) not in step.advanced:
                shadow.skip(length)
        return logits if self.is_last else step.outgoing

    def _accept(self, carried: tuple[mx.array, ...], batch: int, length: int) -> tuple[mx.array, ...]:
        arrays = self.structure.carried_arrays[self.start]
        expected = self.carried_shapes(batch, length)
        fits = len(carried) == len(expected) and all(
            tuple(array.shape) == spec.shape and (array.dtype == own.dtype or _both_float(array.dtype, own.dtype))
            for array, spec, own in zip(carried, expected, arrays, strict=True)
        )
        if not fits:
            raise BadInput(
                f"a step of {batch} × {length} tokens came with {[(dtype_name(a.dtype), a.shape) for a in carried]}",
                expected=f"{[(spec.dtype, spec.shape) for spec in expected]}",
            )
        return tuple(array.astype(own.dtype) for array, own in zip(carried, arrays, strict=True))

    def warm_up(self, length: int, cache: Cache) -> None:
        """Warm up: run one step of `length` dummy tokens and wait for the result."""
        carried = [mx.zeros(spec.shape, getattr(mx, spec.dtype)) for spec in self.carried_shapes(1, length)]
        outputs = self(mx.zeros((1, length), mx.int32), carried, cache)
        mx.eval(outputs, self.state_arrays(cache))

    # --- replaced calls of layers -----------------------------------------------------------------

    def _pass_through(self, index: int) -> Callable[..., Any]:
        wiring = self.structure.layers[index]
        slot = wiring.carried_slots[0][0] if wiring.carried_slots else None
        returns_one = wiring.carried_slots == ((slot, wiring.outputs),)

        def call(_layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
            self._advance_shadows(args)
            self._advance_shadows(kwargs.values())
            if returns_one and isinstance(slot, int) and slot < len(args):
                return args[slot]  # Fast path for most models: a small stage makes many pass-through calls per step.
            given: dict[Any, Any] = dict(enumerate(args)) | kwargs
            return _fill(wiring.outputs, {output: given.get(slot) for slot, output in wiring.carried_slots})

        return call

    def _boundary(self, index: int, original: Callable[..., Any]) -> Callable[..., Any]:
        wiring = self.structure.layers[index]
        receives = index == self.start and not self.is_first
        wanted = () if index != self.end - 1 or self.is_last else self.structure.layers[self.end].carried

        def call(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
            if receives:
                received = dict(zip(wiring.carried, self._step.incoming, strict=True))
                slots: dict[Any, Any] = {slot: received[output] for slot, output in wiring.carried_slots}
                args = tuple(slots.get(position, value) for position, value in enumerate(args))
                kwargs |= {name: value for name, value in slots.items() if name in kwargs}
            outputs = original(layer, *args, **kwargs)
            if wanted:
                arrays = list(arrays_in(outputs))
                # `stop_gradient` creates a separate array handle. It is needed because some models (gemma3n) later
                # modify the last layer's output in place.
                self._step.outgoing = tuple(mx.stop_gradient(arrays[output]) for output in wanted)
            return outputs

        return call

    def _storing_states(self, index: int, original: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a recurrent layer's call so that it copies its states before the next layer runs.

        The state of a convolution is a slice of its input. Without the copy, every layer would hold a whole chunk's
        input until the step ends or, through a view, until the next step: 1 GB in Qwen3.5-27B.
        """
        indices = self.structure.layers[index].cache_indices

        def call(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
            outputs = original(layer, *args, **kwargs)
            if self._step.length < _LEAST_CHUNK_TOKENS:
                return outputs
            states = [state for at in indices for state in _states(self._step.cache[at])]
            for state in states:
                state.cache = [array if array is None else mx.contiguous(array) for array in state.cache]
            stored = [array for state in states for array in arrays_in(state.cache)]

            def after_states(output: Any) -> Any:
                return mx.depends(output, stored) if isinstance(output, mx.array) else output

            return tree_map(after_states, outputs)

        return call

    def _submitting(self, wanted: Sequence[int], original: Callable[..., Any]) -> Callable[..., Any]:
        def call(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
            outputs = original(layer, *args, **kwargs)
            if wanted and self._step.submits_early:
                arrays = list(arrays_in(outputs))
                self._submit([arrays[output] for output in wanted])
            return outputs

        return call

    def _advance_shadows(self, arguments: Iterable[Any]) -> None:
        step = self._step
        for entry in arguments:
            if id(entry) not in step.advanced and isinstance(entry, KNOWN_CACHES):
                step.advanced.add(id(entry))
                _advance(entry, step.batch, step.length)


class _Step:
    """The state of one call of a stage."""

    def __init__(
        self,
        batch: int = 0,
        length: int = 0,
        incoming: tuple[mx.array, ...] = (),
        advanced: Iterable[int] = (),
    ) -> None:
        self.batch, self.length = batch, length
        self.incoming = incoming
        self.submits_early = False
        self.cache: Cache = []
        self.outgoing: tuple[mx.array, ...] = ()
        self.advanced = set(advanced)
        """Ids of the caches that need no further advancing in this step.

        They are the stage's own caches and the dummy (shadow) caches that have already advanced. Layers may share a
        shadow, which must advance only once.
        """


@contextmanager
def _with_classes(model: nn.Module, classes: Sequence[type[nn.Module]]) -> Generator[None]:
    before = [(layer, type(layer)) for layer in layers_of(model)]
    for (layer, _), each in zip(before, classes, strict=True):
        layer.__class__ = each
    try:
        yield
    finally:
        for layer, each in before:
            layer.__class__ = each


def _speed_up_lookups(model: nn.Module) -> list[tuple[nn.Module, str]]:
    """Also store each submodule as an ordinary attribute. Returns the added (module, name) pairs.

    MLX finds submodules through `__getattr__`, which Python calls only after the normal lookup has raised an
    AttributeError. These failed lookups take a fifth of the time for building a decode step's graph.
    """
    added: list[tuple[nn.Module, str]] = []
    for module in model.modules():
        for name, value in module.items():
            if isinstance(value, nn.Module) and not hasattr(type(module), name):
                vars(module)[name] = value
                added.append((module, name))
    return added


def _kind(entry: Any) -> Any:
    """Key for a kind of cache. Caches of one kind give the same masks and offsets after the same tokens."""
    if isinstance(entry, caches.CacheList):
        return tuple(_kind(part) for part in entry.caches)
    if isinstance(entry, ForeignCache):
        return entry.kind
    sizes = tuple(getattr(entry, name, None) for name in ("max_size", "keep", "chunk_size", "group_size", "bits"))
    return (type(entry), sizes, len(entry.cache) if isinstance(entry, caches.ArraysCache) else None)


def _states(entry: Any) -> list[Any]:
    """The recurrent states in an entry of a cache."""
    parts = entry.caches if isinstance(entry, caches.CacheList) else (entry,)
    return [part for part in parts if isinstance(part, caches.ArraysCache)]


def _both_float(one: mx.Dtype, other: mx.Dtype) -> bool:
    return mx.issubdtype(one, mx.floating) and mx.issubdtype(other, mx.floating)


def state_of(entry: Any) -> Any:
    """Return a cache's arrays. A `CacheList` is read part by part, as its `state` may fail on empty parts."""
    if isinstance(entry, caches.CacheList):
        return [state_of(part) for part in entry.caches]
    return entry.state


def _advance(entry: Any, batch: int, length: int) -> None:
    """Advance a dummy (shadow) cache by `length` tokens. Its content has width one and is never read."""
    if isinstance(entry, caches.CacheList):
        for part in entry.caches:
            _advance(part, batch, length)
    elif isinstance(entry, caches.ArraysCache):
        for index, array in enumerate(entry.cache):
            if array is None:
                entry[index] = mx.zeros((batch, 1))  # a dummy state, so that batching has rows to add and remove
        entry.advance(length)
    else:
        width = getattr(entry, "group_size", 1)
        dummy = mx.zeros((batch, 1, length, width))
        entry.update_and_fetch(dummy, dummy)


def _fill(outline: Any, arrays: dict[int, Any]) -> Any:
    if isinstance(outline, tuple):
        return tuple(_fill(part, arrays) for part in outline)  # pyright: ignore[reportUnknownVariableType]
    return arrays.get(outline) if isinstance(outline, int) else None
