"""Measures how fast llama.cpp runs layers on one device, by the schedule of `engine.speed_schedule`.

Random models are loaded and run as in a seat. Overheads and attention do not depend on the weights' format, and are
measured once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from meshinfer.base.errors import BadInput
from meshinfer.engine.cpu_sampling import sample_rows
from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.llama.machine.devices import has_discrete_gpu
from meshinfer.engine.llama.machine.random_model import NARROW_WIDTH, Q8_0, TYPES, RandomModel, recurrent, transformer
from meshinfer.engine.llama.machine.random_steps import (
    BATCH_ROWS,
    CHUNK_TOKENS,
    CONTEXT_TOKENS,
    RandomSteps,
    random_steps,
)
from meshinfer.engine.llama.machine.tuning import kernel_choice, repacks, thread_counts
from meshinfer.engine.repeat import Times, less_overheads, repeat
from meshinfer.engine.speed_schedule import (
    LEAST_SHARE_LEFT,
    NARROW_LAYERS,
    RECURRENT_LAYERS,
    SHORT_CHUNK_TOKENS,
    cache_rate,
    decode_layers,
    measure_formats,
    overheads,
    rate_of,
)
from meshinfer.planning.costs.cost import many_rows_seconds
from meshinfer.system.hardware.cpu import cpu_timer, waited_seconds
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.speed import NodeSpeed
from meshinfer.wire.records import Sampling
from meshinfer.wire.speed_probe import GGUF_KINDS, LayerShape, MeasuredKind

ATTENTION_LAYERS = 4
LARGEST_HIDDEN, LARGEST_GPU_HIDDEN = 2048, 4096
"""Maximum hidden size in the probe. Wider layers are equally fast per byte, but take too long to measure."""
RUNNER_SECONDS = 1e-3
"""The runner's overhead per step, for frames, checks and waking threads. MLX's probe adds the same amount."""
_NARROW = LayerShape(NARROW_WIDTH, NARROW_WIDTH, heads=1, kv_heads=1)
_BLOCK = 256
"""Matrix widths are rounded to a multiple of this, the longest quantisation block."""


def measure(
    kinds: Sequence[tuple[str, LayerShape]], seconds: float, device_id: str = CPU_DEVICE
) -> tuple[MeasuredKind, ...]:
    """Measure each kind of weights on a device, in about `seconds` in all. Each test runs at least once.

    Raises:
        BadInput: unknown kind.
    """
    if unknown := [kind for kind, _ in kinds if kind not in GGUF_KINDS]:
        raise BadInput(f"{unknown[0][:32]!r} is no kind of GGUF weights", expected="q4_k, iq2_xxs, float16, …")
    if not kinds:
        return ()
    probe, end = _Probe(device_id), time.monotonic() + seconds
    common = probe.common(probe.fitted(kinds[0][1]), 0.3 * seconds)
    return measure_formats(kinds, partial(_Format, probe, common), max(0.0, end - time.monotonic()), time.monotonic)


@dataclass(frozen=True, slots=True)
class _Format:
    probe: _Probe
    common: NodeSpeed
    kind: str
    shape: LayerShape

    def measure(self, seconds: float) -> MeasuredKind:
        return self.probe.weights(self.kind, self.probe.fitted(self.shape), self.common, seconds)

    def recurrent_layer(
        self, name: str, speed: NodeSpeed, seconds: float, *, is_narrow: bool
    ) -> tuple[int, float, float]:
        # The matrices are in Q8_0, but so small that all formats take about as long.
        speed = replace(speed, step_overhead_seconds=self.common.step_overhead_seconds)
        return self.probe.recurrent_layer(recurrent(name, RECURRENT_LAYERS, is_narrow=is_narrow), speed, seconds)


class _Probe:
    """Measures llama.cpp's speed on one device."""

    def __init__(self, device_id: str) -> None:
        self._device_id, self._is_cpu = device_id, device_id == CPU_DEVICE
        helpers = max(thread_counts()) - 1 if self._is_cpu else 0
        # With a single CPU thread, measure CPU time, which other programs do not affect. Otherwise measure wall time.
        self._timer = cpu_timer() if self._is_cpu and not helpers else time.perf_counter
        self._waited: Callable[[], float] = lambda: waited_seconds() / helpers if helpers else 0.0

    def fitted(self, shape: LayerShape) -> LayerShape:
        """Scale `shape` down to the probe's size limit, and round it to widths that every quantisation supports."""
        scale = min(1.0, (LARGEST_HIDDEN if self._is_cpu else LARGEST_GPU_HIDDEN) / shape.hidden)
        hidden, inner = (max(1, round(scale * size / _BLOCK)) * _BLOCK for size in (shape.hidden, shape.intermediate))
        heads = hidden // (128 if shape.head_width > 96 else 64)
        wanted = max(1, heads * shape.kv_heads // shape.heads)
        kv_heads = max(count for count in range(1, wanted + 1) if heads % count == 0)
        return replace(shape, hidden=hidden, intermediate=min(inner, 4 * hidden), heads=heads, kv_heads=kv_heads)

    def common(self, shape: LayerShape, seconds: float) -> NodeSpeed:
        """Measure the speeds that do not depend on the weight format. The rates for weights are placeholders."""
        times: list[float] = []
        for layers in NARROW_LAYERS:
            with self._loaded(transformer(_NARROW, layers, Q8_0)) as steps:
                times.append(self._repeat(steps.run, 0.1 * seconds).median)
        step, layer = overheads(*times)
        attention, cache = self._attention(shape, 0.7 * seconds)
        return NodeSpeed(1.0, 1.0, step, 0.0, layer, cache, attention_flops_per_second=attention)

    def _attention(self, shape: LayerShape, seconds: float) -> tuple[float, float]:
        """Measure attention's FLOP/s and a decode step's KV cache read rate. Either is 0 if lost in noise."""
        # The chunk must be at least this long, or ggml would use its decode kernel for attention instead of the prefill
        # kernel.
        tokens = 2 * SHORT_CHUNK_TOKENS if self._is_cpu else CHUNK_TOKENS
        model = transformer(shape, ATTENTION_LAYERS, Q8_0, hidden=NARROW_WIDTH)
        with self._loaded(model, CONTEXT_TOKENS + CHUNK_TOKENS) as steps:
            chunk, step = (self._repeat(partial(steps.run, count), 0.1 * seconds).median for count in (tokens, 1))
            steps.fill()
            more_chunk = self._repeat(partial(steps.run, tokens), 0.45 * seconds).median - chunk
            more_step = self._repeat(steps.run, 0.25 * seconds).median - step
        flops = ATTENTION_LAYERS * CONTEXT_TOKENS * 4 * shape.hidden
        attention = rate_of(tokens * flops, more_chunk, chunk)
        size_bytes = ATTENTION_LAYERS * CONTEXT_TOKENS * 4 * shape.kv_heads * shape.head_width
        return attention, cache_rate(size_bytes, more_step, flops / attention if attention else 0.0, step)

    def weights(self, kind: str, shape: LayerShape, common: NodeSpeed, seconds: float) -> MeasuredKind:
        end = time.monotonic() + seconds
        one = transformer(shape, 1, TYPES[kind])
        sampling = self._sampling(shape.vocabulary, 0.03 * seconds)
        layers = decode_layers(one.layer_bytes, is_cpu=self._is_cpu)
        # A GPU computes one layer's chunk in a tenth of a millisecond, which is less than the step's overhead.
        flops, unpacking = self._prefill(
            one if self._is_cpu else replace(one, layers=layers), shape, common, 0.4 * seconds
        )
        with self._loaded(replace(one, layers=layers)) as steps:
            alone = self._repeat(steps.run, 0.6 * (end - time.monotonic()))
            more = self._repeat(partial(steps.run, rows=BATCH_ROWS), end - time.monotonic()).median - alone.median
        read = layers * one.layer_bytes
        speed = replace(
            common,
            stream_bytes_per_second=read / self._less_overheads(alone.median, common, layers),
            flops_per_second=flops,
            step_overhead_seconds=common.step_overhead_seconds + RUNNER_SECONDS,
            sampling_seconds=sampling,
            row_bytes_per_second=rate_of((BATCH_ROWS - 1) * read, more, alone.median),
            pass_bytes_per_second=unpacking,
            attention_flops_per_second=common.attention_flops_per_second or flops,
        )
        return MeasuredKind(kind, speed, alone.spread, alone.count)

    def _prefill(self, model: RandomModel, shape: LayerShape, common: NodeSpeed, seconds: float) -> tuple[float, float]:
        """Measure prefill's FLOP/s and `pass_bytes_per_second`.

        A slow device gets a shorter chunk, to fit `seconds`.
        """
        short = SHORT_CHUNK_TOKENS
        with self._loaded(model) as steps:

            def layer_seconds(tokens: int, share: float) -> float:
                median = self._repeat(partial(steps.run, tokens), share * seconds).median
                return self._less_overheads(median, common, model.layers) / model.layers

            few = layer_seconds(short, 0.3)
            long = 2 * short
            while long < CHUNK_TOKENS and 3 * few * model.layers * 2 * long / short <= 0.7 * seconds:
                long *= 2
            many = layer_seconds(long, 0.7)
        least, most = (2 * count * (model.layer_weights + shape.hidden * count) for count in (short, long))
        # To limit noise, assume that arithmetic takes between half and all of the long chunk's time.
        flops = min(max((most - least) / max(many - few, LEAST_SHARE_LEFT * many), most / many), 2 * most / many)
        before = many - most / flops
        return flops, rate_of(model.layer_bytes, before, few)

    def _sampling(self, vocabulary: int, seconds: float) -> float:
        logits = np.random.default_rng(0).standard_normal((1, vocabulary), np.float32)
        inputs = [SampleInput(Sampling(seed=0, temperature=0.0), index=0)]
        return self._repeat(lambda: sample_rows(logits, inputs), seconds).median

    def recurrent_layer(self, model: RandomModel, speed: NodeSpeed, seconds: float) -> tuple[int, float, float]:
        tokens = SHORT_CHUNK_TOKENS if self._is_cpu else CHUNK_TOKENS
        with self._loaded(model) as steps:
            step, chunk = (
                self._less_overheads(self._repeat(partial(steps.run, count), share * seconds).median, speed, bool(model.attention))
                / model.layers
                for count, share in ((1, 0.3), (tokens, 0.6))
            )  # fmt: skip
        step -= model.layer_bytes / speed.stream_bytes_per_second
        chunk -= speed.layer_overhead_seconds + many_rows_seconds(
            speed, model.layer_bytes, 2 * tokens * model.layer_weights
        )
        return model.state_elements, max(0.0, step), max(0.0, chunk) / tokens

    def _loaded(self, model: RandomModel, cells: int = 2 * CHUNK_TOKENS) -> AbstractContextManager[RandomSteps]:
        # With a discrete GPU, the CPU shares its stages with the GPU. Such stages do not use our kernels, so measure
        # without them.
        kernels = None if has_discrete_gpu() else kernel_choice()
        return random_steps(model, cells, self._device_id, thread_counts(), repacks, kernels)

    def _repeat(self, run: Callable[[], object], seconds: float) -> Times:
        run()  # Warm up: the first run touches new memory, and a GPU compiles its kernels.
        return repeat(run, max(0.0, seconds), now=time.monotonic, timer=self._timer, waited=self._waited)

    def _less_overheads(self, seconds: float, speed: NodeSpeed, layers: int) -> float:
        fixed = speed.step_overhead_seconds + layers * speed.layer_overhead_seconds
        return less_overheads(seconds, fixed, products_dominate=self._is_cpu)
