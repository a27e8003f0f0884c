"""MLX's sampler. It produces the same tokens as `engine.cpu_sampling`, which defines the sampling rules.

The CPU path uses that module, because NumPy is faster there. The GPU path does the same in the graph
(`SubmittedSamples`, `engine.mlx.graph_sampling`), so that only the tokens leave the device.

MLX checks no index: a token id outside the vocabulary reads or writes memory out of bounds and kills the process. So
all ids are checked, both those that are used as indices and those that are returned.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.sample_utils import make_logits_processors

from meshinfer.engine.cpu_sampling import BLOCK, checked_size, noise_count, not_numbers, sample_rows, token_seed
from meshinfer.engine.interface.sampling import Sample, SampleInput, needs_history
from meshinfer.engine.mlx.graph_sampling import random_choice, weights_of
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.sampling_filters import applies_xtc, latest, token_flags, with_dry_penalty
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling

_WHOLE_HISTORY = 2**30
"""A context size that makes penalties cover the whole history. mlx-lm's default is 20 tokens."""

Processor = Callable[[Any, mx.array], mx.array]


def sample_tokens(
    logits: mx.array,
    inputs: Sequence[SampleInput],
    vocab_size: int | None = None,
    go_on: Callable[[mx.array], None] | None = None,
) -> list[Sample]:
    """Sample one token for each row of `logits` [rows, vocabulary].

    Args:
        logits: any float type. Columns from `vocab_size` on (padding of an LM head) are never sampled.
        inputs: one for each row.
        vocab_size: number of ids in the embedding; None: all columns.
        go_on: a callback for the GPU path. It receives the lazy token ids before this function waits for the GPU.

    Raises:
        BadInput: the number of rows does not match, or a bias or `seen` contains an id outside the vocabulary.
        MeshinferError: the logits contain NaN or infinity.
    """
    if uses_gpu_path():
        submitted = SubmittedSamples(logits, inputs, vocab_size)
        if go_on is not None:
            go_on(submitted.tokens)
        return submitted.read()
    return sample_rows(np.asarray(logits.astype(mx.float32)), inputs, vocab_size)


class MlxSampler:
    """`sample_tokens` as an `engine.interface.sampling.Sampler`."""

    sample = staticmethod(sample_tokens)

    def __init__(self) -> None:
        self.waits_for_device = uses_gpu_path()

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None:
        """MLX draws its noise in the step's graph."""


def random_key(seed: int, index: int) -> mx.array:
    """The key for one token's random numbers."""
    return mx.random.key(token_seed(seed, index))


# --- one row --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Processors:
    bias: tuple[Processor, ...]
    on_all: tuple[Processor, ...]
    on_answer: tuple[Processor, ...]

    @property
    def are_none(self) -> bool:
        return not (self.bias or self.on_all or self.on_answer)


@lru_cache(maxsize=256)
def _processors_of(sampling: Sampling) -> _Processors:
    """mlx-lm's logits processors for these settings. Cached, because every token of a session needs them."""

    def make(**settings: Any) -> tuple[Processor, ...]:
        for kind in ("repetition", "presence", "frequency"):
            settings[f"{kind}_context_size"] = _WHOLE_HISTORY
        made: Any = make_logits_processors(**settings)
        return tuple(made)

    neutral = sampling.repetition_penalty in (0, 1)
    return _Processors(
        bias=make(logit_bias=dict(sampling.logit_bias)),
        on_all=make(repetition_penalty=None if neutral else sampling.repetition_penalty),
        on_answer=make(
            presence_penalty=sampling.presence_penalty,
            frequency_penalty=sampling.frequency_penalty,
        ),
    )


def _changed(given: SampleInput, logits: mx.array, unread: Sequence[mx.array]) -> mx.array:
    """Lazily apply the logit bias and penalties to one row of logits. The tokens in `unread` follow `given.seen`."""
    processors, window = _processors_of(given.sampling), given.sampling.penalty_last_n
    row = _processed(processors.bias, (), logits[None].astype(mx.float32))
    for penalties, start in ((processors.on_all, 0), (processors.on_answer, given.prompt_tokens)):
        if penalties and window:
            history = mx.array(np.asarray(latest(given.seen[start:], window), np.int32))
            history = mx.concatenate([history, *unread]) if unread else history
            row = _processed(penalties, history[-window:] if 0 < window < len(history) else history, row)
    return row[0]


