"""Speculative decoding with a draft model, at the first stage, for a session that runs alone.

While a plain step is in flight, the draft model prefills the tokens that are not in its KV cache yet. Once it has
caught up, it drafts the number of tokens that gives the highest speed (`pipeline.speculation.draft_length`).

While the other stages verify a draft, the draft model *drafts ahead*: it predicts the token that the target model will
sample after the draft, and continues from there. If the draft and that token are accepted, the next draft is ready when
the step is acknowledged.

The draft model sees only a window at the end of the text, so its time and memory do not grow with the context. Passages
from further back are drafted by prompt lookup.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from weakref import WeakSet

from meshinfer.base.errors import MeshinferError
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.drafting import Drafter, MtpHead
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.speculation.draft_length import MOST_DRAFTED, DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.planning.capacity.memory import DRAFT_CHUNK_TOKENS, DRAFT_WINDOW_TOKENS
from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import StepAnswer, StepControl

log = logging.getLogger(__name__)


READ_TOKENS = 16
"""The draft model's smallest prefill chunk."""
READ_SECONDS = 0.05
"""Target time of a draft model's prefill chunk.

Longer chunks are more efficient, but delay an acknowledgement that arrives meanwhile.
"""
LEAST_READ = 8
"""Minimum number of uncached tokens for which the draft model runs a separate prefill.

A smaller backlog is processed with the next draft. That leaves some steps without a concurrent prefill, so they can be
timed accurately.
"""
_NEW_WINDOW_TOKENS = 256
"""Initial length of the draft model's context window. Raising it delays each response's first draft."""
_SINK_TOKENS = 4
"""The number of initial tokens that always stay in the draft model's window, as attention sinks."""
_IDLE_SHARE = 0.7
"""Drafting ahead may take this share of the first stage's latest idle time. More would delay acknowledgements."""
_failed = WeakSet[Drafter | MtpHead]()


@contextmanager
def forgetting_on_error(drafter: Drafter | MtpHead) -> Generator[None]:
    """Suppress a drafter's error and reset its state. Only its first error is logged as a warning."""
    try:
        yield
    except (MeshinferError, MemoryError, RuntimeError, ValueError) as error:  # MLX raises these built-in errors
        level = logging.DEBUG if drafter in _failed else logging.WARNING
        log.log(level, "drafting failed, so decoding continues without draft tokens: %s", error)
        _failed.add(drafter)
        drafter.forget()


def confidence_of(sample: Sample) -> float:
    """The probability that the draft model or MTP head assigned to the token that it drafted."""
    return math.exp(min(sample.logprob or 0.0, 0.0))


def check_draft(length: DraftLength, drafted: Sequence[int], sampled: list[int]) -> None:
    """Record how many draft tokens were accepted.

    If the draft was only partly verified, the step's final sampled token is also compared with the first unverified
    draft token.
    """
    length.checked(min(len(drafted), len(sampled)), shared_length(list(drafted), sampled))


class DraftSource:
    """The scheduler's interface to a drafting model. The base class serves instances that have no such model."""

    has_model = False
    most_sessions = 1
    """How many sessions may run while this source drafts."""
    seconds = 0.0
    """How long it has drafted on this stage for the latest step."""

    @property
    def is_pausing(self) -> bool:
        """Whether the draft model or MTP head is paused for a while, because drafting did not speed up decoding."""
        return False

    @property
    def drafts_ahead(self) -> bool:
        """Whether the next call of `read` would draft further tokens beyond the draft that is being verified."""
        return False

    def speedup(self) -> float | None:
        """The next decode step's expected speedup after `guess`. None if this source does not draft on this stage."""
        return None

    def prepare(self, control: StepControl, known_tokens: int, running: int = 1) -> StepControl:
        """Add a request for draft tokens from a later stage (the MTP head) to a step, if this source needs one.

        `known_tokens` is the current length of the step's shortest session. At most `most_sessions` are `running`.
        """
        del known_tokens, running
        return control

    def is_wanted(self, session: int, tokens: Sequence[int]) -> bool:
        """Whether the draft model is active for this session, and so may compute on this stage before its next step."""
        del session, tokens
        return False

    def is_behind(self, session: int, tokens: Sequence[int]) -> bool:
        """Whether the draft model lacks enough of the session's tokens to justify a prefill with `read`."""
        del session, tokens
        return False

    def read(self, session: int, tokens: Sequence[int]) -> bool:
        """Let the draft model prefill a chunk of the tokens that it lacks, or draft ahead. Returns whether it ran."""
        del session, tokens
        return False

    def guess(self, session: int, record: OpenSession, tokens: Sequence[int]) -> Proposal:
        """Draft tokens for the session, which has `tokens` so far; none if speculation would not be faster."""
        del session, record, tokens
        return Proposal()

    def proposed(self, sessions: Sequence[int]) -> Sequence[Proposal]:
        """What a later stage has drafted for each session of a micro-batch. Empty unless all have a proposal."""
        del sessions
        return ()

    def verified(self, step: PendingStep, answer: StepAnswer, seconds: float | None) -> None:
        """Process the reply to a sampling step. `seconds` is its duration, or None if other work distorted that."""
        del step, answer, seconds


