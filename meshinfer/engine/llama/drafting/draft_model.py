"""A draft model on llama.cpp, for speculative decoding (`engine.interface.drafting.Drafter`).

It drafts for one session at a time. Recurrent states and sliding windows are saved before the first draft token. After
a rejection they are restored, and the accepted tokens run again in the next step, together with the newly sampled
token.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

import numpy as np

from meshinfer.base.sequences import shared_length
from meshinfer.engine.cpu_sampling import sample_rows
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.engine.llama.caches.sequences import KvSequence, SequenceTable, StateSnapshot
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.library import lc
from meshinfer.planning.capacity.memory import DRAFT_CHUNK_TOKENS, DRAFT_WINDOW_TOKENS
from meshinfer.topology.kv_format import KvFormat


class LlamaDraftModel:
    """All layers of a small model, with the KV cache of one session.

    Args:
        layers: the loaded model.
        vocab_size: the target model's vocabulary size.
        context_tokens: the context length for which to allocate the KV cache.
        kv_format: the format of its KV cache.
    """

    def __init__(self, layers: LayerRange, vocab_size: int, context_tokens: int, kv_format: KvFormat) -> None:
        self._layers, self._vocab_size = layers, min(layers.vocab_size, vocab_size)
        size = ContextSize(self._cells(context_tokens), 1, DRAFT_CHUNK_TOKENS, 1, kv_format)
        self._table = SequenceTable(Context(layers, size))
        self._cache = KvSequence(self._table)
        self._cached: list[int] = []
        self._saved: StateSnapshot | None = None

    @property
    def size_bytes(self) -> int:
        saved_bytes = self._saved.size_bytes if self._saved else 0
        return self._layers.weight_bytes + self._table.context.buffer_bytes + saved_bytes

    def resize(self, context_tokens: int, kv_format: KvFormat) -> None:
        size = replace(self._table.context.size, cells=self._cells(context_tokens), kv_format=kv_format)
        if size != self._table.context.size:
            self.forget()
            self._table.replace_context(lambda: Context(self._layers, size), 0)

    def close(self) -> None:
        self._table.context.close()
        self._layers.close()

    def forget(self) -> None:
        self._cache.shorten(0)
        self._cached, self._saved = [], None

    @property
    def is_truncatable(self) -> bool:
        return self._table.context.traits.is_truncatable

    def uncached(self, tokens: Sequence[int]) -> int:
        shared = shared_length(self._cached, list(tokens))
        if shared < len(self._cached):
            if shared >= self._cache.lowest:
                self._cache.shorten(shared)
            elif self._saved and self._saved.length <= shared:
                self._saved.restore(self._cache)
            else:
                self._cache.shorten(0)
            del self._cached[self._cache.length :]
            self._saved = None
        return len(tokens) - len(self._cached)

    def can_follow(self, tokens: Sequence[int], further: int) -> bool:
        new, cells = tokens[len(self._cached) :], self._table.context.size.cells
        return len(tokens) + further <= cells and max(new, default=0) < self._layers.vocab_size

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        if new := tokens[len(self._cached) : len(self._cached) + most]:
            self._run(new, gives_logits=False)

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        known, new = list(tokens), tokens[len(self._cached) :]
        self._saved = None
        while len(known) < len(tokens) + most:
            logits = self._run(new, gives_logits=True)
            if len(known) == len(tokens) and most > 1 and not self.is_truncatable:
                self._saved = self._table.snapshot(self._cache)
            (sample,) = sample_rows(logits, [sampling(known)], self._vocab_size)
            if sample.token_id in stops:
                break
            new = [sample.token_id]
            known += new
            if not goes_on(sample):
                break
        return known[len(tokens) :]

    def _cells(self, context_tokens: int) -> int:
        return min(
            context_tokens, DRAFT_WINDOW_TOKENS, lc.llama_model_n_ctx_train(self._layers.model) or context_tokens
        )

    def _run(self, tokens: Sequence[int], *, gives_logits: bool) -> Array:
        ids = np.array([tokens], np.int32)
        logits = self._table.run([self._cache], ids, None, "last" if gives_logits else "none")
        self._cached += tokens
        return logits
