"""Each engine's profile: what it can run, and what that costs. Planning, placement and failover ask it, and name no engine.

Every node has the *default engine*. It computes on the node's main device, and allocates its memory as it goes
(`planning.capacity.memory`). It alone has tensor groups, channels of its own and expert slots. Every other engine
*offloads*: it divides a seat among the devices that it has listed, and allocates all memory when it loads
(`planning.capacity.offload_memory`).

What depends on the model is in its `EngineCard`, and what depends on the machine in `DeviceUse`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from meshinfer.base.errors import BadInput
from meshinfer.base.units import MIB
from meshinfer.topology.kv_format import KvFormat

DEFAULT_ENGINE: Final = "mlx"
"""The engine that every node has, and that a placement means if it names none."""
LLAMA_ENGINE: Final = "llama"


@dataclass(frozen=True, slots=True)
class EngineProfile:
    """The limits and costs of an engine that hold for all machines."""

    name: str
    title: str
    """The engine's name in texts for users."""
    code: str = ""
    """The import path of its `engine.interface.library.Engine`, which only runners import."""
    form: str = ""
    """The file format to download for a user who has chosen this engine (`planning.files.model_form`)."""
    extra: str = ""
    """The optional package that installs the engine. Empty if every installation has it."""
    offloads: bool = True
    max_slots: int = 4096
    """The most sessions that run at once."""
    pads_prompts: bool = False
    """Whether a step with several prompts computes padding up to the longest."""
    loads_while_fetching: bool = False
    """Whether the engine reads each layer when it has arrived. Otherwise it waits for all."""
    gpu_context_bytes: int = 0
    """The memory of the driver's context and kernels on each discrete GPU but the node's main device."""
    last_stage_logits: int = 1
    """The output buffer on the last stage of a split model, as a multiple of the logits."""
    always_tied: frozenset[str] = frozenset()
    """Model types that load no separate LM head, so that a last stage also holds the embedding in RAM."""
    rolling_back: frozenset[str] = frozenset()
    """Model types whose recurrent states drop rejected draft tokens on a GPU without computing the layers again."""
    repacked_kinds: frozenset[str] = frozenset()
    """Formats whose matrices are rearranged for the CPU. A tied LM head is then a second copy of the embedding."""
    attends_in_f16: frozenset[tuple[str, KvFormat]] = frozenset()
    """The (backend, KV format) pairs for which a GPU reserves one layer's keys and values once more, in 16 bits."""


_MLX = EngineProfile(
    DEFAULT_ENGINE,
    "MLX",
    "meshinfer.engine.mlx.engine:MlxEngine",
    "mlx",
    offloads=False,
    pads_prompts=True,
    loads_while_fetching=True,
)
_LLAMA = EngineProfile(
    LLAMA_ENGINE,
    "llama.cpp",
    "meshinfer.engine.llama.engine:LlamaEngine",
    "gguf",
    extra="llama",
    max_slots=254,  # a context has at most 256 sequences, and the engine needs two spare
    gpu_context_bytes=300 * MIB,
    last_stage_logits=4,
    always_tied=frozenset({"bitnet", "cohere2", "command-r", "gemma", "gemma2", "openelm", "plm", "zonos3"}),
    rolling_back=frozenset(
        {"glm5-next", "lfm2", "lfm2moe", "nemotron_h", "nemotron_h_moe", "qwen35", "qwen35moe", "qwen4exp"}
        | {"falcon-h1", "granitehybrid", "jamba", "kimi-linear", "kimi-k3", "bailingmoe3", "qwen3next"}
    ),
    repacked_kinds=frozenset({"q2_k", "q4_0", "q4_k", "iq4_nl", "mxfp4_gguf"}),
    # ROCm is built from the source of CUDA. Metal reserves the copy even if it needs no conversion.
    attends_in_f16=frozenset({("CUDA", "q8"), ("ROCm", "q8"), ("Metal", "q8"), ("Metal", "f16")}),
)
PROFILES: Final = {each.name: each for each in (_MLX, _LLAMA)}
"""All engines, in the order of preference at equal speed. This is an engine's only registration."""
ENGINE_CHOICES: Final = ("auto", *PROFILES)


def profile_of(engine: str) -> EngineProfile:
    """An engine's profile. A placement that a user wrote may name an unknown engine, which can do nothing special."""
    return PROFILES.get(engine) or EngineProfile(engine, engine, offloads=False)


def engine_title(engine: str) -> str:
    """The display name of an engine."""
    return profile_of(engine).title


def parse_engine_choice(text: str) -> str:
    """Parse a user's choice of engine; `auto` gives an empty string. Raises BadInput for an unknown engine."""
    spellings = {"auto": ""} | {it: each.name for each in PROFILES.values() for it in (each.name, each.title.lower())}
    if (engine := spellings.get(text.strip().lower())) is None:
        *others, last = "auto", *PROFILES
        raise BadInput(f"{text[:32]!r} is not an engine", expected=f"{', '.join(others)} or {last}")
    return engine
