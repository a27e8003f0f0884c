"""Messages between an agent and one of its runners, over a socket pair that the runner inherits.

Each message is length-prefixed msgpack. The socket closes when either process ends: a runner without an agent exits.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from typing import Annotated

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import WireInstanceId
from meshinfer.topology.card import Epoch
from meshinfer.topology.placement import Placement
from meshinfer.topology.speculation import SpeculationReport
from meshinfer.topology.speed import ChunkCost
from meshinfer.wire.codec import Registry
from meshinfer.wire.messages import ChannelOffer, ChannelRole

# --- agent → runner -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StepsInFlight:
    """The planner's scheduling parameters for the first stage, chiefly how many steps to keep in flight."""

    micro_batches: Annotated[int, between(1, 4096)]
    """The number of micro-batches over which sessions are spread. More may be used if their lengths differ greatly."""
    prefill_steps: Annotated[int, between(1, 4096)]
    """Maximum number of prefill steps in flight while other sessions are decoding."""
    fuses_attention: bool = False
    """True if no stage needs memory for a full attention matrix, so prefill chunks need not shrink with the context."""
    compile_seconds: Annotated[float, finite(0)] = 0.0
    """How much longer than usual a step may take, because stages compile kernels for it."""
    chunk_halvings: Annotated[int, at_least(0)] = 0
    """How many times to halve the prefill chunk size, because macOS has aborted long steps on a stage's GPU."""
    weight_bytes: Annotated[int, at_least(0)] = 0
    """Total size of all stages' weights. The first steps after idling may have to page them in."""
    chunk_cost: ChunkCost = field(default_factory=ChunkCost)
    speculates: bool = True
    """False if a node of the instance has switched speculative decoding off."""
    prompt_padding: Annotated[int, at_least(0)] | None = None
    """The most padding, in tokens, that a short prompt may add to a prefill step that it shares with others.

    With 0, only prompts of equal length share a step. With None, none do.
    """
    first_use_seconds: Annotated[float, finite(0)] = 0.0
    """Extra timeout for the first step with each tensor shape, to compile kernels, if above `compile_seconds`."""


@dataclass(frozen=True, slots=True)
class PrepareEngine:
    """Tells a runner that was started in advance, and has no seat yet, to import this engine's library."""

    engine: Annotated[str, sized(1, 32)]


@dataclass(frozen=True, slots=True)
class LoadSeat:
    """Tells a runner which seat to load. It is the agent's first message, apart from an optional `PrepareEngine`."""

    model_path: Annotated[str, sized(1, 4096)]
    instance_id: WireInstanceId
    epoch: Epoch
    placement: Placement
    seat_index: Annotated[int, between(0, 255)]
    bind_host: Annotated[str, sized(1, 64)]
    """The runner's listen address: loopback if the node serves only itself, otherwise all interfaces.

    Either way, every incoming channel needs a pinned certificate and a one-time token.
    """
    prefill_chunk_tokens: Annotated[int, between(1, 65536)]
    memory_limit_bytes: Annotated[int, at_least(0)]
    prefill_bytes: Annotated[int, at_least(0)] = 0
    """The memory that the planner has budgeted for a prefill's temporary arrays, or 0 if unknown."""
    in_flight: StepsInFlight | None = None
    """The first stage's limits for steps in flight. None means one prefill and one decode step per stage."""
    draft_path: Annotated[str, sized(0, 4096)] = ""
    """For the first stage: the directory of the draft model. Empty: none."""
    working_bytes: Annotated[int, at_least(0)] = 0
    """The memory that the planner has budgeted for the KV cache pool plus a prefill, or 0 if unknown."""
    cache_path: Annotated[str, sized(0, 4096)] = ""
    """The directory of the node's prefix cache on disk. Empty if the node has none."""
    is_standby: bool = False
    """Whether the runner only preloads the layers for a failover. It opens no channels until it gets a `Rebind`."""
    weight_bytes: Annotated[int, at_least(0)] = 0
    """Size of the weights of the seat's stage, summed over all tensor ranks."""
    holds_scores: bool = True
    """Whether this seat's engine holds a prefill chunk's full attention matrix in memory, which limits the chunk size.

    For the instance as a whole, see `StepsInFlight.fuses_attention`.
    """

    @property
    def chunk_tokens(self) -> int:
        """The largest prefill chunk of this epoch."""
        return self.placement.chunk_tokens or self.prefill_chunk_tokens

    def rebound(self, rebind: Rebind) -> LoadSeat:
        """Return this seat assignment updated with the fields of `rebind`, for the next epoch."""
        changes = {each.name: getattr(rebind, each.name) for each in fields(rebind)}
        return replace(self, **changes | {"instance_id": rebind.instance_id or self.instance_id})


