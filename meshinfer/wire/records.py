"""The messages ("records") that a request's origin exchanges with the runners of an instance.

    origin → first stage             OpenSession, CancelSession
    first stage → origin             Prefilled
    last stage → origin              Token; before the first one PromptScores, if they are wanted
    first or last stage → origin     SessionFailed

If the response has to match a grammar, the last stage gets it first:

    origin → last stage              UseGrammar, at the end CancelSession
    last stage → origin              GrammarReady, or SessionFailed

For images, only with a first stage that has a vision encoder:

    origin → first stage             AskLayout, before the prompt is built
    first stage → origin             LayoutReply, or SessionFailed
    first stage → origin             ImageWanted, if it lacks an image's features
    origin → first stage             ImageFile

An embedder takes batches instead of sessions:

    origin → runner                  EmbedBatch, CancelSession
    runner → origin                  BatchVectors, or SessionFailed

`wire.prefill` has the further records of a shared prefill.

A record is a msgpack map in a frame of kind RECORD (`wire.frames`). Steps between stages use other kinds of frames.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal, get_args

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import WireInstanceId, WireSessionId
from meshinfer.topology.card import Epoch
from meshinfer.topology.placement import LayerIndex
from meshinfer.wire.codec import Registry
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.images import Image, ImageDigest, ImageLayout, PromptImages, Side
from meshinfer.wire.prefill import ChunkComputed, ChunkStored, PrefillChunk, PrefillOpened

TokenId = Annotated[int, between(0, 2**31 - 1)]
Position = Annotated[int, between(0, 2**31 - 1)]

CacheSalt = Annotated[str, sized(0, 128)]
"""Partitions the prefix cache: sessions share entries only if their salts match. Each client key has its own salt.

A chat's own part of a salt (`prefix_cache.blocks.chat_salt`) separates only the blocks on disk.
"""

MAX_GRAMMAR_CHARS = 2**20
"""The size limit for a complete grammar.

A user's own grammar has a lower limit (`text.grammar.compiler`), which leaves space for the rules of tool calls.
"""

MAX_BREAKER_BYTES = 2**16
"""Size limit for the bitmap of DRY's sequence breakers: 524,288 tokens, twice the largest published vocabulary."""

LOWEST_LOGPROB = -9999.0
"""Stands for −∞, which JSON cannot express. The OpenAI API uses the same value, and no possible token is that unlikely."""
Logprob = Annotated[float, between(LOWEST_LOGPROB, 1)]
"""A log-probability. It is at most 0 except for rounding errors, and never infinite or NaN."""
TopLogprobs = Annotated[tuple[tuple[TokenId, Logprob], ...], sized(0, 20)]

MAX_SCORED_TOKENS = 64
"""Maximum chunk size when scoring a prompt. Its logits take 64 MB with a vocabulary of 250,000."""


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling parameters. The defaults are those of the OpenAI API: temperature 1, no truncation."""

    seed: Annotated[int, at_least(0)]
    """A 64-bit seed. The token at position p depends only on the logits, the seed and p."""
    temperature: Annotated[float, between(0, 10)] = 1.0
    """Sampling temperature. 0 selects greedy decoding."""
    top_p: Annotated[float, between(0, 1)] = 1.0
    top_k: Annotated[int, between(0, 2**31 - 1)] = 0
    """Sample only from this many most likely tokens. 0 means no limit."""
    min_p: Annotated[float, between(0, 1)] = 0.0
    presence_penalty: Annotated[float, between(-100, 100)] = 0.0
    frequency_penalty: Annotated[float, between(-100, 100)] = 0.0
    repetition_penalty: Annotated[float, between(0, 10)] = 1.0
    logit_bias: Annotated[tuple[tuple[TokenId, Annotated[float, between(-100, 100)]], ...], sized(0, 1024)] = ()
    top_logprobs: Annotated[int, between(-1, 20)] = -1
    """−1: return no log-probabilities. 0: for the sampled token. n: for the n most likely tokens as well."""
    penalty_last_n: Annotated[int, between(-1, 2**31 - 1)] = -1
    """How many of the latest tokens the presence, frequency and repetition penalties count. −1: all."""
    typical_p: Annotated[float, between(0, 1)] = 1.0
    top_n_sigma: Annotated[float, between(0, 100)] = 0.0
    """Keep only tokens within this many standard deviations of the highest logit. 0 disables the filter."""
    xtc_probability: Annotated[float, between(0, 1)] = 0.0
    xtc_threshold: Annotated[float, between(0, 1)] = 0.1
    dry_multiplier: Annotated[float, between(0, 100)] = 0.0
    """Strength of the DRY repetition penalty. 0 disables it."""
    dry_base: Annotated[float, between(1, 10)] = 1.75
    dry_allowed_length: Annotated[int, between(0, 1024)] = 2
    dry_last_n: Annotated[int, between(-1, 2**31 - 1)] = -1
    """How many of the latest tokens DRY searches. −1: all."""
    dry_breakers: Annotated[bytes, sized(0, MAX_BREAKER_BYTES)] = b""
    """The DRY sampler's sequence breakers, as a bitmap over token ids, because there can be thousands of them."""
    min_tokens: Annotated[int, between(0, 2**31 - 1)] = 0
    """The minimum length of the response, in tokens. Stop tokens are suppressed until then."""