class Drafting(DraftSource):
    """Proposes draft tokens with an instance's draft model, for one session at a time.

    `is_alone` means that the instance has one stage, whose steps leave no idle time. The draft model then prefills
    between steps. `policy` is passed to `DraftLength`, and `stops_early` to `DraftLength.limit`.
    """

    has_model = True

    def __init__(self, draft: Drafter, *, is_alone: bool, policy: DraftPolicy, stops_early: bool = True) -> None:
        draft.forget()
        self._draft, self._is_alone, self._stops_early = draft, is_alone, stops_early
        self._length = DraftLength(policy)
        self._session = 0
        self._chunk_tokens = READ_TOKENS
        """The current size of the draft model's prefill chunks."""
        self._in_flight: Sequence[int] = ()
        """The draft for the step in flight, including tokens that were not worth verifying."""
        self._confidences: list[float] = []
        self._continue: Callable[[], None] | None = None
        """A deferred call that drafts further tokens while the step in flight is verified. None once it has run."""
        self._ahead: list[Sample] = []
        """Tokens drafted while the previous draft was verified. They are dropped unless that draft is accepted."""
        self._idle_seconds = 0.0
        self._skipped = 0
        """Number of tokens that the draft model's window omits, between the attention sinks and the recent tokens."""

    @property
    def is_pausing(self) -> bool:
        return self._length.is_pausing

    @property
    def drafts_ahead(self) -> bool:
        return self._continue is not None

    def speedup(self) -> float:
        return self._length.speedup()

    def is_behind(self, session: int, tokens: Sequence[int]) -> bool:
        # Do not prefill while a draft is being verified: the draft model's KV cache holds those tokens, which may still
        # be accepted.
        if self._in_flight:
            return False
        return (
            self.is_wanted(session, tokens)
            and self._guarded(lambda: self._draft.uncached(self._window(tokens)), 0) >= LEAST_READ
        )

    def read(self, session: int, tokens: Sequence[int]) -> bool:
        if work := self._continue:
            self._continue = None
            self._guarded(work, None)
            return True
        return self.is_behind(session, tokens) and self._guarded(lambda: self._prefill(tokens), False)

    def _prefill(self, tokens: Sequence[int]) -> bool:
        began = time.perf_counter()
        # Prefill all but the last token, which runs later to produce the first draft token.
        self._draft.prefill(self._window(tokens)[:-1], self._chunk_tokens)
        seconds = time.perf_counter() - began
        if seconds < READ_SECONDS / 2:
            self._chunk_tokens = min(2 * self._chunk_tokens, DRAFT_CHUNK_TOKENS)
        elif seconds > READ_SECONDS:
            self._chunk_tokens = max(self._chunk_tokens // 2, READ_TOKENS)
        return True

    def guess(self, session: int, record: OpenSession, tokens: Sequence[int]) -> Proposal:
        began = time.perf_counter()
        drafted = self._guarded(lambda: self._guess(session, record, tokens), ())
        self.seconds = time.perf_counter() - began
        return Proposal(drafted, self._confidences, self._length.cost(len(drafted)))

    def prepare(self, control: StepControl, known_tokens: int, running: int = 1) -> StepControl:
        del known_tokens, running
        if control.rows[0][2] - 1 != len(self._in_flight):  # the draft that it would continue is not verified
            self._continue = None
        return control

    def _guess(self, session: int, record: OpenSession, tokens: Sequence[int]) -> Sequence[int]:
        generated = len(tokens) - len(record.token_ids)
        left = record.max_new_tokens - generated
        if left <= 1 or not self.is_wanted(session, tokens):
            return ()
        window = self._window(tokens)
        # With a single stage there is no idle time, so the draft model's prefill delays the response. Start it only
        # once the response is long enough to amortise it.
        if self._is_alone and READ_TOKENS < self._draft.uncached(window) <= READ_TOKENS * generated:
            self.read(session, tokens)
        # The draft model must run the last token again to get its logits, so leave it out here. If an earlier, partly
        # verified draft left that token in the draft model's KV cache, `uncached` removes it.
        behind = self._draft.uncached(window[:-1])
        if behind >= READ_TOKENS or not (most := self._length.next(len(tokens))):
            return ()
        # Prefill the draft model's uncached tokens before timing starts, or the first draft after a pause would seem
        # slow.
        if most == 1 and behind > 1:
            self._draft.prefill(window, behind)
        sampling, stops = replace(record.sampling, top_logprobs=0), record.stop_token_ids
        prompt_tokens = len(record.token_ids) - record.emitted - self._skipped

        def how(known: Sequence[int]) -> SampleInput:
            return SampleInput(sampling, len(known) - prompt_tokens, known, max(0, prompt_tokens))

        def goes_on(sample: Sample) -> bool:
            self._confidences.append(confidence_of(sample))
            return self._length.goes_on(self._confidences)

        most = min(self._length.limit(most, stops_early=self._stops_early), left - 1)
        drafted = [each.token_id for each in self._ahead]
        self._confidences, self._ahead = [*map(confidence_of, self._ahead)], []
        if not drafted or (len(drafted) < most and self._length.goes_on(self._confidences)):
            began = time.perf_counter()
            if further := self._draft.propose(window, most - len(drafted), how, stops, goes_on):
                self._length.drafted(len(further), time.perf_counter() - began)
            drafted, window = drafted + further, window + further
        self._in_flight = drafted
        if drafted and self._stops_early and self._draft.is_truncatable and not self._is_alone:
            idle_tokens = min(self._length.tokens_within(_IDLE_SHARE * self._idle_seconds), left - len(drafted) - 1)
            self._continue = partial(self._draft_ahead, window, idle_tokens, how, stops) if idle_tokens > 0 else None
        return drafted[: left - 1]

    def _draft_ahead(
        self, known: list[int], most: int, how: Callable[[Sequence[int]], SampleInput], stops: Collection[int]
    ) -> None:
        def goes_on(sample: Sample) -> bool:
            self._ahead.append(sample)
            return not self._ahead[1:] or self._length.goes_on([*map(confidence_of, self._ahead[1:])])

        self._draft.uncached(known[:-1])
        if self._draft.can_follow(known, most) and len(known) + most <= DRAFT_WINDOW_TOKENS:
            self._draft.propose(known, most, how, stops, goes_on)

    def is_wanted(self, session: int, tokens: Sequence[int]) -> bool:
        self._follow(session)
        if self._length.is_paused(len(tokens)):
            return False
        return bool(self._in_flight) or self._guarded(lambda: self._slide(tokens), False)

    def verified(self, step: PendingStep, answer: StepAnswer, seconds: float | None) -> None:
        if not step.is_decode:
            return
        drafted, ahead = self._in_flight if step.sessions == [self._session] else (), self._ahead
        if drafted:
            check_draft(self._length, drafted, answer.tokens_of(self._session))
        self._in_flight, self._continue, self._ahead, self.seconds = (), None, [], 0.0
        if drafted and ahead and [each.token_id for each in answer.tokens] == [*drafted, ahead[0].token_id]:
            self._ahead = ahead[1:]
        if seconds is not None:
            self._idle_seconds = seconds - (step.sent_at - step.issued_at)

    def _guarded[T](self, work: Callable[[], T], after_error: T) -> T:
        with forgetting_on_error(self._draft):
            return work()
        self._length.pause()
        self._ahead = []
        return after_error

    def _window(self, tokens: Sequence[int]) -> list[int]:
        """The draft model's input window, including tokens drafted ahead so that they stay in its KV cache."""
        ahead = (each.token_id for each in self._ahead)
        return [*tokens[:_SINK_TOKENS], *tokens[_SINK_TOKENS + self._skipped :], *ahead]

    def _slide(self, tokens: Sequence[int]) -> bool:
        """Restart the draft model's window near the end of the text if it is full, or too much of it is uncached.

        Returns whether the draft model can process the window.
        """
        if len(tokens) - self._skipped + MOST_DRAFTED <= DRAFT_WINDOW_TOKENS:
            window = self._window(tokens)
            is_near = self._draft.uncached(window) <= 1.5 * _NEW_WINDOW_TOKENS
            if is_near and self._draft.can_follow(window, MOST_DRAFTED):
                return True
        self._skipped, self._ahead = max(0, len(tokens) - _NEW_WINDOW_TOKENS), []
        self._draft.forget()
        return self._draft.can_follow(self._window(tokens), MOST_DRAFTED)

    def _follow(self, session: int) -> None:
        if session != self._session:
            self._session, self._skipped, self._continue, self._ahead = session, 0, None, []
            self._draft.forget()
            self._length.begin()
