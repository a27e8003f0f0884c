"""Plans how a session continues from the stages' cached data, so that only what is missing is computed.

Pure. `pipeline.scheduling.scheduler` executes the plan.

Each stage reports up to which position its caches are valid and whether it can replay the outputs that it sent to the
next stage. A stage that lacks some positions needs the outputs of the stage before it. That stage replays them; if it
did not keep them, it cuts its caches back, or restores a snapshot, and computes them again. This continues up to the
first stage, which needs token ids.

Example: the second of three stages was lost after 900 tokens, in the middle of a step.

    position      0 ······························· 899   900
    seat 0        replay                            replay      (its caches were valid for 901 tokens)
    seat 1, new   compute                           compute
    seat 2        skip                              skip

Once every stage stands at the same position, the remaining tokens are an ordinary prompt, which is prefilled. A
stage may already hold the last token too, as seat 0 does here, and may be unable to cut it off (a sliding window that
has wrapped, a recurrent state). Then all stages catch up with it: the last step runs that token and samples the next.

Before that, stages may restore a position from their disks (`plan_restoring`). They then report again, and the plan is
based on what they actually restored. So a block that is damaged or gone only changes the plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from meshinfer.base.errors import ProtocolError
from meshinfer.pipeline.caching.snapshots import LEAST_SHARED_TOKENS
from meshinfer.pipeline.scheduling.batching import CacheHandle
from meshinfer.pipeline.vision.image_positions import indivisible
from meshinfer.wire.images import PromptImage
from meshinfer.wire.steps import DiskRestore, Kept, Part, Stored

MOST_RESTORES = 8
"""Limit on rounds of disk reads for one session. Another round is needed only after an unusable block."""
LEAST_READ_SECONDS = 10.0
MOST_READ_SECONDS = 240.0
"""Bounds on the timeout for a stage's disk read. Within them, the timeout is the time that recomputing would take.

The upper bound stays well below the 600 s for which the request's origin waits.
"""
_UNKNOWN_TOKEN_SECONDS = 1e-3


@dataclass(frozen=True, slots=True)
class ResumeStep:
    """One step in resuming a session: its tokens `[start, end)`, and whether each stage computes, replays or skips."""

    start: int
    end: int
    parts: tuple[Part, ...]
    samples: bool = False
    """Whether the step runs the session's last token and samples the next one."""


@dataclass(frozen=True, slots=True)
class ResumePlan:
    """The steps that bring one session's KV cache to the same length on all stages."""

    steps: tuple[ResumeStep, ...]
    position: int
    """The number of tokens in every stage's KV cache once all `steps` have run."""


def plan_resuming(
    kept: Sequence[Kept],
    stages: int,
    tokens: int,
    chunk_tokens: int,
    images: Sequence[PromptImage] = (),
) -> ResumePlan:
    """Plan the cheapest steps that bring all stages' KV caches to the same position.

    Args:
        kept: each stage's report of its cached positions.
        stages: number of stages.
        tokens: number of the session's tokens. The last stage always computes the last one, for its logits.
        chunk_tokens: most tokens of one step.
        images: the session's images. Steps and reported positions never split image tokens that attend bidirectionally.

    Raises:
        ProtocolError: the reports contradict the session or the number of stages.
    """
    _check(kept, stages, tokens)
    starts = [_for_logits(kept[-1], tokens)]
    for stage in reversed(kept[:-1]):
        starts.insert(0, _for_outputs(_without_last(stage, tokens), starts[0]))
    # A stage restores a snapshot only as part of a compute step, so it must compute at least one token past the
    # snapshot.
    restored = (start + 1 for start, stage in zip(starts, kept, strict=True) if 0 < start < stage.lowest)
    position = indivisible(images, max([*starts, *restored])).stop
    edges = {*starts, position, *(indivisible(images, at).stop for at in range(min(starts), position, chunk_tokens))}
    if position == tokens:
        edges.add(tokens - 1)
    steps = (ResumeStep(a, b, _parts(starts, a), samples=b == tokens) for a, b in pairwise(sorted(edges)))
    return ResumePlan(tuple(steps), position)


def plan_restoring(kept: Sequence[Kept], stages: int, tokens: int) -> tuple[int, ...]:
    """Choose the position that each stage restores from disk (0 for none), minimising read plus compute time.

    A stage that restores from disk has no outputs to replay. It therefore must not restore beyond the position at which
    the next stage starts computing. See `plan_resuming` for arguments and errors.
    """
    _check(kept, stages, tokens)
    # Dynamic programming from the last stage backwards. A key is the position from which the later stages need input.
    # Its value is their cheapest plan, as (total seconds, position that each restores from disk).
    best: dict[int, tuple[float, tuple[int, ...]]] = {tokens - 1: (0.0, ())}
    for index, stage in enumerate(reversed(kept)):
        later, best = best, {}
        for wanted, (seconds, positions) in later.items():
            in_memory = _for_outputs(_without_last(stage, tokens), wanted) if index else _for_logits(stage, tokens)
            choices = [(in_memory, 0, 0.0)]
            for position, read_seconds in _restorable(stage.stored, wanted) if stage.stored else ():
                if position >= in_memory + LEAST_SHARED_TOKENS:
                    choices.append((position, position, read_seconds))
            for start, restored, read_seconds in choices:
                choice = seconds + read_seconds + _compute_seconds(stage, tokens - start), (restored, *positions)
                best[start] = min(choice, best.get(start, choice))
    return min(best.values())[1]


