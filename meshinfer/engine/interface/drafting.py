"""The sources of draft tokens that an engine computes: draft models and MTP heads."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from meshinfer.engine.interface.sampling import Sample, SampleInput, needs_history

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from meshinfer.wire.records import Sampling


class Drafter(Protocol):
    """A draft model for speculative decoding. It keeps the KV cache of one session at a time."""

    @property
    def is_truncatable(self) -> bool:
        """Whether the KV cache can be truncated anywhere, rather than only to the start of the latest draft."""
        ...

    def forget(self) -> None:
        """Free the draft model's KV cache, before drafting for another session."""
        ...

    def uncached(self, tokens: Sequence[int]) -> int:
        """The number of `tokens` missing from the KV cache. Cached tokens that diverge from them are dropped."""
        ...

    def can_follow(self, tokens: Sequence[int], further: int) -> bool:
        """Whether `tokens` fit the draft model's vocabulary, and fit its context with `further` more tokens."""
        ...

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        """Prefill up to `most` of the `tokens` that are not yet in the KV cache."""
        ...

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        """Propose up to `most` draft tokens that follow `tokens`, ending before any token in `stops`.

        `sampling` returns the sampling input for the token after a given sequence. `goes_on` is called with each draft
        token, and returns False to end the draft after it. On a GPU, all tokens are drafted before `goes_on` is called,
        so all are returned regardless. Raises as `Sampler.sample` does.
        """
        ...


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """What an MTP head needs to draft for one session. `text` is no copy, which would take 0.3 ms at 100,000 tokens."""

    session: int
    text: Sequence[int]
    accepted: int
    """How many tokens of `text` precede `token`. The rest are rejected draft tokens."""
    token: int
    """The token that was sampled in the latest step."""
    most: int
    sampling: Sampling
    prompt_tokens: int
    stops: Collection[int]

    def tokens(self, start: int = 0) -> list[int]:
        return [*self.text[start : self.accepted], self.token]

    def input_after(self, drafted: Sequence[int]) -> SampleInput:
        """It has the target model's seed and token index, which raises the acceptance rate."""
        seen = [*self.tokens(), *drafted] if needs_history(self.sampling) else ()
        return SampleInput(
            self.sampling, self.accepted + 1 + len(drafted) - self.prompt_tokens, seen, self.prompt_tokens
        )


class MtpHead(Protocol):
    """A model's multi-token prediction head, which drafts from the last stage's hidden states."""

    def forget(self) -> None:
        """Drop the head's hidden states and KV cache, after an error."""
        ...

    def follow(self, tokens: Sequence[int], session: int = 0) -> None:
        """Feed the MTP head a session's hidden states of the latest step that had `feeds_head` set.

        `tokens` is the session's whole sequence, which ends with that step's tokens.
        """
        ...

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        """Propose draft tokens for sessions of the latest step."""
        ...


class SerialHead(MtpHead):
    """A head that drafts for one session at a time."""

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        return [self._draft_one(each) for each in requests]

    def _draft_one(self, request: DraftRequest) -> list[Sample]:
        sampling, first, samples = request.sampling, request.prompt_tokens, list[Sample]()
        self.propose(
            request.tokens(),
            request.most,
            lambda known: SampleInput(sampling, len(known) - first, known, first),
            request.stops,
            lambda sample: samples.append(sample) is None,
        )
        return samples

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        """Propose draft tokens like `Drafter.propose`.

        `tokens` must end with the token sampled in the step that `follow` processed most recently.
        """
        raise NotImplementedError
