"""Speculative decoding with a model's own multi-token prediction (MTP) head.

The head needs the final hidden states, so it runs on the last stage. Its draft tokens cost no further message:

    first stage ── step: token and draft tokens, how many it wants next ──▶ … ──▶ last stage verifies; the head drafts
         ▲                                                                            │
         └──────────── acknowledgement: sampled tokens, next draft tokens ────────────┘

The first stage chooses the number of draft tokens from measured times, as for a draft model
(`pipeline.speculation.draft_length`). `pipeline.speculation.draft_policy` then combines them with prompt lookup. While the
response goes on copying a passage, the head is skipped (`StepControl.copied_id`).

With llama.cpp on GPUs, up to `MTP_SESSIONS` sessions draft at once, with a fixed length. Each size of batch has its own
estimates.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface.drafting import DraftRequest, MtpHead
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.pending_steps import PendingStep
from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.pipeline.speculation.speculative import DraftSource, check_draft, confidence_of, forgetting_on_error
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.planning.model_card import MTP_SESSIONS, MTP_WINDOW_TOKENS
from meshinfer.wire.images import with_placeholders
from meshinfer.wire.steps import HeadDraft, StepAnswer, StepControl


@dataclass(slots=True)
class _Pace:
    """The estimates for the steps of one batch size, beside one number of other sessions."""

    policy: DraftPolicy
    length: DraftLength
    steps: int = 0


class HeadDrafting(DraftSource):
    """The first stage's side of MTP: requests draft tokens and stores them for each session's next step.

    `policy` is for a session that runs alone. `parallel_drafts` is `EngineStage.parallel_drafts`.
    """

    has_model = True

    def __init__(self, vocab_size: int, policy: DraftPolicy, parallel_drafts: int = 0) -> None:
        self._vocab_size, self._parallel_drafts = vocab_size, parallel_drafts
        self.most_sessions = MTP_SESSIONS if parallel_drafts else 1
        self._alone = self._latest = _Pace(policy, DraftLength(policy))
        self._paces = {(1, 1): self._alone}
        """By the numbers of rows and of running sessions."""
        self._running = self._session = 0
        self._proposed: dict[int, HeadDraft] = {}
        """What the head has proposed to follow each session's latest token."""

    @property
    def is_pausing(self) -> bool:
        return self._latest.length.is_pausing

    def _pace(self, rows: int) -> _Pace:
        key = rows, max(rows, self._running)
        if key not in self._paces:
            self._paces[key] = _Pace(policy := DraftPolicy(captures=True), DraftLength(policy, self._parallel_drafts))
        return self._paces[key]

    def prepare(self, control: StepControl, known_tokens: int, running: int = 1) -> StepControl:
        (session, position, count), self._running = control.rows[0], running
        if running == 1 and session != self._session:
            self._session, self._proposed = session, {key: it for key, it in self._proposed.items() if key == session}
            self._alone.length.begin()
        is_padded = any(other != count for _, _, other in control.rows)
        if control.recalls or is_padded or known_tokens - (position + count) >= MTP_WINDOW_TOKENS // 2:
            return control
        if not control.samples:
            return replace(control, feeds_head=True)
        self._latest = pace = self._pace(len(control.rows))
        pace.steps += 1
        wanted = pace.length.limit(pace.length.next(known_tokens if running == 1 else pace.steps), stops_early=False)
        return replace(control, feeds_head=True, wanted_drafts=wanted)

    def proposed(self, sessions: Sequence[int]) -> Sequence[Proposal]:
        drafts = [self._proposed[each] for each in sessions if each in self._proposed]
        cost = self._pace(len(sessions)).length.cost
        proposals = [Proposal(each.tokens, each.confidences, cost(len(each.tokens))) for each in drafts]
        return proposals if len(drafts) == len(sessions) else ()

    def verified(self, step: PendingStep, answer: StepAnswer, seconds: float | None) -> None:
        """Process a decode step's reply: update the acceptance rate, and keep the MTP head's new draft tokens.

        Raises:
            ProtocolError: `answer` has more draft tokens than were requested, or invalid token ids.
        """
        control, pace = step.control, self._pace(len(step.control.rows))
        for draft in answer.drafts:
            is_wanted = draft.session in step.sessions and 0 < len(draft.tokens) <= control.wanted_drafts
            if not is_wanted or max(draft.tokens) >= self._vocab_size:
                raise ProtocolError(
                    f"the draft tokens {list(draft.tokens)}",
                    expected=f"at most {control.wanted_drafts} token ids below {self._vocab_size}",
                )
            if len(draft.confidences) != len(draft.tokens):
                raise ProtocolError(f"{len(draft.confidences)} confidences", expected="one for each draft token")
        if pace is not self._alone:
            pace.policy.times.observe(control.rows[0][2] - 1, seconds, after_rollback=False)
        for session in step.sessions:
            # Do not update the acceptance rate while drafting is paused, because the pause has just reset that rate.
            # Nor where lookup has drafted further: it would have done so with a shorter proposal too.
            draft = self._proposed.pop(session, None)
            if draft and not pace.length.is_pausing and len(draft.tokens) >= control.rows[0][2] - 1:
                check_draft(pace.length, draft.tokens, answer.tokens_of(session))
        newest = [*self._proposed.values(), *answer.drafts][-MTP_SESSIONS:]  # older ones are of ended sessions
        self._proposed = {each.session: each for each in newest}
        if answer.drafts:
            pace.length.drafted(max(len(each.tokens) for each in answer.drafts), answer.draft_seconds)
        elif control.wanted_drafts and not control.goes_on_copying(answer):
            pace.length.checked(1, 0)  # so that a failing head is paused


def with_draft_tokens(
    answer: StepAnswer, control: StepControl, stage: PipelineStage, last_stage: LastStage
) -> StepAnswer:
    """On the last stage, feed the latest step to the MTP head and add its draft tokens to `answer`."""
    if (head := stage.mtp) is not None and control.feeds_head and (len(control.rows) == 1 or stage.parallel_drafts):
        # On an error, reply without draft tokens. The first stage pauses drafting if that keeps happening.
        with forgetting_on_error(head):
            return _drafted_by(head, answer, control, stage, last_stage)
    return answer


def _drafted_by(
    head: MtpHead, answer: StepAnswer, control: StepControl, stage: PipelineStage, last_stage: LastStage
) -> StepAnswer:
    began, requests = time.perf_counter(), list[DraftRequest]()
    wanted = 0 if control.goes_on_copying(answer) else control.wanted_drafts
    for session, position, _ in control.rows:
        if (trace := stage.sessions.running(session)) is None:
            continue
        head.follow(text := with_placeholders(trace.tokens, trace.images), session)
        if wanted and (sampled := answer.tokens_of(session)) and (start := last_stage.start_of(session)):
            sampling = replace(start.sampling, top_logprobs=0)
            accepted = position + len(sampled)
            most = min(wanted, start.prompt_tokens + start.max_new_tokens - accepted - 2)
            rest = most, sampling, start.prompt_tokens - start.emitted, start.stop_token_ids
            requests += [DraftRequest(session, text, accepted, sampled[-1], *rest)] * (most > 0)
    drafts: list[HeadDraft] = []
    for request, samples in zip(requests, head.draft(requests) if requests else (), strict=True):
        tokens = tuple(each.token_id for each in samples)
        last_stage.head_proposed(request.session, tokens)
        drafts += [HeadDraft(request.session, tokens, tuple(map(confidence_of, samples)))] * bool(tokens)
    return replace(answer, drafts=tuple(drafts), draft_seconds=time.perf_counter() - began) if requests else answer
