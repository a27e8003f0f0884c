"""Measures how fast MLX runs layers on this machine, by the schedule of `engine.speed_schedule`.

The measured layers are those of mlx-lm's Llama, with the sizes of a model on this node and random weights
(`random_stage`). Narrow layers are also timed without capture (`captured_steps`), which gives the time to build a graph.

Times are taken with `Platform.timer`. Runs in which another program took a core are left out (`engine.repeat`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import mlx.core as mx

from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.cpu.library import resumer, thread_count
from meshinfer.engine.mlx.distributed.tensor_group import TensorGroup
from meshinfer.engine.mlx.machine.platform import Platform
from meshinfer.engine.mlx.machine.random_stage import CONTEXT_TOKENS, NARROW, RandomStage, random_stage, recurrent_stage
from meshinfer.engine.mlx.sampling import sample_tokens
from meshinfer.engine.repeat import Clock, Times, less_overheads, repeat, timed
from meshinfer.engine.speed_schedule import (
    GPU_WORKING_SET_BYTES,
    NARROW_LAYERS,
    RECURRENT_LAYERS,
    SHORT_CHUNK_TOKENS,
    WORKING_SET_BYTES,
    cache_rate,
    decode_layers,
    measure_formats,
    overheads,
    rate_of,
)
from meshinfer.planning.costs.cost import many_rows_seconds
from meshinfer.system.hardware.cpu import waited_seconds
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import NodeSpeed, engine_kind
from meshinfer.wire.records import Sampling
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, packing_of

STREAM_SECONDS = 1.0
"""Minimum duration of the decode measurement, if time allows.

Shorter measurements are unreliable: on a shared or throttled processor, even four consistent step times can be 30 %
off.
"""
CHUNK_TOKENS = 256
"""Length of the long chunk in the prefill measurement.

Serving usually has chunks of 512 tokens. These give only 3 % more FLOP/s, but take twice as long to measure (float32 on
a CPU).
"""
CHUNK_LAYERS = 2
LEAST_CHUNK_RUNS = 3
"""Minimum number of prefill runs that must fit in the time budget. The chunk is shortened until they do."""
LARGEST_WITHOUT_KERNELS = LayerShape(hidden=512, intermediate=1536, heads=8, kv_heads=2)
"""Largest layer shape to measure on a CPU without the kernels.

Such a CPU reaches 2 GFLOP/s, so measuring the layers of an 8B model would take over a minute.
"""
RUNNER_GRAPHS = 7
"""A runner's overhead per step, as a multiple of the time to build one layer's graph.

