"""Rolls recurrent states back to the accepted draft tokens of a speculative step, without reading a weight matrix.

A *mixer* is the module of a layer that is called with a recurrent state: a gated delta rule, a Mamba block, a short
convolution. To avoid reimplementing any model, the step is recorded as it runs, and a rollback replays part of it:

    recorded:   the states before the step, the arguments of each mixer, the outputs of its linear layers
    replayed:   each mixer, from its earlier state, on the accepted tokens; its linear layers return what was recorded

Only the new states are evaluated. So a rollback computes the convolutions and the recurrences, and nothing else.
mlx-vlm's layers do not call their linear modules, so for these models the cache writes are recorded instead
(`engine.mlx.vlm.rollback`).
"""

from __future__ import annotations

import copy
from collections.abc import Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_map
from mlx_lm.models.cache import ArraysCache, CacheList, KVCache, RotatingKVCache, make_prompt_cache

from meshinfer.engine.mlx.loading.structure import KNOWN_CACHES, CallHooks, Hook, layers_of
from meshinfer.engine.mlx.vlm.rollback import Rollback, can_roll_back, record_writes

_PROBED_TOKENS = 3
_KNOWN_KINDS = frozenset({KVCache, RotatingKVCache, ArraysCache})
"""Cache types that can be rolled back. Subclasses are excluded, because they may have additional state."""
_NOT_SPECULATED = frozenset({"mlx_lm.models.plamo3"})
"""Models excluded from speculative decoding.

Their sliding attention window is one token wider in a multi-token step, so draft tokens would change the response.
"""


@dataclass(frozen=True, slots=True)
class _MixerCall:
    mixer: nn.Module
    arguments: tuple[tuple[Any, ...], dict[str, Any]]
    projections: dict[int, list[mx.array]] = field(default_factory=dict[int, list[mx.array]])
    """The outputs of each linear layer, by its id."""


class Recurrences:
    """Records a model's mixers, the modules with a recurrent state, so that a step can be rolled back."""

    def __init__(self, mixers: Sequence[nn.Module]) -> None:
        self._mixers = mixers
        self._linear = [one for mixer in mixers for one in mixer.modules() if type(one).__name__.endswith("Linear")]
        self._hooks = CallHooks()

    @staticmethod
    def probe(model: nn.Module) -> Recurrences | None:
        """Find the mixers in a lazy forward pass. None if the model cannot decode speculatively.

        Speculation is impossible with unknown kinds of caches, or if replaying the mixers does not write every
        recurrent state.
        """
        cache = make_prompt_cache(model)
        if all(map(can_roll_back, cache)):
            return Recurrences(())
        if type(model).__module__ in _NOT_SPECULATED or not {type(part) for part in _parts(cache)} <= _KNOWN_KINDS:
            return None
        if not (states := _states(cache)):
            return Recurrences(())
        children = [one for layer in layers_of(model) for one in layer.values() if isinstance(one, nn.Module)]
        try:
            with Recurrences(children).record(cache, _PROBED_TOKENS) as step:
                model(mx.zeros((1, _PROBED_TOKENS), mx.int32), cache=cache)
            written = _shapes(states)
            step.replay(_PROBED_TOKENS - 1)
        except AttributeError, ValueError, TypeError, RuntimeError, IndexError:
            return None
        return Recurrences(step.mixers) if _shapes(states) == written else None

    @contextmanager
    def record(self, cache: Sequence[Any], tokens: int) -> Generator[RecordedStep]:
        """Record the single-row step that runs on `cache` in the `with` block, for a later rollback."""
        calls: list[_MixerCall] = []
        before = {id(state): (state, _held(state.cache)) for state in _states(cache)}
        inside: list[_MixerCall] = []

        def mix(call: Hook, mixer: nn.Module, *args: Any, **kwargs: Any) -> Any:
            given = [one for one in (*args, *kwargs.values()) if isinstance(one, KNOWN_CACHES)]
            if {type(one) for one in given} != {ArraysCache}:
                return call(mixer, *args, **kwargs)
            inside.append(_MixerCall(mixer, _held((args, kwargs))))
            outputs = call(mixer, *args, **kwargs)
            calls.append(inside.pop())
            return outputs

        def project(call: Hook, linear: nn.Module, *args: Any, **kwargs: Any) -> Any:
            output = call(linear, *args, **kwargs)
            if inside:
                inside[-1].projections.setdefault(id(linear), []).append(_held(output))
            return output

        with self.hooked(project, mix), record_writes([*filter(can_roll_back, cache)]) as roll_back:
            yield RecordedStep(self, tokens, list(before.values()), calls, roll_back)

    def hooked(self, linear: Hook, mixer: Hook | None = None) -> AbstractContextManager[None]:
        """Return a context that routes calls of the linear layers, and optionally the mixers, through hooks."""
        mixers = [(one, mixer) for one in self._mixers] if mixer else []
        return self._hooks.applied([*((one, linear) for one in self._linear), *mixers])


@dataclass(frozen=True, slots=True)
class RecordedStep:
    """A recorded single-row step that can be rolled back. It holds a second copy of the recurrent states."""

    recurrences: Recurrences
    tokens: int
    before: list[tuple[Any, list[Any]]]
    """Each recurrent state, with its arrays before the step."""
    calls: list[_MixerCall]
    roll_back_vlm: Rollback | None = None

    @property
    def mixers(self) -> list[nn.Module]:
        return [call.mixer for call in self.calls]

    def replay(self, kept: int) -> None:
        """Lazily reset the recurrent states to just after the step's first `kept` tokens (at least 1)."""
        if self.roll_back_vlm:
            self.roll_back_vlm(self.tokens - kept)
        for state, arrays in self.before:
            state.cache = list(arrays)
        projections: dict[int, list[mx.array]] = {}

        def by_token(value: Any) -> bool:
            return isinstance(value, mx.array) and value.shape[:2] == (1, self.tokens)

        def project(call: Hook, linear: nn.Module, *args: Any, **kwargs: Any) -> Any:
            outputs = projections.get(id(linear), [])
            return outputs[0][:, :kept] if len(outputs) == 1 and by_token(outputs[0]) else call(linear, *args, **kwargs)

        def shortened(value: Any) -> Any:
            return value[:, :kept] if by_token(value) else value

        with self.recurrences.hooked(project):
            for each in self.calls:
                projections = each.projections
                args, kwargs = tree_map(shortened, each.arguments)
                each.mixer(*args, **kwargs)


def _held(value: Any) -> Any:
    """Return `value` with shallow copies of its arrays, so later in-place updates such as `+=` leave it intact."""

    def handle(leaf: Any) -> Any:
        return copy.copy(leaf) if isinstance(leaf, mx.array) else leaf

    return tree_map(handle, value)


def _parts(cache: Iterable[Any]) -> list[Any]:
    return [part for own in cache for part in (own.caches if type(own) is CacheList else (own,))]


def _states(cache: Iterable[Any]) -> list[Any]:
    return [part for part in _parts(cache) if isinstance(part, ArraysCache)]


def _shapes(states: Sequence[Any]) -> list[list[Any]]:
    return [[getattr(array, "shape", None) for array in state.cache] for state in states]