def _processed(processors: Sequence[Processor], history: mx.array | tuple[()], row: mx.array) -> mx.array:
    for processor in processors:
        row = processor(history, row)
    return row


def _noise(given: SampleInput, size: int) -> mx.array:
    """The uniform noise for sampling one token: the lazy equivalent of `cpu_sampling.uniform_noise`."""
    return mx.random.uniform(shape=(noise_count(size),), key=random_key(given.sampling.seed, given.index))


# --- in the graph ---------------------------------------------------------------------------------


class SubmittedSamples:
    """A sampling computation that runs asynchronously on the device. `read` waits for its tokens.

    See `sample_tokens` for the arguments and exceptions. `unread` holds the `tokens` of earlier computations, which
    follow the `seen` tokens of a single row. All penalties count them except DRY, which NumPy computes.
    """

    def __init__(
        self,
        logits: mx.array,
        inputs: Sequence[SampleInput],
        vocab_size: int | None = None,
        unread: Sequence[mx.array] = (),
    ) -> None:
        size = checked_size(logits.shape, inputs, vocab_size)
        rows = logits[:, :size].astype(mx.float32)
        changed = {i: _changed(each, rows[i], unread) for i, each in enumerate(inputs) if _has_processors(each)}
        rows = _with_rows(rows, changed)
        finite = mx.isfinite(rows.max(axis=-1)) & ~mx.isnan(rows).any(axis=-1)
        rows = _with_rows(
            rows,
            {i: rows[i] + _dry_penalties(each, size) for i, each in enumerate(inputs) if each.sampling.dry_multiplier},
        )
        restricted = {i: _lazy_candidates(each, rows[i]) for i, each in enumerate(inputs) if _is_restricted(each)}
        self.tokens = mx.minimum(_lazy_picks(inputs, _with_rows(rows, restricted)), size - 1).astype(mx.int32)
        """Sampled ids, one per row. They are valid even for NaN logits, so the next step can use them unchecked."""
        self._results = mx.where(finite, self.tokens, -1)
        self._logprobs = {
            i: _lazy_logprobs(each, self.tokens[i : i + 1], rows[i])
            for i, each in enumerate(inputs)
            if each.wants_logprobs
        }
        mx.async_eval(self.tokens, self._results, self._logprobs)

    def read(self) -> list[Sample]:
        """Wait for the samples."""
        mx.eval(self._results, self._logprobs)
        tokens: Any = self._results.tolist()
        if broken := [index for index, token in enumerate(tokens) if token < 0]:
            raise not_numbers(broken)
        samples = [Sample(token) for token in tokens]
        for index, arrays in self._logprobs.items():
            ids, values = (np.asarray(array).tolist() for array in arrays)
            (token, logprob), *top = zip(ids, (max(value, LOWEST_LOGPROB) for value in values), strict=True)
            samples[index] = Sample(token, logprob, tuple(sorted(top, key=lambda entry: (-entry[1], entry[0]))))
        return samples


class SubmittedDraft:
    """Samples consecutive draft tokens with one wait for the device. `first` is the input for the first of them.

    Only the first token gets the DRY penalty. That can lower the acceptance rate, but changes no response.
    """

    def __init__(self, first: SampleInput, vocab_size: int) -> None:
        # Convert the history once: a list of 128,000 ids takes 5 ms.
        seen = np.asarray(first.seen, np.int64).data if needs_history(first.sampling) else ()
        self._next, self._vocab_size = replace(first, seen=seen), vocab_size
        self._steps: list[SubmittedSamples] = []

    def add(self, logits: mx.array) -> mx.array:
        """Submit the sampling of the next token from `logits` [1, vocabulary], and return its lazy id [1]."""
        given = self._next
        self._steps.append(SubmittedSamples(logits, [given], self._vocab_size, [step.tokens for step in self._steps]))
        self._next = replace(given, index=given.index + 1, sampling=replace(given.sampling, dry_multiplier=0.0))
        return self._steps[-1].tokens

    def read(self) -> list[Sample]:
        """Wait for all tokens."""
        return [step.read()[0] for step in reversed(self._steps)][::-1]  # the wait for the last one covers the others


