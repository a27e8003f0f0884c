"""Decides which draft tokens of a speculative step are accepted. Pure.

The last stage samples at each position as in plain decoding, and accepts a draft token if it equals the sample. A
sample depends only on its logits, its seed and its index, so speculation does not change the text. No rejection
sampling is needed: the drafter samples with the same random numbers as the target model, so it often draws the same
token.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from meshinfer.base.errors import MeshinferError
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.sampling import Sample
from meshinfer.wire.records import DraftCounts


def verified_samples(
    draft: Sequence[int], head_draft: tuple[int, ...], sample_at: Callable[[int], Sample | MeshinferError]
) -> Iterator[tuple[Sample | MeshinferError, DraftCounts]]:
    """Yield each position's sample and draft statistics, up to the first rejection or one past the draft.

    Each position is sampled only when the caller asks for it, because a grammar must first advance by the previous
    token. The statistics attribute to the MTP head what the draft shares with `head_draft`, the head's proposal.
    """
    proposed = len(draft)
    by_head = shared_length(list(draft), list(head_draft))
    for index in range(proposed + 1):
        sample = sample_at(index)
        is_accepted = index < proposed and isinstance(sample, Sample) and sample.token_id == draft[index]
        yield sample, DraftCounts(0 if index else proposed, int(is_accepted), 0 if index else by_head)
        if not is_accepted:
            return
