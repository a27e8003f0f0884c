"""Measured speed of nodes and links, the input of the cost model.

Speeds are always measured, never looked up in a table of chips, so unknown machines need no special case. Decode
and prefill have separate rates because their bottlenecks differ: a decode step reads every weight once (memory
bandwidth), and a prefill chunk multiplies with each weight many times (arithmetic). Rates depend on the format of
the weights, so a node has one `NodeSpeed` per format.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Annotated

from meshinfer.base.bounds import between, finite, sized
from meshinfer.topology.arithmetic import Arithmetic

FLOAT_KINDS = ("float32", "bfloat16", "float16")
"""Formats of weights that are not quantised."""


BLOCK_KINDS = {
    "q4_0": "q4g32", "q4_1": "q4g32", "q4_k": "q4g32", "q5_0": "q5g32", "q5_1": "q5g32", "q5_k": "q5g32",
    "q2_k": "q4g32", "q3_k": "q5g32", "q8_0": "q8g32", "iq4_nl": "q8g32", "iq4_xs": "q8g32", "q6_k": "q8g32", "mxfp4_gguf": "mxfp4",
}  # fmt: skip
"""Maps each GGUF block format to the format used when the CPU kernels are missing (`engine.mlx.gguf.blocks`)."""


def engine_kind(kind: str, arithmetic: Arithmetic) -> str:
    """The format that weights stored as `kind` have in memory, after any conversion by the node's engine."""
    if kind in BLOCK_KINDS and not arithmetic.has_kernels:
        return BLOCK_KINDS[kind]
    return "float32" if arithmetic.converts_weights and kind in FLOAT_KINDS else kind


RECURRENCES = ("delta", "ssm", "conv", "scan")
"""The kinds of recurrent operation whose speeds are measured, in addition to matrix products.

`delta` is the gated delta rule (Qwen 3.5, Kimi Linear), and `ssm` the Mamba-2 scan (Nemotron-H, Granite 4). `conv` is
only a short convolution (LFM2), and `scan` any other token-by-token scan (Mamba-1, RWKV).
"""

LEAST_RATE = 1e-3
Rate = Annotated[float, between(LEAST_RATE, 1e18)]
Seconds = Annotated[float, between(0, 3600)]


@dataclass(frozen=True, slots=True)
class RecurrenceSpeed:
    """The measured costs of a recurrent layer, excluding its matrix products.

    Without a fused kernel, they are tens of times higher.
    """

    name: Annotated[str, sized(1, 32)]
    """One of `RECURRENCES`."""
    layer_seconds: Seconds
    """Fixed time of the layer in a decode step, in place of `NodeSpeed.layer_overhead_seconds`."""
    step_element_seconds: Seconds
    """Time per session of a decode step to read and write one element of the recurrent state."""
    token_seconds: Seconds
    """The fixed time per prefill token. Without a fused kernel, each token dispatches its own operations."""
    token_element_seconds: Seconds
    """Time per token of a prefill chunk for one element of the recurrent state."""

    @property
    def times(self) -> tuple[float, float, float, float]:
        return self.layer_seconds, self.step_element_seconds, self.token_seconds, self.token_element_seconds


@dataclass(frozen=True, slots=True)
class ChunkCost:
    """The time of a prefill chunk in a pipeline's slowest stage: `fixed_seconds + tokens × token_seconds`."""

    fixed_seconds: Annotated[float, finite(0)] = 0.0
    token_seconds: Annotated[float, finite(0)] = 0.0
    other_stages: Annotated[float, finite(0)] = 0.0
    """The time of all other stages together, as a multiple of the slowest stage's time."""
    full_tokens: Annotated[int, between(0, 65_536)] = 0
    """The prefill chunk size at which each expert gets enough tokens to run efficiently. 0 for a dense model."""

    def overlapping_tokens(self, prompt_tokens: int) -> int:
        """The prefill chunk size, a power of two, that is fastest for this prompt in a pipeline.

        Larger chunks save fixed overhead, but leave the other stages idle for longer.
        """
        if not (prompt_tokens and self.other_stages and self.token_seconds):
            return 2**31
        # The size that minimises (prompt / size + other stages) × (fixed + size × token), to the nearest power of two.
        best = math.sqrt(2 * prompt_tokens * self.fixed_seconds / (self.other_stages * self.token_seconds))
        return 1 << (max(1, int(best)).bit_length() - 1)


