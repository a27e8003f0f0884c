"""The control part of pipeline steps: `StepControl` from stage to stage, `StepAnswer` from the last stage to the first.

The first stage batches the sessions and numbers them, and the other stages follow it. A step has rows of (session,
position, number of tokens); a row's position also says where that session's KV cache is truncated. Every stage checks a
step against its own sessions (`pipeline.stage`). The last stage acknowledges every step, so that the first stage knows
the progress of the pipeline; the acknowledgement of a decode step contains the tokens.

**Batch layout.** The first stage also numbers each padded batch cache, and sends the operations on them (the *cache
log*). MLX's stages apply them (`engine.mlx.caches.kv_cache`), so that all of them pad alike, and the first stage
can count the padding against the KV pool. llama.cpp pads nothing, and follows only `trim`.

**Prefix cache** (`pipeline.caching.resume`). Stages may have KV caches that are valid for the first tokens of a new
session. Such a cache comes either from the same session before a repair, or from an earlier session.

1. A *recall* step sends all tokens of the session through the stages. Each reports its cache hit in memory and on disk.
2. If some stages are to read from their disks, two steps follow (`DiskRestore`). Those stages then report again.
3. The first stage computes from the reports what is missing on each stage. It sends steps that assign a *part* to each
   stage: compute, replay or skip.
4. When all stages have reached the same position, the session joins the batch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import WireSessionId
from meshinfer.wire.images import PromptImages
from meshinfer.wire.records import MAX_SCORED_TOKENS, CacheSalt, Position, Sampling, StageReports, TokenId

CacheNumber = Annotated[int, between(0, 2**53)]
SessionNumber = Annotated[int, between(1, 2**53)]
MAX_ROWS = 4096
"""Maximum rows in a step, which equals the maximum concurrency of a placement."""
MAX_STAGES = 256
MAX_DRAFTS = 64
MAX_STORED = 32
"""Maximum number of on-disk snapshots that a stage reports. It reports the latest ones."""
MAX_STARTED = 256
"""Sessions that one step may start; the first stage starts further ones with the next steps."""
Rows = Annotated[tuple[Annotated[int, between(0, 2**31 - 1)], ...], sized(0, MAX_ROWS)]
SnapshotPositions = Annotated[tuple[Position, ...], sized(0, 64)]


@dataclass(frozen=True, slots=True)
class CacheOperation:
    """An operation on a cache. Most names are those of mlx-lm (`mlx_lm.models.cache`).

    new: create an empty cache for one sequence.
    merge: batch the sequences of `sources` into a new cache.
    copy: copy `sources[0]` into a new cache.
    extend: append the rows of `sources[0]`.
    filter: keep only `rows`, in this order.
    cut: truncate the cache of one sequence to `rows[0]` tokens; it must hold at least that many.
    trim: drop the last `rows[0]` tokens of `session`, which are rejected draft tokens.
    free: delete the cache.
    """

    kind: Literal["new", "merge", "copy", "extend", "filter", "cut", "trim", "free"]
    cache: CacheNumber
    sources: Annotated[tuple[CacheNumber, ...], sized(0, MAX_ROWS)] = ()
    rows: Rows = ()
    session: SessionNumber | None = None


@dataclass(frozen=True, slots=True)
class SessionStart:
    """A new session, with what the last stage needs to sample its tokens and to detect its end."""

    number: SessionNumber
    session_id: WireSessionId
    origin: Annotated[str, sized(1, 128)]
    """Fingerprint of the origin's certificate, which is the same on its channels to the first and to the last stage."""
    prompt_tokens: Annotated[int, at_least(1)]
    """Number of input tokens: the prompt, and the tokens emitted so far if the session is reopened."""
    emitted: Annotated[int, at_least(0)]
    """The number of already emitted tokens in `prompt_tokens`, and so the index of the next token."""
    max_new_tokens: Annotated[int, between(1, 2**31 - 1)]
    stop_token_ids: Annotated[tuple[TokenId, ...], sized(0, 64)]
    sampling: Sampling
    resumed: bool = False
    """Whether the session continues an interrupted or preempted one, whose KV cache the stages may still have."""
    has_grammar: bool = False
    """Whether the last stage must constrain this session's sampling with a grammar that the origin has already sent."""
    snapshots: SnapshotPositions = ()
    """The positions at which stages take a snapshot if a step ends there, most valuable first.

    See `pipeline.caching.snapshots`.
    """
    stores_cache: bool = False
    """Whether the session's KV cache may be written to disk."""
    images: PromptImages = ()
    cache_salt: CacheSalt = ""


