"""Applies images to a step of a stage (`wire.images`).

No model is reimplemented: some calls are hooked for that step. A run is a sequence of consecutive image tokens.

| call | stages | change |
|---|---|---|
| the first layer | first | Image features replace its input at image tokens, and so bypass embedding scales and norms. |
| the next layers | first | DeepStack: the features have one extra slice for each of these layers, which is added to its input. |
| `rope` | all | M-RoPE: an image token has three positions. A later text token has one, which is below its KV cache index. |
| a cache's `make_mask` | all | A token in a bidirectional run also attends to the later tokens of its run. |

The layers of mlx-vlm get positions and masks as arguments, so their blocks apply `VlmBlock.images` themselves.

RoPE positions can be computed from the session's images alone, so KV caches, snapshots and blocks need not store them.
Decode steps only add a constant to each row's position, and can be captured, built ahead and run ahead.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.distributed.tensor_group import TensorGroup
from meshinfer.engine.mlx.loading.structure import CallHooks, Hook, layers_of
from meshinfer.engine.mlx.vlm.model import VlmBlock
from meshinfer.wire.images import FIRST_IMAGE_ID, PromptImage, RunPart, rope_offset, rope_positions, run_parts

_AFTER_ALL_IMAGES = 2**31 - 2

_SECTIONS = {
    "qwen2_vl": (16, 24, 24),
    "qwen2_5_vl": (16, 24, 24),
    "qwen3_vl": (24, 20, 20),
    "qwen3_vl_moe": (24, 20, 20),
    "qwen3_5": (11, 11, 10),
    "qwen3_5_moe": (11, 11, 10),
}
"""Default M-RoPE sections by model type: the number of frequencies for time, row and column.

`mrope_section` in a model's config overrides the default.
"""
_NOT_INTERLEAVED = ("qwen2_vl", "qwen2_5_vl")
"""Models whose M-RoPE frequencies form one contiguous section per axis. Later models interleave the axes."""
_GEMMA_4 = ("gemma4", "gemma4_unified")
"""Gemma 4's model types, whose image tokens need special handling.

As in transformers, image tokens attend bidirectionally only in sliding-window layers, and take the per-layer embeddings
of the padding token. mlx-vlm 0.8.6 also makes them bidirectional in global layers.
"""


@dataclass(frozen=True)
class StepImages:
    """The images of a step's sessions."""

    images: Sequence[Sequence[PromptImage]]
    """The prompt images of each batch row."""
    starts: Sequence[int]
    """The position of each row's first token."""
    length: int
    parts: Sequence[tuple[int, RunPart]] = ()
    """The parts of image-token runs that fall within the step, each with its batch row."""
    features: Sequence[mx.array] = ()
    """The image features for each entry of `parts`. Only the first rank of the first stage has them."""
    group: TensorGroup | None = None

    @staticmethod
    def of_step(
        images: Sequence[Sequence[PromptImage]],
        rows: Sequence[tuple[int, int, int]],
        length: int,
        features: Mapping[bytes, mx.array] | None,
        group: TensorGroup | None,
    ) -> StepImages | None:
        """Collect a step's images, or return None if it can run as plain text. `rows` is `StepControl.rows`.

        Raises:
            ProtocolError: `features` lacks one of the step's images.
        """
        if not any(images):
            return None
        parts = [(row, part) for row, (_, *span) in enumerate(rows) for part in run_parts(images[row], *span)]
        for _, part in parts:
            if features is not None and len(features.get(part.digest, ())) < part.feature_row + part.count:
                raise ProtocolError(f"the image at {part.position} has no features", expected="an encoded image")
        own = [features[part.digest][part.feature_row :][: part.count] for _, part in parts] if features else []
        if not parts and not any(image.runs[0].columns for each in images for image in each):
            return None
        return StepImages(images, [position for _, position, _ in rows], length, parts, own, group)

    @staticmethod
    def of_decode(images: Sequence[Sequence[PromptImage]]) -> StepImages | None:
        """Return the `StepImages` for any decode step of these sessions.

        One value serves all decode steps: a prompt never ends in an image token, so decoding needs only the RoPE
        offsets.
        """
        return StepImages.of_step(images, [(0, _AFTER_ALL_IMAGES, 1)] * len(images), 1, None, None)

    @cached_property
    def rope_offsets(self) -> mx.array | None:
        """Each row's RoPE position offset at the start of the step, or None if all offsets are 0."""
        offsets = list(map(rope_offset, self.images, self.starts, strict=False))
        return mx.array(offsets, mx.int32) if any(offsets) else None

    @cached_property
    def rope_positions(self) -> mx.array | None:
        """M-RoPE positions (time, row, column) of shape [3, rows, length], or None if `rope_offsets` suffices."""
        if not any(part.run.columns for _, part in self.parts):
            return None
        rows = [rope_positions(own, start, self.length) for own, start in zip(self.images, self.starts, strict=True)]
        return mx.array(np.array(rows, np.int32).transpose(2, 0, 1))

    def rope_positions_at(self, places: mx.array) -> mx.array:
        """Look up the M-RoPE positions of the token indices `places`, for a step with a single session.

        `places` has the shape [1, count], and the result has the shape [3, 1, count].
        """
        table = mx.array(_position_table(tuple(self.images[0])))
        last = table.shape[1] - 1
        return table[:, mx.minimum(places, last)] + mx.maximum(places - last, 0)

    @cached_property
    def lookahead(self) -> mx.array | None:
        """A mask [rows, 1, length, length] of the later tokens that each token attends to, or None if there are none."""
        ends = self.by_token(lambda part, span: span.stop if part.run.is_bidirectional else 0)
        if not ends.any():
            return None
        places = mx.arange(self.length)
        return (places[:, None] < places) & (places < mx.array(ends)[:, None, :, None])

    def spans(self) -> list[tuple[int, slice]]:
        """The batch row and token slice of each entry of `parts`."""
        firsts = ((row, part.position - self.starts[row], part.count) for row, part in self.parts)
        return [(row, slice(first, first + count)) for row, first, count in firsts]

    def by_token(self, value: Callable[[RunPart, slice], int]) -> Any:
        """A NumPy array [rows, length] that holds `value(part, span)` for image tokens and 0 for text."""
        values = np.zeros((len(self.starts), self.length), np.int32)
        for (_, part), (row, span) in zip(self.parts, self.spans(), strict=True):
            values[row, span] = value(part, span)
        return values