MAX_OUTLINE_TURNS = 256


@dataclass(frozen=True, slots=True)
class PromptOutline:
    """The token positions at which a prompt's messages begin; 0 where unknown.

    Later prompts tend to diverge at these positions, so snapshots are taken there (`pipeline.caching.snapshots`).
    """

    system_end: Position = 0
    """The position at which the first user message begins."""
    question_end: Position = 0
    """The position of the first assistant turn after the last user message.

    Tool results do not count as user messages.
    """
    turns: Annotated[tuple[Position, ...], sized(0, MAX_OUTLINE_TURNS)] = ()
    """The positions at which the latest assistant turns begin, including the turn to be generated."""


BATCH_PRIORITY = 2**20
"""The priority of requests from the Batch API. It is the least urgent of all."""


def priority_class(priority: int) -> int:
    """Map a priority to its class: −1 for interactive, 0 for ordinary, 1 for low-priority and 2 for batch requests.

    A queue's length limit counts only requests of the same or a more urgent class, so that a script's many requests
    cannot lock out a chat.
    """
    return (priority > 0) - (priority < 0) + (priority >= BATCH_PRIORITY)


@dataclass(frozen=True, slots=True)
class OpenSession:
    """Origin → first stage: run this session. The first stage forwards to the last stage what it needs."""

    session_id: WireSessionId
    instance_id: WireInstanceId
    epoch: Epoch
    token_ids: Annotated[tuple[TokenId, ...], sized(1, 2**22)]
    """The prompt, followed by the tokens emitted so far if the session is reopened."""
    emitted: Annotated[int, at_least(0)]
    """The number of emitted tokens in `token_ids`, and so the index of the next token."""
    max_new_tokens: Annotated[int, between(1, 2**31 - 1)]
    """Limit for the tokens that are still to be sampled."""
    stop_token_ids: Annotated[tuple[TokenId, ...], sized(0, 64)]
    sampling: Sampling
    resumed: bool = False
    """Whether the origin is reopening an interrupted session, for example after a failover.

    All stages then report how much of the session they still have cached.
    """
    has_grammar: bool = False
    """The last stage has a grammar for this session (`UseGrammar`) and samples only tokens that it allows."""
    shares_caches: bool = True
    """Whether the session reads from and adds to the prefix cache. False for benchmarks."""
    client: Annotated[str, sized(0, 64)] = ""
    """Identifies the client program among this origin's clients, for fair queueing."""
    guesses: bool = True
    """Whether the session may use speculative decoding. False for benchmarks, whose text is often repetitive."""
    outline: PromptOutline = PromptOutline()
    stores_cache: bool = False
    """Whether the session's KV cache may be written to disk."""
    images: PromptImages = ()
    """The prompt's images. In `token_ids`, their positions hold ids that derive from each image's hash."""
    cache_salt: CacheSalt = ""
    yields: bool = False
    """Whether this is an optional prefill (`sessions.idle_prefill`), which any other session ends with `queue_full`."""
    scores_from: Position = 0
    """The first prompt position whose log-probability is returned in `PromptScores`. 0 disables prompt scoring."""
    takeover: Annotated[int, at_least(0)] = 0
    """Positive after a new origin took the request over. An open session with this id and a lower value is replaced."""
    priority: Annotated[int, between(-BATCH_PRIORITY, BATCH_PRIORITY)] = 0
    """A session with a lower number is more urgent, and preempts others."""

    @property
    def reusable_ids(self) -> tuple[int, ...]:
        """The tokens that may come from the prefix cache.

        With prompt scoring, they end one token before `scores_from`, because that token's logits must be recomputed.
        """
        return self.token_ids[: self.scores_from - 1] if self.scores_from else self.token_ids


