"""Samples tokens from logits, independently for each row, in NumPy. Pure.

The token of a session at index i depends only on its logits, its `Sampling`, the tokens before it, and i. It does not
depend on the other rows of the batch or on the state of a random generator. So a session that is resumed on other nodes
continues with the same tokens. Random numbers come from a counter-based generator with a key made from (seed, i),
and are the same on every device and engine.

The sampling steps run in the same order as in most servers: logit bias, penalties and DRY; then temperature,
top-n-sigma, top-k, typical, top-p, min-p, XTC (`sampling_filters`) and a random choice, or the likeliest token if the
temperature is 0. The repetition penalty and DRY consider both prompt and completion. Presence and frequency penalties
consider only the completion. Log-probabilities are computed after bias and penalties, but before the temperature. If
the completion has to match a grammar, only the allowed tokens take part in the choice; log-probabilities still cover
the whole vocabulary.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.interface.sampling import Sample, SampleInput, needs_history
from meshinfer.engine.sampling_filters import Row, latest, token_flags, weigh, with_dry_penalty
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling

BLOCK = 256
"""Vocabulary block size for two-step sampling, which picks a block of adjacent ids and then a token in it.

A size near the square root of most vocabulary sizes needs the fewest random numbers.
"""
_NOISE_TOKENS = 8
"""Noise is drawn for this many tokens at once, because NumPy's calls cost more than their arithmetic."""
_NEGLIGIBLE_WEIGHT = 1e-12
"""Tokens this much less likely than the likeliest are left out. Together they weigh less than a float32's rounding."""
_COUNTED_BLOCKS = 16
_SOFTMAX_ERROR = 1e-3
"""A bound for the rounding error in a sum of a GPU's probabilities."""
_MASK_VALUES = np.array([-np.inf, 0], np.float32)
_THREEFRY_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_THREEFRY_PARITY = 0x1BD11BDA


class LikelyTokens(NamedTuple):
    """The likeliest tokens of a row, in any order, as a GPU has selected them."""

    ids: Row
    logits: Row
    probabilities: Row
    """Among the whole vocabulary, at temperature 1."""
    maxima: Row
    """The maximum of each whole block of the row. It ignores NaN, which makes the probabilities NaN."""


def sample_rows(logits: Row, inputs: Sequence[SampleInput], vocab_size: int | None = None) -> list[Sample]:
    """Sample one token for each row of `logits` [rows, vocabulary], which stay unchanged.

    Columns from `vocab_size` on (padding of an LM head) are never sampled.

    Raises:
        BadInput: the number of rows does not match, or a bias or `seen` contains an id outside the vocabulary.
        MeshinferError: the logits contain NaN or infinity.
    """
    size = checked_size(logits.shape, inputs, vocab_size)
    return sample_with([RowSampler(each, size) for each in inputs], logits.__getitem__)


def sample_with(
    samplers: Sequence[RowSampler],
    row: Callable[[int], Row],
    candidates: Callable[[int], LikelyTokens | None] = lambda _: None,
    go_on: Callable[[list[int]], None] | None = None,
) -> list[Sample]:
    """Sample as `sample_rows` does, with prepared samplers.

    Args:
        samplers: one for each row.
        row: returns a row of logits. It is not called if the row's candidates suffice.
        candidates: returns those of a row, if a GPU has selected them.
        go_on: called with the tokens as soon as they are known, unless one is a stop token. It may overwrite the rows.
    """
    picks: list[int] = []
    for at, sampler in enumerate(samplers):
        if (token := sampler.pick_among(likely := candidates(at))) is None:
            token = sampler.pick(row(at), likely.maxima if likely and not math.isnan(likely.probabilities[0]) else None)
        picks.append(token)
    # Fail on NaN or infinite logits (float16 overflow), which would otherwise yield an arbitrary token.
    if broken := [at for at, token in enumerate(picks) if token < 0]:
        raise not_numbers(broken)
    if go_on and not any(token in each.given.stop_token_ids for each, token in zip(samplers, picks, strict=True)):
        go_on(picks)
    return [each.with_logprobs(token) for each, token in zip(samplers, picks, strict=True)]


def draft_sample(given: SampleInput, size: int, row: Callable[[], Row], candidates: LikelyTokens | None) -> Sample:
    """Sample a draft token, with an estimate of its log-probability. Raises as `sample_rows` does.

    A draft need not be exact. So it is chosen among the candidates even if another token might win. Without candidates,
    only the maximum of each unlikely block counts, because the exact probability takes a millisecond for 248,000 logits.
    """
    sampler = RowSampler(replace(given, sampling=replace(given.sampling, top_logprobs=-1)), size)
    if candidates and (token := sampler.pick_among(candidates, is_exact=False)) is not None:
        probability = candidates.probabilities[(candidates.ids == token).argmax()]
        return Sample(token, math.log(probability) if probability else LOWEST_LOGPROB)
    return _estimated(sampler, row())


