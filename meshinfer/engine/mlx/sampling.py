"""Samples tokens from logits, independently for each row.

The token of a session at index i depends only on its logits, its `Sampling`, the tokens before it, and i. It does not
depend on the other rows of the batch or on the state of a random generator. So a session that is resumed on other nodes
continues with the same tokens. Random numbers come from MLX's counter-based generator with a key made from (seed, i),
and are the same on every device.

The order is that of most servers: logit bias, penalties and DRY; then temperature, top-n-sigma, top-k, typical, top-p,
min-p, XTC (`sampling_filters`) and a random choice, or the likeliest token if the temperature is 0. The repetition penalty
and DRY count prompt and answer, presence and frequency penalties only the answer. Log-probabilities are those after bias
and penalties and before the temperature.
If the answer has to match a grammar, only the allowed tokens take part in the choice;
log-probabilities stay those of all tokens.

The CPU path filters and chooses in NumPy, which is faster there. The GPU path does the same in the graph
(`SubmittedSamples`, `engine.mlx.graph_sampling`), so that only the tokens leave the device.

MLX checks no index: a token id outside the vocabulary reads or writes memory out of bounds and kills the process. So
all ids are checked, both those that are used as indices and those that are returned.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.sample_utils import make_logits_processors

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.interface import Sample, SampleInput, needs_history
from meshinfer.engine.mlx.graph_sampling import random_choice, weights_of
from meshinfer.engine.mlx.platform import uses_gpu_path
from meshinfer.engine.mlx.sampling_filters import Row, applies_xtc, latest, token_flags, weigh, with_dry_penalty
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling

_BLOCK = 256
"""A random token is chosen in two steps: first a block of 256 neighbours, then one of its tokens. This is near the
square root of most vocabulary sizes, which needs the fewest random numbers."""
_WHOLE_HISTORY = 2**30
"""Context for penalties. mlx-lm's default is 20 tokens."""

Processor = Callable[[Any, mx.array], mx.array]


def check_ids(ids: Iterable[int], vocab_size: int, what: str) -> None:
    """Check that all ids are in the vocabulary.

    Raises:
        BadInput: an id is not. The error names the first one.
    """
    for index in ids:
        if not 0 <= index < vocab_size:
            raise BadInput(f"{what} holds the token id {index}", expected=f"0 to {vocab_size - 1}")


def sample_tokens(
    logits: mx.array,
    inputs: Sequence[SampleInput],
    vocab_size: int | None = None,
    meanwhile: Callable[[mx.array], None] | None = None,
) -> list[Sample]:
    """Sample one token for each row of `logits` [rows, vocabulary].

    Args:
        logits: any float type. Columns from `vocab_size` on (padding of an LM head) are never sampled.
        inputs: one for each row.
        vocab_size: number of ids in the embedding; None: all columns.
        meanwhile: on the GPU path, it is called with `SubmittedSamples.tokens` before they are waited for.

    Raises:
        BadInput: the number of rows does not match, or a bias or `seen` contains an id outside the vocabulary.
        MeshinferError: the logits contain NaN or infinity.
    """
    if uses_gpu_path():
        submitted = SubmittedSamples(logits, inputs, vocab_size)
        if meanwhile is not None:
            meanwhile(submitted.tokens)
        return submitted.read()
    size = _checked_size(logits, inputs, vocab_size)
    if all(each.is_plain for each in inputs) and logits.dtype == mx.float32:
        rows = np.asarray(logits)[:, :size]  # NumPy takes 20 µs for 50,000 logits, and MLX 300 µs
        likeliest = rows.argmax(axis=-1)  # of a NaN, if there is one
        samples = [Sample(int(token)) for token in likeliest]
        broken = [index for index, token in enumerate(likeliest) if not np.isfinite(rows[index, token])]
    else:
        logits = logits[:, :size]
        changed = [_changed(each, logits[index]) for index, each in enumerate(inputs)]
        noises = [_noise(each, size) for each in inputs]
        mx.eval(changed, noises)
        rows = [np.asarray(row) for row in changed]
        # With a NaN or an infinity (float16 overflow), the result would be an arbitrary token.
        broken = [index for index, row in enumerate(rows) if not np.isfinite(row.max())]
        samples = [] if broken else list(map(_sample, inputs, rows, noises))
    if broken or any(not 0 <= result.token_id < size for result in samples):
        raise _not_numbers(broken)
    return samples


