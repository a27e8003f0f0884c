"""The settings of an agent, each with its unit, its default and the effect of changing it.

A field of `Settings` is the only declaration of a setting. The key in the settings file, the environment variable, the
flag of `meshinfer up` and the row in the manual are all derived from the field. Fields with `_bytes`, `_seconds` or
`_tokens` in their name accept values with units.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection
from dataclasses import KW_ONLY, dataclass, field, fields
from pathlib import Path
from typing import Any, Literal, NamedTuple

import platformdirs

from meshinfer.base.ids import ModelId
from meshinfer.planning.defaults import DEFAULT_CONCURRENCY, DEFAULT_CONTEXT_TOKENS, DEFAULT_MAX_CONCURRENCY
from meshinfer.prefix_cache.limits import MAX_AGE_SECONDS, CacheLimits
from meshinfer.system.file_names import typed_path
from meshinfer.system.host import runner_overhead_bytes
from meshinfer.topology.engines import PROFILES

# ruff: noqa: RUF009 - `_setting` returns a field, not a shared default

HOME_FORMAT = 2
"""Raise it with a migration after which the release before cannot open the home. `meshinfer update` then warns first."""
PROBE_BYTES_PER_HOUR = 512 * 1024**2

RUNNER_OVERHEAD_BYTES = runner_overhead_bytes()
CUDA_RUNNER_OVERHEAD_BYTES = 512 * 1024**2
"""Default runner overhead on a discrete GPU: an estimate for the CUDA context, kernels and workspaces."""


def default_home() -> Path:
    """The directory for identity, join code, address book and models: MESHINFER_HOME, or the platform's data directory."""
    named = typed_path(os.environ.get("MESHINFER_HOME", ""))
    return Path(named) if named else platformdirs.user_data_path("meshinfer", appauthor=False)


class SettingFlag(NamedTuple):
    """The option of `meshinfer up` for a setting."""

    panel: str
    help: str
    """The option's help text, in which `{variable}` stands for the setting's environment variable."""
    metavar: str = ""
    """The value's placeholder in the help. For a `Literal` setting it defaults to the list of choices."""
    names: tuple[str, ...] = ()
    """The option's spellings, by default `--name`, or `--name/--no-name` for a boolean.

    A boolean with explicit `names` is a one-way flag that inverts its default.
    """
    default: str = ""
    """A description of the default for the help, where the raw value would be unclear."""
    repeats: bool = False


class SettingSpec(NamedTuple):
    """How users name and set a field of `Settings`."""

    name: str = ""
    """The setting's name as shown to users. The field's name and the flag's name are accepted too."""
    aliases: tuple[str, ...] = ()
    variable: str = ""
    flag: SettingFlag | None = None
    minimum: float = 0
    maximum: float = math.inf
    zero_means: str = ""
    is_secret: bool = False


def _setting(default: Any, **spec: Any) -> Any:
    """Declare a dataclass field whose metadata holds a `SettingSpec` built from `spec`."""
    return field(default=default, repr=not spec.get("is_secret"), metadata={"spec": SettingSpec(**spec)})


_IDENTITY, _NETWORK, _API, _MACHINE = "Identity and access", "Network", "HTTP API", "This machine"