@dataclass(frozen=True, slots=True)
class OpenPrefill:
    """Origin → runner: reserve the runner for layers `[first_layer, end_layer)` of a shared prefill.

    The runner also looks the prompt up in its prefix cache.
    """

    session_id: WireSessionId
    token_ids: Annotated[tuple[TokenId, ...], sized(1, 2**22)]
    """The tokens to prefill: the prompt without its last token, or only the text before its first image."""
    first_layer: LayerIndex
    end_layer: LayerIndex
    outline: PromptOutline = PromptOutline()
    cache_salt: CacheSalt = ""


@dataclass(frozen=True, slots=True)
class CancelSession:
    """Origin → first stage: end the session and free it on every stage. Origin → last stage: free its grammar."""

    session_id: WireSessionId


@dataclass(frozen=True, slots=True)
class UseGrammar:
    """Origin → last stage: the response of this session, which is not open yet, has to match a grammar."""

    session_id: WireSessionId
    grammar: Annotated[str, sized(1, MAX_GRAMMAR_CHARS)]
    """The grammar, in llguidance's format."""
    emitted_ids: Annotated[tuple[TokenId, ...], sized(0, 2**22)] = ()
    """If the session is reopened, the tokens generated so far. The grammar is advanced over them first."""
    stop_token_ids: Annotated[tuple[TokenId, ...], sized(0, 64)] = ()
    """The stop tokens, which are allowed only where the grammar is complete."""


@dataclass(frozen=True, slots=True)
class GrammarReady:
    """Last stage → origin: the session's grammar is compiled, so the origin may now open the session."""

    session_id: WireSessionId


@dataclass(frozen=True, slots=True)
class AskLayout:
    """Origin → first stage: asks which tokens represent an image of this size. No session is opened."""

    session_id: WireSessionId
    width: Side
    height: Side


@dataclass(frozen=True, slots=True)
class LayoutReply:
    """First stage → origin: the tokens that represent an image of the size given in `AskLayout`."""

    session_id: WireSessionId
    layout: ImageLayout


@dataclass(frozen=True, slots=True)
class ImageWanted:
    """First stage → origin: send the file of one of the session's images."""

    session_id: WireSessionId
    digest: ImageDigest


@dataclass(frozen=True, slots=True)
class ImageFile:
    """Origin → first stage: the image file that the stage requested with `ImageWanted`."""

    session_id: WireSessionId
    image: Image


@dataclass(frozen=True, slots=True)
class Prefilled:
    """First stage → origin: progress of the prefill, in prompt tokens. It also shows that a long prefill is alive."""

    session_id: WireSessionId
    tokens: Position
    total: Position
    waiting: bool = False
    """Whether the session is queued or preempted. If so, this message only shows that the instance is alive."""


@dataclass(frozen=True, slots=True)
class DraftCounts:
    """How many draft tokens speculative decoding has proposed, and how many of them were accepted."""

    proposed: Position = 0
    accepted: Position = 0
    proposed_by_mtp: Position = 0
    """Number of proposed draft tokens that came from an MTP head."""

    def __add__(self, other: DraftCounts) -> DraftCounts:
        return DraftCounts(
            self.proposed + other.proposed, self.accepted + other.accepted, self.proposed_by_mtp + other.proposed_by_mtp
        )