@dataclass(frozen=True, slots=True)
class Stored:
    """Which prefixes of a session's KV cache one stage could read from disk, and how long that would take."""

    positions: Annotated[tuple[Position, ...], sized(1, MAX_STORED)]
    """The positions that the stage can restore, in ascending order. All lie before the session's last token."""
    is_truncatable: bool
    """Whether the stage can also restore any shorter prefix than those in `positions`, by truncating the KV cache."""
    seconds: Annotated[float, finite(0)]
    """The expected time to read the longest prefix in `positions` from disk."""


@dataclass(frozen=True, slots=True)
class Kept:
    """One stage's report of how much of a session's prefix it has cached."""

    position: Position
    """Number of the session's tokens in the stage's KV cache; 0 on a cache miss."""
    lowest: Position = 0
    """The shortest length to which the KV cache can be truncated.

    Equals `position` if it cannot be truncated, as with a sliding window that has wrapped.
    """
    replays: bool = False
    """Whether the stage has logged its output activations for all cached tokens, and can resend them."""
    replays_from: Position = 0
    """If not 0, the stage has logged its output activations only from this token position on."""
    snapshots: SnapshotPositions = ()
    """The token positions below `lowest` at which the stage has a state snapshot, and so can also resume computing."""
    stored: Stored | None = None
    token_seconds: Annotated[float, finite(0)] = 0.0
    """The stage's measured prefill time per token, or 0 if unknown."""


@dataclass(frozen=True, slots=True)
class DiskRestore:
    """Makes stages replace a session's in-memory cache hit with KV cache blocks from their disks.

    It is sent in two steps without rows. A stage forwards the first step before it reads, so that all stages read in
    parallel. The second step collects the results.
    """

    session: SessionNumber
    positions: Annotated[tuple[Position, ...], sized(1, MAX_STAGES)]
    """The position up to which each stage restores the KV cache, or 0 for a stage that reads nothing."""
    most_seconds: Annotated[float, finite(0)]
    """The time limit for each stage's read from disk."""
    collects: bool = False
    """Whether this is the restore's second step, which collects the stages' reports."""
    reports: Annotated[tuple[Kept, ...], sized(0, MAX_STAGES)] = ()
    """The new cache hit of each stage that has read from disk. Each appends its own as the step passes."""


Part = Literal["compute", "replay", "skip"]
"""A stage's action for tokens that only some stages have cached.

`compute` runs the stage's layers. `replay` resends its outputs from the replay log. `skip` does nothing, because the
stage has the tokens cached.
"""


