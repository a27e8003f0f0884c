"""The settings of an agent, each with its unit, its default and the effect of changing it."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import platformdirs

from meshinfer.base.ids import ModelId
from meshinfer.caches.limits import MAX_AGE_SECONDS, CacheLimits
from meshinfer.system.file_names import typed_path
from meshinfer.system.host import runner_overhead_bytes

PROBE_BYTES_PER_HOUR = 512 * 1024**2

RUNNER_OVERHEAD_BYTES = runner_overhead_bytes()
CUDA_RUNNER_OVERHEAD_BYTES = 512 * 1024**2
"""The default on a discrete GPU: an estimate for a process's CUDA context, kernels and workspaces."""


def default_home() -> Path:
    """The directory for identity, join code, address book and models: MESHINFER_HOME, or the platform's data directory."""
    named = typed_path(os.environ.get("MESHINFER_HOME", ""))
    return Path(named) if named else platformdirs.user_data_path("meshinfer", appauthor=False)


@dataclass(frozen=True)
class Settings:
    """The settings of one agent."""

    home: Path = field(default_factory=default_home)
    """Only one agent can use a home; a second one is refused."""

    models_dir: Path | None = field(default=None, kw_only=True)
    """Where models are stored, for example on an external disk. Without it: `models` in the home."""

    name: str = ""
    """The node's name for display; the host name if empty."""

    # --- membership ---
    open_mesh: bool = False
    """Anyone on the network may join. For isolated networks only."""
    mesh_key_file: Path | None = None
    """A file with a join code, for automated deployments. Without it, the code comes from MESHINFER_JOIN_CODE or from
    `meshinfer join`."""

    # --- network ---
    listen_host: str = "0.0.0.0"  # noqa: S104 - every interface; non-members get nothing but the mesh handshake
    """The address at which other agents connect. 0.0.0.0: every interface."""
    listen_port: int = 0
    """Port for other agents. 0: any free port, which discovery announces."""
    api_host: str = "127.0.0.1"
    """The API's address. Any address except loopback requires an API key."""
    api_port: int = 52415
    """Port of the API. 0: any free port."""
    api_key: str = ""
    """The key that clients of the API must send."""
    api_without_key: bool = False
    """Allow an address other than loopback without a key. For trusted networks only."""
    allow_origins: tuple[str, ...] = ()
    """Origins of apps and websites that may use the API besides its own page, such as `app://obsidian.md`."""
    allow_hosts: tuple[str, ...] = ()
    """Names besides localhost under which clients may reach an API on loopback, such as `host.docker.internal`."""
    fetch_image_urls: bool = field(default=False, kw_only=True)
    """Fetch the images that requests name by an http or https URL. Clients can then reach this node's networks through it."""
    truncate_chats: bool = field(default=False, kw_only=True)
    """Drop the oldest turns of a conversation that is too long, unless its request forbids that. Off: OpenAI's and Anthropic's
    routes reject it, which makes coding agents compact it."""
    truncate_embeddings: bool = field(default=False, kw_only=True)
    """Truncate an input of `/v1/embeddings` that is too long for the model. Off: the request is rejected."""
    check_token_ids: bool = field(default=True, kw_only=True)
    """Reject token ids for an embedding model if they appear to come from another tokenizer."""
    api_body_limit_bytes: int = 128 * 1024**2
    """Size limit for an HTTP request. A long conversation has a few MB, and 5 MB more for each photo. Raising it lets a request
    use more memory before it is checked."""
    api_first_token_wait_seconds: float = 8.0
    """How long the HTTP status of a streamed response waits for the first token, so that a failure can still set the status.
    Raising it risks that clients and proxies time out (the strictest known: 10 s)."""
    api_heartbeat_seconds: float = 8.0
    """Interval of heartbeats in a stream without tokens."""
    api_heartbeat_as_delta: bool = False
    """Send heartbeats as empty deltas, for clients that cannot parse comments in event streams."""
    request_deadline_seconds: float = 0.0
    """Time limit for a whole request, including placing and loading the model. 0: none."""
    request_stall_seconds: float = field(default=600.0, kw_only=True)
    """A request fails after this time without progress. Loading, prefill, tokens, and the work of requests that it waits for
    count as progress. 0: never."""
    node_wait_seconds: float = field(default=600.0, kw_only=True)
    """How long a response waits for a laptop that its model needs, and how long this node keeps its layers for that. 0: never."""
    peers: tuple[str, ...] = ()
    """`host:port` of other agents, for networks that filter multicast. One is enough."""
    discovery: bool = True
    """Announce this node on the LAN and listen for others."""
    loopback: bool = False
    """Announce loopback addresses too, for several agents on one machine."""
    trust_lan: bool = False
    """Allow MLX's own channels between nodes that run a model together. They are neither encrypted nor authenticated."""

    probe_bytes_per_hour: int = PROBE_BYTES_PER_HOUR
    """Limit for the traffic of link measurements per hour, sent and received: 1.2 Mbit/s on average.

    Round trips take 1.4 MB per link. The first bandwidth probe of a link takes 1 to 2 MB at 100 Mbit/s and 15 to 20 MB at
    1 Gbit/s, so sixteen laptops on a gigabit switch need 300 MB at first. Probes are repeated every ten minutes as far as
    this limit allows. Raising it detects changes of idle links sooner, at the expense of other traffic. 0: measure
    bandwidth only from real frames."""

    # --- machine ---
    gpus: tuple[str, ...] = field(default=(), kw_only=True)
    """NVIDIA GPUs to use, by their numbers or UUIDs in nvidia-smi; `all`; or `none` for the CPU. Each GPU becomes a node.
    Without it: all that CUDA_VISIBLE_DEVICES allows."""
    memory_limit_bytes: int = 0
    """Memory for all models together. 0: the available memory minus the reserve."""
    memory_limit_follows: bool = field(default=False, kw_only=True)
    """The limit is only an upper bound: less is offered while less is available. `--memory 50%` sets it."""
    memory_limit_share: float = field(default=0.0, kw_only=True)
    """An upper bound as a share of main memory, or of a discrete GPU's, in place of the limit. `--memory 50%` sets it. 0: none."""
    memory_reserve: float = 0.1
    """Share of usable memory that is never leased. Raising it wastes memory; lowering it risks swapping."""
    runner_overhead_bytes: int = RUNNER_OVERHEAD_BYTES
    """Memory of a runner besides its arrays: Python, libraries, freed memory and copies of inputs."""
    leave_at_battery_percent: float = 5.0
    """Leave the mesh when the battery is not charging and has this much left, which is a minute or two of work. 0: never."""
    stay_awake: bool = field(default=True, kw_only=True)
    """Prevent idle sleep while this node serves a request, loads a model or transfers its files. A closed lid still suspends it."""

    # --- the prefix cache on disk ---
    disk_cache: bool = field(default=True, kw_only=True)
    """Keep the prefix cache, and replicas of other nodes' caches, on this node's disk. Off deletes what is stored."""
    disk_cache_bytes: int = field(default=0, kw_only=True)
    """Size limit of the prefix cache on disk. 0: a tenth of the disk, at most 50 GiB."""
    disk_cache_seconds: float = field(default=MAX_AGE_SECONDS, kw_only=True)
    """Delete cached prefixes from the disk after this time without a use. 0: never."""

    # --- placement ---
    context_tokens: int = 4096
    """Tokens of KV cache that a model reserves at first for each concurrent session. The pool grows when a conversation needs
    more."""
    concurrency: int = 4
    """Number of sessions that a model runs at once."""
    activations: Literal["exact", "auto"] = "exact"
    """Precision of activations between nodes, for models that requests load. `auto`: less precision over slow links, which
    can change tokens."""
    kv_cache: Literal["auto", "f32", "f16", "q8"] = field(default="auto", kw_only=True)
    """Format of the KV cache of models that this node loads. `auto`: f16, or q8 if the model or the context does not fit
    otherwise."""
    engine: Literal["auto", "mlx", "llama"] = field(default="auto", kw_only=True)
    """The engine that this node offers. `auto`: MLX, and llama.cpp if it is installed."""
    mtp: bool = field(default=True, kw_only=True)
    """Use a model's multi-token prediction head for speculative decoding. Off: no placement with this node has one."""
    prefill_chunk_tokens: int = 512
    """Tokens per prefill step. Longer chunks use the hardware better but delay the next token of other sessions more."""
    instances_per_model: int = 4
    """Maximum number of instances of a model, each on other nodes, that are placed because requests queue. 1: never a second
    one. Above 1, an embedder may get one on every node."""
    keep_alive_seconds: float = 0.0
    """Models that this node helps to serve are unloaded after this time without requests. 0: never."""
    pinned_models: tuple[ModelId, ...] = ()
    """Models that are loaded at the start and never evicted."""
    lease_seconds: float = 7.0
    """Memory that a placement has leased but not committed is released after this. It covers two call timeouts (the other
    leases, and the commit) and one second. Raising it reserves memory longer for a planner that does not respond any more."""
    call_timeout_seconds: float = 3.0
    """Time limit for a control call to a live node. Raising it delays the next candidate."""
    spare_runner: bool = True
    """Keep one idle runner process while there is memory for it (`runner_overhead_bytes`). A seat then loads 1 s sooner,
    which is most of the pause when a repair has to load layers elsewhere."""
    standby: bool = field(default=True, kw_only=True)
    """Keep the layers that this node would take over from another loaded, while their memory is idle and it is not on battery."""
    load_stall_seconds: float = 60.0
    """A runner that makes no progress loading for this long is ended."""
    request_queue_limit: int = 64
    """Limit for concurrent requests with this node as their origin; further ones get 429."""

    def offered_engines(self, extras: Collection[str]) -> tuple[str, ...]:
        """The engines that a node with these extras offers."""
        installed = ("mlx", "llama") if "llama" in extras else ("mlx",)
        return tuple(each for each in installed if self.engine in {"auto", each})

    @property
    def models_path(self) -> Path:
        """The directory of the model store."""
        return self.models_dir or self.home / "models"

    @property
    def cache_limits(self) -> CacheLimits:
        return CacheLimits(self.disk_cache, self.disk_cache_bytes, self.disk_cache_seconds)

    @property
    def channel_host(self) -> str:
        """The address at which runners and probes accept channels: loopback for a node that serves only itself, else every
        interface. Every channel needs a pinned certificate and a one-time token.
        """
        return self.listen_host if self.listen_host.startswith("127.") else "0.0.0.0"  # noqa: S104
