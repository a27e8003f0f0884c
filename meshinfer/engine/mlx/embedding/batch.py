"""The inputs of one step, as rows of tokens, and their pooling.

    inputs    a a a a | b b b b | c c c | d d
    groups    2 × 4             | 1 × 3 | 1 × 2

Linear layers see all rows at once. Attention sees one group at a time, as [inputs, length]. A group consists of inputs
of equal length. On a GPU, all inputs are padded to form one group, because padding costs less than extra kernel
launches.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, groupby, islice

import mlx.core as mx

from meshinfer.wire.embeddings import EmbedderInput


@dataclass(frozen=True, slots=True)
class LengthGroup:
    """Consecutive inputs of a batch that have the same length, including any padding."""

    start: int
    length: int
    lengths: tuple[int, ...]
    """Length of each input, without padding."""

    def of(self, rows: mx.array) -> mx.array:
        """Return this group's part of `rows`, reshaped to [inputs, length, …]."""
        count = len(self.lengths)
        return rows[self.start : self.start + count * self.length].reshape(count, self.length, *rows.shape[1:])

    def is_token(self) -> mx.array | None:
        """Return a mask [inputs, length] that is False for padding, or None if the group has no padding."""
        return mx.arange(self.length) < mx.array(self.lengths)[:, None] if min(self.lengths) < self.length else None


class EmbedderBatch:
    """The inputs of one embedding step, sorted longest first. Any padding is on the right."""

    def __init__(self, inputs: Sequence[EmbedderInput], *, pads: bool, pools_prompt: bool = True) -> None:
        self._inputs = inputs
        self._skipped = [0 if pools_prompt else min(each.prompt_tokens, len(each.token_ids) - 1) for each in inputs]
        """How many of each input's first tokens the pooling leaves out."""
        self._rows = [len(inputs[0 if pads else index].token_ids) for index in range(len(inputs))]
        self.groups: list[LengthGroup] = []
        start = 0
        for length, members in groupby(zip(self._rows, inputs, strict=True), key=lambda pair: pair[0]):
            self.groups.append(LengthGroup(start, length, tuple(len(each.token_ids) for _, each in members)))
            start += length * len(self.groups[-1].lengths)

    def token_ids(self) -> mx.array:
        pairs = zip(self._inputs, self._rows, strict=True)
        return mx.array(list(chain(*((*each.token_ids, *[0] * (rows - len(each.token_ids))) for each, rows in pairs))))

    def positions(self) -> mx.array:
        return mx.array(list(chain(*map(range, self._rows))))

    def token_types(self) -> mx.array:
        types: list[int] = []
        for each, rows in zip(self._inputs, self._rows, strict=True):
            first = min(each.second_start or rows, rows)
            types += [0] * first + [1] * (rows - first)
        return mx.array(types)

    def first_rows(self) -> mx.array:
        """The index of each input's first pooled token."""
        return self._starts() + mx.array(self._skipped)

    def _starts(self) -> mx.array:
        return mx.array([group.start + group.length * n for group in self.groups for n in range(len(group.lengths))])

    def pooled(self, states: mx.array, mode: str) -> mx.array:
        """Pool `states` [rows, width] to [inputs, width]. `mode` is from `models.formats.embedders.POOLINGS`."""
        if mode == "cls":
            return states[self.first_rows()]
        if mode == "lasttoken":
            return states[self._starts() + mx.array([len(each.token_ids) - 1 for each in self._inputs])]
        skipped = iter(self._skipped)
        return mx.concatenate(
            [
                _reduced(group, group.of(states).astype(mx.float32), mode, [*islice(skipped, len(group.lengths))])
                for group in self.groups
            ]
        )


def _reduced(group: LengthGroup, states: mx.array, mode: str, skipped: list[int]) -> mx.array:
    starts, ends = (mx.array(each, mx.float32)[:, None] for each in (skipped, group.lengths))
    if any(skipped) or min(group.lengths) < group.length:
        is_pooled = (mx.arange(group.length) >= starts) & (mx.arange(group.length) < ends)
        states = mx.where(is_pooled[..., None], states, -mx.inf if mode == "max" else 0)
    if mode == "max":
        return states.max(axis=1)
    if mode == "weightedmean":
        weights = (ends * (ends + 1) - starts * (starts + 1)) / 2
        return (states * mx.arange(1, group.length + 1)[:, None]).sum(axis=1) / weights
    return states.sum(axis=1) / (ends - starts if mode == "mean" else mx.sqrt(ends - starts))