@dataclass(frozen=True, slots=True)
class StepControl:
    """The control part of a `STEP` frame. The frame's first tensor contains the token ids: int32, [rows, length]."""

    operations: Annotated[tuple[CacheOperation, ...], sized(0, 8 * MAX_ROWS)] = ()
    """Cache operations to apply before the step, in order."""
    cache: CacheNumber = 0
    """The id of the KV cache that the step uses. 0 if the frame only changes caches and computes no tokens."""
    rows: Annotated[tuple[tuple[SessionNumber, Position, Position], ...], sized(0, MAX_ROWS)] = ()
    """Per row: session, number of its tokens in the cache before this step, number of its tokens in this step. The rest of
    the row is padding."""
    samples: bool = False
    """Whether to sample a token for each row. If False, the step is a prefill chunk that only fills the KV caches.

    A sampling step may also carry draft tokens, for speculative decoding. All its rows then have equally many.
    """
    started: Annotated[tuple[SessionStart, ...], sized(0, MAX_STARTED)] = ()
    ended: Annotated[tuple[SessionNumber, ...], sized(0, MAX_ROWS)] = ()
    """Sessions that have ended since the previous step. Stages move their KV caches to the prefix cache."""
    forgotten: Annotated[tuple[SessionNumber, ...], sized(0, MAX_ROWS)] = ()
    """Ended sessions whose KV cache is discarded instead of cached: their logits were NaN, or they were benchmarks."""
    recalls: bool = False
    """Whether this step is a prefix cache lookup (a recall step), in which `rows` is one session with all its tokens.

    The stage computes nothing, but assigns the session's cached prefix to `cache`.
    """
    kept: Annotated[tuple[Kept, ...], sized(0, MAX_STAGES)] = ()
    """In a prefix cache lookup, the cache hit of each earlier stage. Every stage appends its own."""
    parts: Annotated[tuple[Part, ...], sized(0, MAX_STAGES)] = ()
    """Each stage's action, in a step that brings one session's KV caches to the same position on all stages.

    Only a stage that computes receives activations. Empty for a normal step, in which all stages compute.
    """
    feeds_head: bool = False
    """Whether the last stage passes this step's hidden states to the MTP head. The step then has no padding."""
    wanted_drafts: Annotated[int, between(0, MAX_DRAFTS)] = 0
    """Number of draft tokens that the MTP head should propose for each session's next step."""
    copied_id: TokenId | None = None
    """The token that prompt lookup expects after the draft. If all come true, it drafts on, and the head need not."""
    times: StageReports = ()
    """In a decode step, those of the earlier stages. Every stage appends its own."""
    looks_on_disk: bool = False
    """Whether a prefix cache lookup also checks the disk and reports `Kept.stored`."""
    restore: DiskRestore | None = None
    saves_states: Annotated[tuple[SessionNumber, ...], sized(0, MAX_ROWS)] = ()
    """Sessions for which all stages write a periodic state snapshot to disk (`pipeline.caching.rolling_snapshots`)."""
    skips_states: Annotated[tuple[SessionNumber, ...], sized(0, 2 * MAX_ROWS)] = ()
    """Sessions whose state snapshot is due in this step but is not written to disk, to limit the write rate."""
    scored_ids: Annotated[tuple[TokenId, ...], sized(0, MAX_SCORED_TOKENS)] = ()
    """The target tokens for prompt scoring: for each token of this prefill chunk, the prompt's next token.

    The chunk must have a single session. The last stage sends the log-probabilities as `PromptScores`.
    """

    @property
    def needs_logits(self) -> bool:
        return self.samples or bool(self.scored_ids)

    @property
    def needs_all_logits(self) -> bool:
        """Whether the last stage computes logits for every token of the step."""
        return self.has_draft_tokens or bool(self.scored_ids)

    @property
    def has_draft_tokens(self) -> bool:
        return self.samples and self.rows[0][2] > 1

    def goes_on_copying(self, answer: StepAnswer) -> bool:
        """Whether the step has ended with `copied_id`, after all its draft tokens."""
        return [each.token_id for each in answer.tokens[self.rows[0][2] - 1 :]] == [self.copied_id]

    @property
    def context_tokens(self) -> int:
        """Size of the KV cache that the step attends to, with padding."""
        return len(self.rows) * max((position + count for _, position, count in self.rows), default=0)


@dataclass(frozen=True, slots=True)
class SampledToken:
    """One session's sampled token, as the last stage reports it to the first stage."""

    session: SessionNumber
    token_id: TokenId
    finish: Literal["", "stop", "length", "failed", "origin_lost"] = ""
    """Why the session ended, if it did.

    `failed`: sampling failed, and the origin was notified. `origin_lost`: the origin has disconnected.
    """


@dataclass(frozen=True, slots=True)
class HeadDraft:
    """The draft tokens that the MTP head proposes to follow a session's latest token, with its probability for each."""

    session: SessionNumber
    tokens: Annotated[tuple[TokenId, ...], sized(0, MAX_DRAFTS)]
    confidences: Annotated[tuple[Annotated[float, finite(0)], ...], sized(0, MAX_DRAFTS)]


@dataclass(frozen=True, slots=True)
class StepAnswer:
    """The control part of an `ANSWER` frame, which the last stage sends when a step has passed all stages."""

    tokens: Annotated[tuple[SampledToken, ...], sized(0, MAX_ROWS)] = ()
    """The sampled tokens in the order of the step's rows; empty if the step did not sample.

    After a speculative step, each row has its accepted draft tokens, followed by one newly sampled token.
    """
    kept: Annotated[tuple[Kept, ...], sized(0, MAX_STAGES)] = ()
    """How much of the session each stage has cached, in reply to a prefix cache lookup or a `DiskRestore`."""
    drafts: Annotated[tuple[HeadDraft, ...], sized(0, MAX_ROWS)] = ()
    draft_seconds: Annotated[float, finite(0)] = 0.0
    """Time that the MTP head took to propose `drafts`."""

    def tokens_of(self, session: int) -> list[int]:
        return [each.token_id for each in self.tokens if each.session == session]