@dataclass(frozen=True)
class Settings:
    """The settings of one agent."""

    home: Path = field(default_factory=default_home)
    """The agent's directory for identity, join code, settings and models. Only one agent can use it at a time."""

    _: KW_ONLY
    name: str = _setting(
        "", flag=SettingFlag(_IDENTITY, "This node's name for display.", metavar="NAME", default="the host name")
    )
    """The node's name for display; the host name if empty."""

    # --- membership ---
    open_mesh: bool = _setting(
        False,
        flag=SettingFlag(
            _IDENTITY,
            "Any laptop may join without a code. For isolated networks only; for clients, see `meshinfer open`.",
            names=("--open",),
        ),
    )
    """Anyone on the network may join. For isolated networks only."""
    mesh_key_file: Path | None = _setting(
        None,
        flag=SettingFlag(
            _IDENTITY,
            "A file with a join code or an invitation, for automated deployments (also: MESHINFER_JOIN_CODE).",
            metavar="FILE",
        ),
    )
    """A file with a join code, for automated deployments."""

    # --- network ---
    listen_host: str = "0.0.0.0"  # noqa: S104 - every interface; non-members get nothing but the mesh handshake
    """The address at which other agents connect. 0.0.0.0: every interface."""
    listen_port: int = _setting(
        0,
        name="port",
        maximum=65535,
        zero_means="any free port",
        flag=SettingFlag(_NETWORK, "Port for other agents. 0: any free port.", metavar="PORT"),
    )
    """Port for other agents. 0: any free port."""
    api_host: str = _setting(
        "127.0.0.1",
        flag=SettingFlag(
            _API,
            "Address of the API. Any address except loopback requires an API key, or `meshinfer open`.",
            metavar="HOST",
        ),
    )
    """The API's address. `::` means all addresses, and `0.0.0.0` all of IPv4. Any address except loopback requires `api_key`,
    `api_open` or `api_without_key`."""
    api_open: bool = False
    """Accept clients with keys from other machines. `meshinfer open` sets it. The API then listens on all addresses,
    unless `api_host` names one besides loopback."""
    api_port: int = _setting(
        52415,
        maximum=65535,
        zero_means="any free port",
        flag=SettingFlag(_API, "Port of the API. 0: any free port.", metavar="PORT"),
    )
    """Port of the API. 0: any free port."""
    api_key: str = _setting(
        "",
        variable="MESHINFER_API_KEY",
        is_secret=True,
        flag=SettingFlag(_API, "API key that clients must send.", metavar="KEY"),
    )
    """The key that clients of the API must send."""
    api_without_key: bool = _setting(
        False,
        flag=SettingFlag(
            _API, "Allow --api-host without a key. For trusted networks only.", names=("--api-without-key",)
        ),
    )
    """Allow an address other than loopback without a key. For trusted networks only."""
    tls_cert: Path | None = _setting(
        None,
        aliases=("tls_certificate",),
        flag=SettingFlag(_API, "Serve HTTPS with this certificate, in PEM.", metavar="FILE"),
    )
    """The API's certificate in PEM, followed by its chain. Other machines must then use HTTPS. It is read again when it changes."""
    tls_key: Path | None = _setting(None, flag=SettingFlag(_API, "The private key of --tls-cert.", metavar="FILE"))
    """The private key of `tls_cert` in PEM, unless that file contains it."""
    allow_origins: tuple[str, ...] = _setting(
        (),
        flag=SettingFlag(
            _API,
            "Let a desktop app or website use the API, such as app://obsidian.md or http://localhost:3000.",
            metavar="ORIGIN",
            names=("--allow-origin",),
            repeats=True,
        ),
    )
    """Origins of apps and websites that may use the API besides its own page, such as `app://obsidian.md`."""
    allow_hosts: tuple[str, ...] = _setting(
        (),
        flag=SettingFlag(
            _API,
            "Another name under which clients on this machine reach the API, such as host.docker.internal from a "
            "container.",
            metavar="NAME",
            names=("--allow-host",),
            repeats=True,
        ),
    )
    """Names besides localhost under which clients may reach an API on loopback, such as `host.docker.internal`."""
    fetch_image_urls: bool = _setting(
        False,
        variable="MESHINFER_FETCH_IMAGE_URLS",
        flag=SettingFlag(_API, "Fetch images that requests name by URL, also from local networks; also {variable}."),
    )
    """Fetch the images that requests name by an http or https URL. Clients can then reach this node's networks through it."""
    # Off, because the rejection makes coding agents compact their conversation.
    truncate_chats: bool = False
    """Drop the oldest turns of a conversation that is too long, unless its request forbids that."""
    truncate_embeddings: bool = False
    """Truncate an input of `/v1/embeddings` that is too long, instead of rejecting it."""
    check_token_ids: bool = True
    """Reject token ids for an embedding model if they appear to come from another tokenizer."""
    # A long conversation has a few MB, and 5 MB more per photo. Raising it lets an unchecked request use more memory.
    api_body_limit_bytes: int = _setting(128 * 1024**2, minimum=1)
    """Size limit for an HTTP request."""
    # An early failure can still return an error status. Raising it risks timeouts in clients and proxies (strictest: 10 s).
    api_first_token_wait_seconds: float = 8.0
    """How long a streamed response delays its HTTP status while waiting for the first token."""
    api_heartbeat_seconds: float = _setting(8.0, minimum=0.001)
    """Interval between heartbeats while a streamed response produces no tokens."""
    api_heartbeat_as_delta: bool = False
    """Send heartbeats as empty deltas, for clients that cannot parse comments in event streams."""
    request_deadline_seconds: float = _setting(0.0, zero_means="no limit")
    """Time limit for a whole request, including placing and loading the model. 0: none."""
    # Loading, prefill, new tokens and the work of other requests that it waits for all count as progress.
    request_stall_seconds: float = 600.0
    """A request fails after this time without progress, or later with a model above 40 GB. 0: never."""
    # This node keeps its own layers loaded meanwhile.
    node_wait_seconds: float = _setting(600.0, name="node_wait", zero_means="never wait")
    """How long a response waits for a missing laptop that its model needs. 0: never wait."""
    peers: tuple[str, ...] = _setting(
        (),
        flag=SettingFlag(
            _NETWORK,
            "Address of another agent, for networks that filter multicast. One is enough.",
            metavar="HOST:PORT",
            names=("--peer",),
            repeats=True,
        ),
    )
    """`host:port` of other agents, for networks that filter multicast. One is enough."""
    discovery: bool = _setting(
        True,
        flag=SettingFlag(
            _NETWORK, "Do not announce this node on the LAN, and do not look for others.", names=("--no-discovery",)
        ),
    )
    """Announce this node on the LAN and listen for others."""
    loopback: bool = _setting(
        False,
        flag=SettingFlag(
            _NETWORK, "Use loopback addresses too. For several agents on one machine.", names=("--loopback",)
        ),
    )
    """Announce loopback addresses too, for several agents on one machine."""
    trust_lan: bool = _setting(
        False,
        flag=SettingFlag(
            _NETWORK,
            "Nodes that run a model together may exchange activations unencrypted, over MLX's ring or RDMA, if that is"
            " faster. Only where you trust everyone in the network.",
            names=("--trust-lan",),
        ),
    )
    """Allow MLX's own channels between nodes that run a model together. They are neither encrypted nor authenticated."""

    # 1.2 Mbit/s on average. Round trips take 1.4 MB per link. A first bandwidth probe takes 1 to 2 MB at 100 Mbit/s and
    # 15 to 20 MB at 1 Gbit/s, so sixteen laptops on a gigabit switch need 300 MB at first. Probes repeat every ten minutes
    # within this limit. Raising it detects changes of idle links sooner, at the expense of other traffic.
    probe_bytes_per_hour: int = PROBE_BYTES_PER_HOUR
    """Limit for the traffic of link measurements, sent and received. 0: measure bandwidth only from inference traffic."""

    # --- machine ---
    models_dir: Path | None = _setting(
        None,
        aliases=("models",),
        variable="MESHINFER_MODELS",
        flag=SettingFlag(
            _MACHINE,
            "Where models are stored, for example on an external disk (also: {variable}).",
            metavar="DIRECTORY",
            default="models in the home",
        ),
    )
    """Where models are stored, for example on an external disk. Without it: `models` in the home."""
    gpus: tuple[str, ...] = _setting(
        (),
        aliases=("gpu",),
        flag=SettingFlag(
            _MACHINE,
            "NVIDIA GPUs to use, by their numbers or UUIDs in nvidia-smi -L. none: compute on the CPU.",
            metavar="0,1|all|none",
            default="all that CUDA_VISIBLE_DEVICES allows",
        ),
    )
    """NVIDIA GPUs to use, by their numbers or UUIDs in nvidia-smi; `all`; or `none` for the CPU. Each GPU becomes a node.
    Without it: all that CUDA_VISIBLE_DEVICES allows."""
    memory_limit_bytes: int = _setting(
        0,
        name="memory",
        zero_means="automatic",
        flag=SettingFlag(
            _MACHINE,
            "Memory for all models together. A size such as 8GiB is always offered; a share such as 50% is an upper "
            "limit.",
            metavar="SIZE",
            default="the available memory minus a tenth, tracked as it changes",
        ),
    )
    """Memory for all models together. 0: the available memory minus the reserve."""
    memory_limit_follows: bool = False
    """Treat the memory limit as an upper bound, and offer less while less is available. `--memory 50%` sets it."""
    memory_limit_share: float = _setting(0.0, maximum=1)
    """The memory limit as a share of main memory, or of a discrete GPU's memory, in place of a size.

    `--memory 50%` sets it. 0: none.
    """
    # Raising it wastes memory; lowering it risks swapping.
    memory_reserve: float = _setting(0.1, maximum=0.99)
    """Share of usable memory that models never get."""
    runner_overhead_bytes: int = RUNNER_OVERHEAD_BYTES  # Python, libraries, freed memory and copies of inputs
    """Memory of a runner besides its arrays."""
    # The default leaves a minute or two of work.
    leave_at_battery_percent: float = _setting(
        5.0,
        name="leave_at_battery",
        maximum=100,
        zero_means="never",
        flag=SettingFlag(
            _MACHINE, "Leave, as with Ctrl-C, when the battery discharges to this level. 0: never.", metavar="PERCENT"
        ),
    )
    """Leave the mesh when the battery discharges to this percentage. 0: never."""
    stay_awake: bool = _setting(
        True,
        variable="MESHINFER_STAY_AWAKE",
        flag=SettingFlag(
            _MACHINE,
            "Prevent idle sleep while this node serves a request, loads a model or transfers its files (also: "
            "{variable}).",
        ),
    )
    """Prevent idle sleep while this node serves a request, loads a model or transfers its files. A closed lid still suspends it."""
    wifi_filler: bool = _setting(True)
    """Keep the Wi-Fi from dozing during a response, with 25 empty datagrams a second to another laptop."""

    # --- the prefix cache on disk ---
    disk_cache: bool = _setting(
        True,
        variable="MESHINFER_DISK_CACHE",
        flag=SettingFlag(
            _MACHINE, "Keep the prefix cache on this node's disk; also {variable}. Off deletes what is stored."
        ),
    )
    """Keep the prefix cache, and replicas of other nodes' caches, on this node's disk. Off deletes what is stored."""
    disk_cache_bytes: int = _setting(
        0,
        name="disk_cache_size",
        variable="MESHINFER_DISK_CACHE_SIZE",
        zero_means="automatic",
        flag=SettingFlag(
            _MACHINE,
            "Size limit of the prefix cache on disk, such as 20GiB; also {variable}. 0: the default.",
            metavar="SIZE",
            default="a tenth of the disk, at most 50GiB",
        ),
    )
    """Size limit of the prefix cache on disk. 0: a tenth of the disk, at most 50 GiB."""
    disk_cache_seconds: float = _setting(
        MAX_AGE_SECONDS,
        name="disk_cache_age",
        variable="MESHINFER_DISK_CACHE_AGE",
        zero_means="never delete",
        flag=SettingFlag(
            _MACHINE,
            "Delete cached prefixes from the disk after this time without a use; also {variable}. 0: never.",
            metavar="DURATION",
        ),
    )
    """Delete cached prefixes from the disk after this time without a use. 0: never."""

    # --- placement ---
    context_tokens: int = _setting(
        DEFAULT_CONTEXT_TOKENS,
        name="context",
        minimum=1,
        flag=SettingFlag(
            _MACHINE,
            "Tokens of KV cache to reserve per conversation at first. It grows when conversations need more.",
            metavar="TOKENS",
        ),
    )
    """Tokens of KV cache that a model reserves at first for each concurrent session. The pool grows when a conversation needs
    more."""
    concurrency: int = _setting(
        DEFAULT_CONCURRENCY,
        minimum=1,
        flag=SettingFlag(
            _MACHINE,
            "Number of conversations that a model runs at once. Without it, that number follows demand.",
            metavar="COUNT",
        ),
    )
    """Number of sessions that a model runs at once. Setting it fixes that number, unless you set `max_concurrency` beside it."""
    max_concurrency: int = _setting(DEFAULT_MAX_CONCURRENCY, minimum=1, maximum=4096)
    """The most sessions that a model runs at once while requests wait, if memory is free and the throughput rises."""
    activations: Literal["exact", "auto"] = _setting(
        "exact",
        flag=SettingFlag(
            _MACHINE,
            "auto: when a request places its model, activations may be sent with less precision over slow links. That "
            "can change tokens.",
        ),
    )
    """Precision of activations between nodes, for models that requests load. `auto`: less precision over slow links, which
    can change tokens."""
    kv_cache: Literal["auto", "f32", "f16", "q8"] = _setting(
        "auto",
        variable="MESHINFER_KV_CACHE",
        flag=SettingFlag(
            _MACHINE,
            "Format of the KV cache of models that this node loads; also {variable}. auto: f16, or q8 if the model or "
            "the context does not fit otherwise.",
            names=("--kv-cache", "--kv-cache-type"),
        ),
    )
    """Format of the KV cache of models that this node loads: `f32`, `f16` or `q8`. `auto`: f16, or q8 if the model or the
    context does not fit otherwise."""
    engine: str = _setting(
        "auto",
        aliases=("engines",),
        variable="MESHINFER_ENGINE",
        flag=SettingFlag(
            _MACHINE, "The engine that this node offers; also {variable}. auto: MLX, and llama.cpp if it is installed."
        ),
    )
    """The engine that this node offers: `mlx` or `llama`. `auto`: MLX, and llama.cpp if it is installed."""
    # `int8` has a slightly higher loss, and is what llama.cpp always uses.
    prefill_activations: Literal["auto", "int16", "int8"] = "auto"
    """Precision of activations in MLX's CPU kernels: `int16`, or the faster `int8`. `auto` is `int8`, but decodes in 16 bits
    if a model has a sliding window or large unquantised matrices."""
    llama_kernels: bool = _setting(True, variable="MESHINFER_LLAMA_KERNELS")
    """Let llama.cpp use meshinfer's CPU kernels where they are faster. Off also prevents the download of their compiler."""
    speculative_decoding: bool = True
    """Use draft models, MTP heads and prompt lookup for this node's models and requests. Off: pulls download none."""
    mtp: bool = True
    """Use a model's multi-token prediction head for speculative decoding, if all of its nodes allow that."""
    prefill_chunk_tokens: int = _setting(512, minimum=1)
    """Maximum tokens per prefill step. The lowest changed value of a model's nodes applies. Without one, a mixture of
    experts may use up to 4,096."""
    instances_per_model: int = _setting(4, minimum=1)
    """The most instances of a model for parallel requests. Above 1, embedding models and rerankers may run on every node."""
    keep_alive_seconds: float = _setting(
        0.0,
        name="keep_alive",
        zero_means="never unload",
        flag=SettingFlag(
            _MACHINE,
            "Unload models that this node helps to serve after this time without requests, such as 30m. 0 or -1: "
            "never.",
            metavar="DURATION",
            default="never",
        ),
    )
    """Models that this node helps to serve are unloaded after this time without requests. 0: never."""
    pinned_models: tuple[ModelId, ...] = _setting(
        (),
        flag=SettingFlag(
            _MACHINE,
            "Load this model at the start, and never unload it for lack of requests or memory. Stored for later "
            "starts.",
            metavar="MODEL",
            names=("--pin",),
            repeats=True,
        ),
    )
    """Models that are loaded at the start and never evicted."""
    # The default covers two call timeouts (for the other nodes' leases and for the commit) plus one second. Raising it
    # blocks memory for longer when the planning node stops responding.
    lease_seconds: float = _setting(7.0, minimum=0.001)
    """Time after which memory that was leased for a placement, but never committed, is released."""
    # Raising it delays trying the next node or placement.
    call_timeout_seconds: float = _setting(3.0, minimum=0.001)
    """Time limit for a control call to a live node."""
    # This saves 1 s when layers are loaded, which is most of the pause in a failover that has to load them.
    spare_runner: bool = True
    """Keep one idle runner process while there is memory for it, unless the agent is dormant."""
    standby: bool = True
    """Preload the layers that this node would take over in a failover, if it has spare memory and is plugged in."""
    check_gpus: bool = _setting(True, variable="MESHINFER_CHECK_GPUS")
    """Compare each GPU with the CPU at a model's first load there, and keep the model off a GPU that computes it wrongly."""
    failover_to_disk: bool = True
    """Let a mixture of experts read its experts from this node's disk if memory is short after a laptop is lost."""
    expert_cache_bytes: int = _setting(
        0, name="expert_cache_size", variable="MESHINFER_EXPERT_CACHE_SIZE", zero_means="off"
    )
    """VRAM for llama.cpp's cache of experts in RAM. It can slow a model down: compare with `meshinfer bench --expert-cache`."""
    shared_prefill: bool = True
    """Let idle nodes compute some layers of long prompts. If off, this node neither helps nor gets help."""
    load_stall_seconds: float = _setting(60.0, minimum=0.001)
    """Terminate a runner if its loading makes no progress for this long."""
    request_queue_limit: int = _setting(64, minimum=1)
    """The most requests that this node accepts at once. Further ones get HTTP 429."""
    dormant_after_seconds: float = _setting(60.0, zero_means="never")
    """The agents become dormant when none of them has had a request or a transfer for this long."""

    def offered_engines(self, extras: Collection[str]) -> tuple[str, ...]:
        """The engines that a node with these extras offers."""
        installed = (each.name for each in PROFILES.values() if not each.extra or each.extra in extras)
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
        """The address on which runners and link probes listen for channels.

        It is loopback if the agent itself listens only there, and otherwise every interface. Each channel is
        authenticated with a pinned certificate and a one-time token.
        """
        return self.listen_host if self.listen_host.startswith("127.") else "0.0.0.0"  # noqa: S104


SPECS: dict[str, SettingSpec] = {
    each.name: each.metadata.get("spec", SettingSpec()) for each in fields(Settings) if each.name != "home"
}
"""The spec of each setting, by field name. `home` is excluded, because the settings file is stored in it."""