The overhead (frames, checks, waking threads) is 1 ms on a recent processor, and 2.5 ms on one from 2017. It scales with
graph building, because both depend on the speed of Python.
"""


def measure_speeds(
    kinds: Sequence[tuple[str, LayerShape]], platform: Platform, seconds: float, now: Clock = time.monotonic
) -> tuple[MeasuredKind, ...]:
    """Measure each kind of weights, within about `seconds` in total (`measure_formats`).

    Raises:
        BadInput: unknown kind.
    """
    probe_for = partial(_Probe, platform=platform, now=now)
    if not platform.is_cpu:
        # Warm up first: a GPU compiles kernels in its first runs, which could use up the time budget.
        measure_formats(kinds, probe_for, 0.0, now)
    measured = measure_formats(kinds, probe_for, seconds, now)
    mx.clear_cache()
    return measured


class _Probe:
    """Measures this machine's speed for one weight format."""

    def __init__(self, kind: str, shape: LayerShape, platform: Platform, now: Clock) -> None:
        is_slow = platform.is_cpu and not platform.keeps_weights
        if is_slow and shape.weights > LARGEST_WITHOUT_KERNELS.weights:
            shape = replace(LARGEST_WITHOUT_KERNELS, vocabulary=shape.vocabulary, recurrences=shape.recurrences)
        self._kind, self._shape = kind, shape
        self._packing = packing_of(kind)
        self._platform = platform
        # Quantised models compute in the float type of their scales, which usually is bfloat16.
        arithmetic = Arithmetic.of(platform.computes_float32, platform.keeps_weights)
        floats = engine_kind("bfloat16" if self._packing else kind, arithmetic)
        self._dtype: mx.Dtype = getattr(mx, floats)
        self._now, self._timer = now, platform.timer
        # Time lost waiting for a core. It defaults to 0, because other programs do not affect a single thread's CPU
        # time.
        self._waited: Clock = lambda: 0.0
        if path := platform.kernels.path:
            resume, usual = resumer(path), platform.timer

            def timer() -> float:
                resume()
                return usual()

            self._timer = timer
            if helpers := thread_count() - 1:
                self._waited = lambda: waited_seconds() / helpers

    def measure(self, seconds: float) -> MeasuredKind:
        mx.clear_cache()
        end = self._now() + seconds
        step_overhead, layer_overhead, graph = self._overheads(0.15 * seconds)
        sampling = self._sampling(0.03 * seconds)
        all_reduce = 0.0 if self._platform.is_cpu else self._all_reduce(0.03 * seconds)
        attention = self._attention(0.1 * seconds)
        flops, whole = self._prefill(0.45 * (end - self._now()), step_overhead, layer_overhead + graph)
        attention = attention or flops
        decode, stream, cache, row = self._decode(end - self._now(), step_overhead, layer_overhead, attention)
        speed = NodeSpeed(
            stream_bytes_per_second=stream,
            flops_per_second=flops,
            step_overhead_seconds=step_overhead + RUNNER_GRAPHS * graph,
            sampling_seconds=sampling,
            layer_overhead_seconds=layer_overhead,
            cache_bytes_per_second=cache,
            row_bytes_per_second=row,
            pass_bytes_per_second=whole,
            graph_seconds=graph,
            attention_flops_per_second=attention,
            all_reduce_seconds=all_reduce,
        )
        return MeasuredKind(self._kind, speed, decode.spread, decode.count)

    # --- measurements -----------------------------------------------------------------------------

    def _overheads(self, allowed_seconds: float) -> tuple[float, float, float]:
        """Fixed overheads in seconds: per step, per layer, and for building one layer's graph."""
        short, long = (
            random_stage(self._packing, NARROW, layers, self._dtype, self._platform) for layers in NARROW_LAYERS
        )
        few, many = (self._steps(stage, allowed_seconds / 3).median for stage in (short, long))
        graph = 0.0
        if long.captured.can_capture(long.rows):
            long.captured.disable()
            graph = max(0.0, self._steps(long, allowed_seconds / 3).median - many) / NARROW_LAYERS[1]
        return *overheads(few, many), graph

    def _decode(
        self, allowed_seconds: float, step_overhead: float, layer_overhead: float, attention: float
    ) -> tuple[Times, float, float, float]:
        """Measure decode: step times, and bytes per second for the weights, the KV cache and an extra batch row."""
        end = self._now() + allowed_seconds
        one = random_stage(self._packing, self._shape, 1, self._dtype, self._platform)
        working_set = WORKING_SET_BYTES if self._platform.is_cpu else GPU_WORKING_SET_BYTES
        layers = decode_layers(one.layer_bytes, is_cpu=self._platform.is_cpu)
        stage = random_stage(self._packing, self._shape, layers, self._dtype, self._platform)
        empty = self._steps(stage, 0.6 * (end - self._now()), STREAM_SECONDS)
        step = empty.median
        stage.reset(rows=2)
        second = self._steps(stage, 0.5 * (end - self._now())).median - step
        in_layers = max(0.0, step - step_overhead)
        fixed = step_overhead + layers * layer_overhead
        stream = layers * stage.layer_bytes / less_overheads(step, fixed, products_dominate=self._platform.is_cpu)
        few = min(layers, -(-working_set // stage.context_bytes))
        stage.keep_layers(few)
        stage.fill_context()
        full = self._steps(stage, end - self._now()).median
        longer = full - step_overhead - in_layers * few / layers
        cache = cache_rate(few * stage.context_bytes, longer, few * self._attention_flops(1) / attention, full)
        return empty, stream, cache, rate_of(layers * stage.layer_bytes, second, step)

    def _prefill(self, allowed_seconds: float, step_overhead: float, layer_overhead: float) -> tuple[float, float]:
        """Measure prefill: FLOP/s, and bytes per second of one pass over the weights (0 if lost in noise).

        On a slow machine the long chunk is shortened until it fits into the allowed time.
        """
        stage = random_stage(self._packing, self._shape, CHUNK_LAYERS, self._dtype, self._platform)
        begin, short = self._now(), SHORT_CHUNK_TOKENS
        long = max(self._chunk_tokens(stage.prefill, allowed_seconds), 2 * short)
        overhead = layer_overhead + step_overhead / CHUNK_LAYERS
        few, many = (
            self._layer_seconds(stage, count, share * (allowed_seconds - (self._now() - begin)), overhead)
            for count, share in ((short, 0.3), (long, 1.0))
        )
        # Bound the difference from below: noise can make the long chunk seem hardly slower than the short one.
        grew = less_overheads(many, few, products_dominate=self._platform.is_cpu and long >= 4 * short)
        flops = (self._flops(long) - self._flops(short)) / grew
        before = many - self._flops(long) / flops
        return flops, rate_of(stage.layer_bytes, before, few)

    def _attention(self, allowed_seconds: float) -> float:
        """Measure attention's FLOP/s, or return 0 if it is lost in noise.

        The MLP is kept narrow, because its noise would hide the attention time.
        """
        shape = replace(self._shape, intermediate=NARROW.intermediate)
        stage = random_stage(self._packing, shape, 1, self._dtype, self._platform)
        # A short chunk would leave most of a GPU idle.
        tokens = SHORT_CHUNK_TOKENS if self._platform.is_cpu else CHUNK_TOKENS
        first = self._repeat(partial(stage.prefill, tokens), 0.3 * allowed_seconds).median
        stage.fill_context()
        longer = self._repeat(partial(stage.continue_prefill, tokens), 0.7 * allowed_seconds).median - first
        return rate_of(self._attention_flops(tokens), longer, first)

    def _attention_flops(self, tokens: int) -> float:
        """Return one layer's attention FLOPs for `tokens` queries over a context of `CONTEXT_TOKENS`."""
        return tokens * CONTEXT_TOKENS * 4 * self._shape.hidden

    def _chunk_tokens(self, prefill: Callable[[int], None], allowed_seconds: float) -> int:
        """The longest prefill chunk that can run several times within `allowed_seconds`."""
        tokens = SHORT_CHUNK_TOKENS
        timed(partial(prefill, tokens), self._timer)  # warm-up
        seconds = timed(partial(prefill, tokens), self._timer)
        # Assume that doubling the chunk doubles its time. This is rough: the time really grows by less, but `_timer`
        # omits the time lost to other programs.
        while tokens < CHUNK_TOKENS and seconds * 3 * LEAST_CHUNK_RUNS <= allowed_seconds:
            tokens, seconds = 2 * tokens, 2 * seconds
        return tokens

    def recurrent_layer(
        self, name: str, speed: NodeSpeed, seconds: float, *, is_narrow: bool
    ) -> tuple[int, float, float]:
        stage = recurrent_stage(name, self._packing, RECURRENT_LAYERS, self._dtype, self._platform, is_narrow=is_narrow)
        once = max(0.0, speed.step_overhead_seconds - RUNNER_GRAPHS * speed.graph_seconds)
        step = (self._steps(stage, 0.3 * seconds).median - once) / RECURRENT_LAYERS
        step = max(0.0, step - stage.layer_bytes / speed.stream_bytes_per_second)
        stage.keep_layers(1)
        tokens = self._chunk_tokens(stage.continue_prefill, 0.7 * seconds)
        chunk = self._repeat(partial(stage.continue_prefill, tokens), 0.6 * seconds).median
        chunk -= once + speed.layer_overhead_seconds + speed.graph_seconds
        chunk -= many_rows_seconds(speed, stage.layer_bytes, 2 * tokens * stage.layer_weights)
        return stage.state_elements, step, max(0.0, chunk) / tokens

    def _layer_seconds(self, stage: RandomStage, tokens: int, allowed_seconds: float, overhead: float) -> float:
        layer = self._repeat(partial(stage.prefill, tokens), allowed_seconds).median / CHUNK_LAYERS
        return less_overheads(layer, overhead, products_dominate=self._platform.is_cpu)

    def _flops(self, tokens: int) -> float:
        """FLOPs of one layer for the first chunk of a prompt."""
        # A token costs 2 FLOPs per weight, plus 4 × hidden size per context token. The mean context is half the chunk.
        return tokens * (2 * self._shape.weights + 4 * self._shape.hidden * tokens / 2)

    def _all_reduce(self, allowed_seconds: float) -> float:
        """Measure the local cost of one all-reduce in seconds, with a simulated peer that replies at once.

        The cost consists of waiting for the GPU and copying both ranks' data.
        """
        group, hidden = TensorGroup(0, 2), mx.ones((1, 1, self._shape.hidden), self._dtype)
        group.exchange = lambda own: [own]

        def run() -> None:
            nonlocal hidden
            hidden = group.all_sum(hidden / 2)  # as in a model, the next all-reduce evaluates this sum

        return self._repeat(run, allowed_seconds).median

    def _sampling(self, allowed_seconds: float) -> float:
        """Seconds to sample one token at temperature 0."""
        logits = mx.random.normal((1, self._shape.vocabulary))
        mx.eval(logits)
        inputs = [SampleInput(Sampling(seed=0, temperature=0.0), index=0)]
        return self._repeat(lambda: sample_tokens(logits, inputs), allowed_seconds).median

    def _steps(self, stage: RandomStage, allowed_seconds: float, least_seconds: float = 0.0) -> Times:
        """Time decode steps after a warm-up.

        With graph capture, the first two steps are slower. They run untimed, because `repeat` may have time for only
        one step.
        """
        for _ in range(2):
            if stage.captured.can_capture(stage.rows):
                stage.decode()
        return self._repeat(stage.decode, allowed_seconds, least_seconds)

    def _repeat(self, run: Callable[[], object], allowed_seconds: float, least_seconds: float = 0.0) -> Times:
        allowed = max(0.0, allowed_seconds)
        return repeat(run, allowed, now=self._now, timer=self._timer, least_seconds=least_seconds, waited=self._waited)
