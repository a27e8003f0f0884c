"""Decides which sessions run at the first stage, and changes their phases.

    waiting ──cache hit, or reopened──► resuming ──► prefilling ──► decoding
       └────────────────otherwise───────────────────────┘

A preempted session returns to the queue. A session ends in any phase when it is cancelled, or when its *origin* (the
node that serves its client) is lost. A low-priority session (marked `yields`) ends as soon as any other one arrives.

**Order.** Sessions are admitted first come, first served. After a failover they all reconnect at once in any order, so
sessions that already produced tokens go first: their clients have read part of the response. If no slot is free, such a
session preempts one that has produced no token yet, which then waits again. For a few seconds after a failover, new
sessions also leave slots free for interrupted ones (`pipeline.caching.prefix_cache.HOLD_SECONDS`). A session waits
while another session, from any origin, is computing its prefix. The queue is in `pipeline.scheduling.waiting_sessions`.

**Priority.** A more urgent session goes first, and preempts less urgent ones if it lacks a slot or room in the pool. A
starved session gets the next free slot, and keeps it for `_SAFE_SECONDS`. Guests (users of a client key) cannot
keep the laptop owner's sessions out of all slots.

**One KV pool.** A session also waits until it fits into the pool (`planning.capacity.kv_pool`). Before a step that
would overfill the pool, micro-batches are split to remove padding. If that is not enough, the youngest of the least
urgent sessions is preempted. Its KV cache joins the prefix cache, and it is resumed with the tokens that it has, as
after a failover. Its origin only sees a pause.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from meshinfer.base.sequences import shared_length
from meshinfer.pipeline.caching.resume import ResumedSession
from meshinfer.pipeline.caching.snapshots import LEAST_SHARED_TOKENS, WORTH_SECONDS, choose_snapshots
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.scheduling.batching import MicroBatches
from meshinfer.pipeline.scheduling.chunk_size import ChunkSize
from meshinfer.pipeline.scheduling.fair_share import FairShare
from meshinfer.pipeline.scheduling.pending_steps import PendingSteps
from meshinfer.pipeline.scheduling.waiting_sessions import ScheduledSession, WaitingSessions
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_encoding import ImageEncoding
from meshinfer.pipeline.vision.image_positions import hit_end
from meshinfer.planning.capacity.kv_pool import Age, KvPool, PoolClaim
from meshinfer.wire.records import OpenSession, SessionFailed
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import MAX_STARTED, SessionStart, StepControl

log = logging.getLogger(__name__)

LONG_PROMPT_TOKENS = 512
"""After a failover has replaced the first stage, prompts of this length get a cache lookup even if that stage misses.

The later stages may still have the prompt cached. The lookup takes one pass through the pipeline, which is less than 1
% of such a prompt's prefill.
"""
_COMMON_TOKENS = 256
"""Minimum shared prefix for which a session waits to reuse another session's prefill.