def _estimated(sampler: RowSampler, row: Row) -> Sample:
    maxima = _block_maxima(row)
    if (token := sampler.pick(row, maxima)) < 0:
        raise not_numbers([0])
    highest, blocks = maxima.max(), _best_blocks(maxima, _COUNTED_BLOCKS)
    maxima[blocks] = -np.inf
    total = np.exp(np.append(_logits_of(row, blocks, ()), maxima) - highest).sum()
    return Sample(token, max(float(row[token] - highest) - math.log(total), LOWEST_LOGPROB))


def check_ids(ids: Iterable[int], vocab_size: int, what: str) -> None:
    """Check that all ids are in the vocabulary.

    Raises:
        BadInput: an id is out of range. The error names the first such id.
    """
    for index in ids:
        if not 0 <= index < vocab_size:
            raise BadInput(f"{what} holds the token id {index}", expected=f"0 to {vocab_size - 1}")


def checked_size(shape: Sequence[int], inputs: Sequence[SampleInput], vocab_size: int | None) -> int:
    """Validate the inputs of `sample_rows`, and return the number of logit columns to sample from.

    Raises BadInput for a wrong shape or a token id outside the vocabulary.
    """
    if len(shape) != 2 or shape[0] != len(inputs) or not inputs:
        raise BadInput(f"logits of shape {tuple(shape)}", expected=f"[{len(inputs)}, vocabulary], at least one row")
    size = min(vocab_size or shape[1], shape[1])
    for each in inputs:
        check_ids((token for token, _ in each.sampling.logit_bias), size, "logit_bias")
        seen = np.asarray(each.seen if needs_history(each.sampling) else ())
        if len(seen) and not 0 <= seen.min() <= seen.max() < size:
            check_ids(each.seen, size, "the tokens so far")
    return size


def not_numbers(rows: Sequence[int]) -> MeshinferError:
    return MeshinferError(
        f"the logits of rows {rows} are not numbers",
        expected="finite ones",
        do="report the model: its weights or its float type overflow",
    )


# --- random numbers -------------------------------------------------------------------------------


def token_seed(seed: int, index: int) -> int:
    """The 64-bit key for one token's random numbers. A hash, so that neighbouring seeds and indices give unrelated keys."""
    content = seed.to_bytes(16, "little") + index.to_bytes(8, "little")
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def noise_count(size: int) -> int:
    """Random numbers needed to sample one token: one per vocabulary block, plus one per token of a block."""
    return _blocks(size) + BLOCK


