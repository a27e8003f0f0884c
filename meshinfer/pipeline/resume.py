"""Plans how to resume a session after a repair, so that only what is missing is computed again.
`pipeline.scheduler` carries the plan out.

Each stage reports up to which position its caches are valid and whether it can replay the outputs that it sent to the
next stage. A stage that misses positions needs the outputs of the stage before it. That stage replays them; if it did
not keep them, it cuts its caches back, or restores a snapshot, and computes them again. This continues up to the first stage,
which needs token ids.

Example: the second of three stages was lost after 900 tokens, in the middle of a step.

    position      0 ······························· 899   900
    seat 0        replay                            replay      (its caches were valid for 901 tokens)
    seat 1, new   compute                           compute
    seat 2        skip                              skip

Once every stage stands at the same position, the remaining tokens are an ordinary prompt, which is prefilled. A
stage may already hold the last token too, as seat 0 does here, and may be unable to cut it off (a sliding window that
has wrapped, a recurrent state). Then all stages catch up with it: the last step runs that token and samples the next.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from meshinfer.base.errors import ProtocolError
from meshinfer.pipeline.batching import CacheHandle
from meshinfer.wire.steps import Kept, Part


@dataclass(frozen=True, slots=True)
class ResumeStep:
    """One step that resumes a session: its tokens `[start, end)` and what each stage does with them."""

    start: int
    end: int
    parts: tuple[Part, ...]
    samples: bool = False
    """The step runs the session's last token and samples the next one."""


@dataclass(frozen=True, slots=True)
class ResumePlan:
    """All steps that resume one session."""

    steps: tuple[ResumeStep, ...]
    position: int
    """Tokens that every stage holds after these steps."""


def plan_resuming(kept: Sequence[Kept], stages: int, tokens: int, chunk_tokens: int, least: int = 0) -> ResumePlan:
    """The steps with the least computation after which all stages hold the same number of tokens.

    Args:
        kept: what each stage reported.
        stages: number of stages.
        tokens: number of the session's tokens. The last stage always computes the last one, for its logits.
        chunk_tokens: most tokens of one step.
        least: all stages must hold at least that many tokens.

    Raises:
        ProtocolError: the reports contradict the session or the number of stages.
    """
    if len(kept) != stages or any(not max((each.lowest, *each.snapshots)) <= each.position <= tokens for each in kept):
        raise ProtocolError(f"{kept} of a session", expected=f"{stages} stages with positions up to {tokens}")
    starts = _starts([_without_last(stage, tokens) for stage in kept[:-1]], _for_logits(kept[-1], tokens))
    # A stage restores a snapshot only with a step that it computes.
    restored = (start + 1 for start, stage in zip(starts, kept, strict=True) if 0 < start < stage.lowest)
    position = max(*starts, *restored, least)
    edges = {*starts, position, *range(min(starts), position, chunk_tokens)}
    if position == tokens:
        edges.add(tokens - 1)
    steps = (ResumeStep(a, b, _parts(starts, a), samples=b == tokens) for a, b in pairwise(sorted(edges)))
    return ResumePlan(tuple(steps), position)


def _without_last(stage: Kept, tokens: int) -> Kept:
    """Without the last token, if the stage can cut it off: sessions join the batch before their last token."""
    return replace(stage, position=min(stage.position, tokens - 1)) if stage.lowest < tokens else stage


def _for_logits(last: Kept, tokens: int) -> int:
    """First position that the last stage computes, so that it gives the logits of the last token."""
    return last.position if last.position < tokens else _back_to(last, tokens - 1)


def _back_to(stage: Kept, wanted: int) -> int:
    """The latest position, up to `wanted`, to which a stage can go back."""
    if wanted >= stage.lowest:
        return wanted
    return max((position for position in stage.snapshots if position <= wanted), default=0)


def _starts(before: Sequence[Kept], last: int) -> list[int]:
    """First position that each stage computes."""
    starts = [last]
    for stage in reversed(before):
        wanted = starts[0]  # first position for which the next stage needs this stage's outputs
        if wanted >= stage.position or stage.replays or 0 < stage.replays_from <= wanted:
            starts.insert(0, stage.position)
        else:
            starts.insert(0, _back_to(stage, wanted))
    return starts


def _parts(starts: Sequence[int], position: int) -> tuple[Part, ...]:
    computes = [position >= start for start in starts]
    return tuple(
        "compute" if own else "replay" if after else "skip"
        for own, after in zip(computes, (*computes[1:], False), strict=True)
    )


@dataclass(slots=True)
class ResumedSession:
    """A session that is being resumed and has not joined a micro-batch yet."""

    cache: CacheHandle
    """The cache, on every stage, on which its steps run."""
    is_recalled: bool = False
    """The stages were asked what they kept, and have created the cache."""
    plan: ResumePlan | None = None
    """None until the stages have reported what they kept."""
    sent_steps: int = 0
    """Steps of the plan that were sent."""
    next_token: int | None = None
    """The token that the plan's last step sampled, if it samples and has been answered."""
    sent_tokens: int = 0
    """Tokens of the plan's next step that were sent as shorter steps."""

    @property
    def next_step(self) -> ResumeStep | None:
        """What is left of the plan's next step; None if there is none."""
        if self.plan is None or self.sent_steps == len(self.plan.steps):
            return None
        step = self.plan.steps[self.sent_steps]
        return replace(step, start=step.start + self.sent_tokens)

    def take_step(self, most_tokens: int) -> ResumeStep:
        """Count `next_step` as sent, or its first `most_tokens` tokens. A step that samples has only one."""
        step = self.next_step
        assert step is not None
        if step.start + most_tokens < step.end:
            self.sent_tokens += most_tokens
            return replace(step, end=step.start + most_tokens)
        self.sent_steps, self.sent_tokens = self.sent_steps + 1, 0
        return step

    @property
    def can_continue(self) -> bool:
        """Whether its next step can be sent: every answer that it depends on has arrived."""
        if self.plan is None:
            return False
        sampled = self.sent_steps == len(self.plan.steps) > 0 and self.plan.steps[-1].samples
        return not sampled or self.next_token is not None