@dataclass(frozen=True, slots=True)
class ExpectChannel:
    """Tells a runner to accept one channel from the peer with this certificate, if it presents the token in time."""

    role: ChannelRole
    from_seat: Annotated[int, between(-1, 255)]
    certificate_der: Annotated[bytes, sized(1, 4096)]
    token: Annotated[bytes, sized(16, 64)]
    lapses_in_seconds: Annotated[float, between(0, 600)]


@dataclass(frozen=True, slots=True)
class DialChannel:
    """Open a channel to the seat `to_seat`, for example to send activations to the next stage."""

    role: ChannelRole
    to_seat: Annotated[int, between(0, 255)]
    offer: ChannelOffer


@dataclass(frozen=True, slots=True)
class Rebind:
    """Reassigns the runner to a seat with the same layers in the instance's next epoch.

    Nothing is reloaded, but the KV cache pool may change. All sessions and channels of the old epoch end, and the agent
    then announces new channels. The runner keeps the sessions' caches where possible, because their origins may reopen
    them.
    """

    epoch: Epoch
    placement: Placement
    seat_index: Annotated[int, between(0, 255)]
    in_flight: StepsInFlight | None = None
    working_bytes: Annotated[int, at_least(0)] = 0
    """The memory that the planner has budgeted for the KV cache pool plus a prefill, or 0 if unknown."""
    is_standby: bool = False
    """Whether the runner stays on standby for a failover, and this message only enlarges its KV cache pool."""
    instance_id: WireInstanceId | None = None
    """The instance to join, or None to keep the current one. A standby may join another instance of its model."""


@dataclass(frozen=True, slots=True)
class OriginGone:
    """The origin with this certificate is gone: close its channel, if there is one, and end all its sessions."""

    certificate_der: Annotated[bytes, sized(1, 4096)]


@dataclass(frozen=True, slots=True)
class ClearCache:
    """Tells a runner to empty its prefix cache in memory. Running sessions continue, but will not be cached."""


@dataclass(frozen=True, slots=True)
class GiveWay:
    """Tells an embedding model's runner whether a language model is generating on this node, so as to throttle it."""

    is_on: bool


@dataclass(frozen=True, slots=True)
class BePatient:
    """Tells a runner how much longer to wait for a step's reply, because nodes are overloaded or were lost falsely."""

    seconds: Annotated[float, finite(0)]


@dataclass(frozen=True, slots=True)
class SlowHeartbeats:
    """Tells a runner to send heartbeats rarely because the whole mesh is idle, or to return to the normal rate."""

    is_on: bool


@dataclass(frozen=True, slots=True)
class FilesStored:
    """Tells a loading runner that all of its seat's files have arrived, so that it waits for no more tensors."""


@dataclass(frozen=True, slots=True)
class StopRunner:
    """Tells a runner to free its memory and exit with code 0."""


@dataclass(frozen=True, slots=True)
class TakeConnection:
    """Passes a runner an incoming connection that arrived at the agent's port. The message carries the socket."""


AgentMessage = (
    PrepareEngine
    | LoadSeat
    | FilesStored
    | ExpectChannel
    | DialChannel
    | Rebind
    | OriginGone
    | StopRunner
    | TakeConnection
    | ClearCache
    | GiveWay
    | SlowHeartbeats
    | BePatient
)

# --- runner → agent -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Listening:
    """The runner accepts channels on this port, with this ephemeral certificate."""

    port: Annotated[int, between(1, 65535)]
    certificate_der: Annotated[bytes, sized(1, 4096)]