@lru_cache(maxsize=8)
def _position_table(images: Sequence[PromptImage]) -> Any:
    """M-RoPE positions as a NumPy array [3, tokens], up to the first token after the last image."""
    run = images[-1].runs[-1]
    return np.array(rope_positions(images, 0, images[-1].start + run.start + run.tokens + 1), np.int32).T


class ImageHooks:
    """Applies images to the steps of layers `[start, end)` of `model`."""

    def __init__(self, model: nn.Module, start: int, end: int) -> None:
        self._model: Any = model
        self._is_first = start == 0
        self._type = str(getattr(model, "model_type", ""))
        self._layers: list[Any] = layers_of(model)[start:end]
        self._hooks = CallHooks()

    def token_ids(self, tokens: mx.array, step: StepImages) -> mx.array:
        """Replace the image ids in `tokens` with valid vocabulary ids."""
        if not step.parts:
            return tokens
        own = 0 if self._type in _GEMMA_4 else mx.array(step.by_token(lambda part, _: part.run.token_id))
        return mx.where(tokens >= FIRST_IMAGE_ID, own, tokens)

    @contextmanager
    def applied(self, step: StepImages, cache: Sequence[Any]) -> Generator[None]:
        """A context in which calls of the model apply the images of `step`.

        Raises:
            ProtocolError: layers of a later stage need the features.
        """
        hooks: list[tuple[nn.Module, Hook]] = []
        if step.parts:
            hooks += self._feature_hooks(step)
        if step.rope_positions is not None or step.rope_offsets is not None:
            hooks += [(rope, partial(self._rotate, step)) for rope in self._ropes]
        with self._hooks.applied(hooks), ExitStack() as changes:
            for block in (layer for layer in self._layers if isinstance(layer, VlmBlock)):
                vars(block)["images"] = step
                changes.callback(vars(block).pop, "images")
            if step.parts and step.length > 1 and step.lookahead is not None:
                for own in {id(own): own for own in cache}.values():
                    changes.enter_context(_looking_ahead(own, step.lookahead, only_windows=self._type in _GEMMA_4))
            yield

    # --- features ---------------------------------------------------------------------------------

    @cached_property
    def _projections(self) -> list[nn.Module]:
        """Gemma 4 E2B's and E4B's modules that project the first layer's input to per-layer inputs."""
        return [each for path, each in self._model.named_modules() if path.endswith(".per_layer_model_projection")]

    def _feature_hooks(self, step: StepImages) -> list[tuple[nn.Module, Hook]]:
        if not self._is_first:
            if self._projections:
                raise ProtocolError("an image on a later stage", expected="one stage: each layer needs its features")
            return []
        hooks = [(module, partial(_replace_input, step)) for module in (self._layers[0], *self._projections)]
        if step.features and self._type.startswith("qwen3_vl"):
            depth = step.features[0].shape[-1] // self._text_config["hidden_size"]
            if depth > len(self._layers):
                raise ProtocolError(f"features for {depth} layers", expected=f"at most {len(self._layers)}")
            hooks += [(self._layers[index], partial(_add_to_input, step, index)) for index in range(1, depth)]
        return list(hooks)

    # --- M-RoPE -----------------------------------------------------------------------------------

    @property
    def _text_config(self) -> Mapping[str, Any]:
        return self._model.args.text_config

    @cached_property
    def _ropes(self) -> list[Any]:
        layers = self._layers if self._type in _SECTIONS else ()
        return [layer.self_attn.rope for layer in layers if "self_attn" in layer]

    @cached_property
    def _axes(self) -> list[int]:
        """For each rotated element of a head, its M-RoPE axis: time (0), row (1) or column (2)."""
        settings = self._text_config.get("rope_parameters") or self._text_config.get("rope_scaling") or {}
        sections, count = settings.get("mrope_section") or _SECTIONS[self._type], self._ropes[0].dims // 2
        if self._type in _NOT_INTERLEAVED:
            return 2 * [*(axis for axis in range(3) for _ in range(sections[axis])), *[0] * count][:count]
        return 2 * [index % 3 if index < 3 * sections[index % 3] else 0 for index in range(count)]

    def _rotate(self, step: StepImages, call: Hook, rope: nn.Module, heads: mx.array, offset: Any = 0) -> mx.array:
        if step.rope_positions is None:
            return call(rope, heads, offset=offset + step.rope_offsets)
        # Make each token its own batch row: the model's `rope` applies the right scaling, but takes only one position
        # per row.
        rows, count, length, width = heads.shape
        tokens = heads.swapaxes(1, 2).reshape(rows * length, count, 1, width)
        by_time, by_row, by_column = (call(rope, tokens, offset=each.flatten()) for each in step.rope_positions)
        axes = mx.array(self._axes + [0] * (width - len(self._axes)))
        rotated = mx.where(axes == 0, by_time, mx.where(axes == 1, by_row, by_column))
        return rotated.reshape(rows, length, count, width).swapaxes(1, 2)