@dataclass(frozen=True, slots=True)
class NodeSpeed:
    """Speed of one node with weights of one format."""

    stream_bytes_per_second: Rate
    """Memory bandwidth (BW in the cost model): weight bytes per second in a model-sized matrix-vector product."""
    flops_per_second: Rate
    """Compute rate (F in the cost model), measured with a matrix product of a prefill chunk's size."""
    step_overhead_seconds: Seconds
    """The fixed overhead of each step (o in the cost model): dispatch, evaluation, and sending the result."""
    sampling_seconds: Seconds = 0.0
    """Time to sample one token of one session, in the last stage."""
    layer_overhead_seconds: Seconds = 0.0
    """Fixed time of each layer in each step: a layer has about twenty operations, each dispatched separately."""
    cache_bytes_per_second: Annotated[float, between(0, 1e18)] = 0.0
    """The rate at which attention reads the KV cache. If 0, `stream_bytes_per_second` applies.

    On CPUs it is several times the rate for quantised weights, which must be unpacked. If `attention_flops_per_second`
    is set, this rate covers only the reads, not the arithmetic.
    """
    row_bytes_per_second: Annotated[float, between(0, 1e18)] = 0.0
    """The rate at which the weights are re-read for each additional session in a batch.

    0 means that additional sessions cost no extra reads, as on GPUs. A CPU unpacks quantised weights again for each
    row, at about `stream_bytes_per_second`, so a batch is no faster than running its sessions in turn.
    """
    pass_bytes_per_second: Annotated[float, between(0, 1e18)] = 0.0
    """Rate at which a prefill chunk of any length reads and unpacks the weights before it multiplies.

    0 if reading overlaps with computing. On CPUs with 4-bit weights, this pass was measured to cost as much as the
    arithmetic of 60 tokens.
    """
    graph_seconds: Seconds = 0.0
    """Extra time per layer if a step cannot replay a captured compute graph. 0 if the engine captures no graphs."""
    attention_flops_per_second: Annotated[float, between(0, 1e18)] = 0.0
    """Compute rate of attention. If it is not measured, it is 0, and `flops_per_second` applies."""
    recurrences: Annotated[tuple[RecurrenceSpeed, ...], sized(0, 16)] = ()
    """Speeds of the kinds of recurrent layer that the mesh's models use. They hardly depend on the weight format."""
    all_reduce_seconds: Seconds = 0.0
    """A GPU's overhead for one all-reduce in a decode step, excluding network time. 0 if not measured."""

    @property
    def numbers(self) -> tuple[float, ...]:
        """The rates and times as one tuple, in field order, without `recurrences` and `all_reduce_seconds`."""
        return tuple(
            getattr(self, field.name)
            for field in fields(self)
            if field.name not in {"recurrences", "all_reduce_seconds"}
        )

    def recurrence(self, name: str) -> RecurrenceSpeed | None:
        return next((each for each in self.recurrences if each.name == name), None) if name else None

    def slower(self, factor: float) -> NodeSpeed:
        """A copy of this speed in which every operation takes `factor` times as long, clamped to the fields' bounds."""

        def rate(value: float, least: float = 0.0) -> float:
            return max(least, min(1e18, value / factor))

        def seconds(value: float) -> float:
            return min(3600.0, value * factor)

        return NodeSpeed(
            rate(self.stream_bytes_per_second, LEAST_RATE),
            rate(self.flops_per_second, LEAST_RATE),
            seconds(self.step_overhead_seconds),
            seconds(self.sampling_seconds),
            seconds(self.layer_overhead_seconds),
            rate(self.cache_bytes_per_second),
            rate(self.row_bytes_per_second),
            rate(self.pass_bytes_per_second),
            seconds(self.graph_seconds),
            rate(self.attention_flops_per_second),
            tuple(RecurrenceSpeed(each.name, *map(seconds, each.times)) for each in self.recurrences),
            seconds(self.all_reduce_seconds),
        )

    def to_json(self) -> dict[str, float | None]:
        """The speeds as JSON for the HTTP API, with rates per second and times in microseconds."""
        return {
            "stream_gb": round(self.stream_bytes_per_second / 1e9, 3),
            "gflops": round(self.flops_per_second / 1e9, 1),
            "cache_gb": round(self.cache_bytes_per_second / 1e9, 3) or None,
            "row_gb": round(self.row_bytes_per_second / 1e9, 3) or None,
            "pass_gb": round(self.pass_bytes_per_second / 1e9, 3) or None,
            "attention_gflops": round(self.attention_flops_per_second / 1e9, 1) or None,
            "step_overhead_us": round(self.step_overhead_seconds * 1e6, 1),
            "layer_overhead_us": round(self.layer_overhead_seconds * 1e6, 1),
            "sampling_us": round(self.sampling_seconds * 1e6, 1),
            **{
                f"{each.name}_{what}_ps_per_element": round(seconds * 1e12, 1)
                for each in self.recurrences
                for what, seconds in (("decode", each.step_element_seconds), ("prefill", each.token_element_seconds))
            },
        }