def _check(kept: Sequence[Kept], stages: int, tokens: int) -> None:
    def is_possible(stage: Kept) -> bool:
        stored = (0, *(stage.stored.positions if stage.stored else ()), tokens)
        in_memory = max((stage.lowest, *stage.snapshots)) <= stage.position <= tokens
        return in_memory and all(a < b for a, b in pairwise(stored))

    if len(kept) != stages or not all(map(is_possible, kept)):
        raise ProtocolError(f"{kept} of a session", expected=f"{stages} stages with positions up to {tokens}")


def _restorable(stored: Stored, wanted: int) -> list[tuple[int, float]]:
    """The positions up to `wanted` that a stage can restore from disk, each with its estimated read time."""
    last = stored.positions[-1]
    positions = [min(wanted, last)] if stored.is_truncatable else stored.positions
    return [(position, stored.seconds * position / last) for position in positions if position <= wanted]


def _compute_seconds(stage: Kept, tokens: int) -> float:
    return tokens * (stage.token_seconds or _UNKNOWN_TOKEN_SECONDS)


def _without_last(stage: Kept, tokens: int) -> Kept:
    """Reduce a stage's reported cache hit to exclude the session's last token, if its KV cache can be truncated.

    The last token is normally computed after the session has joined the batch.
    """
    return replace(stage, position=min(stage.position, tokens - 1)) if stage.lowest < tokens else stage


def _for_logits(last: Kept, tokens: int) -> int:
    """The token position from which the last stage must compute to produce the logits of the session's last token."""
    return last.position if last.position < tokens else _back_to(last, tokens - 1)


def _back_to(stage: Kept, wanted: int) -> int:
    """The latest position, up to `wanted`, to which a stage can roll back by truncation or a snapshot."""
    if wanted >= stage.lowest:
        return wanted
    return max((position for position in stage.snapshots if position <= wanted), default=0)


def _for_outputs(stage: Kept, wanted: int) -> int:
    """The token position from which a stage must compute if the next stage needs its activations from `wanted` on."""
    if wanted >= stage.position or stage.replays or 0 < stage.replays_from <= wanted:
        return stage.position
    return _back_to(stage, wanted)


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
    """Handle of the KV cache that every stage uses for this session's resume steps."""
    is_recalled: bool = False
    """Whether the cache lookup step was sent, which makes the stages create the cache and report their hits."""
    plan: ResumePlan | None = None
    """The steps that resume the session. None until all stages have reported what they have cached."""
    sent_steps: int = 0
    """The number of steps in `plan` that have been sent through the pipeline."""
    next_token: int | None = None
    """The token sampled by the plan's last step. None if that step does not sample, or until its result arrives."""
    sent_tokens: int = 0
    """Number of tokens already sent from the plan's current step, if that step is being sent in smaller chunks."""
    restore: DiskRestore | None = None
    """The order to read KV blocks from disk, which precedes the resume plan. None once it is sent to the stages."""
    images: Sequence[PromptImage] = ()
    _kept: Sequence[Kept] = ()
    _restores: int = 0

    def recalled(self, session: int, kept: Sequence[Kept], stages: int, tokens: int, chunk_tokens: int) -> None:
        """Process the stages' cache reports: schedule a disk read (`restore`), or else make the resume `plan`."""
        self._kept, positions = kept, plan_restoring(kept, stages, tokens)
        if any(positions) and self._restores < MOST_RESTORES:
            self._restores += 1
            seconds = sum(map(_compute_seconds, kept, positions, strict=False))
            self.restore = DiskRestore(session, positions, min(max(seconds, LEAST_READ_SECONDS), MOST_READ_SECONDS))
        else:
            self.plan = plan_resuming(kept, stages, tokens, chunk_tokens, images=self.images)

    def restored(self, restore: DiskRestore, reports: Sequence[Kept], tokens: int, chunk_tokens: int) -> None:
        """Merge in the new reports of the stages that have read from disk, and plan again with `recalled`."""
        readers = [index for index, position in enumerate(restore.positions) if position]
        if len(reports) != len(readers):
            raise ProtocolError(f"{len(reports)} reports", expected=f"one from each of the stages {readers}")
        changed = dict(zip(readers, reports, strict=True))
        kept = [changed.get(index, stage) for index, stage in enumerate(self._kept)]
        self.recalled(restore.session, kept, len(kept), tokens, chunk_tokens)

    @property
    def has_step(self) -> bool:
        """Whether the session has a lookup, disk read or resume step that can be sent now."""
        return not self.is_recalled or self.restore is not None or self.next_step is not None

    @property
    def next_step(self) -> ResumeStep | None:
        """The unsent part of the next step in the resume plan. None if there is no plan yet, or all steps are sent."""
        if self.plan is None or self.sent_steps == len(self.plan.steps):
            return None
        step = self.plan.steps[self.sent_steps]
        return replace(step, start=step.start + self.sent_tokens)

    @property
    def computes_from(self) -> int | None:
        """The token position at which the next resume step begins. None unless the first stage computes that step."""
        return step.start if (step := self.next_step) and step.parts[0] == "compute" else None

    def take_step(self, most_tokens: int) -> ResumeStep:
        """Return the next step of the resume plan, cut to at most `most_tokens` tokens, and mark that part as sent."""
        step = self.next_step
        assert step is not None
        if step.start + most_tokens < step.end:
            self.sent_tokens += most_tokens
            return replace(step, end=step.start + most_tokens)
        self.sent_steps, self.sent_tokens = self.sent_steps + 1, 0
        return step

    @property
    def can_continue(self) -> bool:
        """Whether the session's next step can be sent, because every reply that it depends on has arrived."""
        if self.plan is None:
            return False
        sampled = self.sent_steps == len(self.plan.steps) > 0 and self.plan.steps[-1].samples
        return not sampled or self.next_token is not None