def _replace_input(step: StepImages, call: Hook, module: nn.Module, hidden: mx.array, *args: Any, **kwargs: Any) -> Any:
    """Call `module` with the image features written over its input at the image tokens, in every residual stream."""
    if step.features:
        width = min(hidden.shape[-1], step.features[0].shape[-1])
        streams = hidden.reshape(*hidden.shape[:2], -1, width)
        for features, (row, span) in zip(step.features, step.spans(), strict=True):
            streams[row, span] = features[:, None, :width].astype(hidden.dtype)
        hidden = streams.reshape(hidden.shape)
    if step.group is not None:
        hidden = step.group.all_sum(hidden if step.features else mx.zeros_like(hidden))
    return call(module, hidden, *args, **kwargs)


def _add_to_input(
    step: StepImages, index: int, call: Hook, layer: nn.Module, hidden: mx.array, *args: Any, **kwargs: Any
) -> Any:
    hidden, width = copy.copy(hidden), hidden.shape[-1]
    for features, (row, span) in zip(step.features, step.spans(), strict=True):
        hidden[row, span] += features[:, index * width : (index + 1) * width].astype(hidden.dtype)
    return call(layer, hidden, *args, **kwargs)


@contextmanager
def _looking_ahead(cache: Any, lookahead: mx.array, *, only_windows: bool) -> Generator[None]:
    """Temporarily extend the attention masks of `cache` with `lookahead`, for bidirectional image tokens.

    `lookahead` is aligned with the last columns of the mask, because the step's own keys always come last.
    """
    make_mask, had_own = cache.make_mask, "make_mask" in vars(cache)

    def widened(length: int, return_array: bool = False, window_size: int | None = None) -> Any:
        if only_windows and window_size is None:
            return make_mask(length, return_array=return_array, window_size=window_size)
        mask = make_mask(length, return_array=True, window_size=window_size)
        return mask | mx.pad(lookahead, [(0, 0), (0, 0), (0, 0), (mask.shape[-1] - length, 0)])

    cache.make_mask = widened
    try:
        yield
    finally:
        if had_own:  # restore the override from `gpu_steps.without_needless_masks`
            cache.make_mask = make_mask
        else:
            del cache.make_mask
