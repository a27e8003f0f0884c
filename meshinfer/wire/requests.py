"""The request that every protocol adapter builds, and the events of its response. Pure."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.planning.workload import Workload
from meshinfer.topology.placement import Placement
from meshinfer.wire.images import Image, PromptImage
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.records import DraftCounts, PromptOutline, Sampling, StageReports

FinishReason = Literal["stop", "length"]


@dataclass(frozen=True, slots=True)
class RanOn:
    """Identifies the instance, epoch and placement that computed a token."""

    instance_id: InstanceId
    epoch: int
    placement: Placement


@dataclass(frozen=True, slots=True)
class Takeover:
    """Marks a background request that this node continues after its previous origin was lost or left (`jobs`)."""

    epoch: int
    """A counter that rises with each takeover. The new session replaces an open one with its id and a lower count."""
    ran_on: RanOn | None = None


@dataclass(frozen=True, slots=True)
class GenerateRequest:
    """One prompt to continue. Chat templates, stop strings and tools are handled by the API above it."""

    session_id: SessionId
    model_id: ModelId
    prompt_ids: tuple[int, ...]
    max_new_tokens: int
    stop_token_ids: tuple[int, ...]
    sampling: Sampling
    workload: Workload
    """The context length and concurrency to reserve if the model must be loaded for this request."""
    deadline_seconds: float = 0.0
    """Time limit for the whole request, after which it fails with `deadline_exceeded`. 0 means no limit."""
    grammar: str = ""
    """The llguidance grammar that the response must match (`text.grammar.compiler`). Empty for unconstrained output."""
    is_open_ended: bool = False
    """Whether `max_new_tokens` is just the space that was available, rather than the client's limit.

    It is informational only, since any response ends when the KV cache pool cannot grow.
    """
    shares_caches: bool = True
    """Whether the request may use the prefix cache."""
    client: str = ""
    """Identifies the client program, for fair queueing at an instance."""
    guesses: bool = True
    """Whether the request may use speculative decoding."""
    outline: PromptOutline = field(default_factory=PromptOutline)
    """The token positions at which the prompt's messages begin."""
    stores_cache: bool = True
    """Whether the client allows the request's KV cache to be written to disk."""
    images: tuple[PromptImage, ...] = ()
    """The prompt's images. In `prompt_ids`, their positions hold ids that derive from each image's hash."""
    image_files: tuple[Image, ...] = field(default=(), repr=False)
    """The image files, one for each digest in `images`."""
    cache_salt: str = ""
    """Partitions the prefix cache: only requests with the same salt share entries."""
    emitted_ids: tuple[int, ...] = ()
    """The response so far, if this request continues another one. These tokens count towards `max_new_tokens`."""
    scores_prompt: bool = False
    """Whether to return the prompt's log-probabilities, in `Generated.prompt_scores` of the first token."""
    takeover: Takeover | None = None
    priority: int = 0
    """The request's priority. A lower number is more urgent, and preempts higher numbers."""


@dataclass(frozen=True, slots=True)
class Waiting:
    """A progress event for a request that is waiting for a model load, a slot, its prefill or a failover."""

    phase: Literal["planning", "placing", "loading", "queued", "prefill", "repairing"]
    done: float
    """The completed fraction of the phase, from 0 to 1."""
    waits_for: str = ""
    """During a failover, the names of the absent nodes for which the response is waiting."""
    seconds_left: int = 0
    """Estimated time until the model is loaded, or 0 if unknown. Set only while loading."""
    interruption: Interruption | None = field(default=None, compare=False)
    """Which nodes were lost and what happens next. Set only during a failover."""


class PackedLogprobs:
    """Pairs of token id and log-probability, packed into 8 bytes each.

    As Python tuples, 20 alternatives for each of 100,000 tokens would take 240 MB.
    """

    __slots__ = ("_data",)
    _PAIR = struct.Struct("if")

    def __init__(self, pairs: Iterable[tuple[int, float]]) -> None:
        self._data = b"".join(self._PAIR.pack(*pair) for pair in pairs)

    def __iter__(self) -> Iterator[tuple[int, float]]:
        return self._PAIR.iter_unpack(self._data)


@dataclass(frozen=True, slots=True)
class Generated:
    """One generated token, or one scored token of the prompt."""

    index: int
    """The position relative to the first new token. It is negative for a token of the prompt."""
    token_id: int
    logprob: float | None = None
    top_logprobs: tuple[tuple[int, float], ...] | PackedLogprobs = ()
    cached_tokens: int = 0
    """The number of prompt tokens that were served from the prefix cache. Set only on the first token."""
    node_ids: tuple[NodeId, ...] = field(default=(), compare=False)
    """The nodes that computed this token, in pipeline order."""
    drafts: DraftCounts | None = field(default=None, compare=False)
    """The proposed and accepted draft tokens to add to the response's totals. None outside speculative steps."""
    helper_ids: tuple[NodeId, ...] = field(default=(), compare=False)
    """The helper nodes that computed some layers of the prompt in a shared prefill (`sessions.shared_prefill`)."""
    is_from_disk: bool = field(default=False, compare=False)
    """Whether this token was computed with experts read from disk, because a node is absent."""
    prompt_scores: tuple[Generated, ...] = field(default=(), repr=False)
    """The scored prompt tokens, sent with the first new token if requested. The first entry has no log-probability."""
    times: StageReports = field(default=(), compare=False, repr=False)
    """See `Token.times`."""
    ran_on: RanOn | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Finished:
    """The last event of a request that succeeded."""

    reason: FinishReason
    node_ids: tuple[NodeId, ...]
    """The nodes that ran the request, in pipeline order."""


GenerateEvent = Waiting | Generated | Finished


class GenerationFailed(MeshinferError):
    """Raised when a response that has already produced tokens cannot be continued."""

    code = "generation_failed"


class NotReady(PeerLost):
    """The instance that a request waited for did not become ready.

    `cause` is the underlying error. `epoch` is the epoch that failed, or 0 if none did.
    """

    def __init__(self, reason: MeshinferError, epoch: int = 0) -> None:
        self.cause, self.epoch = reason, epoch
        super().__init__(reason.what, expected=reason.expected, do=reason.do, **reason.facts)