class MlxSampler:
    """`sample_tokens` as an `engine.interface.Sampler`."""

    sample = staticmethod(sample_tokens)

    def __init__(self) -> None:
        self.waits_for_device = uses_gpu_path()


def _checked_size(logits: mx.array, inputs: Sequence[SampleInput], vocab_size: int | None) -> int:
    """The number of columns that can be sampled. Raises as `sample_tokens` does."""
    if logits.ndim != 2 or logits.shape[0] != len(inputs) or not inputs:
        raise BadInput(f"logits of shape {logits.shape}", expected=f"[{len(inputs)}, vocabulary], at least one row")
    size = min(vocab_size or logits.shape[1], logits.shape[1])
    for each in inputs:
        check_ids((token for token, _ in each.sampling.logit_bias), size, "logit_bias")
        if needs_history(each.sampling):
            check_ids(each.seen, size, "the tokens so far")
    return size


def _not_numbers(rows: Sequence[int]) -> MeshinferError:
    return MeshinferError(
        f"the logits of rows {rows} are not numbers",
        expected="finite ones",
        do="report the model: its weights or its float type overflow",
    )


def random_key(seed: int, index: int) -> mx.array:
    """The key for one token's random numbers. A hash, so that neighbouring seeds and indices give unrelated keys."""
    content = seed.to_bytes(16, "little") + index.to_bytes(8, "little")
    return mx.random.key(int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little"))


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
        on_answer=make(presence_penalty=sampling.presence_penalty, frequency_penalty=sampling.frequency_penalty),
    )


def _changed(given: SampleInput, logits: mx.array) -> mx.array:
    """One row after bias and penalties, lazily."""
    processors = _processors_of(given.sampling)
    row = _processed(processors.bias, (), logits[None].astype(mx.float32))
    window = given.sampling.penalty_last_n
    row = _processed(processors.on_all, latest(given.seen, window), row)
    return _processed(processors.on_answer, latest(given.seen[given.prompt_tokens :], window), row)[0]


def _processed(processors: Sequence[Processor], history: Sequence[int], row: mx.array) -> mx.array:
    tokens = mx.array(list(history), mx.int32) if history and processors else ()
    for processor in processors:
        row = processor(tokens, row)
    return row


def _noise(given: SampleInput, size: int) -> mx.array:
    """Uniform random numbers, lazily: one for each block of the vocabulary, then one for each token of a block."""
    count = 0 if given.is_greedy else _blocks(size) + _BLOCK
    return mx.random.uniform(shape=(count,), key=random_key(given.sampling.seed, given.index))