@dataclass(frozen=True, slots=True)
class StageReport:
    """One stage's part of a decode step. The two points in time are on that stage's own clock."""

    arrived_at: Annotated[float, finite(0)]
    """When the step arrived. On the first stage, when the previous step's reply did."""
    sent_at: Annotated[float, finite(0)]
    device_seconds: Annotated[float, finite(0)]
    draft_seconds: Annotated[float, finite(0)] = 0.0


StageReports = Annotated[tuple[StageReport, ...], sized(0, 256)]


@dataclass(frozen=True, slots=True)
class Token:
    """Last stage → origin: one sampled token."""

    session_id: WireSessionId
    index: Position
    """Index among the session's emitted tokens, from 0. The origin uses it to drop duplicates and to detect gaps."""
    token_id: TokenId
    finish: Literal["", "stop", "length"]
    """Why this is the last token, or empty. `stop`: it is a stop token. `length`: `max_new_tokens` is reached."""
    logprob: Logprob | None = None
    top_logprobs: TopLogprobs = ()
    cached_tokens: Position = 0
    """The number of prompt tokens that every stage had cached. Set only on the first token."""
    drafts: DraftCounts | None = None
    """The proposed and accepted draft tokens to add to the session's totals. None outside speculative steps."""
    times: StageReports = ()
    """Those of the session's previous decode step. Set only on a step's first token."""


@dataclass(frozen=True, slots=True)
class PromptScores:
    """Last stage → origin: the log-probability and the alternatives of each prompt token from `position` on."""

    session_id: WireSessionId
    position: Position
    scores: Annotated[tuple[tuple[Logprob, TopLogprobs], ...], sized(1, MAX_SCORED_TOKENS)]


@dataclass(frozen=True, slots=True)
class SessionFailed:
    """First or last stage → origin: the session has failed and ended."""

    session_id: WireSessionId
    code: Annotated[str, sized(1, 32)]
    what: Annotated[str, sized(0, 2048)]


MAX_BATCH_INPUTS = 1024
MAX_VECTOR_BYTES = 2**20
"""Size limit for the vectors of one batch. Raising it delays the replies queued behind them: 0.2 s at 40 Mbit/s."""
MAX_OPEN_BATCHES = 256
"""Maximum embedding batches that one origin may have outstanding at one runner."""


@dataclass(frozen=True, slots=True)
class EmbedBatch:
    """Origin → runner of an embedding model or reranker: compute one batch of a request's inputs."""

    session_id: WireSessionId
    """The batch's id, unique within its channel."""
    inputs: Annotated[tuple[EmbedderInput, ...], sized(1, MAX_BATCH_INPUTS)]
    client: Annotated[str, sized(0, 64)] = ""
    """Identifies the client program among this origin's clients, for fair queueing."""
    is_bulk: bool = False
    """Whether the batch is part of a large request, which short requests may overtake."""
    gives_way: bool = True
    """Whether this embedding batch may be throttled while a language model is generating on the runner's node."""


@dataclass(frozen=True, slots=True)
class BatchVectors:
    """Embedder → origin: the result of a batch, as `engine.interface.encoders.Embedder.embed` returns it."""

    session_id: WireSessionId
    vectors: Annotated[bytes, sized(0, MAX_VECTOR_BYTES)]


OriginRecord = (
    OpenSession | CancelSession | UseGrammar | AskLayout | ImageFile | EmbedBatch | OpenPrefill | PrefillChunk
)
SessionRecord = (
    Prefilled
    | Token
    | SessionFailed
    | LayoutReply
    | BatchVectors
    | PrefillOpened
    | ChunkComputed
    | ChunkStored
    | PromptScores
)
"""The records that an origin can receive from runners for an open session."""
RunnerRecord = SessionRecord | GrammarReady | ImageWanted

ORIGIN_RECORDS = Registry(*get_args(OriginRecord))
RUNNER_RECORDS = Registry(*get_args(RunnerRecord))
MAX_RECORD_BYTES = 24 * 1024 * 1024
"""Size limit for a record. It fits an OpenSession with the longest prompt: 2²² token ids of at most 5 bytes each."""