@dataclass(frozen=True, slots=True)
class Loading:
    loaded_bytes: Annotated[int, at_least(0)]
    total_bytes: Annotated[int, at_least(0)]
    next_bytes: Annotated[int, at_least(0)] = 0
    """The size of the next layer to load, or 0 if there is none. While loading it, the runner sends only heartbeats."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """Tells the agent that the runner has loaded all layers of its seat."""

    active_bytes: Annotated[int, at_least(0)]
    """Memory in use according to the engine."""
    resident_bytes: Annotated[int, at_least(0)]
    """The runner's resident memory, according to the operating system."""
    seconds: Annotated[float, finite(0)]
    block_format: Annotated[str, sized(0, 256)] = ""
    """The format of the stage's KV cache blocks (`EngineStage.block_format`)."""


@dataclass(frozen=True, slots=True)
class Linked:
    """Every channel that this seat needs is open, so it can run steps."""

    epoch: Epoch
    block_format: Annotated[str, sized(0, 256)] = ""
    """The format of the stage's KV cache blocks. It changes if a new epoch has another KV format."""


@dataclass(frozen=True, slots=True)
class MeanChunk:
    """The moving averages of a stage's prefill steps. All are 0 before the first one."""

    tokens: Annotated[float, finite(0)] = 0.0
    context_tokens: Annotated[float, finite(0)] = 0.0
    seconds: Annotated[float, finite(0)] = 0.0


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A runner's status report, sent four times a second.

    The engine thread updates `steps`, so that field shows real progress, not merely that the sending thread is alive.
    """

    steps: Annotated[int, at_least(0)]
    busy_seconds: Annotated[float, finite(0)]
    """How long the current step has been running; 0 when idle."""
    sessions: Annotated[int, at_least(0)]
    waiting: Annotated[int, at_least(0)]
    """Sessions that wait at the first stage."""
    active_bytes: Annotated[int, at_least(0)]
    cache_bytes: Annotated[int, at_least(0)]
    resident_bytes: Annotated[int, at_least(0)]
    step_seconds: Annotated[float, finite(0)]
    """Smoothed duration of a decode step on this stage alone."""
    tokens: Annotated[int, at_least(0)]
    """Tokens sampled since the runner started, on the last stage. An embedder counts its input tokens instead."""
    busy_tokens: Annotated[int, at_least(0)] = 0
    """Prompt tokens of the current step, over all its sessions; 0 during a decode step or when idle."""
    recomputed_tokens: Annotated[int, at_least(0)] = 0
    """The total number of tokens that this stage has had to recompute for reopened sessions."""
    kept_bytes: Annotated[int, at_least(0)] = 0
    """Memory of the in-memory prefix cache, its state snapshots, and the activations logged for a failover."""
    computing_seconds: Annotated[float, finite(0)] = 0.0
    """Smoothed decode step time on the clock that speed probes use. On Linux CPUs, that is the thread's CPU time."""
    prompt_seconds: Annotated[float, finite(0)] = 0.0
    """The duration of the longest prefill step so far.

    Until the first prefill, it is the warm-up step's duration, or 0.
    """
    prompt_tokens: Annotated[int, at_least(0)] = 0
    """Number of prompt tokens in the step that `prompt_seconds` timed."""
    peak_engine_bytes: Annotated[int, at_least(0)] = 0
    """Maximum of `active_bytes` since the runner started, loading included."""
    peak_process_bytes: Annotated[int, at_least(0)] = 0
    """Maximum of `resident_bytes` since the runner started."""
    micro_batches: Annotated[int, at_least(0)] = 0
    """On the first stage: micro-batches over which its running sessions are spread."""
    decode_factor: Annotated[float, finite(0)] = 1.0
    """Factor by which the current decode step may exceed `step_seconds`, because it attends to more tokens."""
    prompt_factor: Annotated[float, finite(0)] = 1.0
    """Factor by which a longer context may make the current prefill step slower than `prompt_seconds` implies."""
    cached_tokens: Annotated[int, at_least(0)] = 0
    """Total tokens in the KV caches of the runner's running sessions."""
    restoring_bytes: Annotated[int, at_least(0)] = 0
    """Size of the KV cache that the runner is restoring from disk. `busy_seconds` then counts from the latest block."""
    is_encoding: bool = False
    """Whether the vision encoder is running. `busy_seconds` then counts from its latest slice of work."""
    has_computed_nan: bool = False
    """Whether a CPU runner has produced NaN from finite inputs. A GPU runner fails with `COMPUTED_NAN` instead."""
    step_sessions: Annotated[float, finite(0)] = 1.0
    """The average batch size of the decode steps that `step_seconds` measures, smoothed in the same way.

    `sessions` cannot replace this value, because `step_seconds` still reflects a large batch after that has ended.
    """
    step_context_tokens: Annotated[float, finite(0)] = 0.0
    """The average context length of the decode steps that `step_seconds` measures."""
    chunks: MeanChunk = MeanChunk()
    untimed_steps: Annotated[int, at_least(0)] = 0
    """The number of steps that `step_seconds` excludes, such as prefill chunks."""
    paging_seconds: Annotated[float, finite(0)] = 0.0
    """How much longer the current step may take, because the runner may have been paged out while idle."""
    speculation: SpeculationReport | None = None
    """Speculative decoding statistics. Only the first stage reports them."""
    is_new_shape: bool = False
    """Whether no earlier step had the current step's tensor shape, so that a GPU may have to compile many kernels."""

    @property
    def timed_steps(self) -> int:
        return self.steps - self.untimed_steps


