"""Compares a device with the CPU on a whole embedding model or reranker, by the protocol of `engine.layer_check`.

An embedder has no cuts, and its output is what users store. So both processes embed the same random inputs. The device
also embeds them many times in one request, which takes the kernels of large batches.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from meshinfer.engine.interface.encoders import Embedder
from meshinfer.engine.layer_check import NOT_FINITE, Floats, report, save_reference
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.layer_check import LM_HEAD, CheckedPart, CheckOrder, StepError

TOLERANCE = 0.5
"""The largest accepted error, relative to the usual distance of an input's output from the mean of all inputs."""
_LEAST_SPREAD = 0.1
"""That distance counts as at least this part of an output's norm, because random inputs can give very similar outputs."""
_SHORT_TOKENS, _LONG_TOKENS = range(8, 24, 2), 192
_COMMON_IDS = range(2000, 8000)
"""Frequent words in most vocabularies. Lower ids can be untrained placeholders."""
_REFERENCE = "embedder.npz"


def write_reference(embedder: Embedder, order: CheckOrder, directory: Path) -> None:
    outputs = _embed(embedder, _inputs(embedder, order))
    if np.isfinite(outputs).all():
        save_reference(directory / _REFERENCE, values=outputs)
    else:
        report(directory, CheckedPart(order.start, order.end, "the model", skipped="the CPU computes NaN or infinity"))


def compare_with_reference(embedder: Embedder, order: CheckOrder, directory: Path) -> None:
    with np.load(directory / _REFERENCE) as stored:
        expected: Floats = stored["values"]
    inputs, short = _inputs(embedder, order), len(_SHORT_TOKENS)
    sizes = np.linalg.norm(expected - expected.mean(axis=0), axis=1), _LEAST_SPREAD * np.linalg.norm(expected, axis=1)
    spread = max(*(each.mean() for each in sizes), 1e-20)

    def error(batches: list[list[int]]) -> float:
        """The upper quartile, so that one sensitive input raises no alarm."""
        outputs = np.concatenate([_embed(embedder, [inputs[at] for at in batch]) for batch in batches])
        errors = np.linalg.norm(outputs - expected[np.concatenate(batches)], axis=1) / spread
        return float(np.quantile(np.minimum(np.nan_to_num(errors, nan=NOT_FINITE), NOT_FINITE), 0.75))

    batch = [*range(short)] * max(1, order.chunk_tokens // sum(_SHORT_TOKENS))
    steps = {"a single input": [[at] for at in range(short)], f"a batch of {len(batch)}": [batch]}
    steps |= {"a long input": [[short]]} if inputs[short:] else {}
    errors = tuple(StepError(step, error(batches)) for step, batches in steps.items())
    passed = (LM_HEAD, *range(order.start, order.end)) * all(each.error <= TOLERANCE for each in errors)
    report(directory, CheckedPart(order.start, order.end, "the model", errors, TOLERANCE, passed))


def _inputs(embedder: Embedder, order: CheckOrder) -> list[EmbedderInput]:
    """Pairs of halves. Every other one repeats its first half, which a reranker finds relevant."""
    rng, inputs = np.random.default_rng(int(order.repeated is not None)), list[EmbedderInput]()
    ids = _COMMON_IDS if embedder.vocab_size >= _COMMON_IDS.stop else range(embedder.vocab_size)
    for index, length in enumerate((*_SHORT_TOKENS, *[_LONG_TOKENS] * (order.chunk_tokens >= _LONG_TOKENS))):
        first, second = rng.integers(ids.start, ids.stop, (2, min(length, embedder.max_tokens) // 2)).tolist()
        inputs.append(EmbedderInput((*first, *(first if index % 2 else second))))
    return inputs


def _embed(embedder: Embedder, inputs: list[EmbedderInput]) -> Floats:
    return np.frombuffer(embedder.embed(inputs), "<f4").reshape(len(inputs), -1)