SLOW_MODELS_LIMIT = 8


@dataclass(frozen=True, slots=True)
class SlowModel:
    """A model whose real steps take `factor` times as long as the speed of its format predicts."""

    digest: Annotated[str, sized(1, 128)]
    factor: Annotated[float, between(1, 1e4)]


@dataclass(frozen=True, slots=True)
class KindSpeed:
    """Measured speed of the node with weights of one format."""

    kind: Annotated[str, sized(0, 128)]
    """Format of the weights, as in `ModelCard.weight_kind`: `float32`, `bfloat16`, `q4g32`, `q8g64`, …"""
    speed: NodeSpeed
    slow_models: Annotated[tuple[SlowModel, ...], sized(0, SLOW_MODELS_LIMIT)] = ()


FASTEST_DEVICE = (5e13, 5e16)
"""Bytes and FLOP per second that no accelerator reaches: five times those of the fastest data-centre GPUs."""
FASTEST_CORE = (1e11, 1e12)
"""Upper bounds on bytes and FLOP per second for one core with the CPU kernels.

At 5 GHz, a core loads 64 bytes per cycle only from its first-level cache.
"""
FASTEST_BLAS_CORE = (5e10, 3.5e11)
"""Upper bounds on bytes and FLOP per second for one core with BLAS and float weights: two 512-bit units at 5.5 GHz."""
FASTEST_WITHOUT_KERNELS = (5e9, 2e11)
"""Upper bounds on bytes and FLOP per second for quantised weights without the CPU kernels: MLX uses one thread."""


def is_plausible(kind: str, speed: NodeSpeed, arithmetic: Arithmetic, cores: int) -> bool:
    """Whether a measured `speed` is physically possible with this engine and core count.

    An impossible speed means that the timer did not cover the actual computation.
    """
    count = max(1, cores)
    if arithmetic.has_kernels:
        stream, flops = FASTEST_CORE
    elif not arithmetic.converts_weights:
        (stream, flops), count = FASTEST_DEVICE, 1
    elif kind in FLOAT_KINDS:
        stream, flops = FASTEST_BLAS_CORE
    else:
        (stream, flops), count = FASTEST_WITHOUT_KERNELS, 1
    return speed.stream_bytes_per_second <= count * stream and speed.flops_per_second <= count * flops


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """The latency, bandwidth and overhead that activations would see on one link, as the cost model uses them."""

    latency_seconds: Seconds
    """The one-way latency (α in the cost model): half the median round trip of small probes."""
    bandwidth_bytes_per_second: Rate
    """The link's bandwidth (β in the cost model)."""
    message_seconds: Seconds = 0.0
    """The software overhead of one message at both ends together (σ in the cost model)."""

    @classmethod
    def worst(cls, links: Sequence[LinkSpeed]) -> LinkSpeed:
        return cls(
            max(link.latency_seconds for link in links),
            min(link.bandwidth_bytes_per_second for link in links),
            max(link.message_seconds for link in links),
        )
