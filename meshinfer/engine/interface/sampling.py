"""What determines a sampled token, and the sampler that draws it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from meshinfer.engine.interface.arrays import Array
    from meshinfer.wire.records import Sampling


_TOP_P_GREEDY = 1e-6
"""A top-p below this value counts as greedy decoding, because only the likeliest token remains."""


def needs_history(sampling: Sampling) -> bool:
    """Whether penalties need the earlier tokens in `SampleInput.seen`."""
    penalties = sampling.presence_penalty, sampling.frequency_penalty, sampling.dry_multiplier
    return sampling.repetition_penalty not in (0, 1) or any(penalties)


@dataclass(frozen=True, slots=True)
class SampleInput:
    """The settings and history that, together with the logits, determine the token sampled for one row."""

    sampling: Sampling
    index: int
    """Index of this token in the completion, from 0. A resumed session continues the count."""
    seen: Sequence[int] = ()
    """The prompt and completion tokens so far. Only needed for penalties (see `needs_history`)."""
    prompt_tokens: int = 0
    """Number of prompt tokens in `seen`."""
    allowed: bytes | None = None
    """A grammar's mask for this token: bit n is set if token id n is allowed. None allows every token."""
    stop_token_ids: Sequence[int] = ()
    """The stop tokens, which are not sampled until the completion has `Sampling.min_tokens` tokens."""

    @property
    def is_greedy(self) -> bool:
        return self.sampling.temperature == 0 or self.sampling.top_p < _TOP_P_GREEDY or self.sampling.top_k == 1

    @property
    def may_exclude_likeliest(self) -> bool:
        """Whether typical-p or XTC may remove the likeliest token, so that greedy decoding must apply the filters."""
        sampling = self.sampling
        return (sampling.typical_p < 1 or sampling.xtc_probability > 0) and sampling.top_p >= _TOP_P_GREEDY

    @property
    def wants_logprobs(self) -> bool:
        return self.sampling.top_logprobs >= 0


@dataclass(frozen=True, slots=True)
class Sample:
    """A sampled token."""

    token_id: int
    logprob: float | None = None
    """Natural logarithm of the token's probability, or None if it was not requested."""
    top_logprobs: tuple[tuple[int, float], ...] = ()
    """The likeliest tokens, by falling probability and then by id."""


class Sampler(Protocol):
    """Samples tokens deterministically from logits and `SampleInput`, so a resumed session gets the same tokens."""

    @property
    def waits_for_device(self) -> bool:
        """Whether each call waits for a GPU, so that it is faster to sample all draft positions in one call."""
        ...

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None:
        """Prepare to sample a session's tokens with these indices, while a GPU computes their logits."""
        ...

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        go_on: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        """Sample a token below `vocab_size` for each row.

        `go_on` may be called with the tokens as early as possible: while the device still computes them, or else when
        they are known and none is a stop token.

        Raises:
            MeshinferError: the logits of some row are not finite, or an input has ids outside the vocabulary.
        """
        ...