The wait ends when that prefill is this many tokens past the prefix, because the prefix's last block and snapshot are
stored by then.
"""
_SAFE_SECONDS = 5.0
"""How long a starved low-priority session is safe from preemption. With one slot, a chat may wait this long."""
_YIELDED = "queue_full", "another session goes first"


class SessionAdmission:
    """Admits, preempts and ends an instance's sessions, registering them with `batches`, `shares` and `images`."""

    def __init__(
        self,
        load: LoadSeat,
        stage: PipelineStage,
        batches: MicroBatches,
        shares: FairShare,
        images: ImageEncoding,
        pending: PendingSteps,
        chunks: ChunkSize,
    ) -> None:
        self._stage, self._pending, self._chunks = stage, pending, chunks
        self._batches, self._shares, self._images = batches, shares, images
        self._pool = KvPool(load.placement.pool_tokens)
        self._max_running = min(load.placement.slots, stage.max_rows)
        self._is_newcomer = len(load.placement.stages) > 1 and load.epoch > 1 and not stage.sessions.kept
        self.waiting = WaitingSessions(load, stage.vocab_size, takes_images=stage.vision is not None)
        self.running: dict[int, ScheduledSession] = {}
        """The sessions that are resuming, prefilling or decoding, by number."""
        self._numbers = 0
        self._unsent_starts: list[SessionStart] = []
        """Newly admitted sessions that the other stages do not know yet. The next step announces them."""
        self._unsent_ends: list[int] = []
        """Numbers of ended sessions that no step has reported to the other stages yet."""
        self._unsent_forgotten: list[int] = []
        """Ended sessions whose KV cache is discarded."""

    @property
    def has_unsent_ends(self) -> bool:
        """Whether sessions have ended whose KV caches are not in the prefix cache yet."""
        return bool(self._unsent_ends)

    def resuming(self) -> dict[int, ResumedSession]:
        return {number: one.phase for number, one in self.running.items() if isinstance(one.phase, ResumedSession)}

    def with_changes(self, control: StepControl) -> StepControl:
        """Attach to `control` all session starts, session ends and cache operations since the previous step."""
        operations = self._batches.take_operations()
        started, self._unsent_starts = tuple(self._unsent_starts), []
        ended, self._unsent_ends = tuple(self._unsent_ends), []
        forgotten, self._unsent_forgotten = tuple(self._unsent_forgotten), []
        return replace(control, operations=operations, started=started, ended=ended, forgotten=forgotten)

    # --- starts ---------------------------------------------------------------------------------

    def open(self, record: OpenSession, channel: Channel) -> None:
        """Queue a session, or send its origin the reason for refusing it."""
        if record.takeover:
            self._end_taken_over(record)
        if refusal := self.waiting.refusal(record, self.running.values()):
            send_record(channel, SessionFailed(record.session_id, *refusal))
            return
        others = (*self.waiting, *self.running.values())
        if record.yields and others:
            send_record(channel, SessionFailed(record.session_id, *_YIELDED))
            return
        for other in others:
            if other.record.yields:
                send_record(other.channel, SessionFailed(other.record.session_id, *_YIELDED))
        self.end_where(lambda one: one.record.yields)
        self._numbers += 1
        has_begun = record.emitted > 0 or (record.resumed and self._is_kept(record))
        age = 0 if has_begun else 1, self._numbers
        leaders = {} if has_begun else self._leaders(record)
        self.waiting.add(ScheduledSession(self._numbers, record, channel, has_begun, age, leaders=leaders))

    def _end_taken_over(self, new: OpenSession) -> None:
        """When another origin takes over a request, end the old session, so that the new one can reuse its KV cache.

        The old session may still be running, because the channel to a suspended origin stays open for seconds after the
        mesh has noticed the loss.
        """

        def is_replaced(old: ScheduledSession) -> bool:
            return old.record.session_id == new.session_id and old.record.takeover < new.takeover

        for old in filter(is_replaced, (*self.waiting, *self.running.values())):
            send_record(old.channel, SessionFailed(new.session_id, "refused", "another origin has taken it over"))
        self.end_where(is_replaced)

    def _leaders(self, own: OpenSession) -> dict[int, int]:
        """Find other sessions whose prefill will cache a prefix of this prompt, so that it is worth waiting for them.

        Returns the length of the shared prefix, by session number.
        """
        if not (own.shares_caches and self._stage.reader):
            return {}
        prompts = {one.number: one.record for one in (*self.waiting, *self.running.values()) if not one.generated}
        common = {
            number: length
            for number, other in prompts.items()
            if other.shares_caches and other.stores_cache and other.cache_salt == own.cache_salt
            if other.priority <= own.priority
            if (length := shared_length(own.reusable_ids, other.token_ids)) >= _COMMON_TOKENS
        }
        cached = self._cached_length(own) if common else 0
        return {number: length for number, length in common.items() if length >= cached + _COMMON_TOKENS}

    def is_following(self, session: ScheduledSession) -> bool:
        """Whether a session waits while another one computes the start of its prompt."""
        return any(
            (leader := self.running.get(number))
            and not leader.generated
            and leader.prefilled_tokens < length + _COMMON_TOKENS
            for number, length in session.leaders.items()
        )

    def admit_waiting(self, now: float) -> bool:
        """Admit the waiting sessions that fit.

        Returns False if a step must first report ended sessions, whose KV caches the new sessions may reuse.
        """
        self.waiting.promote_owner(self.running.values(), now)
        # Limit the preemptions. An admission can reorder the queue, so sessions could otherwise preempt each other
        # forever.
        preemptions = self._max_running
        while self.waiting and len(self._unsent_starts) < MAX_STARTED:
            if preemptions and (self._preempt_for_begun() or self._preempt_for_urgent(now)):
                preemptions -= 1
                continue
            if (session := self.next_admitted(now)) is None:
                break
            if self._unsent_ends:
                return False
            if session.starves_at <= now:
                session.safe_until = now + _SAFE_SECONDS
            self.waiting.remove(session)
            self._admit(session)
        return True

    def next_admitted(self, now: float) -> ScheduledSession | None:
        """The waiting session that can be admitted now."""
        starved = self.waiting.starved(self.running.values(), now)
        if not self.waiting or len(self.running) >= self._max_running:
            return None
        kept, waiting = self._stage.sessions, self.waiting.in_order(self.running.values())
        held_slots, held_tokens = kept.places_held(now), kept.tokens_held(now)
        displaced = self._displaced_by(waiting[0], now)
        # After a failover, slots and KV pool tokens are reserved for interrupted sessions. Ignore that reservation if
        # the first waiting session would preempt a resumed session anyway.
        if any(one.has_begun for one in displaced):
            held_slots = held_tokens = 0
        has_slot = len(self.running) + held_slots < self._max_running
        waiting = [one for one in waiting if (has_slot or one.has_begun) and one not in displaced]
        waiting = [one for one in waiting if not self.is_following(one)]
        if starved and starved in waiting:
            if self._pool.fits(starved.claim(), self._claims(), held_tokens):
                return starved
            # Only interactive sessions (priority < 0) may overtake the starved session while it does not fit.
            waiting.sort(key=lambda one: (one.record.priority >= 0, one is not starved))
        index = self._pool.next_admitted((one.claim() for one in waiting), self._claims(), held_tokens)
        return None if index is None else waiting[index]

    def _displaced_by(self, first: ScheduledSession, now: float) -> set[ScheduledSession]:
        """The waiting sessions that must not be admitted before `first`, because `first` would then preempt them."""
        displaced = set[ScheduledSession]()
        for yields in (partial(_yields_to_begun, first), partial(_yields_to_urgent, first.record.priority, now)):
            if found := [one for one in self.waiting if yields(one) and one.starves_at > now]:
                ages = {one.age for one in self.running.values() if yields(one)}
                if self._pool.fits(first.claim(), [one for one in self._claims() if one.age not in ages]):
                    displaced.update(found)
        return set() if self.is_following(first) else displaced

    def _admit(self, session: ScheduledSession) -> None:
        record = session.record
        self.running[session.number] = session
        self._shares.add(session.number)
        self._images.add(session)
        cached = self._cached_length(record)
        session.snapshots = self._snapshots_for(session, cached)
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
                snapshots=session.snapshots,
                stores_cache=record.stores_cache and record.shares_caches,
                images=record.images,
                cache_salt=record.cache_salt,
            )
        )
        others_may_have_it = self._is_newcomer and record.shares_caches and len(record.token_ids) >= LONG_PROMPT_TOKENS
        if record.reusable_ids and (record.resumed or cached >= LEAST_SHARED_TOKENS or others_may_have_it):
            session.phase = ResumedSession(self._batches.set_aside(), images=record.images)
        else:
            session.phase = "prefilling"
            self._batches.insert(session.number, record.token_ids, guesses=record.guesses, priority=record.priority)

    def advance_phases(self) -> None:
        """Move resumed sessions to prefill, and prefilled ones to decode."""
        for number, resuming in self.resuming().items():
            if resuming.plan is None or resuming.next_step or not resuming.can_continue:
                continue
            session = self.running[number]
            token_ids, speculates = (*session.record.token_ids, *session.generated), session.record.guesses
            position, priority = resuming.plan.position, session.record.priority
            self._batches.insert(number, token_ids, resuming.cache, position, guesses=speculates, priority=priority)
            session.phase = "prefilling"
        for number in self._batches.regroup():
            self.running[number].phase = "decoding"

    def _cached_length(self, record: OpenSession) -> int:
        """The length, in tokens, of this stage's longest prefix cache hit for the session, in memory or on disk."""
        if not (record.shares_caches and record.reusable_ids):
            return 0
        tokens, reader = record.reusable_ids, self._stage.reader
        stored = reader.positions(tokens, len(tokens) - 1, record.cache_salt) if reader else ()
        return max((self._stage.sessions.usable_length(tokens, record.cache_salt), *stored))

    def _snapshots_for(self, session: ScheduledSession, cached: int) -> tuple[int, ...]:
        record, kept = session.record, self._stage.sessions
        if not (self._stage.needs_snapshots and record.shares_caches):
            return ()
        tokens = record.token_ids
        held, shared = kept.snapshot_positions(tokens, record.cache_salt), kept.shared_length(tokens, record.cache_salt)
        spacing = self._chunks.unsplit_tokens(cached, WORTH_SECONDS)
        chosen = choose_snapshots(len(tokens) - record.emitted, record.outline, held, cached, shared, spacing)
        return tuple(dict.fromkeys(hit_end(record.images, position) for position in chosen))

    def _is_kept(self, record: OpenSession, position: int = 0) -> bool:
        """Whether the prefix cache in memory has a hit that ends at least LEAST_SHARED_TOKENS beyond `position`."""
        usable = self._stage.sessions.usable_length(record.reusable_ids, record.cache_salt)
        return usable >= position + LEAST_SHARED_TOKENS

    # --- the KV pool ----------------------------------------------------------------------------

    def free_tokens(self) -> int:
        return self._pool.tokens - sum(self._held_tokens().values()) - self._batches.padding_tokens

    def spare_tokens(self) -> int:
        """The number of KV pool tokens that may be spent on padding, across all micro-batches."""
        return self._pool.spare_tokens(self._claims())

    def make_room(self) -> bool:
        """Free KV pool space by reducing padding, or else by preempting the youngest session.

        Returns False if the preemption must wait, because a token of that session is still being sampled.
        """
        return self._batches.reduce_padding() or self._preempt(max(self.running.values(), key=_dispensability))

    def restart_overtaken(self) -> None:
        """Restart the prefills for which the prefix cache has gained a hit well beyond their current position.

        This happens when a client's retry arrives before its first attempt has been cancelled and cached.
        """
        for number, positions in self._batches.prompts().items():
            session = self.running[number]
            if (
                session.record.shares_caches
                and not session.was_preempted
                and self._is_kept(session.record, positions.start)
            ):
                self._preempt(session)

    def _preempt_for_begun(self) -> bool:
        """Preempt a new session to make room for a waiting session that has already begun. Returns True if it did.

        A session has begun if it has generated tokens, or is resuming from a cached prefix.
        """
        if not next(iter(self.waiting)).has_begun or not (first := self.waiting.next(self.running.values())).has_begun:
            return False
        young = {one.age: one for one in self.running.values() if _yields_to_begun(first, one)}
        claim, running = first.claim(), self._claims()
        if self.is_following(first) or (len(running) < self._max_running and self._pool.fits(claim, running)):
            return False
        would_fit = self._pool.fits(claim, [one for one in running if one.age not in young])
        return would_fit and any(self._preempt(young[age]) for age in sorted(young, reverse=True))

    def _preempt_for_urgent(self, now: float) -> bool:
        """Preempt a less urgent session to make room for the first waiting one. Returns True if it did."""
        urgency = min(one.record.priority for one in self.waiting)
        victims = [one for one in self.running.values() if _yields_to_urgent(urgency, now, one)]
        if not victims or self.is_following(first := self.waiting.next(self.running.values())):
            return False
        claim, running = first.claim(), self._claims()
        if len(running) < self._max_running and self._pool.fits(claim, running):
            return False
        ages, least = {one.age for one in victims}, max(one.record.priority for one in victims)
        if not self._pool.fits(claim, [one for one in running if one.age not in ages]):
            return False
        victims.sort(key=_dispensability, reverse=True)
        return any(self._preempt(one) for one in victims if one.record.priority == least)

    def _preempt(self, session: ScheduledSession) -> bool:
        """Move a running session back to the queue.

        Returns False, without preempting, while a token of the session is being sampled. The origin will receive that
        token, so the requeued session must include it.
        """
        if any(pending.control.samples and session.number in pending.sessions for pending in self._pending):
            return False
        log.info("session %d is preempted at %d tokens", session.number, session.claim().tokens)
        self.end([session.number])
        # The other stages treat a preempted session as a new one when it resumes, so it needs a new number.
        self._numbers += 1
        self.waiting.put_back(session.preempted(self._numbers))
        return True

    def _held_tokens(self) -> dict[int, int]:
        """Tokens in each running session's KV cache.

        For a resuming session, all its tokens are counted, because some stage may already have cached them.
        """
        resuming = {number: len(self.running[number].record.token_ids) for number in self.resuming()}
        return self._batches.positions | resuming

    def _claims(self) -> list[PoolClaim]:
        return [self.running[number].claim(held) for number, held in self._held_tokens().items()]

    # --- ends -----------------------------------------------------------------------------------

    def fail_all(self, code: str, what: str) -> None:
        """Fail every session, and notify its origin."""
        for session in (*self.waiting, *self.running.values()):
            send_record(session.channel, SessionFailed(session.record.session_id, code, what))
            self._images.remove(session.number)
        self.waiting.clear()
        self.running.clear()

    def end_where(self, matches: Callable[[ScheduledSession], bool]) -> None:
        self.waiting.remove_where(matches)
        self.end([session.number for session in self.running.values() if matches(session)])

    def end(self, numbers: list[int], failed: Sequence[int] = ()) -> None:
        """End the running sessions `numbers`. The KV caches of the sessions in `failed` are discarded, not cached."""
        self._batches.remove(numbers)
        unannounced = {start.number for start in self._unsent_starts}
        self._unsent_starts = [start for start in self._unsent_starts if start.number not in numbers]
        for number in numbers:
            session = self.running.pop(number)
            if number not in unannounced:
                self._unsent_ends.append(number)
                if number in failed or not session.record.shares_caches:
                    self._unsent_forgotten.append(number)
            if isinstance(session.phase, ResumedSession) and session.phase.is_recalled:
                self._batches.free(session.phase.cache)
            self._shares.remove(number)
            self._images.remove(number)


def _yields_to_begun(first: ScheduledSession, session: ScheduledSession) -> bool:
    is_younger = session.age > first.age and session.record.priority >= first.record.priority
    return first.has_begun and not session.has_begun and is_younger


def _yields_to_urgent(urgency: int, now: float, session: ScheduledSession) -> bool:
    return session.record.priority > urgency and now >= session.safe_until


def _dispensability(session: ScheduledSession) -> tuple[int, Age]:
    return session.record.priority, session.age
