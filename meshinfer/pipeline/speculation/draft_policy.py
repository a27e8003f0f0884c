"""Chooses each step's draft tokens, from prompt lookup and from a model's proposal. Pure.

The model is an MTP head or a draft model. The draft follows both sources while they agree, and the more reliable one where
they differ. So lookup extends a head's few tokens through a copied passage:

    head     a b c
    lookup   a b c d e f g …
    draft    a b c d e f        as long as is fastest (`pipeline.speculation.step_times`)

Each token has *evidence*: which sources offer it, the model's confidence, and the length of lookup's match. The acceptance
rate is measured for each kind of evidence. Every sampled token counts for that, even if no draft was verified.
"""

from __future__ import annotations

from bisect import bisect, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal, NamedTuple

from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.pipeline.speculation.step_times import LEAST_GAIN, MOST_GUESSED, StepTimes

_CONFIDENCES = (0.2, 0.35, 0.5, 0.7, 0.85, 0.95)
_USUAL_BY_CONFIDENCE = (0.25, 0.35, 0.55, 0.72, 0.8, 0.9, 0.98)
"""Prior acceptance rate by the model's confidence. From SmolLM2 135M drafting for 1.7B, at temperature 0.7."""
_MATCH_LENGTHS = (1, 2, 3, 4, 6, 8, 12, 16, 32)
_USUAL_BY_MATCH = (0.15, 0.3, 0.45, 0.55, 0.7, 0.8, 0.85, 0.92, 0.97)
"""Prior acceptance rate by the least length of lookup's match."""
_PRIOR_TOKENS, _REMEMBERED_MISSES = 6, 16
"""The prior counts as so many tokens. A rate averages over as many tokens as have this many rejections."""
_SHARED_COST = 0.3
"""Extra cost of each draft token while other sessions wait for the same stages, in plain decode steps."""
_COPYING_RATE = 0.9
"""Where lookup is this reliable, an MTP head would add little, and is not run."""

_Evidence = tuple[Literal["model", "lookup", "both", "model against lookup", "lookup against model"], int, int]
"""The sources of a token, the class of the model's confidence, and that of lookup's match."""


class Proposal(NamedTuple):
    """A model's draft tokens, with the probability that it gave each, and its time for them in plain decode steps."""

    tokens: Sequence[int] = ()
    confidences: Sequence[float] = ()
    cost: float = 0.0


@dataclass(frozen=True, slots=True)
class Draft:
    tokens: Sequence[int] = ()
    proposed: int = 0
    """How many of the first tokens are the model's."""
    speedup: float = 1.0
    copied_id: int | None = None
    """The token that lookup expects after these, if it is sure to go on from there."""
    offers: Sequence[Sequence[tuple[int, _Evidence]]] = ()
    """For each position, also beyond `tokens`: what the sources offered, the chosen token first."""


class DraftPolicy:
    """The measured times and acceptance rates of an instance. `captures` is passed to `StepTimes`."""

    def __init__(self, *, captures: bool = False) -> None:
        self.times = StepTimes(captures=captures)
        self._rates: dict[_Evidence, tuple[float, int]] = {}
        """Each rate, with the number of tokens behind it."""

    def choose(self, lookup: PromptLookup, proposal: Proposal, most: int = MOST_GUESSED, *, is_shared: bool) -> Draft:
        """The fastest draft of at most `most` tokens. `is_shared` means that other sessions decode too."""
        offers = self._offers(lookup, proposal)
        rates = [self._rate(each[0][1]) for each in offers]
        proposed = sum(1 for _ in takewhile(lambda each: not each[0][1][0].startswith("lookup"), offers))
        count, speedup = self._fastest(rates[: min(most, MOST_GUESSED)], proposal, _SHARED_COST * is_shared)
        is_copying = count + 1 < len(offers) and offers[count + 1][0][1][0] == "lookup"
        copied_id = offers[count][0][0] if is_copying and rates[count + 1] >= _COPYING_RATE else None
        return Draft([each[0][0] for each in offers[:count]], min(proposed, count), speedup, copied_id, offers)

    def learn(self, draft: Draft, sampled: Sequence[int]) -> None:
        """Compare a step's offers with the tokens that it has sampled."""
        for offers, token_id in zip(draft.offers, sampled, strict=False):
            for offered, evidence in offers:
                rate, count = self._rates.get(evidence) or (_usual_rate(evidence), _PRIOR_TOKENS)
                weight = max(1 / (count + 1), (1.05 - rate) / _REMEMBERED_MISSES)
                self._rates[evidence] = rate + weight * ((offered == token_id) - rate), count + 1
            if offers[0][0] != token_id:
                return

    def rate_of(self, confidence: float) -> float:
        """The acceptance rate of a model's token for which lookup has no offer."""
        return self._rate(("model", bisect(_CONFIDENCES, confidence), 0))

    def _fastest(self, rates: Sequence[float], proposal: Proposal, each: float) -> tuple[int, float]:
        # A model's tokens have been paid for, and it will also propose the next steps' tokens.
        least_gain = 1.0 if proposal.tokens else LEAST_GAIN
        return self.times.best_length(rates, each, proposal.cost, least_gain, lasting=len(proposal.tokens))

    def _rate(self, evidence: _Evidence) -> float:
        return known[0] if (known := self._rates.get(evidence)) else _usual_rate(evidence)

    def _offers(self, lookup: PromptLookup, proposal: Proposal) -> list[list[tuple[int, _Evidence]]]:
        copied, own = lookup.guess(), proposal.tokens
        offers: list[list[tuple[int, _Evidence]]] = []
        while (index := len(offers)) < max(len(copied), len(own)):
            match = max(0, bisect_right(_MATCH_LENGTHS, lookup.matched + index) - 1)
            if index >= len(own):
                offers.append([(copied[index], ("lookup", 0, match))])
                continue
            confidence = bisect(_CONFIDENCES, proposal.confidences[index])
            if index >= len(copied):
                offers.append([(own[index], ("model", confidence, 0))])
            elif own[index] == copied[index]:
                offers.append([(own[index], ("both", confidence, match))])
            else:
                by_model: tuple[int, _Evidence] = own[index], ("model against lookup", confidence, match)
                by_lookup: tuple[int, _Evidence] = copied[index], ("lookup against model", confidence, match)
                if self._rate(by_model[1]) >= self._rate(by_lookup[1]):
                    offers.append([by_model, by_lookup])
                    copied = ()
                else:
                    offers.append([by_lookup, by_model])
                    own = ()
        return offers


def _usual_rate(evidence: _Evidence) -> float:
    """The prior, as if the two sources erred independently."""
    sources, model, lookup = evidence[0], _USUAL_BY_CONFIDENCE[evidence[1]], _USUAL_BY_MATCH[evidence[2]]
    return {
        "model": model,
        "lookup": lookup,
        "both": 1 - (1 - model) * (1 - lookup),
        "model against lookup": model * (1 - lookup) / (1 - model * lookup),
        "lookup against model": lookup * (1 - model) / (1 - model * lookup),
    }[sources]
