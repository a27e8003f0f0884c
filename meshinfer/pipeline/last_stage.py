"""The last stage's sampler: it turns logits into tokens and sends each token straight to its origin.

Only the last stage decides what the next token is and when a session ends; the first stage learns both from its
replies. A token depends only on the logits and on the seed and the token's index, so a session gives the same text
alone, in a batch, and after it was resumed on other nodes.

If a response has to match a grammar, its origin sends the grammar here before it opens the session
(`pipeline.grammars`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import EngineFault, MeshinferError, OutOfMemory, ProtocolError, Refused
from meshinfer.base.ids import SessionId
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.sampling import Sample, SampleInput, Sampler, needs_history
from meshinfer.pipeline.grammars import GrammarPrepared, Grammars, Key
from meshinfer.pipeline.speculation.draft_acceptance import verified_samples
from meshinfer.wire.images import with_placeholders
from meshinfer.wire.records import (
    LOWEST_LOGPROB,
    DraftCounts,
    GrammarReady,
    PromptScores,
    RunnerRecord,
    Sampling,
    SessionFailed,
    StageReports,
    Token,
    UseGrammar,
)
from meshinfer.wire.steps import SampledToken, SessionStart, StepAnswer, StepControl

SendRecord = Callable[[str, RunnerRecord], bool]
"""Sends a record to the origin with this certificate fingerprint. Returns False if that origin is not connected."""

PrepareNext = Callable[[], Callable[[Array], None] | None]
"""Returns a function that submits the seat's next step, given this step's tokens. None if no step can follow yet."""

_SCORED_AT_ONCE = 4
"""Number of prompt positions whose log-probabilities are computed in one call of the sampler.

It is small because on a GPU each position needs 3 MB of temporary arrays, given a vocabulary of 250,000.
"""


@dataclass(slots=True)
class _Session:
    """The last stage's sampling state for one session."""

    start: SessionStart
    index: int
    """Index of the next token among the generated ones."""
    needs_history: bool
    seen: Sequence[int] = ()
    """All of the session's tokens so far if its sampling penalties need them, otherwise empty."""
    cached_tokens: int | None = None
    """Length of the session's prefix cache hit across all stages. None until its first compute step."""
    head_drafts: tuple[int, ...] = ()
    """The draft tokens that the MTP head proposed after the session's latest token."""
    times: StageReports = ()
    """Those of its latest decode step, which the next token reports."""
    failure: MeshinferError | None = None
    """An error from computing the prompt's log-probabilities.

    It is reported when the first token is sampled, because the last stage can end a session only in a sampling step.
    """
    _history: NDArray[np.int64] = field(default_factory=lambda: np.zeros(0, np.int64))

    def see(self, position: int, token_ids: Sequence[int]) -> None:
        """Write `token_ids` into the session's token history (`seen`) at `position`, dropping any later tokens.

        The history is stored as an array, because converting a list of 128,000 ids for the sampler would take 5 ms.
        """
        end = position + len(token_ids)
        if end > len(self._history):
            self._history = np.resize(self._history, 2 * end)
        self._history[position:end] = token_ids
        self.seen = self._history[:end].data

    @property
    def key(self) -> Key:
        return self.start.origin, self.start.session_id

    @property
    def is_at_limit(self) -> bool:
        """Whether the next token is the last one that the session may generate."""
        return self.index + 1 - self.start.emitted >= self.start.max_new_tokens


