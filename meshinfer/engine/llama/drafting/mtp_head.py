"""A GGUF model's multi-token prediction head on its last stage (`engine.interface.MtpHead`).

The head keeps the model's final hidden states for at most the latest `MTP_WINDOW_TOKENS` tokens. Entry i of its KV
cache is computed from the hidden state of token i and the embedding of token i+1. Entries of draft tokens come from the
head's own outputs, and are dropped at once. When the window is full, its older half is discarded and the KV entries of
the newer half are recomputed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.sequences import shared_length
from meshinfer.engine.cpu_sampling import sample_rows
from meshinfer.engine.interface import Sample, SampleInput
from meshinfer.engine.llama.drafting.mtp_context import MtpContext
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.planning.capacity.llama_memory import MTP_CHUNK_TOKENS
from meshinfer.planning.model_card import MTP_WINDOW_TOKENS


class LlamaMtpHead:
    """Proposes draft tokens with the MTP head that was loaded with `layers`.

    Raises:
        OutOfMemory: an allocation failed.
    """

    def __init__(self, layers: LayerRange) -> None:
        self._vocab_size = layers.vocab_size
        self._hidden = np.empty((MTP_WINDOW_TOKENS, layers.final_width), np.float32)
        """Buffer whose row i is the model's final hidden state for `_tokens[i]`. Later rows are unused."""
        self._context = MtpContext(layers)
        self._latest: NDArray[np.float32] | None = None
        self._start = 0
        """Position in the session of the first token in `_tokens`."""
        self._tokens: list[int] = []
        self._entries: list[int] = []
        """For each entry of the KV cache, the token whose embedding it was computed from."""

    @property
    def size_bytes(self) -> int:
        """Memory of the head's buffers. Its weights count towards the stage."""
        return self._hidden.nbytes + self._context.buffer_bytes

    def close(self) -> None:
        self._context.close()

    def take(self, hidden: NDArray[np.float32], threads: int) -> None:
        """Store a step's hidden states for `follow`, and set the head's thread count to that of the step."""
        self._latest = hidden[-(MTP_WINDOW_TOKENS // 2) :]
        self._context.use_threads(threads)

    def forget(self) -> None:
        self._context.truncate(0)
        self._tokens, self._entries = [], []

    def follow(self, tokens: Sequence[int]) -> None:
        hidden, self._latest = self._latest, None
        if hidden is None:
            return
        position = len(tokens) - len(hidden)
        held = list(tokens[self._start : position])
        # The stored tokens still apply: this is the same session, or a prefix cache hit.
        if held and held == self._tokens[: len(held)]:
            self._truncate(shared_length(self._entries, [*held[1:], tokens[position]]))
        else:
            self._start, held = position, []
            self._truncate(0)
        if len(held) + len(hidden) > MTP_WINDOW_TOKENS:
            dropped = len(held) + len(hidden) - MTP_WINDOW_TOKENS // 2
            self._hidden[: len(held) - dropped] = self._hidden[dropped : len(held)]
            self._start, held = self._start + dropped, held[dropped:]
            self._truncate(0)
        self._tokens = [*held, *tokens[position:]]
        self._hidden[len(held) : len(self._tokens)] = hidden
        # Cache only the tokens before this step: the step's own tokens may include rejected draft tokens.
        if len(held) - len(self._entries) >= MTP_CHUNK_TOKENS:
            self._extend(self._tokens, len(held))

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        known, last = list(tokens), len(tokens) - 2 - self._start
        if not len(self._entries) <= last < len(self._tokens):
            return []
        self._extend(tokens[self._start :], last)
        hidden = self._hidden[last : last + 1]
        for position in range(last, last + most):
            logits, hidden = self._context.predict(position, known[-1], hidden)
            if position == last:
                self._entries.append(known[-1])
            (sample,) = sample_rows(logits, [sampling(known)], self._vocab_size)
            if sample.token_id in stops:
                break
            known.append(sample.token_id)
            if not goes_on(sample):
                break
        self._context.truncate(len(self._entries))
        return known[len(tokens) :]

    def _extend(self, tokens: Sequence[int], end: int) -> None:
        """Extend the KV cache to `end` entries. `tokens` must begin at position `_start`."""
        first = len(self._entries)
        self._context.extend(first, tokens[first + 1 : end + 1], self._hidden[first:end])
        self._entries += tokens[first + 1 : end + 1]

    def _truncate(self, entries: int) -> None:
        if len(self._entries) > entries:
            self._context.truncate(entries)
            del self._entries[entries:]