def _blocks(size: int) -> int:
    return -(-size // _BLOCK)


def _sample(given: SampleInput, row: Row, noise: mx.array) -> Sample:
    row = with_dry_penalty(given.sampling, given.seen, row)
    return _with_logprobs(given, _pick(given, _candidates(given, row), np.asarray(noise)), row)


def _candidates(given: SampleInput, row: Row) -> Row:
    """The logits, with minus infinity for tokens that may not come here."""
    if given.allowed is not None:
        row = np.where(token_flags(given.allowed, len(row)), row, np.float32(-np.inf))
    if given.index < given.sampling.min_tokens:
        going_on = row.copy()
        going_on[[token for token in given.stop_token_ids if token < len(row)]] = -np.inf
        if np.isfinite(going_on.max()):  # a complete grammar allows only stop tokens
            return going_on
    return row


def _pick(given: SampleInput, row: Row, noise: Row) -> int:
    if given.is_greedy and not given.may_exclude_likeliest:
        return int(row.argmax())
    weights = np.zeros((_blocks(len(row)), _BLOCK), np.float32)
    weigh(given.sampling, given.index, row, weights.reshape(-1)[: len(row)])
    if given.is_greedy:
        return int(weights.argmax())
    # Of values w/e with exponential random numbers e, each is the largest with a probability proportional to its w.
    # Unlike the inverse of the cumulative distribution, this gives the same token on devices whose logits differ in the
    # last bits.
    exponential = -np.log(np.maximum(noise, np.finfo(np.float32).tiny))
    block = int((weights.sum(axis=1) / exponential[:-_BLOCK]).argmax())
    return block * _BLOCK + int((weights[block] / exponential[-_BLOCK:]).argmax())


def _with_logprobs(given: SampleInput, token: int, row: Row) -> Sample:
    if not given.wants_logprobs:
        return Sample(token)
    highest = row.max()
    total = highest + np.log(np.exp(row - highest).sum())

    def logprob(index: int) -> float:
        return max(float(row[index] - total), LOWEST_LOGPROB)

    count = min(given.sampling.top_logprobs, len(row))
    likeliest: list[int] = np.argpartition(row, -count)[-count:].tolist() if count else []
    top = sorted(((index, logprob(index)) for index in likeliest), key=lambda entry: (-entry[1], entry[0]))
    return Sample(token, logprob(token), tuple(top))


# --- in the graph ---------------------------------------------------------------------------------


class SubmittedSamples:
    """Tokens that the device is sampling. Arguments and errors are those of `sample_tokens`."""

    def __init__(self, logits: mx.array, inputs: Sequence[SampleInput], vocab_size: int | None = None) -> None:
        size = _checked_size(logits, inputs, vocab_size)
        rows = logits[:, :size].astype(mx.float32)
        rows = _with_rows(rows, {i: _changed(each, rows[i]) for i, each in enumerate(inputs) if _has_processors(each)})
        finite = mx.isfinite(rows.max(axis=-1)) & ~mx.isnan(rows).any(axis=-1)
        rows = _with_rows(
            rows,
            {i: rows[i] + _dry_penalties(each, size) for i, each in enumerate(inputs) if each.sampling.dry_multiplier},
        )
        restricted = {i: _lazy_candidates(each, rows[i]) for i, each in enumerate(inputs) if _is_restricted(each)}
        self.tokens = mx.minimum(_lazy_picks(inputs, _with_rows(rows, restricted)), size - 1).astype(mx.int32)
        """[rows]. In the vocabulary even if the logits are not numbers, so that a step can take them unchecked."""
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
            raise _not_numbers(broken)
        samples = [Sample(token) for token in tokens]
        for index, arrays in self._logprobs.items():
            ids, values = (np.asarray(array).tolist() for array in arrays)
            (token, logprob), *top = zip(ids, (max(value, LOWEST_LOGPROB) for value in values), strict=True)
            samples[index] = Sample(token, logprob, tuple(sorted(top, key=lambda entry: (-entry[1], entry[0]))))
        return samples


def _with_rows(rows: mx.array, others: Mapping[int, mx.array]) -> mx.array:
    return mx.stack([others[i] if i in others else rows[i] for i in range(len(rows))]) if others else rows


def _has_processors(given: SampleInput) -> bool:
    return not _processors_of(given.sampling).are_none


def _is_restricted(given: SampleInput) -> bool:
    return given.allowed is not None or given.index < given.sampling.min_tokens


def _dry_penalties(given: SampleInput, size: int) -> mx.array:
    """What DRY adds to each logit. It depends only on the tokens so far, so NumPy finds it while the layers compute."""
    return mx.array(with_dry_penalty(given.sampling, given.seen, np.zeros(size, np.float32)))


def _lazy_candidates(given: SampleInput, row: mx.array) -> mx.array:
    """As `_candidates`."""
    if given.allowed is not None:
        row = mx.where(mx.array(token_flags(given.allowed, len(row))), row, -mx.inf)
    if given.index < given.sampling.min_tokens:
        is_stop: Any = np.zeros(len(row), np.bool_)
        is_stop[[token for token in given.stop_token_ids if token < len(row)]] = True
        going_on = mx.where(mx.array(is_stop), -mx.inf, row)
        row = mx.where(mx.isfinite(going_on.max()), going_on, row)
    return row


def _lazy_picks(inputs: Sequence[SampleInput], rows: mx.array) -> mx.array:
    """As `_pick`, for all rows. Those with the same filters share their operations."""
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
            picks.append(random_choice(weights, noise, _BLOCK))
    if len(picks) == 1:
        return picks[0]
    places = np.argsort([index for members in groups.values() for index in members])
    return mx.concatenate(picks)[mx.array(places.astype(np.int32))]


def _filters_of(given: SampleInput) -> Sampling | None:
    """The settings that `weights_of` reads, as they apply to this token. None: they cannot change it."""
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
    """The ids of `token` [1] and of the likeliest tokens, and their log-probabilities."""
    ids = token
    if count := min(given.sampling.top_logprobs, len(row)):
        ids = mx.concatenate([token, mx.argpartition(-row, count - 1)[:count].astype(mx.int32)])
    return ids, row[ids] - mx.logsumexp(row)
