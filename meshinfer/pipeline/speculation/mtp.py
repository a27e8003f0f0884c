"""Speculative decoding with a model's own multi-token prediction (MTP) head, for a session that runs alone.

The head needs the final hidden states, so it runs on the last stage. Its draft tokens cost no further message:

    first stage ── step: token and draft tokens, how many it wants next ──▶ … ──▶ last stage verifies; the head drafts
         ▲                                                                            │
         └──────────── acknowledgement: sampled tokens, next draft tokens ────────────┘

The first stage chooses the number of draft tokens from measured times, as for a draft model
(`pipeline.speculation.draft_length`). It then uses the head's confidence in each token to decide how many to verify.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface import MtpHead, Sample, SampleInput
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.speculative import DraftSource, check_draft, confidence_of, forgetting_on_error
from meshinfer.pipeline.speculation.step_times import StepTimes
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.planning.model_card import MTP_WINDOW_TOKENS
from meshinfer.wire.images import with_placeholders
from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import StepAnswer, StepControl


class HeadDrafting(DraftSource):
    """The first stage's side of MTP: requests draft tokens and stores them for the session's next step."""

    has_model = True

    def __init__(self, vocab_size: int, times: StepTimes) -> None:
        self._vocab_size = vocab_size
        self._length = DraftLength(times)
        self._session = 0
        self._proposed: Sequence[int] = ()
        """The draft tokens that the MTP head has proposed to follow the session's latest token."""
        self._confidences: Sequence[float] = ()
        """The probability that the MTP head gave each token in `_proposed`."""
        self._is_in_flight = False
        """Whether the session's step in flight contains draft tokens from the MTP head."""

    @property
    def is_pausing(self) -> bool:
        return self._length.is_pausing

    def speedup(self) -> float:
        return self._length.speedup(len(self._proposed), self._confidences)

    def prepare(self, control: StepControl, known_tokens: int) -> StepControl:
        ((session, position, count),) = control.rows
        if session != self._session:
            self._session, self._proposed, self._is_in_flight = session, (), False
            self._confidences = ()
            self._length.begin()
        if control.recalls or known_tokens - (position + count) >= MTP_WINDOW_TOKENS // 2:
            return control
        wanted = self._length.next(known_tokens) if control.samples else 0
        return replace(control, feeds_head=True, wanted_drafts=self._length.limit(wanted, stops_early=False))

    def guess(self, session: int, record: OpenSession, tokens: Sequence[int]) -> Sequence[int]:
        del record, tokens
        drafted = self._proposed if session == self._session else ()
        self._is_in_flight = bool(drafted)
        return drafted[: self._length.worth_verifying(self._confidences)] if drafted else ()

    def verified(self, step: PendingStep, answer: StepAnswer, seconds: float | None) -> None:
        """Process a decode step's reply: update the acceptance rate, and keep the MTP head's new draft tokens.

        Raises:
            ProtocolError: `answer` has more draft tokens than were requested, or invalid token ids.
        """
        del seconds
        control, drafted = step.control, answer.draft_tokens
        if len(drafted) > control.wanted_drafts or max(drafted, default=0) >= self._vocab_size:
            raise ProtocolError(
                f"the draft tokens {list(drafted)}",
                expected=f"at most {control.wanted_drafts} token ids below {self._vocab_size}",
            )
        if len(answer.draft_confidences) != len(drafted):
            raise ProtocolError(f"{len(answer.draft_confidences)} confidences", expected="one for each draft token")
        if all(session != self._session for session, _, _ in control.rows):
            return
        verified = control.rows[0][2] - 1
        # Do not update the acceptance rate while drafting is paused, because the pause has just reset that rate.
        if self._is_in_flight and verified and not self.is_pausing:
            check_draft(self._length, self._proposed, self._confidences, answer)
        self._proposed, self._confidences, self._is_in_flight = drafted, answer.draft_confidences, False
        if drafted:
            self._length.drafted(len(drafted), answer.draft_seconds)
        elif control.wanted_drafts:  # Count a missing draft as a rejection, so that a failing head is paused.
            self._length.checked(1, 0)


def with_draft_tokens(
    answer: StepAnswer, control: StepControl, stage: PipelineStage, last_stage: LastStage
) -> StepAnswer:
    """On the last stage, feed the latest step to the MTP head and add its draft tokens to `answer`."""
    if (head := stage.mtp) is not None and control.feeds_head and len(control.rows) == 1:
        # On an error, reply without draft tokens. The first stage pauses drafting if that keeps happening.
        with forgetting_on_error(head):
            return _drafted_by(head, answer, control, stage, last_stage)
    return answer


def _drafted_by(
    head: MtpHead, answer: StepAnswer, control: StepControl, stage: PipelineStage, last_stage: LastStage
) -> StepAnswer:
    began = time.perf_counter()
    ((session, position, _),) = control.rows
    if (trace := stage.sessions.running(session)) is None:
        return answer
    text = with_placeholders(trace.tokens, trace.images)
    head.follow(text)
    if not (control.wanted_drafts and answer.tokens) or (start := last_stage.start_of(session)) is None:
        return answer
    tokens = [*text[: position + len(answer.tokens)], answer.tokens[-1].token_id]
    sampling, prompt_tokens = replace(start.sampling, top_logprobs=0), start.prompt_tokens - start.emitted
    most = min(control.wanted_drafts, start.prompt_tokens + start.max_new_tokens - len(tokens) - 1)

    def how(known: Sequence[int]) -> SampleInput:
        """Build a sampling input with the target model's seed and token index, which raises the acceptance rate."""
        return SampleInput(sampling, len(known) - prompt_tokens, known, prompt_tokens)

    confidences: list[float] = []

    def goes_on(sample: Sample) -> bool:
        confidences.append(confidence_of(sample))
        return True  # Never stop early: only the first stage knows how many draft tokens are worth verifying.

    drafted = head.propose(tokens, most, how, start.stop_token_ids, goes_on) if most > 0 else []
    last_stage.head_proposed(session, tuple(drafted))
    seconds = time.perf_counter() - began
    return replace(answer, draft_tokens=tuple(drafted), draft_seconds=seconds, draft_confidences=tuple(confidences))
