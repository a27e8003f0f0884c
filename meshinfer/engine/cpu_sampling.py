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
from collections.abc import Callable, Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.interface import Array, Sample, SampleInput, needs_history
from meshinfer.engine.sampling_filters import Row, latest, token_flags, weigh, with_dry_penalty
from meshinfer.wire.records import LOWEST_LOGPROB, Sampling

BLOCK = 256
"""Vocabulary block size for two-step sampling, which picks a block of adjacent ids and then a token in it.

A size near the square root of most vocabulary sizes needs the fewest random numbers.
"""
_THREEFRY_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_THREEFRY_PARITY = 0x1BD11BDA


class NumpySampler:
    """An `engine.interface.Sampler` that samples on the CPU with `sample_rows`."""

    waits_for_device = False

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        meanwhile: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        del meanwhile
        return sample_rows(np.asarray(logits, np.float32), inputs, vocab_size)


def sample_rows(logits: Row, inputs: Sequence[SampleInput], vocab_size: int | None = None) -> list[Sample]:
    """Sample one token for each row of `logits` [rows, vocabulary], which stay unchanged.

    Columns from `vocab_size` on (padding of an LM head) are never sampled.

    Raises:
        BadInput: the number of rows does not match, or a bias or `seen` contains an id outside the vocabulary.
        MeshinferError: the logits contain NaN or infinity.
    """
    size = checked_size(logits.shape, inputs, vocab_size)
    rows = [_penalised(each, logits[index, :size]) for index, each in enumerate(inputs)]
    likeliest = [int(row.argmax()) for row in rows]  # argmax returns the index of a NaN if there is one
    # Fail on NaN or infinite logits (float16 overflow), which would otherwise yield an arbitrary token.
    if broken := [index for index, token in enumerate(likeliest) if not np.isfinite(rows[index][token])]:
        raise not_numbers(broken)
    return [
        Sample(token) if each.is_plain else _sample(each, row)
        for each, row, token in zip(inputs, rows, likeliest, strict=True)
    ]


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


def uniform_noise(key: int, count: int) -> Row:
    """Reproduce the output of `mx.random.uniform` for `key`. NumPy lacks its generator (Threefry-2x32, 20 rounds).

    GPUs sample with MLX's generator. Matching it keeps a session's tokens the same if a failover changes the engine.
    """
    half = (count + 1) // 2
    counters = np.arange(2 * half, dtype=np.uint32)
    counters[count:] = 0
    high, low = divmod(key, 2**32)
    keys = (high, low, high ^ low ^ _THREEFRY_PARITY)
    one, two = counters[:half], counters[half:]
    one += np.uint32(high)
    two += np.uint32(low)
    for group in range(5):
        for bits in _THREEFRY_ROTATIONS[group % 2]:
            one += two
            np.bitwise_xor(two << bits | two >> 32 - bits, one, out=two)
        one += np.uint32(keys[(group + 1) % 3])
        two += np.uint32((keys[(group + 2) % 3] + group + 1) % 2**32)
    return np.minimum(counters[:count].astype(np.float32) / np.float32(2**32), np.float32(1 - 2**-24))


# --- one row --------------------------------------------------------------------------------------


def _distinct_ids(ids: Sequence[int], vocab_size: int) -> NDArray[np.intp]:
    """The distinct ids in `ids`, found without sorting: 128,000 tokens contain only a few thousand distinct ids."""
    occurs = np.zeros(vocab_size, bool)
    occurs[np.asarray(ids, np.intp)] = True
    return np.flatnonzero(occurs)


def _penalised(given: SampleInput, row: Row) -> Row:
    """The logits after bias and penalties."""
    settings = given.sampling
    if not (settings.logit_bias or needs_history(settings)):
        return row
    row = row.copy()
    for token, bias in dict(settings.logit_bias).items():
        row[token] += np.float32(bias)
    if settings.repetition_penalty not in (0, 1):
        seen = _distinct_ids(latest(given.seen, settings.penalty_last_n), len(row))
        penalty = np.float32(settings.repetition_penalty)
        with np.errstate(over="ignore", divide="ignore", invalid="ignore"):  # the caller checks for non-finite logits
            row[seen] = np.where(row[seen] < 0, row[seen] * penalty, row[seen] / penalty)
    if settings.presence_penalty or settings.frequency_penalty:
        answer = np.asarray(latest(given.seen[given.prompt_tokens :], settings.penalty_last_n), np.intp)
        row[answer] -= np.float32(settings.presence_penalty)
        np.subtract.at(row, answer, np.float32(settings.frequency_penalty))
    return row


def _sample(given: SampleInput, row: Row) -> Sample:
    row = with_dry_penalty(given.sampling, given.seen, row)
    return _with_logprobs(given, _pick(given, _candidates(given, row)), row)


def _candidates(given: SampleInput, row: Row) -> Row:
    """The logits, with minus infinity for tokens that the grammar or `min_tokens` forbids at this position."""
    if given.allowed is not None:
        row = np.where(token_flags(given.allowed, len(row)), row, np.float32(-np.inf))
    if given.index < given.sampling.min_tokens:
        going_on = row.copy()
        going_on[[token for token in given.stop_token_ids if token < len(row)]] = -np.inf
        if np.isfinite(going_on.max()):  # ignore `min_tokens` if a finished grammar allows only stop tokens
            return going_on
    return row


def _pick(given: SampleInput, row: Row) -> int:
    if given.is_greedy and not given.may_exclude_likeliest:
        return int(row.argmax())
    blocks, logits = _candidate_blocks(given.sampling, row)
    weights = np.zeros((len(blocks), BLOCK), np.float32)
    weigh(given.sampling, given.index, logits, weights.reshape(-1)[: len(logits)])
    if given.is_greedy:
        place, within = divmod(int(weights.argmax()), BLOCK)
        return int(blocks[place]) * BLOCK + within
    # Gumbel-max sampling: the argmax of weight / exponential noise picks each entry in proportion to its weight. Unlike
    # inverse-CDF sampling, it gives the same token on devices whose logits differ in the last bits.
    noise = uniform_noise(token_seed(given.sampling.seed, given.index), noise_count(len(row)))
    exponential = -np.log(np.maximum(noise, np.finfo(np.float32).tiny))
    place = int((weights.sum(axis=1) / exponential[blocks]).argmax())
    return int(blocks[place]) * BLOCK + int((weights[place] / exponential[-BLOCK:]).argmax())


def _candidate_blocks(settings: Sampling, row: Row) -> tuple[NDArray[np.intp], Row]:
    """The vocabulary blocks that can contain a top-k token, and their logits.

    This preselection saves time, because filtering all of 248,000 logits takes several milliseconds.
    """
    count = _blocks(len(row))
    if not 0 < settings.top_k < count // 4 or settings.top_n_sigma > 0:  # top-n-sigma needs the deviation of all logits
        return np.arange(count), row
    maxima = np.maximum.reduceat(row, np.arange(0, len(row), BLOCK))
    blocks = np.flatnonzero((maxima >= np.partition(maxima, -settings.top_k)[-settings.top_k]) & (maxima > -np.inf))
    if not len(blocks):
        return np.arange(count), row
    ids = (blocks[:, None] * BLOCK + np.arange(BLOCK)).ravel()
    return blocks, row[ids[ids < len(row)]]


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
