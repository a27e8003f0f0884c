"""A draft model for speculative decoding, which proposes tokens faster than the target model decodes.

It drafts for one session at a time. Its KV cache holds the session's tokens and the draft tokens. Rejected draft tokens
are dropped after verification. Recurrent states and sliding windows are saved before the first draft token, and
restored after a rejection. The accepted tokens then run again in the next step, together with the new token.

The draft model samples from its own logits, but with the same random numbers as the target model. The two models
therefore mostly choose the same token where their probabilities are similar.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Sequence
from itertools import takewhile
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import BatchKVCache, KVCache

from meshinfer.base.errors import MeshinferError
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.engine.mlx.caches.cache_parts import parts_of
from meshinfer.engine.mlx.loading.loader import LoadedSeat
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.sampling import SubmittedDraft, sample_tokens
from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps
from meshinfer.topology.kv_format import KvFormat

_PLAIN = KVCache, BatchKVCache
_MOST_SINGLE_STEPS = 3
"""Up to this many tokens run one at a time, as captured steps.

A multi-token step would build a new graph, and later steps would have to capture again.
"""


def shown_to(goes_on: Callable[[Sample], bool], drafted: Sequence[Sample]) -> list[int]:
    """Pass each sample of a finished draft to `goes_on`, ignoring its result, and return the token ids."""
    for sample in drafted:
        goes_on(sample)
    return [each.token_id for each in drafted]


class DraftModel:
    """All layers of a small model, with the caches of one session.

    Args:
        seat: the loaded layers.
        context_tokens: the draft model's maximum context length.
        vocab_size: the target model's vocabulary size.
    """

    def __init__(self, seat: LoadedSeat, context_tokens: int, vocab_size: int) -> None:
        self._stage = seat.stage
        self._is_on_gpu = uses_gpu_path()
        self._own_vocab_size = seat.vocab_size
        self._vocab_size = min(seat.vocab_size, vocab_size)
        self._context_tokens = self._longest_tokens = context_tokens
        self._cached: list[int] = []
        """The tokens in the draft model's KV cache."""
        self._captured = CapturedSteps(self._stage)
        """Replays decode steps, because on a CPU building the graph takes as long as reading a small model's weights."""
        self.is_truncatable = all(type(cache) is KVCache for cache in self._stage.make_cache())
        if self._is_on_gpu or not (self.is_truncatable and self._stage.structure.batches):
            self._captured.disable()
        self._caches = self._new_caches()
        self._saved: list[tuple[Any, dict[str, Any]]] = []
        """Snapshots for rollback: (cache, its attributes at `_saved_length` tokens) per non-truncatable cache."""
        self._saved_length = 0
        self.can_speculate = self._stage.recurrences is not None
        """Whether the draft model's caches can be rolled back after draft tokens are rejected."""

    def set_limit(self, tokens: int) -> None:
        """Limit the context to `tokens`, the length for which memory is reserved."""
        self._context_tokens = min(self._longest_tokens, tokens)

    def set_kv_format(self, kv_format: KvFormat) -> None:
        self._stage.kv_format = kv_format
        self.forget()

    def forget(self) -> None:
        """Free the caches. Call this before drafting for another session."""
        self._captured.clear()
        self._cached, self._caches = [], self._new_caches()
        self._saved, self._saved_length = [], 0

    def uncached(self, tokens: Sequence[int]) -> int:
        """Return how many of `tokens` are not in the KV cache, after dropping cached tokens that differ from them."""
        shared = shared_length(self._cached, list(tokens))
        if shared < len(self._cached):
            self._roll_back(shared)
        return len(tokens) - len(self._cached)

    def can_follow(self, tokens: Sequence[int], further: int) -> bool:
        """Whether `tokens` are in the vocabulary, and fit the context together with `further` more tokens."""
        new = tokens[len(self._cached) :]
        return len(tokens) + further <= self._context_tokens and max(new, default=0) < self._own_vocab_size

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        """Prefill up to `most` of the uncached `tokens`."""
        self._run(tokens[len(self._cached) : len(self._cached) + most], gives_logits=False)

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        """Draft up to `most` tokens that follow `tokens`, stopping before any token in `stops`.

        At least one of `tokens` must be uncached. `sampling` returns the sampling input for the token after a sequence.

        Raises:
            MeshinferError: the model's logits are NaN, or `sampling` has a bias for tokens outside its vocabulary.
        """
        known, new = list(tokens), tokens[len(self._cached) :]
        self._saved = []
        if self._is_on_gpu and most:
            return shown_to(goes_on, self._propose_at_once(known, most, sampling(known), stops))
        while len(known) < len(tokens) + most:
            logits = self._run(new, gives_logits=True)
            if len(known) == len(tokens):
                self._save(len(known))
            (sample,) = sample_tokens(logits, [sampling(known)], self._vocab_size)
            if sample.token_id in stops:
                break
            new = [sample.token_id]
            known += new
            if not goes_on(sample):
                break
        return known[len(tokens) :]

    def _propose_at_once(self, known: list[int], most: int, first: SampleInput, stops: Collection[int]) -> list[Sample]:
        """Draft with a single wait for the GPU: each step reads the previous step's token on the device."""
        ids = mx.array(known[len(self._cached) :], mx.int32)
        draft = SubmittedDraft(first, self._vocab_size)
        try:
            for index in range(most):
                outputs: Any = self._stage(ids[None], (), self._caches)
                if not index:
                    self._save(len(known))
                ids = draft.add(outputs[:, -1, :])
            drafted = draft.read()
        except MeshinferError:
            self.forget()
            raise
        self._cached = known + [each.token_id for each in drafted[:-1]]
        drafted = list(takewhile(lambda each: each.token_id not in stops, drafted))
        self.uncached(known + [each.token_id for each in drafted])
        return drafted

    def _new_caches(self) -> list[Any]:
        caches = self._stage.make_cache()
        return [BatchKVCache([0]) for _ in caches] if self._captured.can_capture(1) else caches

    def _parts(self) -> list[Any]:
        return [part for cache in self._caches for part in parts_of(cache)]

    def _save(self, length: int) -> None:
        """Snapshot the caches that cannot be truncated. The copies share memory with them until they change."""
        self._saved = [(part, copy.deepcopy(vars(part))) for part in self._parts() if type(part) not in _PLAIN]
        self._saved_length = length

    def _roll_back(self, length: int) -> None:
        """Roll the caches back to `length` tokens, or further if a snapshot must be restored."""
        plain = [part for part in self._parts() if type(part) in _PLAIN]
        if len(plain) < len(self._parts()):
            if not self._saved or length < self._saved_length:
                self.forget()
                return
            for part, attributes in self._saved:
                vars(part).update(attributes)
            length, self._saved = self._saved_length, []
        if not self._captured.rewind(0, len(self._cached) - length):
            for part in plain:
                part.trim(len(self._cached) - length)
        del self._cached[length:]

    def _run(self, tokens: Sequence[int], *, gives_logits: bool) -> Any:
        if not (self._captured.can_capture(1) and 0 < len(tokens) <= _MOST_SINGLE_STEPS):
            self._captured.drop(0)
            return self._evaluate(tokens, gives_logits=gives_logits)
        logits = None
        for token in tokens:
            if (logits := self._captured.run(0, mx.array([[token]], mx.int32), (), self._caches)) is None:
                logits = self._evaluate([token], gives_logits=gives_logits)
            else:
                self._cached.append(token)
        return logits

    def _evaluate(self, tokens: Sequence[int], *, gives_logits: bool) -> Any:
        outputs: Any = self._stage(mx.array([list(tokens)], mx.int32), (), self._caches)
        last = outputs[:, -1, :] if gives_logits else ()  # MLX is lazy, so unused logits are never computed
        mx.eval(last, self._stage.state_arrays(self._caches))
        self._cached += tokens
        return last
