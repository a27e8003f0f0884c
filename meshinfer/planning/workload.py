"""What a placement is optimised for, and what the operator allows."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

from meshinfer.base.bounds import between, sized
from meshinfer.base.wire_ids import OptionalModelId, WireNodeId
from meshinfer.planning.defaults import DEFAULT_CONCURRENCY, DEFAULT_CONTEXT_TOKENS
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.kv_format import KvChoice, KvFormat
from meshinfer.topology.placement import ChannelKind, Placement, Strategy

Objective = Literal["latency", "throughput", "fit"]


@dataclass(frozen=True, slots=True)
class Workload:
    """The memory to reserve and the requests to optimise for."""

    context_tokens: Annotated[int, between(1, 2**31 - 1)] = DEFAULT_CONTEXT_TOKENS
    """Tokens that each slot adds to the KV cache pool. A higher value takes more memory in every layer."""
    concurrency: Annotated[int, between(1, 4096)] = DEFAULT_CONCURRENCY
    """Number of slots, which is how many sessions run at once. Further sessions wait in the queue."""
    prompt_tokens: Annotated[int, between(1, 2**31 - 1)] = 256
    output_tokens: Annotated[int, between(1, 2**31 - 1)] = 256
    objective: Objective = "latency"
    draft: OptionalModelId = ""
    """A small model for speculative decoding, on the node of the first stage. Empty: none."""
    images: bool = False
    """Whether the vision encoder is required. If False, the planner may leave it out."""
    has_chosen_sizes: bool = field(default=False, compare=False)
    """Whether `prompt_tokens` and `output_tokens` were set explicitly.

    If not, the sizes of recent requests replace their defaults.
    """
    first_prompt_tokens: Annotated[int, between(0, 2**31 - 1)] = field(default=0, compare=False)
    """Prompt length of the request that triggered this placement. It is used if there are no recent requests."""
    cached_tokens: Annotated[int, between(0, 2**31 - 1)] = 0
    """Number of tokens that are already in the KV cache before the prompt. They add only attention time."""
    chunk_tokens: Annotated[int, between(0, 2**31 - 1)] = 0
    """The prefill chunk size that the scheduler is expected to use. 0 means the placement's maximum."""

    @property
    def pool_tokens(self) -> int:
        """Size of the KV cache pool, as `Placement.pool_tokens`."""
        return self.context_tokens * self.concurrency

    @property
    def typical(self) -> tuple[int, int]:
        """The (prompt, output) token counts of a typical request.

        They are capped at one slot's context or, if they were set explicitly, at the whole KV pool.
        """
        limit = self.pool_tokens if self.has_chosen_sizes else self.context_tokens
        prompt = max(1, min(self.prompt_tokens, limit - 1))
        return prompt, max(1, min(self.output_tokens, limit - prompt))

    def with_fewer_sessions(self) -> list[Workload]:
        """The workloads to try if this one does not fit: half as many sessions, then a single session."""
        counts = dict.fromkeys([self.concurrency // 2, 1])
        return [replace(self, concurrency=count) for count in counts if 0 < count < self.concurrency]


@dataclass(frozen=True, slots=True)
class Constraints:
    """Restrictions by the operator. Empty fields restrict nothing."""

    nodes: Annotated[tuple[WireNodeId, ...], sized(0, 256)] = ()
    """Only these nodes may take part."""
    exclude: Annotated[tuple[WireNodeId, ...], sized(0, 256)] = ()
    """These nodes may not take part."""
    layers: Annotated[tuple[tuple[WireNodeId, Annotated[int, between(1, 1024)]], ...], sized(0, 256)] = ()
    """(node, layers): this node must take part with exactly this number of layers."""
    memory_limits: Annotated[tuple[tuple[WireNodeId, Annotated[int, between(0, 2**63 - 1)]], ...], sized(0, 256)] = ()
    """Pairs of (node, bytes) that cap the total memory of a node's runners. A cap never raises the usable memory."""
    strategy: Literal["", Strategy] = ""
    """Allow only placements with this strategy."""
    activations: Literal["", ActivationEncoding, "auto"] = ""
    """The encoding of activations between stages.

    `auto` chooses the most precise encoding that is not clearly slower. If empty, new placements send exact
    activations, but a running placement with any encoding is accepted.
    """
    channel: Literal["", ChannelKind] = ""
    """Allow only placements with this transport between runners: direct TLS, MLX's ring or RDMA."""
    kv_cache: Literal["", KvFormat, "auto"] = ""
    """The format of the KV cache.

    Empty means the default format. `auto` means the default if it fits, and `q8` otherwise. With either value, a
    running placement with any format is accepted.
    """
    engine: Annotated[str, sized(0, 32)] = ""
    """Allow only placements whose seats all use this engine."""
    disk_experts: Literal["", "last", "now"] = ""
    """Whether experts may stay on disk if the model does not fit otherwise.

    `now` allows it in this search, and the empty string forbids it. `last` allows it only as a last resort: `fallbacks`
    changes it to `now` once smaller KV pools, evictions and an 8-bit KV cache have failed.
    """
    max_concurrency: Annotated[int, between(0, 4096)] = 0
    """Limit up to which slots are added while requests wait. 0 if unset."""

    def slot_limit(self, concurrency: int) -> int:
        """The limit for adding slots to a placement that starts with `concurrency` of them. 0 if none may be added."""
        return self.max_concurrency if self.max_concurrency > concurrency else 0

    def with_kv_choice(self, choice: KvChoice) -> Constraints:
        """Apply a user's KV cache format. `auto` is cleared, so that smaller pools and evictions precede 8 bits."""
        return replace(self, kv_cache="" if choice == "auto" else choice)

    @classmethod
    def like(cls, running: Placement) -> Constraints:
        """The constraints for a placement that replaces or supplements `running`.

        The new placement inherits the KV format and the user's choices of engine, slots and experts on disk. It may
        encode activations only if `running` does.
        """
        running = running.stands_in_for or running
        return cls(
            activations="" if running.activations == "exact" else "auto",
            kv_cache=running.kv_cache,
            engine=running.forced_engine,
            disk_experts="now" if running.has_disk_experts else "last" if running.allows_disk_experts else "",
            max_concurrency=running.max_concurrency,
        )
