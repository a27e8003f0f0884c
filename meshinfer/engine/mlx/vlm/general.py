"""Runs any language model of mlx-vlm by its own `__call__`, as `engine.mlx.stage` runs those of mlx-lm.

| what mlx-vlm's models do | what happens here |
|---|---|
| use mlx-vlm's cache classes | They get mlx-lm's where those are equivalent (`engine.mlx.vlm.general_caches`). |
| keep M-RoPE positions in the model | These are reset around each step. For text, they follow from the cache. |
| keep anything else of a step in the model | The model is refused, because sessions would see each other's state. |
| bypass layers, or pass values beside them | Those layers stay in one stage (`engine.mlx.vlm.recording`). |
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import mlx.core as mx
from mlx import nn

from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.vlm.general_caches import ForeignCache, equivalent_cache, without_state
from meshinfer.engine.mlx.vlm.model import BaseVlmModel
from meshinfer.engine.mlx.vlm.recording import batches_allow, check_keeps_no_state, confirmed_cuts

_NOT_BATCHED = frozenset({"hunyuan_vl", "inkling", "jina_vlm", "longcat_flash_sparse"})
"""Packages whose models accept a padded batch, but then compute other logits or states that cannot be joined."""
_NO_TEXT_POSITIONS = frozenset({"minicpmo", "minicpmv4_7"})
"""Packages whose `get_rope_index` fails for text, or for text with an image's token."""
_LAYER_LISTS = ("layers", "model.layers", "model.blocks", "model.h")
_SYNONYMS = {"moe_top_k": "num_experts_per_tok", "moe_router_topk": "num_experts_per_tok"}


class GeneralModel(BaseVlmModel):
    """mlx-vlm's `language` model from `package`, with mlx-lm's interface. Images reach it through its first layer."""

    def __init__(self, language: Any, package: str) -> None:
        super().__init__()
        self.language_model: Any = language
        self.model_type = package
        self._shares_caches: bool | None = None
        """Whether the model runs on mlx-lm's caches. None until that has been tried."""
        if package in _NO_TEXT_POSITIONS:
            vars(language)["get_rope_index"] = _text_positions
        modules: Any = language.modules()
        for module in modules:
            # Inkling would read weights to find out, perhaps before their download.
            if hasattr(module, "_scales_trivial"):
                vars(module)["_scales_trivial"] = False
        # Bypass `nn.Module.__setattr__`, which would make these lists submodules.
        vars(self).update(
            _layers=_find_layers(language),
            _positioned=[each for each in modules if hasattr(each, "_rope_deltas") or hasattr(each, "_position_ids")],
        )

    @property
    def layers(self) -> list[nn.Module]:
        return vars(self)["_layers"]

    @property
    def settings(self) -> dict[str, Any]:
        """The language model's config with mlx-vlm's defaults. In config.json, its place differs between types."""
        owners = self.language_model, getattr(self.language_model, "model", None)
        configs = [getattr(owner, name, None) for owner in owners for name in ("args", "config")]
        config: Any = next((each for each in configs if hasattr(each, "hidden_size")), None)
        found: dict[str, Any] = dict(getattr(config, "__dict__", {}))
        for name in ("moe", "moe_config"):
            found |= found[name] if isinstance(found.get(name), dict) else {}
        return {_SYNONYMS.get(name, name): value for name, value in found.items() if value is not None}

    def make_cache(self) -> list[Any]:
        if self._shares_caches is None:
            self._shares_caches = self._runs_on_mlx_lm_caches()
        return [(equivalent_cache if self._shares_caches else ForeignCache)(each) for each in self._own_caches()]

    def __call__(self, tokens: mx.array, cache: Sequence[Any] | None = None) -> mx.array:
        given = [each.inner if isinstance(each, ForeignCache) else each for each in cache or self.make_cache()]
        entries = list(given)
        self._set_positions(mx.zeros((tokens.shape[0], 1), mx.int32))
        try:
            logits = self.language_model(tokens, cache=given).logits
        finally:
            self._set_positions(None)
        # With several rows, some models drop logits or replace their cache objects. `Structure.probe` catches this
        # error, and disables batching for the model.
        if logits.shape[:2] != tokens.shape or not all(map(operator.is_, given, entries, strict=False)):
            raise ValueError("the model replaces its caches, or drops logits")
        return logits

    def confirm(self, structure: Structure) -> Structure:
        """Narrow what `Structure.probe` found in a prefill to what holds in every kind of step.

        Raises:
            BadInput: the model keeps a session's state outside its caches.
        """
        check_keeps_no_state(self)
        cuts = confirmed_cuts(self, structure)
        batches = structure.batches and self.model_type not in _NOT_BATCHED and batches_allow(self, structure, cuts)
        carried = tuple(arrays if index in cuts else () for index, arrays in enumerate(structure.carried_arrays))
        return replace(structure, cut_points=cuts, carried_arrays=carried, batches=batches)

    def _own_caches(self) -> list[Any]:
        from mlx_vlm.models.cache import KVCache  # noqa: PLC0415 - it is optional

        language = self.language_model
        return language.make_cache() if hasattr(language, "make_cache") else [KVCache() for _ in self.layers]

    def _runs_on_mlx_lm_caches(self) -> bool:
        try:
            cache = [without_state(equivalent_cache(each)) for each in self._own_caches()]
            for length in (9, 1, 2):
                self(mx.zeros((1, length), mx.int32), cache)
        except LookupError, AttributeError, TypeError, ValueError:
            return False
        return True

    def _set_positions(self, deltas: mx.array | None) -> None:
        """Set the distance between each row's M-RoPE positions and its cache's, and drop a prompt's stored positions."""
        for module in vars(self)["_positioned"]:
            module._rope_deltas, module._position_ids = deltas, None  # noqa: SLF001 - mlx-vlm's convention


def _find_layers(language: Any) -> list[nn.Module]:
    for path in _LAYER_LISTS:
        found = language
        for name in path.split("."):
            found = getattr(found, name, None)
        if found:
            return list({id(layer): layer for layer in found}.values())  # a looped model lists every visit
    return []


def _text_positions(tokens: mx.array, *_arguments: Any, **_options: Any) -> tuple[mx.array, mx.array]:
    return mx.broadcast_to(mx.arange(tokens.shape[1]), (3, *tokens.shape)), mx.zeros((len(tokens), 1), mx.int32)
