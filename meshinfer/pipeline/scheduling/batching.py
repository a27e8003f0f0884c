"""Continuous batching in the first stage: which sessions run together, and the rows of their forward passes.

Running sessions are spread over *micro-batches*. Each has its own cycle: a forward pass with one token of each of its
sessions, and the next one when the last stage has sampled their tokens. While one stage computes a micro-batch, the
other stages work on other micro-batches.

    inserted ──chunks of its prompt──▶ in a micro-batch ──one token per forward pass──▶ removed

A long prompt is prefilled alone, in chunks, on a cache of its own; several prompts are interleaved. Short prompts share
a cache and their chunks (`group`), so that the weights are read once for all of them. A prompt's last token is
the first input of the micro-batch that it joins. The caller chooses which prompt or micro-batch runs next
(`pipeline.scheduling.fair_share`).

All rows of a micro-batch are padded to its longest, which costs memory and time. So sessions of very different lengths
stay in separate micro-batches, even if that exceeds the target number of micro-batches. Padding may use only memory
that no session needs. Sessions of different priorities share only a small micro-batch.

A micro-batch of one session may also contain draft tokens for speculative decoding
(`pipeline.speculation.draft_policy`). The last stage verifies them, and rejected ones are
dropped from the KV caches. No session may join the micro-batch during verification, because recurrent states and
sliding windows could then not be rolled back. On GPUs, a few parallel sessions may all have an MTP head's draft tokens.

For engines that pad batches, each change of a micro-batch is logged, and the log travels with the next step
(`wire.steps.CacheOperation`). All stages see steps and operations in this order, so a micro-batch can be changed here
while a step on it is in flight.
"""

from __future__ import annotations

import itertools
import sys
from bisect import insort_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from meshinfer.pipeline.speculation.draft_policy import Draft, DraftPolicy, Proposal
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import DraftCounts
from meshinfer.wire.steps import CacheOperation

MOST_PADDING_TOKENS = 2048
"""Maximum padding of a sequence in a micro-batch. Half the sequence's length is allowed if that is more.

This much padding is cheaper than a separate micro-batch, which must read the weights again. Reading them takes as long
as attending to 6,000 tokens in a 135M model, or 30,000 tokens in an 8B model.
"""
MIXED_ROWS = 4
"""Maximum rows of a micro-batch that mixes priorities. On a CPU, more would slow a chat to a batch job's speed."""
_GROUP_SPREAD_TOKENS = 64
"""Maximum difference in cache hit length among prompts that are prefilled together, which are padded to the longest."""
_NO_DRAFT = Draft()


@dataclass(frozen=True, slots=True)
class Forward:
    """A forward pass for the pipeline to run."""

    cache: int
    rows: tuple[tuple[int, int, int], ...]
    """Per row: session, number of its tokens in the cache, number of its tokens in this forward pass."""
    samples: bool
    tokens: Sequence[Sequence[int]]
    """The input token ids, padded on the right to rows of equal length."""
    copied_id: int | None = None


@dataclass(frozen=True, slots=True)
class CacheHandle:
    """The id of a KV cache. Every stage uses the same id for its own layers of that cache."""

    number: int


@dataclass(eq=False, slots=True)
class _Prompt:
    """A sequence whose prompt has not been prefilled yet."""

    session: int
    token_ids: Sequence[int]
    position: int
    """Number of the prompt's tokens that are in the KV cache."""
    single: int
    """Id of the prompt's own KV cache, before its first chunk merges that into a batched cache. 0 if it has none."""
    speculates: bool
    priority: int
    batch: int = 0
    """Id of the batched KV cache in which the prompt is prefilled, possibly with others. 0 before its first chunk."""

    @property
    def last(self) -> int:
        """Position of the prompt's last token, which is not prefilled but is the input of the first decode step."""
        return len(self.token_ids) - 1


@dataclass(eq=False, slots=True)
class _Row:
    """A sequence in the decode phase: one row of a micro-batch."""

    session: int
    position: int
    """Number of the sequence's tokens that are in the KV cache."""
    token: int | None
    """The input token of the sequence's next forward pass. None while that token is being sampled."""
    lookup: PromptLookup | None = None
    draft: Draft = _NO_DRAFT
    """That of the forward pass in flight."""
    is_parallel: bool = False
    """Whether it came from an MTP head while other sessions ran."""
    priority: int = 0