def _with_rows(rows: mx.array, others: Mapping[int, mx.array]) -> mx.array:
    return mx.stack([others[i] if i in others else rows[i] for i in range(len(rows))]) if others else rows


def _has_processors(given: SampleInput) -> bool:
    return not _processors_of(given.sampling).are_none


def _is_restricted(given: SampleInput) -> bool:
    return given.allowed is not None or given.index < given.sampling.min_tokens


def _dry_penalties(given: SampleInput, size: int) -> mx.array:
    """The DRY repetition penalty for each logit.

    It depends only on the tokens so far, so NumPy computes it while the layers run.
    """
    return mx.array(with_dry_penalty(given.sampling, given.seen, np.zeros(size, np.float32)))


def _lazy_candidates(given: SampleInput, row: mx.array) -> mx.array:
    """Mask disallowed tokens, and stop tokens before `min_tokens`, as `cpu_sampling.RowSampler` does."""
    if given.allowed is not None:
        row = mx.where(mx.array(token_flags(given.allowed, len(row))), row, -mx.inf)
    if given.index < given.sampling.min_tokens:
        is_stop: Any = np.zeros(len(row), np.bool_)
        is_stop[[token for token in given.stop_token_ids if token < len(row)]] = True
        going_on = mx.where(mx.array(is_stop), -mx.inf, row)
        row = mx.where(mx.isfinite(going_on.max()), going_on, row)
    return row


def _lazy_picks(inputs: Sequence[SampleInput], rows: mx.array) -> mx.array:
    """Pick a token for every row, as `cpu_sampling.RowSampler` does. Rows with the same filters are batched."""
    groups: dict[tuple[Sampling | None, bool], list[int]] = {}
    for index, each in enumerate(inputs):
        groups.setdefault((_filters_of(each), each.is_greedy), []).append(index)
    picks: list[mx.array] = []
    for (filters, is_greedy), members in groups.items():
        own = rows if len(groups) == 1 else rows[mx.array(members)]
        weights = own if filters is None else weights_of(filters, own)
        if is_greedy:
            picks.append(mx.argmax(weights, axis=-1))
        else:
            noise = mx.stack([_noise(inputs[index], rows.shape[1]) for index in members])
            picks.append(random_choice(weights, noise, BLOCK))
    if len(picks) == 1:
        return picks[0]
    places = np.argsort([index for members in groups.values() for index in members])
    return mx.concatenate(picks)[mx.array(places.astype(np.int32))]


def _filters_of(given: SampleInput) -> Sampling | None:
    """The filter settings that `weights_of` needs for this token, or None if filters cannot affect the choice."""
    if given.is_greedy and not given.may_exclude_likeliest:
        return None
    own = given.sampling
    return Sampling(
        seed=0,
        temperature=own.temperature,
        top_p=own.top_p,
        top_k=own.top_k,
        min_p=own.min_p,
        typical_p=own.typical_p,
        top_n_sigma=own.top_n_sigma,
        xtc_probability=float(applies_xtc(own, given.index)),
        xtc_threshold=own.xtc_threshold,
    )


def _lazy_logprobs(given: SampleInput, token: mx.array, row: mx.array) -> tuple[mx.array, mx.array]:
    """The ids and log-probabilities of `token` (shape [1]), followed by those of the likeliest tokens."""
    ids = token
    if count := min(given.sampling.top_logprobs, len(row)):
        ids = mx.concatenate([token, mx.argpartition(-row, count - 1)[:count].astype(mx.int32)])
    return ids, row[ids] - mx.logsumexp(row)