class LastStage:
    """Samples the next token of every session of an instance. It runs on the last stage."""

    def __init__(
        self,
        send: SendRecord,
        vocab_size: int,
        max_sessions: int,
        sampler: Sampler,
        grammars: Grammars | None = None,
    ) -> None:
        """Without `grammars`, sessions that have a grammar are refused."""
        self._send = send
        self._grammars = grammars
        self._sampler = sampler
        self._vocab_size = vocab_size
        self._max_sessions = max_sessions
        self._sessions: dict[int, _Session] = {}
        """The sessions that have started and not yet ended, by number."""
        self.tokens = 0
        """Total number of tokens that this stage has sampled, over all sessions."""

    @property
    def sessions(self) -> int:
        return len(self._sessions)

    def start_of(self, number: int) -> SessionStart | None:
        """The parameters with which a session was started, or None if it has ended."""
        return session.start if (session := self._sessions.get(number)) else None

    def head_proposed(self, number: int, tokens: tuple[int, ...]) -> None:
        """Remember the MTP head's draft tokens for a session, so that the statistics can attribute them to the head."""
        self._sessions[number].head_drafts = tokens

    def timed(self, control: StepControl, times: StageReports) -> None:
        for number, _, _ in control.rows:
            if session := self._sessions.get(number):
                session.times = times

    def use_grammar(self, origin: str, record: UseGrammar) -> None:
        """Start preparing a session's grammar. The origin opens the session only after it receives `GrammarReady`."""
        if self._grammars is None:
            self._send(
                origin,
                SessionFailed(record.session_id, Refused.code, "this runner cannot make an answer follow a format"),
            )
        else:
            self._grammars.use(origin, record)

    def prepared(self, result: GrammarPrepared) -> None:
        """Notify the origin that its grammar is ready, or that the session has failed."""
        origin, session_id = result.key
        if result.error is None:
            self._send(origin, GrammarReady(session_id))
        else:
            self._fail(result.key, result.error)

    def cancel(self, origin: str, session_id: SessionId) -> None:
        """Free the session's grammar. The first stage ends the session itself."""
        if self._grammars is not None:
            self._grammars.forget((origin, session_id))

    def origin_lost(self, origin: str) -> None:
        if self._grammars is not None:
            self._grammars.forget_origin(origin)

    def finish_step(
        self,
        control: StepControl,
        token_ids: Sequence[Sequence[int]],
        logits: Array,
        prepare_next: PrepareNext | None = None,
        check_logits: Callable[[], None] = lambda: None,
    ) -> StepAnswer:
        """Finish a step that has passed all stages, and build the reply for the first stage.

        Args:
            control: the step's control part.
            token_ids: the step's input, one row for each session, with padding.
            logits: [rows, vocabulary] if the step `needs_logits`, else None.
            prepare_next: called before a decode step's logits are read, unless a session is about to end.
            check_logits: called if sampling fails. It may raise, which interrupts the sessions instead of failing them.

        Raises:
            ProtocolError: the step refers to sessions that are unknown here.
        """
        for number in control.ended:
            self._sessions.pop(number, None)
        self._begin(control.started)
        rows = [self._session(number) for number, _, _ in control.rows]
        for row, ids, (_, position, count) in zip(rows, token_ids, control.rows, strict=True):
            if row.cached_tokens is None and not control.recalls:
                row.cached_tokens = position
            if row.needs_history:
                if position > len(row.seen):
                    raise ProtocolError(f"tokens from position {position}", expected=f"from {len(row.seen)} at most")
                # Append only this step's tokens to the history for penalties. After a prefix cache hit, the cache
                # lookup step has already added the earlier tokens.
                row.see(position, with_placeholders(ids[:count], row.start.images, position))
        if control.scored_ids and not rows[0].failure:
            try:
                self._score(rows[0].start, control, logits)
            except EngineFault, OutOfMemory:
                raise
            except MeshinferError as error:
                check_logits()
                rows[0].failure = error
        if not control.samples:
            return StepAnswer(kept=control.restore.reports if control.restore else control.kept)
        for row, ids in zip(rows, token_ids, strict=True):  # while a GPU computes the logits
            if len(ids) > 1 and self._grammars and row.start.has_grammar:
                self._grammars.expect(row.key, ids[1:])
            indices = range(row.index, row.index + len(ids) + control.wanted_drafts)
            self._sampler.expect(row.start.sampling, indices, self._vocab_size)
        if control.has_draft_tokens:
            stride = len(logits) // len(rows)  # an engine may pad the rows
            own = (logits[at * stride : at * stride + len(ids)] for at, ids in enumerate(token_ids))
            verified = map(partial(self._verify, check_logits=check_logits), rows, token_ids, own, strict=True)
            return StepAnswer(tuple(chain.from_iterable(verified)))
        ends = control.parts or any(row.is_at_limit or row.failure for row in rows)
        go_on = prepare_next() if prepare_next and not ends else None
        samples = self._sample(rows, logits, go_on)
        if any(isinstance(each, MeshinferError) for each in samples):
            check_logits()
        # A step that runs ahead needs all its rows. The closed channel of a lost origin ends its sessions soon after.
        pairs = zip(rows, samples, strict=True)
        return StepAnswer(tuple(self._emit(row, token, needs_origin=go_on is None) for row, token in pairs))

    def fail_all(self, code: str, what: str) -> None:
        """Fail every session, and notify its origin."""
        for session in self._sessions.values():
            self._send(session.start.origin, SessionFailed(session.start.session_id, code, what))
        self._sessions.clear()
        if self._grammars is not None:
            # `clear` also drops the grammars of sessions that are not open yet. Their origins learn from the first
            # stage, or from gossip, that the instance has stopped.
            self._grammars.clear()

    def _score(self, start: SessionStart, control: StepControl, logits: Array) -> None:
        """Send the log-probabilities of a prefill chunk's prompt tokens to the origin, without bias or penalties.

        Each is obtained by masking the sampler so that it can pick only the actual token. The sampler still normalises
        log-probabilities over the whole vocabulary.
        """
        sampling = Sampling(seed=0, temperature=0, top_logprobs=max(start.sampling.top_logprobs, 0))
        samples: list[Sample] = []
        for first in range(0, len(control.scored_ids), _SCORED_AT_ONCE):
            part = slice(first, first + _SCORED_AT_ONCE)
            masks = ((1 << token).to_bytes(token // 8 + 1, "little") for token in control.scored_ids[part])
            inputs = [SampleInput(sampling, 0, allowed=mask) for mask in masks]
            samples += self._sampler.sample(logits[part], inputs, self._vocab_size)
        # The mask allows only the prompt's actual token. If the sampler returned a different one, the actual token's
        # logit was minus infinity.
        scores = tuple(
            ((sample.logprob or 0.0) if sample.token_id == token else LOWEST_LOGPROB, sample.top_logprobs)
            for sample, token in zip(samples, control.scored_ids, strict=True)
        )
        self._send(start.origin, PromptScores(start.session_id, control.rows[0][1] + 1, scores))

    def _verify(
        self, row: _Session, token_ids: Sequence[int], logits: Array, check_logits: Callable[[], None]
    ) -> Iterator[SampledToken]:
        """Emit the accepted draft tokens of a speculative step, and the token after them."""
        seen = row.seen
        at_once = self._sampler.waits_for_device and not row.start.has_grammar
        samples = self._sample_at_once(row, logits) if at_once else None

        def sample_at(index: int) -> Sample | MeshinferError:
            row.seen = seen[: len(seen) - len(token_ids) + index + 1]
            sample = samples[index] if samples else self._sample([row], logits[index : index + 1])[0]
            if isinstance(sample, MeshinferError):
                check_logits()
            return sample

        for sample, counts in verified_samples(token_ids[1:], row.head_drafts, sample_at):
            token = self._emit(row, sample, counts)
            yield token
            if token.finish:
                return

    def _sample_at_once(self, row: _Session, logits: Array) -> list[Sample] | None:
        """Sample all positions of a speculative step with one wait for the GPU. Returns None if any of them fails."""
        first, count = self._next(row), len(logits)
        inputs = [
            replace(first, index=first.index + index, seen=row.seen[: len(row.seen) - count + index + 1])
            for index in range(count)
        ]
        try:
            return self._sampler.sample(logits, inputs, self._vocab_size)
        except MeshinferError:
            return None

    def _begin(self, started: Sequence[SessionStart]) -> None:
        for start in started:
            ids = [token for token, _ in start.sampling.logit_bias]
            if max(ids, default=0) >= self._vocab_size:
                raise ProtocolError(
                    f"session {start.session_id} has a logit bias for token {max(ids)}",
                    expected=f"token ids below {self._vocab_size}",
                )
            if start.emitted > start.prompt_tokens:
                raise ProtocolError(
                    f"{start.emitted} tokens of session {start.session_id} are said to be generated already",
                    expected=f"at most {start.prompt_tokens}, as many as it has",
                )
            if start.number in self._sessions or len(self._sessions) >= self._max_sessions:
                raise ProtocolError(
                    f"session {start.number} cannot start: its number is in use, or {len(self._sessions)} sessions are open",
                    expected=f"a new number, and at most {self._max_sessions} sessions",
                )
            self._sessions[start.number] = _Session(start, start.emitted, needs_history(start.sampling))

    def _session(self, number: int) -> _Session:
        if number not in self._sessions:
            raise ProtocolError(f"a row of session {number}", expected="one that has started and not ended")
        return self._sessions[number]

    def _sample(
        self, rows: Sequence[_Session], logits: Array, go_on: Callable[[Array], None] | None = None
    ) -> list[Sample | MeshinferError]:
        faults: list[MeshinferError] = []

        def guarded(tokens: Array) -> None:
            assert go_on
            try:
                go_on(tokens)
            except MeshinferError as error:
                faults.append(error)
                raise

        inputs = None
        try:
            inputs = [self._next(row) for row in rows]
            return list(self._sampler.sample(logits, inputs, self._vocab_size, go_on and guarded))
        except MeshinferError as error:
            if faults or (inputs and isinstance(error, EngineFault | OutOfMemory)):
                raise  # the engine has failed, in this step or the next, and not a session
            if len(rows) == 1:
                return [error]
        # Some row has NaN logits or a failing grammar. Sample each row alone, so that only that session fails.
        return [self._sample([row], logits[index : index + 1])[0] for index, row in enumerate(rows)]

    def _next(self, row: _Session) -> SampleInput:
        start = row.start
        allowed = None
        if start.has_grammar:
            if self._grammars is None:
                raise Refused("this runner cannot make an answer follow a format")
            allowed = self._grammars.allowed(row.key, row.index)
        prompt_tokens = start.prompt_tokens - start.emitted
        return SampleInput(start.sampling, row.index, row.seen, prompt_tokens, allowed, start.stop_token_ids)

    def _fail(self, key: Key, error: MeshinferError) -> None:
        origin, session_id = key
        self.cancel(origin, session_id)
        self._send(origin, SessionFailed(session_id, error.code, str(error)[:2048]))

    def _emit(
        self,
        session: _Session,
        sample: Sample | MeshinferError,
        drafts: DraftCounts | None = None,
        *,
        needs_origin: bool = True,
    ) -> SampledToken:
        start, sample = session.start, session.failure or sample
        if isinstance(sample, MeshinferError):
            self._fail(session.key, sample)
            del self._sessions[start.number]
            return SampledToken(start.number, 0, "failed")
        finish = ""
        if sample.token_id in start.stop_token_ids:
            finish = "stop"
        elif session.is_at_limit:
            finish = "length"
        # Report cached tokens only with a new session's first token. A resumed session may just have hit its own
        # earlier KV cache.
        cached_tokens = (session.cached_tokens or 0) if session.index == 0 and not start.resumed else 0
        token = Token(
            start.session_id,
            session.index,
            sample.token_id,
            finish,
            sample.logprob,
            sample.top_logprobs,
            cached_tokens,
            drafts,
            session.times,
        )
        session.head_drafts = session.times = ()
        session.index += 1
        self.tokens += 1
        was_sent = self._send(start.origin, token) or not needs_origin
        if finish or not was_sent:
            del self._sessions[start.number]
        if self._grammars is not None and start.has_grammar:
            if finish:
                self._grammars.forget(session.key)
            else:
                self._grammars.advance(session.key, sample.token_id)
        return SampledToken(start.number, sample.token_id, finish if was_sent else "origin_lost")