@dataclass(eq=False, slots=True)
class _MicroBatch:
    cache: int
    rows: list[_Row]
    ran_at: int = 0
    """Serial number of this micro-batch's latest forward pass."""
    is_ahead: bool = False
    """Whether the next forward pass has already been submitted to the GPU, without draft tokens."""

    @property
    def is_ready(self) -> bool:
        return all(row.token is not None for row in self.rows)

    @property
    def is_verifying(self) -> bool:
        """Whether a forward pass with draft tokens is in flight."""
        return any(row.draft.tokens for row in self.rows)

    @property
    def sessions(self) -> tuple[int, ...]:
        return tuple(row.session for row in self.rows)


def _padding(rows: Sequence[_Row | _Prompt]) -> int:
    positions = [row.position for row in rows]
    return len(rows) * max(positions) - sum(positions)


class MicroBatches:
    """Groups sequences into micro-batches, and builds their forward passes.

    Args:
        micro_batches: the target number of micro-batches. One is best unless several in flight are faster, because a
            forward pass reads the weights once for all its sequences.
        prompts_at_once: how many of the oldest prompts are prefilled alternately. Others wait, except the shortest.
        guesses: whether to use speculative decoding. The KV caches must be able to drop their last tokens.
        spare_tokens: returns how many tokens of the KV pool all padding together may take.
        rolls_back: the stages can drop only the draft tokens of their latest speculative step, so only one may be in flight.
    """

    def __init__(
        self,
        micro_batches: int,
        *,
        prompts_at_once: int,
        guesses: bool = False,
        spare_tokens: Callable[[], int] = lambda: sys.maxsize,
        rolls_back: bool = False,
        uses_gpus: bool = False,
    ) -> None:
        self._rolls_back = rolls_back
        self.policy = DraftPolicy(captures=uses_gpus)
        self.looked_up = self.drafted = DraftCounts()
        """Proposed and accepted draft tokens: `looked_up` from prompt lookup, `drafted` from a model or MTP head."""
        self._wanted_batches = micro_batches
        self._spare_tokens = spare_tokens
        self._micro_batches: list[_MicroBatch] = []
        """The current micro-batches, each with at least one row."""
        self._prompts: list[_Prompt] = []
        """The prompts to prefill, by priority and age. The first `prompts_at_once` take turns, chunk by chunk."""
        self._prompts_at_once = prompts_at_once
        self._speculates = guesses
        self._operations: list[CacheOperation] = []
        """KV cache operations, such as merges and trims, that the next step will send to all stages."""
        self._cache_numbers = itertools.count(1)
        self._passes = 0
        self._prefilled_at = 0
        """Serial number of the latest forward pass that prefilled a chunk."""

    @property
    def count(self) -> int:
        """The number of sequences that are prefilling or decoding."""
        return len(self._prompts) + self.decoding

    @property
    def decoding(self) -> int:
        """Number of sequences whose prompts are prefilled."""
        return sum(len(each.rows) for each in self._micro_batches)

    @property
    def in_use(self) -> int:
        """Number of micro-batches with sequences."""
        return len(self._micro_batches)

    @property
    def positions(self) -> dict[int, int]:
        """For each sequence, the number of its tokens in the cache."""
        rows = (row for each in self._micro_batches for row in each.rows)
        return {one.session: one.position for one in (*self._prompts, *rows)}

    @property
    def padding_tokens(self) -> int:
        return sum(map(_padding, (*(each.rows for each in self._micro_batches), *self._groups().values())))

    @property
    def only(self) -> tuple[int, Sequence[int]] | None:
        """The (session, tokens) of the sole sequence, if exactly one is running and it may speculate; else None."""
        if self.count != 1:
            return None
        if self._prompts:
            (prompt,) = self._prompts
            return (prompt.session, prompt.token_ids) if prompt.speculates else None
        (row,) = (row for each in self._micro_batches for row in each.rows)
        return (row.session, row.lookup.tokens) if row.lookup else None

    # --- sequences ------------------------------------------------------------------------------

    def insert(
        self,
        session: int,
        token_ids: Sequence[int],
        cache: CacheHandle | None = None,
        position: int = 0,
        *,
        guesses: bool = True,
        priority: int = 0,
    ) -> None:
        """Add a sequence.

        Args:
            session: number of its session.
            token_ids: all its tokens.
            cache: from `set_aside`, if the stages have computed a part of the sequence; None: start with an empty
                cache.
            position: number of tokens that every stage has in `cache`. Caches with more are truncated.
            guesses: whether to use speculative decoding for it.
            priority: that of its session.
        """
        if cache is not None:
            self._log("cut", cache.number, rows=(position,))
        prompt = _Prompt(
            session, token_ids, position, cache.number if cache else 0, guesses and self._speculates, priority
        )
        insort_right(self._prompts, prompt, key=lambda each: each.priority)

    def set_aside(self) -> CacheHandle:
        """Reserve a KV cache id for a session's cache lookup and resume steps, which run before `insert`.

        Nothing is allocated yet: the first of those steps creates the cache.
        """
        return CacheHandle(next(self._cache_numbers))

    def free(self, cache: CacheHandle) -> None:
        """Free a KV cache that `set_aside` reserved, because its session has ended before `insert`."""
        self._log("free", cache.number)

    def remove(self, sessions: Sequence[int]) -> None:
        """Remove sequences in any state, and free their caches."""
        for prompt in self._prompts:
            if prompt.session in sessions and prompt.single and not prompt.batch:
                self._log("free", prompt.single)
        for cache, group in self._groups().items():
            left = tuple(index for index, prompt in enumerate(group) if prompt.session not in sessions)
            if len(left) < len(group):
                self._log("filter" if left else "free", cache, rows=left)
        self._prompts = [prompt for prompt in self._prompts if prompt.session not in sessions]
        for each in list(self._micro_batches):
            if any(row.session in sessions for row in each.rows):
                # Drop the unverified draft tokens now. Once the KV cache has moved to the prefix cache, they can no
                # longer be rolled back.
                for row in each.rows:
                    if self._rolls_back and row.draft.tokens and row.session in sessions:
                        self._trim(each, row, len(row.draft.tokens))
                kept = [index for index, row in enumerate(each.rows) if row.session not in sessions]
                # Move the last rows into the removed rows' places, so that the stages need not shift all other rows.
                last = [index for index in kept if index >= len(kept)]
                self._keep_rows(each, [index if index in kept else last.pop(0) for index in range(len(kept))])

    def sampled(self, session: int, *tokens: int) -> None:
        """Record the tokens that the last stage has sampled. Sequences that were removed are ignored."""
        found = [(each, row) for each in self._micro_batches for row in each.rows if row.session == session]
        for batch, row in found:
            row.token, draft, row.draft = tokens[-1], row.draft, _NO_DRAFT
            if row.lookup:
                row.lookup.extend(tokens)
                self.policy.learn(draft, tokens)
            if draft.tokens:
                by_model = min(draft.proposed, len(tokens) - 1)
                self.drafted += DraftCounts(draft.proposed, by_model)
                self.looked_up += DraftCounts(len(draft.tokens) - draft.proposed, len(tokens) - 1 - by_model)
            if rejected := max(0, len(draft.tokens) + 1 - len(tokens)):
                row.position -= rejected
                self._trim(batch, row, rejected)

    # --- forward passes -------------------------------------------------------------------------

    def regroup(self) -> list[int]:
        """Add prefilled sequences to micro-batches, then merge and balance the micro-batches.

        Returns the sessions that have joined.
        """
        joined = self._join_read()
        self._merge()
        if not self._prompts:
            self._balance()
        return joined

    def ready(self, *, waited_for_prompt: bool = False) -> list[tuple[int, ...]]:
        """The sessions of each micro-batch that can run, the one that has waited longest first.

        With `waited_for_prompt`, micro-batches that have already run since the latest prefill chunk are left out.
        """
        ready = sorted((each for each in self._micro_batches if each.is_ready), key=lambda each: each.ran_at)
        return [each.sessions for each in ready if not waited_for_prompt or each.ran_at < self._prefilled_at]

    def ahead(self) -> tuple[int, ...]:
        """The sessions whose next decode step was submitted to the GPU in advance."""
        return next((each.sessions for each in self._micro_batches if each.is_ahead), ())

    def may_run_ahead(self, sessions: Sequence[int]) -> bool:
        """Whether the next step is another plain decode step of `sessions`: nothing else runs, and no draft is due."""
        if self._prompts or [list(each.sessions) for each in self._micro_batches] != [sessions]:
            return False
        lookup = self._micro_batches[0].rows[0].lookup if len(sessions) == 1 else None
        return not (lookup and self._choose(lookup).tokens)

    def ran_ahead(self) -> None:
        """Record that the only micro-batch's next decode step was submitted to the GPU in advance."""
        self._micro_batches[0].is_ahead = True

    def in_flight(self) -> list[tuple[int, ...]]:
        """The sessions of each micro-batch whose decode step is in the pipeline, with its tokens not yet sampled."""
        return [each.sessions for each in self._micro_batches if not each.is_ready]

    def prompts(self) -> dict[int, range]:
        """The prompts that are eligible for the next prefill chunk, each with its remaining positions, by session."""
        taking_turns, further = self._prompts[: self._prompts_at_once], self._prompts[self._prompts_at_once :]
        if further:
            taking_turns.append(min(self._prompts, key=lambda prompt: prompt.last - prompt.position))
        return {prompt.session: range(prompt.position, prompt.last) for prompt in taking_turns}

    def needs_draft(self, speedup: float = 0.0) -> bool:
        """Whether the next decode step should use the draft model, whose `speedup` must beat prompt lookup.

        Always False with several sequences (see `may_draft_together`).
        """
        if self._prompts or self.decoding != 1:
            return False
        (batch,) = self._micro_batches
        if (lookup := batch.rows[0].lookup) is None:
            return False
        return self._choose(lookup).speedup <= max(1.0, speedup)

    def may_draft_together(self, sessions: tuple[int, ...]) -> bool:
        """Whether this micro-batch may have an MTP head's draft tokens beside other sessions."""
        batches = self._micro_batches
        chosen = next(each for each in batches if each.sessions == sessions)
        if self._prompts or chosen.is_ahead or not all(row.lookup for row in chosen.rows):
            return False
        if not self._rolls_back:
            return self._may_draft(chosen)
        is_blocked = any(row.draft.tokens and not row.is_parallel for each in batches for row in each.rows)
        return not is_blocked and len(batches) in (1, self.decoding) and len(batches) <= self._wanted_batches

    def decode(
        self, sessions: tuple[int, ...], most_tokens: int = sys.maxsize, drafted: Sequence[Proposal] = ()
    ) -> Forward:
        """Build the next decode step of the ready micro-batch that holds `sessions`, with at most `most_tokens` tokens.

        `drafted` holds the proposal of a draft model or MTP head for each session, if any.
        """
        chosen = next(each for each in self._micro_batches if each.sessions == sessions)
        chosen.ran_at, first = self._next_pass(), chosen.rows[0]
        was_ahead, chosen.is_ahead = chosen.is_ahead, False
        most, is_parallel = max(0, most_tokens // len(sessions) - 1), self.decoding > 1 and bool(drafted)
        drafts = [_NO_DRAFT] * len(sessions)
        if is_parallel:
            count = min(most, *(len(each.tokens) for each in drafted))
            drafts = [Draft(each.tokens[:count], count) for each in drafted]
        elif len(sessions) == 1 and first.lookup:
            drafts = [self._choose(first.lookup, *drafted, most=most * (not was_ahead and self._may_draft(chosen)))]
        rows = tuple((row.session, row.position, 1 + len(drafts[0].tokens)) for row in chosen.rows)
        tokens: list[Sequence[int]] = []
        for row, draft in zip(chosen.rows, drafts, strict=True):
            assert row.token is not None
            tokens.append((row.token, *draft.tokens))
            row.position += 1 + len(draft.tokens)
            row.token, row.draft, row.is_parallel = None, draft, is_parallel
        return Forward(chosen.cache, rows, samples=True, tokens=tokens, copied_id=drafts[0].copied_id)

    def _choose(self, lookup: PromptLookup, proposal: Proposal | None = None, *, most: int = sys.maxsize) -> Draft:
        return self.policy.choose(lookup, proposal or Proposal(), most, is_shared=self.decoding > 1)

    def _may_draft(self, batch: _MicroBatch) -> bool:
        verifying = [each for each in self._micro_batches if each.is_verifying]
        if self._rolls_back:
            return not verifying
        # Do not draft while a micro-batch that this one should merge with is verifying drafts. Merging needs a moment
        # at which neither is verifying.
        has_too_many = len(self._micro_batches) > self._wanted_batches
        return not (has_too_many and any(self._can_share(batch.rows, each.rows) for each in verifying))

    def prefill(self, session: int, most_tokens: int) -> Forward:
        """Build the forward pass for the next chunk of a session's prompt."""
        return self.prefill_group({session: most_tokens})

    def group(self, session: int) -> dict[int, range]:
        """The prompts that are prefilled in the batch of `session`, its own included, and their remaining positions."""
        own = self._prompt(session)
        return {each.session: range(each.position, each.last) for each in self._groups().get(own.batch, [own])}

    def groupable(self, session: int) -> dict[int, range]:
        """The other prompts that could be prefilled in one batch with `session`, oldest first. Empty once it began.

        An empty cache is never grouped with a cache hit, because mlx-lm cannot merge them for every kind of cache.
        """
        own = self._prompt(session)
        return {
            each.session: range(each.position, each.last)
            for each in self._prompts
            if each is not own and not (own.batch or each.batch) and each.priority == own.priority
            if bool(each.position) == bool(own.position) and abs(each.position - own.position) <= _GROUP_SPREAD_TOKENS
        }

    def prefill_group(self, most_tokens: Mapping[int, int]) -> Forward:
        """Build one batched forward pass with the next prefill chunk of each session in `most_tokens`."""
        prompts = [prompt for prompt in self._prompts if prompt.session in most_tokens]
        cache = self._batch_of(*prompts)
        rows = tuple(
            (each.session, each.position, min(most_tokens[each.session], each.last - each.position)) for each in prompts
        )
        length = max(count for _, _, count in rows)
        tokens: list[Sequence[int]] = []
        for prompt, (_, start, count) in zip(prompts, rows, strict=True):
            prompt.position += count
            chunk = prompt.token_ids[start : prompt.position]
            tokens.append(chunk if count == length else (*chunk, *[0] * (length - count)))
        self.reads_prompt()
        return Forward(cache, rows, samples=False, tokens=tokens)

    def _prompt(self, session: int) -> _Prompt:
        return next(prompt for prompt in self._prompts if prompt.session == session)

    def _groups(self) -> dict[int, list[_Prompt]]:
        """The prompts whose prefill has begun, grouped by the id of their batched KV cache, in row order."""
        groups: dict[int, list[_Prompt]] = {}
        for prompt in self._prompts:
            if prompt.batch:
                groups.setdefault(prompt.batch, []).append(prompt)
        return groups

    def reads_prompt(self) -> None:
        """Record that a prefill or resume step has run, so that each micro-batch decodes before the next such step."""
        self._prefilled_at = self._next_pass()

    def _next_pass(self) -> int:
        self._passes += 1
        return self._passes

    def reduce_padding(self) -> bool:
        """Move the longest rows of the most padded micro-batch into a new one. Returns False if nothing is padded."""
        padded = max(self._micro_batches, key=lambda each: _padding(each.rows), default=None)
        if padded is None or not _padding(padded.rows):
            return False
        # Move every row that has the greatest length. If one stayed, the others would still be padded to it, and
        # `regroup` would merge the two micro-batches again.
        longest = max(row.position for row in padded.rows)
        self._move([row for row in padded.rows if row.position == longest], padded, None)
        return True

    # --- caches ---------------------------------------------------------------------------------

    @property
    def has_operations(self) -> bool:
        """Whether some KV cache operations, such as merges and trims, still have to be sent to the stages."""
        return bool(self._operations)

    def take_operations(self) -> tuple[CacheOperation, ...]:
        """Return the cache operations since the last call. The next step must carry them."""
        taken, self._operations = tuple(self._operations), []
        return taken

    def _log(
        self,
        kind: Literal["new", "merge", "copy", "extend", "filter", "cut", "trim", "free"],
        cache: int,
        sources: tuple[int, ...] = (),
        rows: tuple[int, ...] = (),
    ) -> None:
        self._operations.append(CacheOperation(kind, cache, sources, rows))

    def _trim(self, batch: _MicroBatch, row: _Row, tokens: int) -> None:
        self._operations.append(CacheOperation("trim", batch.cache, rows=(tokens,), session=row.session))

    def _batch_of(self, *prompts: _Prompt) -> int:
        """The id of the batched KV cache in which these prompts are prefilled. The first call creates that cache."""
        if not prompts[0].batch:
            for prompt in prompts:
                if not prompt.single:
                    prompt.single = next(self._cache_numbers)
                    self._log("new", prompt.single)
            batch = next(self._cache_numbers)
            self._log("merge", batch, tuple(prompt.single for prompt in prompts))
            for prompt in prompts:
                prompt.batch = batch
                self._log("free", prompt.single)
        return prompts[0].batch

    def _join_read(self) -> list[int]:
        """Let sequences whose prompts are prefilled join the smallest micro-batch.

        A sequence joins one step after its last prefill chunk, because a step applies its cache operations before it
        runs.
        """
        prefilled = [prompt for prompt in self._prompts if prompt.position == prompt.last]
        for prompt in prefilled:
            self._batch_of(prompt)
        for cache, group in self._groups().items() if prefilled else ():
            indices = tuple(index for index, prompt in enumerate(group) if prompt in prefilled)
            if not indices:
                continue
            own = cache
            if len(indices) < len(group):
                own = self._copy_rows(cache, indices)
                self._log("filter", cache, rows=tuple(index for index in range(len(group)) if index not in indices))
            rows = [self._row_of(group[index]) for index in indices]
            for index in indices:
                self._prompts.remove(group[index])
            self._add_rows(self._batch_for(rows, self._micro_batches), own, rows)
        return [prompt.session for prompt in prefilled]

    def _row_of(self, prompt: _Prompt) -> _Row:
        self.policy.times.forget_level()
        lookup = PromptLookup(prompt.token_ids) if prompt.speculates else None
        return _Row(prompt.session, prompt.position, prompt.token_ids[-1], lookup, priority=prompt.priority)

    def _batch_for(self, rows: Sequence[_Row], among: Sequence[_MicroBatch]) -> _MicroBatch | None:
        """The smallest micro-batch that the rows can join, or None if they should start a new micro-batch."""
        if len(self._micro_batches) < self._wanted_batches:
            return None
        suitable = (each for each in among if not each.is_verifying and self._can_share(each.rows, rows))
        return min(suitable, key=lambda each: len(each.rows), default=None)

    def _can_share(self, rows: Sequence[_Row], others: Sequence[_Row]) -> bool:
        """Whether `rows` and `others` can share a micro-batch without too much padding or delay to urgent rows."""
        both = (*rows, *others)
        if len(both) > MIXED_ROWS and len({row.priority for row in both}) > 1:
            return False
        shortest, longest = min(row.position for row in both), max(row.position for row in both)
        if longest - shortest > max(MOST_PADDING_TOKENS, shortest // 2):
            return False
        added = _padding(both) - _padding(rows) - _padding(others)
        return not added or self.padding_tokens + added <= self._spare_tokens()

    def _merge(self) -> None:
        """Merge compatible micro-batches until their number is down to the target, or no two can be merged."""
        while len(self._micro_batches) > self._wanted_batches:
            pairs = itertools.combinations([each for each in self._micro_batches if not each.is_verifying], 2)
            if (pair := next((pair for pair in pairs if self._can_share(pair[0].rows, pair[1].rows)), None)) is None:
                return
            to, other = pair
            self._micro_batches.remove(other)
            self._add_rows(to, other.cache, other.rows)

    def _balance(self) -> None:
        """Move sequences until micro-batch sizes differ by at most one, because uneven sizes make stages wait."""
        while self._micro_batches:
            largest = max(self._micro_batches, key=lambda each: len(each.rows))
            if len(largest.rows) == 1:
                return
            smaller = [each for each in self._micro_batches if len(each.rows) < len(largest.rows) - 1]
            to = self._batch_for(largest.rows[-1:], smaller)
            if to is None and len(self._micro_batches) >= self._wanted_batches:
                return
            # Move as many rows at once as possible, because each move copies both micro-batches.
            even = self.decoding // max(self._wanted_batches, len(self._micro_batches))
            count = max(1, min(len(largest.rows) - even, even - (len(to.rows) if to else 0)))
            fits = to is None or self._can_share(to.rows, largest.rows[-count:])
            self._move(largest.rows[-count if fits else -1 :], largest, to)

    def _move(self, rows: list[_Row], source: _MicroBatch, to: _MicroBatch | None) -> None:
        cache = self._copy_rows(source.cache, tuple(map(source.rows.index, rows)))
        self._keep_rows(source, [index for index, row in enumerate(source.rows) if row not in rows])
        self._add_rows(to, cache, rows)

    def _copy_rows(self, source: int, indices: tuple[int, ...]) -> int:
        cache = next(self._cache_numbers)
        self._log("copy", cache, (source,))
        self._log("filter", cache, rows=indices)
        return cache

    def _add_rows(self, to: _MicroBatch | None, cache: int, rows: list[_Row]) -> None:
        """Add the rows of `cache` to the micro-batch `to`, or start a new micro-batch with them if `to` is None."""
        if to is None:
            self._micro_batches.append(_MicroBatch(cache, rows))
        else:
            self._log("extend", to.cache, (cache,))
            self._log("free", cache)
            to.rows += rows

    def _keep_rows(self, of: _MicroBatch, indices: Sequence[int]) -> None:
        of.rows = [of.rows[index] for index in indices]
        if indices:
            self._log("filter", of.cache, rows=tuple(indices))
        else:
            self._log("free", of.cache)
            self._micro_batches.remove(of)
