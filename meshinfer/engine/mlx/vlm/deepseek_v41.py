"""DeepSeek-V4.1 with its n-gram tables (Engram), which mlx-vlm reads row by row from the disk.

A few layers compress keys and select among them, and the following ones use their results. Those stay on one stage.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import mlx.core as mx

from meshinfer.engine.mlx.vlm.caches import CacheElements, WrappedCache
from meshinfer.engine.mlx.vlm.mapped import MappedFiles
from meshinfer.engine.mlx.vlm.model import Block, Handoff, TextModel, streams

_HISTORY_ELEMENTS = 4
"""A layer with a table keeps each token as an int64."""


class Model(TextModel):
    """Carries [batch, length, streams, width], and the weights [batch, length, streams] with which the next layer mixes them.

    Raises:
        ValueError: the tables are there, but not the tokenizer from which their hashes are derived.
    """

    def __init__(self, language: Any, files: MappedFiles) -> None:
        language._ensure_engram_hash()  # noqa: SLF001 - now, while the directory exists
        if language.layout is not None and language.engram_hash is None and files.has_tensors:
            raise ValueError("its n-gram tables need tokenizer.json")
        super().__init__([_Block(language, index) for index in range(len(language.layers))])
        self.streams: int = language.config.hc_mult
        self.embed_tokens, self.norm, self.lm_head = language.embed_tokens, language.norm, language.head

    def embed(self, tokens: mx.array) -> Sequence[mx.array]:
        first_only = (mx.arange(self.streams) == 0).astype(mx.float32)
        mix = mx.broadcast_to(first_only, (*tokens.shape, self.streams))
        return streams(self.embed_tokens(tokens), self.streams), mix

    def logits(self, carried: Sequence[mx.array]) -> mx.array:
        return self.lm_head(self.norm(self.layers[-1].layer.hc_pre(*carried)))


class _Block(Block):
    def __init__(self, language: Any, index: int) -> None:
        self_contained = all(
            _first_source(language.config, later) > index for later in range(index + 1, len(language.layers))
        )
        super().__init__(language.layers[index], hands_on=not self_contained)
        self.args = language.config
        self.hashes: Any = language.engram_hash if self.layer.engram is not None else None

    def make_cache(self) -> WrappedCache:
        from mlx_vlm.models.deepseek_v41.language import DeepseekV41Cache  # noqa: PLC0415

        args, attention = self.args, self.layer.attn
        ratio, fixed, per_token = attention.compress_ratio, args.sliding_window * args.head_dim, 0
        if ratio and attention.is_kv_source:
            per_token, fixed = -(-(args.head_dim + args.index_head_dim) // ratio), fixed + 2 * ratio * args.head_dim
        if self.layer.engram is not None:
            per_token += _HISTORY_ELEMENTS
        scored = args.index_n_heads * args.index_head_dim if ratio and attention.is_index_source else 0
        elements = CacheElements(per_token, fixed, scored // (max(ratio, 1) * args.num_attention_heads))
        return WrappedCache(DeepseekV41Cache(args.num_hidden_layers), elements, views=("compress", "keys"))

    def run(self, carried: Sequence[mx.array], tokens: mx.array, cache: WrappedCache, handoff: Handoff) -> Any:
        (hidden, mix), inner = carried, cache.inner
        if self.hashes is not None:
            rows = self.hashes(tokens, cache.offset, inner)[:, :, self.layer.engram.layer_hash_index]
            hidden = self.layer.engram(hidden, rows)
        vars(inner).update(vars(handoff))
        outputs = self.layer(hidden, mix, None, inner)
        vars(handoff).update({name: getattr(inner, name) for name in inner.HANDOFF})
        inner.reset_handoff()
        inner.advance(tokens.shape[1])
        return outputs


def _first_source(args: Any, layer: int) -> int:
    """The earliest layer whose keys or selection `layer` uses; itself if there is none."""
    if not args.compress_ratios[layer]:
        return layer
    keys, selections = set(args.kv_source_layer_ids), set(args.index_source_layer_ids)
    sources = [keys, selections]
    if layer in selections:
        sources += [keys & selections, {args.candidate_source_layer_id}]
    return min(max((source for source in each if 0 <= source <= layer), default=layer) for each in sources)