def _blocks(size: int) -> int:
    return -(-size // BLOCK)


def uniform_noise(keys: Sequence[int], count: int) -> Row:
    """Reproduce `mx.random.uniform`, with one row for each key. NumPy lacks its generator (Threefry-2x32, 20 rounds).

    GPUs sample with MLX's generator. Matching it keeps a session's tokens the same if a failover changes the engine.
    """
    half = (count + 1) // 2
    counters = np.arange(2 * half, dtype=np.uint32)
    counters[count:] = 0
    high, low = np.array([divmod(key, 2**32) for key in keys], np.uint32).T[:, :, None]
    schedule = (high, low, high ^ low ^ _THREEFRY_PARITY)
    one, two = counters[:half] + high, counters[half:] + low
    for group in range(5):
        for bits in _THREEFRY_ROTATIONS[group % 2]:
            one += two
            np.bitwise_xor(two << bits | two >> 32 - bits, one, out=two)
        one += schedule[(group + 1) % 3]
        two += schedule[(group + 2) % 3] + np.uint32(group + 1)
    integers = np.concatenate((one, two), axis=1)[:, :count]
    return np.minimum(integers.astype(np.float32) / np.float32(2**32), np.float32(1 - 2**-24))


@lru_cache(maxsize=256)
def _exponential_noise(seed: int, first: int, count: int) -> Row:
    """The noise of `_NOISE_TOKENS` tokens from index `first` on."""
    uniform = uniform_noise([token_seed(seed, first + later) for later in range(_NOISE_TOKENS)], count)
    return -np.log(np.maximum(uniform, np.finfo(np.float32).tiny))


def _noise_of(seed: int, index: int, size: int) -> Row:
    later = index % _NOISE_TOKENS
    return _exponential_noise(seed, index - later, noise_count(size))[later]


def prepare_noise(sampling: Sampling, indices: range, size: int) -> None:
    """Draw the noise of these tokens in advance, which takes 0.05 ms for each."""
    if not SampleInput(sampling, 0).is_greedy:
        for index in range(indices.start - indices.start % _NOISE_TOKENS, indices.stop, _NOISE_TOKENS):
            _noise_of(sampling.seed, index, size)


# --- one row --------------------------------------------------------------------------------------


class RowSampler:
    """Samples one token. The constructor does all work that needs no logits, so it can run while a GPU computes them."""

    def __init__(self, given: SampleInput, size: int) -> None:
        self.given, self._size, settings = given, size, given.sampling
        self._scored: Row | None = None
        """The logits for the log-probabilities."""
        self._noise = None if given.is_greedy else _noise_of(settings.seed, given.index, size)
        self._repeated = self._answer = self._dry = None
        if settings.repetition_penalty not in (0, 1):
            self._repeated = _fewer_ids(latest(given.seen, settings.penalty_last_n), size)
        if settings.presence_penalty or settings.frequency_penalty:
            self._answer = np.asarray(latest(given.seen[given.prompt_tokens :], settings.penalty_last_n), np.intp)
        if settings.dry_multiplier:
            self._dry = with_dry_penalty(settings, given.seen, np.zeros(size, np.float32))
        self._has_penalties = bool(settings.logit_bias) or self._repeated is not None or self._answer is not None
        self._stops = [token for token in given.stop_token_ids if token < size] * (given.index < settings.min_tokens)
        """The stop tokens, while `min_tokens` forbids them."""
        is_filtered = given.is_greedy or settings.top_k > 0 or settings.top_p < 1 or settings.min_p > 0
        self._needs_row = not (is_filtered and self._takes_candidates)
        self._mask = self._grammar_mask() if self._needs_row else None

    def _grammar_mask(self) -> Row | None:
        allowed = self.given.allowed
        return None if allowed is None else _MASK_VALUES.take(token_flags(allowed, self._size))

    def pick_among(self, candidates: LikelyTokens | None, *, is_exact: bool = True) -> int | None:
        """The token that `pick` would choose, or None if that depends on the rest of the row.

        Penalties and a grammar can only lower the other tokens' logits. So it suffices that the filters exclude a token
        with the lowest candidate's logit, and that the other tokens' probability cannot move the limit of top-p.
        """
        if candidates is None or (self._needs_row if is_exact else not self._takes_candidates):
            return None
        given, settings, ids = self.given, self.given.sampling, candidates.ids.astype(np.intp)
        logits = self._lowered(ids, candidates.logits)
        best = logits.argmax()
        probability, is_unchanged = float(candidates.probabilities[best]), logits[best] == candidates.logits[best]
        if is_unchanged and probability > max(0.5, settings.top_p) + _SOFTMAX_ERROR and settings.temperature <= 1:
            return int(ids[best])
        floor = candidates.logits.min()
        if math.isnan(probability) or not logits[best] > floor:
            return None
        if self._noise is None:
            return int(ids[logits == logits[best]].min())
        weigh(settings, given.index, logits, weights := np.empty_like(logits))
        is_complete = not is_exact or 0 < settings.top_k <= np.count_nonzero(logits > floor)
        if not (is_complete or self._excludes_others(candidates, np.append(logits, floor), weights)):
            return None
        ids, weights = ids[weights > 0], weights[weights > 0]
        sums = np.bincount(blocks := ids // BLOCK, weights)
        weights *= blocks == (sums / self._noise[: len(sums)]).argmax()
        return int(ids[(weights / self._noise[ids % BLOCK - BLOCK]).argmax()])

    @property
    def _takes_candidates(self) -> bool:
        given, settings = self.given, self.given.sampling
        if given.wants_logprobs or self._dry is not None or given.may_exclude_likeliest or settings.top_n_sigma:
            return False
        raises = min(settings.presence_penalty, settings.frequency_penalty) < 0 or 0 < settings.repetition_penalty < 1
        return not (raises or any(bias > 0 for _, bias in settings.logit_bias))

    def _lowered(self, ids: NDArray[np.intp], logits: Row) -> Row:
        """The logits of `ids` after penalties, with minus infinity for forbidden tokens."""
        is_allowed = ids < self._size
        if self._has_penalties:
            row, ids = _scratch_row(self._size), ids * is_allowed
            row[ids[is_allowed]] = logits[is_allowed]
            logits = self._penalise(row)[ids]
        if (bits := self.given.allowed) is not None:
            is_allowed &= ids < 8 * len(bits)
            is_allowed &= np.frombuffer(bits or b"\0", np.uint8).take(ids >> 3, mode="clip") >> (ids & 7) & 1 == 1
        for token in self._stops:
            is_allowed &= ids != token
        return np.where(is_allowed, logits, np.float32(-np.inf))

    def _excludes_others(self, candidates: LikelyTokens, logits: Row, weights: Row) -> bool:
        """Whether the filters keep the same tokens, if the others are as likely as they can be. `logits` ends with one."""
        settings, least = self.given.sampling, float(candidates.probabilities.min())
        count = self._size
        if least and settings.temperature <= 1:
            count = min(count, (1 + _SOFTMAX_ERROR - float(candidates.probabilities.sum())) / least)
        with np.errstate(over="ignore"):
            unfiltered = np.exp((logits - logits.max()) / np.float32(max(settings.temperature, 1e-30)))
        if unfiltered[-1] < _NEGLIGIBLE_WEIGHT:
            return True
        top_p = min(1.0, settings.top_p * (1 + count * float(unfiltered[-1] / unfiltered.sum())))
        weigh(replace(settings, top_p=top_p), self.given.index, logits, unfiltered)
        return not unfiltered[-1] and np.count_nonzero(unfiltered) == np.count_nonzero(weights)

    def pick(self, logits: Row, known_maxima: Row | None = None) -> int:
        """The token, or -1 if the logits are not finite."""
        row = logits = logits[: self._size]
        if self._has_penalties:
            row = self._penalise(logits.copy())
        maxima = _block_maxima(row, known_maxima if row is logits else None)
        if not math.isfinite(maxima.max()):
            return -1
        if self._dry is not None:
            row = row + self._dry
        if self.given.wants_logprobs:
            self._scored = row.copy() if row is logits else row
        if (mask := self._grammar_mask() if self._mask is None else self._mask) is not None:
            row = row + mask
        if self._dry is not None or mask is not None:
            maxima = _block_maxima(row)
        return self._choose(row, maxima)

    def with_logprobs(self, token: int) -> Sample:
        if (row := self._scored) is None:
            return Sample(token)
        maxima = _block_maxima(row)
        highest = maxima.max()
        weights = row - highest
        total = highest + np.log(np.exp(weights, out=weights).sum())

        def logprob(index: int) -> float:
            return max(float(row[index] - total), LOWEST_LOGPROB)

        likeliest: list[int] = []
        if count := min(self.given.sampling.top_logprobs, len(row)):
            ids = (_best_blocks(maxima, count)[:, None] * BLOCK + np.arange(BLOCK)).ravel()
            ids = ids[ids < len(row)]
            likeliest = ids[np.argpartition(row[ids], -count)[-count:]].tolist()
        top = sorted(((index, logprob(index)) for index in likeliest), key=lambda entry: (-entry[1], entry[0]))
        return Sample(token, logprob(token), tuple(top))

    def _penalise(self, row: Row) -> Row:
        """Apply bias and penalties in place."""
        settings, repeated, answer = self.given.sampling, self._repeated, self._answer
        for token, bias in dict(settings.logit_bias).items():
            row[token] += np.float32(bias)
        if repeated is not None:
            penalty, values = np.float32(settings.repetition_penalty), row[repeated]
            with np.errstate(
                over="ignore", divide="ignore", invalid="ignore"
            ):  # the caller checks for non-finite logits
                row[repeated] = np.where(values < 0, values * penalty, values / penalty)
        if answer is not None:
            row[answer] -= np.float32(settings.presence_penalty)
            np.subtract.at(row, answer, np.float32(settings.frequency_penalty))
        return row

    def _choose(self, row: Row, maxima: Row) -> int:
        """Choose among the blocks that can matter, because filtering all of 248,000 logits takes milliseconds."""
        given, noise, stops = self.given, self._noise, self._stops
        if stops:
            going_on = maxima.copy()
            blocks = np.array(sorted({token // BLOCK for token in stops}))
            going_on[blocks] = _logits_of(row, blocks, stops).max(axis=1)
            # Ignore `min_tokens` if a finished grammar allows only stop tokens.
            maxima, stops = (going_on, stops) if going_on.max() > -np.inf else (maxima, [])
        takes_likeliest = given.is_greedy and not given.may_exclude_likeliest
        blocks = maxima.argmax(keepdims=True) if takes_likeliest else _candidate_blocks(given.sampling, maxima, noise)
        weights = logits = _logits_of(row, blocks, stops)
        if not takes_likeliest:
            weights, settings = np.zeros_like(logits), given.sampling
            if settings.top_k == len(blocks) and not settings.top_n_sigma:
                # The maxima are k different tokens, so the top k are no smaller than the least. That leaves a few dozen.
                places = (logits.reshape(-1) >= maxima[blocks].min()).nonzero()[0]
                weigh(settings, given.index, logits.take(places), few := np.empty(len(places), np.float32))
                weights.put(places, few)
            else:
                weigh(settings, given.index, logits.reshape(-1), weights.reshape(-1))
        if noise is None:
            place, within = divmod(int(weights.argmax()), BLOCK)
            return int(blocks[place]) * BLOCK + within
        # Gumbel-max sampling: the argmax of weight / exponential noise picks each entry in proportion to its weight. Unlike
        # inverse-CDF sampling, it gives the same token on devices whose logits differ in the last bits.
        place = (weights.sum(axis=1) / noise[blocks]).argmax()
        return int(blocks[place]) * BLOCK + int((weights[place] / noise[-BLOCK:]).argmax())


def _fewer_ids(ids: Sequence[int], vocab_size: int) -> NDArray[np.intp]:
    """`ids`, without duplicates if they are many: 128,000 tokens contain only a few thousand distinct ids."""
    if len(ids) <= 4 * BLOCK:
        return np.asarray(ids, np.intp)
    occurs = np.zeros(vocab_size, bool)
    occurs[np.asarray(ids, np.intp)] = True
    return np.flatnonzero(occurs)


@cache
def _scratch_row(size: int) -> Row:
    """A row in which only the candidates' values count."""
    return np.zeros(size, np.float32)


def _block_maxima(row: Row, known: Row | None = None) -> Row:
    """The maximum of each block, or NaN if it has one. `known` has those of the first blocks."""
    if known is None:
        return np.maximum.reduceat(row, np.arange(0, len(row), BLOCK))
    whole = min(len(known), len(row) // BLOCK)
    return np.append(known[:whole], _block_maxima(row[whole * BLOCK :])) if whole * BLOCK < len(row) else known[:whole]


def _logits_of(row: Row, blocks: NDArray[np.intp], excluded: Sequence[int]) -> Row:
    """A copy of ascending `blocks`, as [blocks, BLOCK]. `excluded` tokens and those beyond the row get minus infinity."""
    whole, rest = divmod(len(row), BLOCK)
    table = row[: whole * BLOCK].reshape(whole, BLOCK)
    if blocks[-1] < whole:
        logits = table[blocks]
    else:
        logits = np.full((len(blocks), BLOCK), -np.inf, np.float32)
        logits[:-1], logits[-1, :rest] = table[blocks[:-1]], row[whole * BLOCK :]
    for token in excluded:
        if (place := blocks.searchsorted(token // BLOCK)) < len(blocks) and blocks[place] == token // BLOCK:
            logits[place, token % BLOCK] = -np.inf
    return logits


def _best_blocks(maxima: Row, count: int) -> NDArray[np.intp]:
    """The blocks that can contain one of the `count` likeliest tokens."""
    count = min(count, len(maxima))
    return (maxima >= np.partition(maxima, -count)[-count]).nonzero()[0]


def _candidate_blocks(settings: Sampling, maxima: Row, noise: Row | None) -> NDArray[np.intp]:
    """The blocks whose tokens can be chosen, or can change which tokens the filters keep."""
    highest = maxima.max()
    # Top-n-sigma needs the deviation of all logits, and XTC with a tiny threshold keeps the least likely tokens.
    keeps_unlikely = settings.xtc_probability > 0 and settings.xtc_threshold < _NEGLIGIBLE_WEIGHT**0.5
    if settings.top_n_sigma > 0 or keeps_unlikely or highest == -np.inf:
        return np.arange(len(maxima))
    if 0 < settings.top_k < len(maxima) // 4:
        blocks = _best_blocks(maxima, settings.top_k)
        return blocks if len(blocks) == settings.top_k else blocks[maxima[blocks] > -np.inf]
    with np.errstate(over="ignore"):
        weights = np.exp((maxima - highest) / np.float32(max(settings.temperature or 1, 1e-30)))
    matters = weights >= _NEGLIGIBLE_WEIGHT
    has_filters = settings.top_k > 0 or settings.top_p < 1 or settings.typical_p < 1 or settings.xtc_probability > 0
    if noise is not None and not has_filters:
        # A block's total weight is between 1 and BLOCK times its maximum, so most blocks cannot win.
        scores = np.where(weights >= settings.min_p, weights, 0) / noise[:-BLOCK]
        matters &= (BLOCK * scores >= scores.max()) | (maxima == highest)
    return matters.nonzero()[0]