NOTICES = "meshinfer.notice"
"""Name of the runner's logger whose lines the agent repeats as warnings. Other stderr is shown only after a crash."""
COMPUTED_NAN = "the GPU computed NaN or infinity"
NAN_REASON, ILLEGAL_INSTRUCTION_REASON = "nan", "illegal_instruction"
"""Values of `RunnerFailed.reason` that the agent handles specially."""


@dataclass(frozen=True, slots=True)
class ChannelLost:
    """A channel to another seat broke, so the instance cannot continue in this epoch.

    A runner that is busy with a step sends this late, perhaps after its agent has already sent a `Rebind`.
    """

    epoch: Epoch
    role: ChannelRole
    seat: Annotated[int, between(-1, 255)]
    reason: Annotated[str, sized(0, 512)]
    unanswered: bool = False
    """Whether the channel never opened, because the other seat did not answer the connection attempt."""


@dataclass(frozen=True, slots=True)
class LinkSample:
    """A bandwidth sample: the size and arrival duration of the second half of a large frame from `seat`.

    It is sent at most once a second.
    """

    seat: Annotated[int, between(0, 255)]
    byte_count: Annotated[int, at_least(1)]
    seconds: Annotated[float, between(1e-9, 3600)]


@dataclass(frozen=True, slots=True)
class RunnerFailed:
    """The runner cannot serve this seat. It exits after this message."""

    code: Annotated[str, sized(1, 32)]
    what: Annotated[str, sized(0, 2048)]
    expected: Annotated[str, sized(0, 512)] = ""
    do: Annotated[str, sized(0, 512)] = ""
    peak_engine_bytes: Annotated[int, at_least(0)] = 0
    """The engine's peak memory use. Set only for an `out_of_memory` failure."""
    reason: Annotated[str, sized(0, 64)] = ""
    """A keyword that refines `code`, such as `NAN_REASON`."""


@dataclass(frozen=True, slots=True)
class ConnectionTaken:
    """Acknowledges the oldest pending `TakeConnection`: the runner has the socket, so the agent may close its copy."""


RunnerMessage = (
    ConnectionTaken | Listening | Loading | Loaded | Linked | Heartbeat | ChannelLost | LinkSample | RunnerFailed
)

AGENT_MESSAGES = Registry(
    LoadSeat,
    FilesStored,
    ExpectChannel,
    DialChannel,
    Rebind,
    OriginGone,
    StopRunner,
    TakeConnection,
    PrepareEngine,
    ClearCache,
    GiveWay,
    SlowHeartbeats,
    BePatient,
)
RUNNER_MESSAGES = Registry(
    Listening, Loading, Loaded, Linked, Heartbeat, ChannelLost, LinkSample, RunnerFailed, ConnectionTaken
)
