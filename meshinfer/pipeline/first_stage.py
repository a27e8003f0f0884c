"""The first stage's scheduler: it admits sessions and keeps the pipeline busy with steps.

    waiting ──new session──────► running ───────────► ended by the last stage
       ▲  └──resumed session──► resuming ──► running
       └───────preempted───────────┴────────────┘
    Any of them ends when it is cancelled or its origin is lost.

**Order.** Sessions are admitted first come, first served. After a repair they all reconnect at once, in any order, so
sessions that already produced tokens go first: their clients have read part of the answer. If no place is free, such a
session preempts one that has produced no token yet, which then waits again. For a few seconds after a repair, new
sessions also leave places free for interrupted ones (`engine.session_caches.HOLD_SECONDS`).
The queue is in `pipeline.waiting_sessions`.

**Steps.** `engine.batching` spreads the sessions over micro-batches and decides what each forward pass contains. Each
becomes a *step* with the next number, and the last stage answers every step, in order. Several steps are in flight: one
decode step of each micro-batch, and as many prefill steps as keep all stages at work on a long prompt.

**Kept caches.** If this stage has kept caches for the first tokens of a session, or its origin had it open before, every
stage first reports what it has kept (a *recall*). Missing parts are computed (`pipeline.resuming`), one chunk per turn
while the others run on; then the session joins a micro-batch. After a repair, this stage also has kept caches completed
that no client has asked for yet (`pipeline.completing`).

**Errors.** A session that fails ends alone. A lost neighbour ends every session: `PipelineBroken`.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import mlx.core as mx

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import SessionId
from meshinfer.engine.batching import Forward, MicroBatches
from meshinfer.engine.session_caches import LEAST_SHARED_TOKENS
from meshinfer.engine.stepping import Stepper
from meshinfer.pipeline.channel import Channel
from meshinfer.pipeline.completing import MOST_SEQUENCES, Completion, NoOrigin
from meshinfer.pipeline.drafting import Drafting
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.resuming import ResumedSession, plan_resuming
from meshinfer.pipeline.step_timeout import StepTimeout
from meshinfer.pipeline.waiting_sessions import ScheduledSession, WaitingSessions
from meshinfer.planning.memory import PROMPTS_AT_ONCE
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.records import RUNNER_RECORDS, OpenSession, Prefilled, RunnerRecord, Sampling, SessionFailed
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import MAX_STARTED, Kept, SessionStart, StepAnswer, StepControl

log = logging.getLogger(__name__)

CHUNK_SHARE = 2
"""While others wait for their next tokens, all prefill steps in flight together have 1/CHUNK_SHARE of a chunk's tokens. So
a token takes less time than a chunk, also if several stages run on one machine. A higher value shortens the gaps between
tokens, and makes prefill less efficient."""
MIN_CHUNK_TOKENS = 32
"""Smallest prefill step. With fewer tokens, reading the weights takes longer than the arithmetic."""

LEAST_WAIT_SECONDS = 0.1
"""If the time for a step is over before this stage begins to wait, its answer may still lie in the socket."""
HELD_UP_SECONDS = 0.5
"""A wait that ends so much later than it should means that this process was stopped: the other stages may have been, too, or
their answer lies in the socket. The time for the step then begins again."""


@dataclass(slots=True)
class _Pending:
    """A step in flight."""

    step: int
    control: StepControl
    sent_at: float
    """When this stage had finished its part."""
    tells_time: bool
    """Its whole time in the pipeline is typical: there was no other step, or all were decode steps."""
    issued_at: float = 0.0

    @property
    def is_decode(self) -> bool:
        return self.control.samples and not self.control.parts

    @property
    def chunk_tokens(self) -> int:
        return 0 if self.control.samples or self.control.recalls else sum(count for _, _, count in self.control.rows)


class FirstStage:
    """Schedules the sessions of an instance, at its first stage.

    Args:
        load: the seat and its instance.
        stepper: this stage's layers; only its limits and its kept sessions are read here.
        run_step: runs this stage's layers and sends the step on. With a single stage it calls `answered` before it
            returns.
        wait: handles one message, which may call any method but `turn`; False if none came within that many seconds.
            Like `run_step`, it raises PipelineBroken.
    """

    def __init__(
        self,
        load: LoadSeat,
        stepper: Stepper,
        run_step: Callable[[int, StepControl, Any], None],
        wait: Callable[[float], bool],
    ) -> None:
        self._load = load
        self._stepper = stepper
        self._run_step = run_step
        self._wait = wait
        self._max_running = min(load.placement.concurrency, stepper.max_rows)
        self._stages = len(load.placement.stages)
        self._waiting = WaitingSessions(load, stepper.vocab_size)
        self._running: dict[int, ScheduledSession] = {}
        """By number: exactly the sessions that are in a micro-batch, are being read or are being resumed."""
        self._resuming: dict[int, ResumedSession] = {}
        """By number: those of the running sessions that are being resumed."""
        self._numbers = 0
        self._unsent_starts: list[SessionStart] = []
        """Starts that no step has carried to the other stages yet."""
        self._unsent_ends: list[int] = []
        """Ends that no step has carried to the other stages yet."""
        self._unsent_forgotten: list[int] = []
        """Those of them whose caches are not kept."""
        self._step = 0
        self._pending: deque[_Pending] = deque()
        """Steps in flight, oldest first."""
        self._answered_at = 0.0
        self._completion = Completion()
        self._step_timeout = StepTimeout(self._stages)
        self._in_flight = load.in_flight or StepsInFlight(self._stages, self._stages)
        share = load.prefill_chunk_tokens // (CHUNK_SHARE * self._in_flight.prefill_steps)
        self._shared_chunk_tokens = min(load.prefill_chunk_tokens, max(MIN_CHUNK_TOKENS, share))
        """Size of a prefill step while others wait for their next tokens."""
        self._drafting = (
            Drafting(stepper.draft, is_alone=self._stages == 1) if stepper.draft and stepper.can_guess else None
        )
        self._batches = MicroBatches(
            self._in_flight.micro_batches,
            prompts_at_once=PROMPTS_AT_ONCE,
            chunk_tokens=load.prefill_chunk_tokens,
            guesses=stepper.can_guess,
            draft=self._draft if self._drafting else None,
        )

    @property
    def running(self) -> int:
        """Sessions of clients that run."""
        return sum(not session.only_completes for session in self._running.values())

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    @property
    def micro_batches(self) -> int:
        """Number of micro-batches with sessions."""
        return self._batches.in_use

    @property
    def has_work(self) -> bool:
        """Whether `turn` would do anything."""
        can_admit = bool(self._waiting) and self._has_slot_for(next(iter(self._waiting)))
        can_start = can_admit or self._can_complete
        return bool(self._running or self._waits or can_start or self._unsent_ends or self._batches.has_operations)

    def expect(self, seconds_per_token: float) -> None:
        """Tell how long this stage takes per prompt token; the other stages are unknown until their first answer."""
        self._step_timeout.expect(seconds_per_token)

    def complete_kept(self) -> None:
        """The pipeline is new or repaired: find out which kept caches to complete. Call this before any other step."""
        self._issue(StepControl(asks_for_kept=True), None)

    # --- sessions -------------------------------------------------------------------------------

    def open(self, record: OpenSession, channel: Channel) -> None:
        """Queue a session for its origin, or tell the origin why it is refused."""
        if refusal := self._waiting.refusal(record, self._running.values()):
            _send(channel, SessionFailed(record.session_id, *refusal))
            return
        self._numbers += 1
        has_begun = record.emitted > 0 or (record.resumed and self._is_kept(record))
        self._waiting.add(ScheduledSession(self._numbers, record, channel, has_begun))

    def cancel(self, session_id: str, channel: Channel) -> None:
        """End a session at its origin's request; an unknown one has ended already."""
        self._end_where(lambda s: s.channel is channel and s.record.session_id == session_id)

    def origin_lost(self, channel: Channel) -> None:
        """End the sessions of a channel that is gone."""
        self._end_where(lambda session: session.channel is channel)

    def fail_all(self, code: str, what: str) -> None:
        """End every session and tell its origin."""
        for session in (*self._waiting, *self._running.values()):
            _send(session.channel, SessionFailed(session.record.session_id, code, what))
        self._waiting.clear()
        self._running.clear()

    def _end_where(self, matches: Callable[[ScheduledSession], bool]) -> None:
        self._waiting.remove_where(matches)
        self._end([session.number for session in self._running.values() if matches(session)])

    def _end(self, numbers: list[int], failed: Sequence[int] = ()) -> None:
        """End running sessions. The caches of those that `failed` must not be used again."""
        self._batches.remove(numbers)
        unannounced = {start.number for start in self._unsent_starts}
        self._unsent_starts = [start for start in self._unsent_starts if start.number not in numbers]
        for number in numbers:
            if number not in unannounced:
                self._unsent_ends.append(number)
                if number in failed or not self._running[number].record.shares_caches:
                    self._unsent_forgotten.append(number)
            if (resuming := self._resuming.pop(number, None)) and resuming.is_recalled:
                self._batches.free(resuming.cache)
            del self._running[number]

    # --- steps ----------------------------------------------------------------------------------

    def turn(self) -> None:
        """Send one step, or wait for a message if none can be sent.

        Raises:
            PipelineBroken: no session can continue.
        """
        self._admit_waiting()
        if self._can_complete:
            self._complete_next()
        if self._send_next():
            return
        if not self._running and (self._unsent_ends or self._batches.has_operations):
            # No step will follow that could carry this, and the caches must not stay allocated until the next request.
            self._issue(StepControl(), None)
        elif self._waits and not self._read_draft():
            self._wait_for_answer()

    @property
    def _waits(self) -> bool:
        """Whether an answer is due. The very first step is answered when all stages are connected."""
        return bool(self._pending) and not self._pending[-1].control.asks_for_kept

    def _send_next(self) -> bool:
        """Send the next step. A micro-batch goes first if it has not run since the latest prefill step."""
        return (
            self._send(self._batches.next_tokens(waited_for_prompt=True))
            or (self._may_prefill and (self._resume_next() or self._send(self._batches.next_chunk(self._chunk_limit))))
            or self._send(self._batches.next_tokens())
        )

    def _send(self, forward: Forward | None) -> bool:
        if forward is not None:
            control = StepControl(cache=forward.cache, rows=forward.rows, samples=forward.samples)
            self._issue(control, forward.tokens)
        return forward is not None

    def _draft(self, number: int, tokens: Sequence[int]) -> Sequence[int]:
        """The draft model's guesses for a session."""
        assert self._drafting is not None
        return self._drafting.guess(number, self._running[number].record, tokens)

    def _read_draft(self) -> bool:
        """Let the draft model read a part of the only session's text. Returns whether it did."""
        if self._drafting is None or (only := self._batches.only) is None or not self._drafting.read(*only):
            return False
        for pending in self._pending:
            pending.tells_time = False  # this stage may notice its answer late
        return True

    @property
    def _may_prefill(self) -> bool:
        """Whether another prefill step may be in flight. Further ones would only wait in front of the slowest stage."""
        in_flight = sum(not (pending.is_decode or pending.control.asks_for_kept) for pending in self._pending)
        return in_flight < (self._in_flight.prefill_steps if self._batches.decoding else self._stages + 1)

    @property
    def _chunk_limit(self) -> int:
        """Maximum size of the next prefill step. 0: the usual one."""
        return self._shared_chunk_tokens if self._batches.decoding else 0

    @property
    def _can_complete(self) -> bool:
        return not self._running and not self._waiting and self._completion.is_due(time.monotonic())

    def _complete_next(self) -> None:
        """Open a session that completes kept caches."""
        self._numbers += 1
        record = OpenSession(
            session_id=SessionId(f"{self._numbers:032x}"),
            instance_id=self._load.instance_id,
            epoch=self._load.epoch,
            token_ids=self._completion.take(),
            emitted=0,
            max_new_tokens=1,
            stop_token_ids=(),
            sampling=Sampling(seed=0),
            resumed=True,
        )
        self._admit(ScheduledSession(self._numbers, record, cast("Channel", NoOrigin()), has_begun=False))

    def _admit_waiting(self) -> None:
        for session in [session for session in self._running.values() if self._waiting and session.only_completes]:
            self._end([session.number])
            self._completion.put_back(session.record.token_ids)
        while self._waiting and len(self._unsent_starts) < MAX_STARTED:
            first = self._waiting.next(self._running.values())
            if not self._has_slot_for(first) and not (first.has_begun and self._preempt()):
                return
            self._waiting.remove(first)
            self._admit(first)

    def _has_slot_for(self, session: ScheduledSession) -> bool:
        held = 0 if session.has_begun else self._stepper.sessions.places_held(time.monotonic())
        return len(self._running) + held < self._max_running

    def _preempt(self) -> bool:
        """Preempt the youngest session that has not begun: it waits again. False if there is none now."""
        # A session's first token may be in flight.
        sampling = {
            number for pending in self._pending if pending.control.samples for number, *_ in pending.control.rows
        }
        young = [
            session for number, session in self._running.items() if not session.has_begun and number not in sampling
        ]
        if not young:
            return False
        self._end([young[-1].number])
        self._numbers += 1  # to the stages it is a new session
        self._waiting.put_back(replace(young[-1], number=self._numbers))
        return True

    def answered(self, step: int, answer: StepAnswer) -> None:
        """Handle the last stage's answer.

        Raises:
            ProtocolError: it does not answer the oldest step in flight.
        """
        if not self._pending or step != self._pending[0].step:
            oldest = self._pending[0].step if self._pending else "none"
            raise ProtocolError(f"an answer to step {step}", expected=f"one to the oldest step in flight: {oldest}")
        pending = self._pending.popleft()
        now = time.monotonic()
        control = pending.control
        # Recalls, resume steps and guesses take other times.
        if control.cache and not (control.recalls or control.parts or control.has_guesses):
            # Answers to decode steps may arrive together, so only the whole time says something.
            since = pending.sent_at if pending.is_decode else max(pending.sent_at, self._answered_at)
            self._step_timeout.observe(pending.chunk_tokens, now - since, was_idle=pending.tells_time)
        self._answered_at = now
        rows = control.rows
        if control.asks_for_kept:
            own = self._stepper.sessions.kept_sequences(MOST_SEQUENCES)
            self._completion.plan(own, answer.kept_sequences, now)
            return
        if control.recalls:
            self._recalled(rows[0], answer.kept)
            return
        if control.samples:
            sessions, guesses = [token.session for token in answer.tokens], rows[0][2] - 1
            if sessions[: len(rows)] != [number for number, _, _ in rows] or (
                sessions[len(rows) :] != [rows[0][0]] * (len(sessions) - len(rows))
                or len(sessions) - len(rows) > guesses
            ):
                raise ProtocolError(
                    f"tokens of {len(answer.tokens)} sessions",
                    expected=f"those of the {len(rows)} sessions in the step",
                )
            if max(token.token_id for token in answer.tokens) >= self._stepper.vocab_size:
                raise ProtocolError(
                    "a token that is not in the vocabulary", expected=f"below {self._stepper.vocab_size}"
                )
            if self._drafting and not control.parts:
                is_typical = pending.tells_time and self._batches.only
                seconds = now - pending.issued_at if is_typical else None
                self._drafting.answered(guesses, len(sessions) - 1, seconds)
            running = [token for token in answer.tokens if token.session in self._running]
            for session in {token.session for token in running}:
                token_ids = [token.token_id for token in running if token.session == session]
                self._running[session].has_begun = True
                if resuming := self._resuming.get(session):
                    resuming.next_token = token_ids[0]
                else:
                    self._batches.sampled(session, *token_ids)
            for token in running:
                if token.finish == "origin_lost":
                    self._fail(token.session, "peer_lost", "the origin has no channel to the last stage")
            failed = [token.session for token in running if token.finish == "failed"]
            self._end([token.session for token in running if token.finish], failed)
        for number, position, count in () if control.samples else rows:
            if session := self._running.get(number):
                total = len(session.record.token_ids)
                _send(session.channel, Prefilled(session.record.session_id, position + count, total))

    def _admit(self, session: ScheduledSession) -> None:
        record = session.record
        self._running[session.number] = session
        self._unsent_starts.append(
            SessionStart(
                number=session.number,
                session_id=record.session_id,
                origin=session.channel.peer,
                prompt_tokens=len(record.token_ids),
                emitted=record.emitted,
                max_new_tokens=record.max_new_tokens,
                stop_token_ids=record.stop_token_ids,
                sampling=record.sampling,
                resumed=record.resumed,
                has_grammar=record.has_grammar,
            )
        )
        if record.resumed or (record.shares_caches and self._is_kept(record)):
            self._resuming[session.number] = ResumedSession(self._batches.set_aside())
        else:
            self._batches.insert(session.number, record.token_ids, guesses=record.guesses)

    def _is_kept(self, record: OpenSession) -> bool:
        """Whether this stage has kept caches that save the session more time than a recall takes."""
        return self._stepper.sessions.usable_length(record.token_ids) >= LEAST_SHARED_TOKENS

    def _recalled(self, row: tuple[int, int, int], kept: Sequence[Kept]) -> None:
        number, _, tokens = row
        if resuming := self._resuming.get(number):
            if self._running[number].only_completes:  # as if one more token followed: no logits are needed now
                plan = plan_resuming(kept, self._stages, tokens + 1, self._shared_chunk_tokens, least=tokens)
            else:
                plan = plan_resuming(kept, self._stages, tokens, self._shared_chunk_tokens)
            resuming.plan = plan
            log.info(
                "session %d: the stages have or restore %d of %d tokens, the rest is read as a prompt",
                number,
                plan.position,
                tokens,
            )

    def _resume_next(self) -> bool:
        """Send the next step of the first session that can continue, or insert that session into the batches.

        Returns:
            Whether a step was sent.
        """
        for number, resuming in list(self._resuming.items()):
            record = self._running[number].record
            token_ids = record.token_ids
            if not resuming.is_recalled:
                resuming.is_recalled = True
                row = (number, 0, len(token_ids))
                self._issue_alone(StepControl(cache=resuming.cache.number, rows=(row,), recalls=True), token_ids)
                return True
            if (plan := resuming.plan) is None or not resuming.can_continue:
                continue
            if resuming.next_token is not None:
                token_ids = (*token_ids, resuming.next_token)
            if resuming.sent_steps == len(plan.steps) and self._running[number].only_completes:
                self._end([number])
                continue
            if resuming.sent_steps == len(plan.steps):
                self._batches.insert(number, token_ids, resuming.cache, plan.position, guesses=record.guesses)
                del self._resuming[number]
                continue
            step = plan.steps[resuming.sent_steps]
            resuming.sent_steps += 1
            row = (number, step.start, step.end - step.start)
            control = StepControl(cache=resuming.cache.number, rows=(row,), samples=step.samples, parts=step.parts)
            self._batches.reads_prompt()
            self._issue_alone(control, token_ids[step.start : step.end])
            return True
        return False

    def _issue_alone(self, control: StepControl, token_ids: Sequence[int]) -> None:
        """Send a step that runs for one session alone."""
        self._issue(control, mx.array([list(token_ids)], mx.int32))

    def _issue(self, control: StepControl, tokens: Any) -> None:
        """Start the next step. It also carries all starts, ends and cache operations since the step before."""
        operations = self._batches.take_operations()
        started, self._unsent_starts = tuple(self._unsent_starts), []
        ended, self._unsent_ends = tuple(self._unsent_ends), []
        forgotten, self._unsent_forgotten = tuple(self._unsent_forgotten), []
        control = replace(control, operations=operations, started=started, ended=ended, forgotten=forgotten)
        self._step += 1
        now = time.monotonic()
        pending = _Pending(self._step, control, now, tells_time=not self._pending, issued_at=now)
        if pending.is_decode:
            pending.tells_time = all(other.is_decode for other in self._pending)
        else:
            for other in self._pending:
                other.tells_time = False  # this stage may notice its answer late
        if self._pending and self._pending[0].control.asks_for_kept:
            self._pending[0].sent_at = time.monotonic()  # until now, a stage may have been loading
        self._pending.append(pending)
        self._run_step(self._step, control, tokens)
        pending.sent_at = time.monotonic()

    def _wait_for_answer(self) -> None:
        oldest = self._pending[0]
        allowed = self._step_timeout.allowance(oldest.chunk_tokens)
        if oldest.control.has_guesses:  # without fast kernels, each of them takes as long as a decode step
            allowed = max(allowed, self._step_timeout.allowance(oldest.control.rows[0][2]))
        now = time.monotonic()
        left = max(max(oldest.sent_at, self._answered_at) + allowed - now, LEAST_WAIT_SECONDS)
        if not self._wait(left):
            woke_at = time.monotonic()
            if woke_at - now - left > HELD_UP_SECONDS:
                self._answered_at = woke_at
                return
            raise PipelineBroken(
                "samples", self._stages - 1, f"step {oldest.step} was not answered within {allowed:.1f} s"
            )

    def _fail(self, number: int, code: str, what: str) -> None:
        if session := self._running.get(number):
            _send(session.channel, SessionFailed(session.record.session_id, code, what))


def max_step_tokens(load: LoadSeat) -> int:
    """Tokens of the largest step that a stage accepts. First stages of earlier releases read several prompts in one step."""
    concurrency = load.placement.concurrency
    return max(concurrency, min(PROMPTS_AT_ONCE, concurrency) * load.prefill_chunk_tokens)


def _send(channel: Channel, record: RunnerRecord) -> None:
    channel.send(Frame(FrameKind.RECORD, 0, 0, RUNNER_RECORDS.encode(record)))
