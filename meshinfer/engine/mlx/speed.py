"""Measures how fast this machine runs layers: the fields of `NodeSpeed`, for each format of weights.

The measured layers are those of mlx-lm's Llama, with the sizes of a model on this node and random weights. They run as
in a seat: same modules, caches, float type and kernels. The results are the rates and times that the cost model uses:

| measured | gives |
|---|---|
| decode steps of very narrow layers, with few and with many layers | overhead per step `o`, overhead per layer `l` |
| the same steps, not captured (`captured_steps`) | time per layer to build a graph |
| a decode step over more weights than any cache holds | stream rate: bytes of a layer / (time of a layer − l), without o |
| the same step with a long context | cache rate: bytes of keys and values / additional time |
| the same step for two sessions | row rate: bytes of a layer / additional time |
| a short and a long prefill chunk | FLOP/s: additional work / additional time of the long one |
| what remains of the chunk's time | pass rate: bytes of a layer / that time |

Whole layers are measured instead of single matrix products, because the operations in between (norms, rotary positions,
softmax, unpacking) also take time in proportion to the sizes: on a CPU a third of a prefill. The part that does not
depend on the sizes is `l`, which the narrow layers show.

Times are taken with `Platform.timer`. Runs in which another program took a core are left out (`engine.mlx.repeat`).
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_map_with_path
from mlx_lm.models.llama import Model, ModelArgs

from meshinfer.engine.mlx.captured_steps import CapturedSteps
from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
from meshinfer.engine.mlx.cpu.library import resumer, thread_count
from meshinfer.engine.mlx.gguf.layers import use_blocks
from meshinfer.engine.mlx.gpu_steps import without_needless_masks
from meshinfer.engine.mlx.loader import parameters_of
from meshinfer.engine.mlx.platform import Platform, uses_gpu_path
from meshinfer.engine.mlx.repeat import Clock, Times, repeat
from meshinfer.engine.mlx.sampling import SampleInput, sample_tokens
from meshinfer.engine.mlx.stage import Stage
from meshinfer.models.formats.gguf import BLOCK_SIZES
from meshinfer.system.cpu import waited_seconds
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import NodeSpeed, engine_kind
from meshinfer.wire.records import Sampling
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, Packing, packing_of

WORKING_SET_BYTES = 64 * 2**20
"""Weights that the decode run reads, always in the same order, so that a smaller processor cache never holds them when
they are needed again. Laptops have 8 to 48 MB. Raising this makes each run longer (now 0.1 s, with 4-bit weights on one
CPU core)."""
GPU_WORKING_SET_BYTES = 256 * 2**20
"""The same on a GPU, which has up to 96 MB of cache, and reads 64 MB in less than the fixed time of a step."""
STREAM_SECONDS = 1.0
"""Duration of that run, if time allows. Four steady steps can be 30 % off on a shared or throttled processor."""
MOST_LAYERS = 64
CHUNK_TOKENS = 256
"""Length of the long prefill chunk. The usual chunk of 512 tokens gives 3 % more FLOP/s and takes twice the time
(measured with float32 on a CPU)."""
SHORT_CHUNK_TOKENS = 32
"""Length of the short one: long enough for matrix products to reach their full rate, short enough that the part which
does not grow with the length is a visible share."""
CHUNK_LAYERS = 2
LEAST_CHUNK_RUNS = 3
"""Runs of a prefill chunk that must fit into its time; otherwise the chunk is shorter."""
CONTEXT_TOKENS = 4096
"""Context of the cache-rate run: long enough that reading it takes a measurable part of the step."""
_NOISE_SHARE = 0.05
"""An addition of less than this share to a run's time is taken for noise."""
NARROW = LayerShape(hidden=128, intermediate=128, heads=2, kv_heads=1, vocabulary=128)
"""The narrowest layers that quantisation in groups of 128 allows."""
LARGEST_WITHOUT_KERNELS = LayerShape(hidden=512, intermediate=1536, heads=8, kv_heads=2)
"""A CPU without the kernels computes 2 GFLOP/s: the layers of a model with 8 billion weights would take over a minute."""
NARROW_LAYERS = (2, 18)
RUNNER_GRAPHS = 7
"""A runner's own work for a step (frames, checks, waking threads) takes as long as building the graphs of this many layers: 1 ms
on a recent processor, 2.5 ms on one of 2017. Both depend on the speed of Python."""
_LEAST_SHARE_LEFT = 0.1
"""Lower bound for what remains of a layer's time after its overhead is subtracted. With tiny layers, noise could
otherwise leave zero or less."""


def measure_speeds(
    kinds: Sequence[tuple[str, LayerShape]], platform: Platform, seconds: float, now: Clock = time.monotonic
) -> tuple[MeasuredKind, ...]:
    """Measure each kind of weights with layers of the given shape, within about `seconds` in total.

    Every measurement runs at least once per kind, even if that takes longer.

    Raises:
        BadInput: unknown kind.
    """
    if not platform.is_cpu:
        for kind, shape in kinds:  # a GPU compiles kernels in its first runs, which could take all the time
            _Probe(kind, shape, platform, now).measure(0.0)
    end = now() + seconds
    measured: list[MeasuredKind] = []
    for index, (kind, shape) in enumerate(kinds):
        left = (end - now()) / (len(kinds) - index)
        measured.append(_Probe(kind, shape, platform, now).measure(left))
        mx.clear_cache()
    return tuple(measured)


class _Probe:
    """Measures one kind of weights."""

    def __init__(self, kind: str, shape: LayerShape, platform: Platform, now: Clock) -> None:
        is_slow = platform.is_cpu and not platform.keeps_weights
        if is_slow and shape.weights > LARGEST_WITHOUT_KERNELS.weights:
            shape = replace(LARGEST_WITHOUT_KERNELS, vocabulary=shape.vocabulary)
        self._kind, self._shape = kind, shape
        self._packing = packing_of(kind)
        self._platform = platform
        # Quantised models compute in the float type of their scales, which usually is bfloat16.
        arithmetic = Arithmetic.of(platform.computes_float32, platform.keeps_weights)
        floats = engine_kind("bfloat16" if self._packing else kind, arithmetic)
        self._dtype: mx.Dtype = getattr(mx, floats)
        self._now, self._timer = now, platform.timer
        self._waited: Clock = lambda: 0.0  # the CPU time of a single thread does not depend on other programs
        if path := platform.kernels.path:
            resume, usual = resumer(path), platform.timer

            def timer() -> float:
                resume()
                return usual()

            self._timer = timer
            if helpers := thread_count() - 1:
                self._waited = lambda: waited_seconds() / helpers

    def measure(self, seconds: float) -> MeasuredKind:
        end = self._now() + seconds
        step_overhead, layer_overhead, graph = self._overheads(0.15 * seconds)
        sampling = self._sampling(0.03 * seconds)
        flops, whole = self._prefill(0.4 * (end - self._now()), step_overhead, layer_overhead + graph)
        decode, stream, cache, row = self._decode(end - self._now(), step_overhead, layer_overhead)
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
        )
        return MeasuredKind(self._kind, speed, decode.spread, decode.count)

    # --- measurements -----------------------------------------------------------------------------

    def _overheads(self, allowed_seconds: float) -> tuple[float, float, float]:
        """Seconds that do not depend on the layers' size: per step, per layer, and per layer of a graph that is built."""
        short, long = (_stage(self._packing, NARROW, layers, self._dtype, self._platform) for layers in NARROW_LAYERS)
        few, many = (self._steps(stage, allowed_seconds / 3).median for stage in (short, long))
        layer = max(0.0, many - few) / (NARROW_LAYERS[1] - NARROW_LAYERS[0])
        graph = 0.0
        if long.captured.can_capture(long.rows):
            long.captured.disable()
            graph = max(0.0, self._steps(long, allowed_seconds / 3).median - many) / NARROW_LAYERS[1]
        return max(0.0, few - NARROW_LAYERS[0] * layer), layer, graph

    def _decode(
        self, allowed_seconds: float, step_overhead: float, layer_overhead: float
    ) -> tuple[Times, float, float, float]:
        """Returns the times of a step, and three rates in bytes per second: stream, cache and row."""
        end = self._now() + allowed_seconds
        one = _stage(self._packing, self._shape, 1, self._dtype, self._platform)
        working_set = WORKING_SET_BYTES if self._platform.is_cpu else GPU_WORKING_SET_BYTES
        layers = min(MOST_LAYERS, -(-working_set // one.layer_bytes))
        stage = _stage(self._packing, self._shape, layers, self._dtype, self._platform)
        empty = self._steps(stage, 0.6 * (end - self._now()), STREAM_SECONDS)
        step = empty.median
        stage.reset(rows=2)
        second = self._steps(stage, 0.5 * (end - self._now())).median - step
        in_layers = max(0.0, step - step_overhead)
        stream = layers * stage.layer_bytes / max(in_layers - layers * layer_overhead, _LEAST_SHARE_LEFT * step)
        few = min(layers, -(-working_set // stage.context_bytes))
        stage.keep_layers(few)
        stage.fill_context()
        full = self._steps(stage, end - self._now()).median
        longer = full - step_overhead - in_layers * few / layers
        cache = few * stage.context_bytes / longer if longer > _NOISE_SHARE * full else 0.0
        return empty, stream, cache, layers * stage.layer_bytes / second if second > _NOISE_SHARE * step else 0.0

    def _prefill(self, allowed_seconds: float, step_overhead: float, layer_overhead: float) -> tuple[float, float]:
        """Returns FLOP/s, and the pass rate in bytes per second (0: too little to measure).

        On a slow machine the long chunk is shortened until it fits into the allowed time.
        """
        stage = _stage(self._packing, self._shape, CHUNK_LAYERS, self._dtype, self._platform)
        begin, tokens = self._now(), SHORT_CHUNK_TOKENS
        _timed(partial(stage.prefill, tokens), self._timer)  # warm-up
        seconds = _timed(partial(stage.prefill, tokens), self._timer)
        # Several runs of each chunk must fit. Doubling the time with the tokens overestimates it. `_timer` does not
        # count the time that other programs take.
        while tokens < CHUNK_TOKENS and seconds * 3 * LEAST_CHUNK_RUNS <= allowed_seconds:
            tokens, seconds = 2 * tokens, 2 * seconds
        short, long = SHORT_CHUNK_TOKENS, max(tokens, 2 * SHORT_CHUNK_TOKENS)
        overhead = layer_overhead + step_overhead / CHUNK_LAYERS
        few, many = (
            self._layer_seconds(stage, count, share * (allowed_seconds - (self._now() - begin)), overhead)
            for count, share in ((short, 0.3), (long, 1.0))
        )
        # Through noise, the long chunk may seem to take hardly longer than the short one.
        grew = max(many - few, _LEAST_SHARE_LEFT * many)
        flops = (self._flops(long) - self._flops(short)) / grew
        before = many - self._flops(long) / flops
        return flops, stage.layer_bytes / before if before > _NOISE_SHARE * few else 0.0

    def _layer_seconds(self, stage: _RandomStage, tokens: int, allowed_seconds: float, overhead: float) -> float:
        layer = self._repeat(partial(stage.prefill, tokens), allowed_seconds).median / CHUNK_LAYERS
        return max(layer - overhead, _LEAST_SHARE_LEFT * layer)

    def _flops(self, tokens: int) -> float:
        """FLOPs of one layer for the first chunk of a prompt."""
        # Per token: two per weight, and four per element of the hidden size and token of context, on average half the
        # chunk.
        return tokens * (2 * self._shape.weights + 4 * self._shape.hidden * tokens / 2)

    def _sampling(self, allowed_seconds: float) -> float:
        """Seconds to sample one token at temperature 0."""
        logits = mx.random.normal((1, self._shape.vocabulary))
        mx.eval(logits)
        inputs = [SampleInput(Sampling(seed=0, temperature=0.0), index=0)]
        return self._repeat(lambda: sample_tokens(logits, inputs), allowed_seconds).median

    def _steps(self, stage: _RandomStage, allowed_seconds: float, least_seconds: float = 0.0) -> Times:
        """Times of decode steps. The first two are slower where steps are captured; `repeat` leaves out one."""
        if stage.captured.can_capture(stage.rows):
            stage.decode()
        return self._repeat(stage.decode, allowed_seconds, least_seconds)

    def _repeat(self, run: Callable[[], object], allowed_seconds: float, least_seconds: float = 0.0) -> Times:
        allowed = max(0.0, allowed_seconds)
        return repeat(run, allowed, now=self._now, timer=self._timer, least_seconds=least_seconds, waited=self._waited)


def _timed(run: Callable[[], object], timer: Clock) -> float:
    before = timer()
    run()
    return timer() - before


# --- a stage with random weights ------------------------------------------------------------------


@dataclass(slots=True)
class _RandomStage:
    """A stage of complete layers with random weights."""

    stage: Stage
    layer_bytes: int
    shape: LayerShape
    dtype: mx.Dtype
    """Type of keys and values."""
    cache: list[Any]
    captured: CapturedSteps
    rows: int = 1

    def decode(self) -> None:
        """Run one decode step, as `engine.mlx.stepping` does. The context grows by one token."""
        tokens = mx.zeros((self.rows, 1), mx.int32)
        if self.captured.run(1, tokens, (), self.cache) is None:
            self._run(tokens, self.cache)

    def prefill(self, tokens: int) -> None:
        """Run the first prefill chunk of a prompt."""
        self._run(mx.zeros((1, tokens), mx.int32), _batch_cache(self.stage))

    def _run(self, tokens: mx.array, cache: list[Any]) -> None:
        with without_needless_masks(cache, sys.maxsize) if uses_gpu_path() else nullcontext():  # no row is padded
            outputs = self.stage(tokens, (), cache)
        mx.eval(outputs, self.stage.state_arrays(cache))

    def reset(self, rows: int) -> None:
        """Use new caches for `rows` sessions without context."""
        self.rows, self.cache = rows, _batch_cache(self.stage, rows)
        self.captured = CapturedSteps(self.stage)

    def keep_layers(self, layers: int) -> None:
        """From now on run only the first `layers` layers, for one session."""
        self.stage.release()
        self.stage = Stage(self.stage.model, 0, layers, self.stage.structure)
        self.reset(rows=1)

    def fill_context(self) -> None:
        """Fill the caches of all layers with keys and values of CONTEXT_TOKENS tokens."""
        # With capacity for more tokens, so that no run has to enlarge the arrays.
        shape = (1, self.shape.kv_heads, CONTEXT_TOKENS + 256, self.shape.head_width)
        for entry in self.stage.own_caches(self.cache):
            keys, values = (mx.zeros(shape, self.dtype) for _ in range(2))
            entry.state = keys, values, mx.array([CONTEXT_TOKENS]), entry.left_padding, CONTEXT_TOKENS
        mx.eval(self.stage.state_arrays(self.cache))

    @property
    def context_bytes(self) -> int:
        """Size of one layer's cache after `fill_context`."""
        return 2 * CONTEXT_TOKENS * self.shape.kv_heads * self.shape.head_width * self.dtype.size


def _stage(
    packing: Packing | None, shape: LayerShape, layers: int, dtype: mx.Dtype, platform: Platform
) -> _RandomStage:
    model = Model(
        ModelArgs(
            model_type="llama",
            hidden_size=shape.hidden,
            # One layer more than runs. So the stage is not the last one, and its output is the hidden states, for which
            # MLX has to evaluate every layer completely.
            num_hidden_layers=layers + 1,
            intermediate_size=shape.intermediate,
            num_attention_heads=shape.heads,
            num_key_value_heads=shape.kv_heads,
            head_dim=shape.head_width,
            rms_norm_eps=1e-5,
            vocab_size=NARROW.vocabulary,  # only the embedding's first row is read
        )
    )
    if packing is not None and packing.mode in BLOCK_SIZES:
        # As llama.cpp does it: a row that cannot be divided into large blocks has small ones.
        linear = {path: module.weight.shape[-1] for path, module in model.named_modules() if type(module) is nn.Linear}
        fits = {path: width % BLOCK_SIZES[packing.mode][0] == 0 for path, width in linear.items()}
        use_blocks(model, {path: packing.mode if fits[path] else "q8_0" for path in linear})
    elif packing is not None:
        nn.quantize(
            model,
            packing.group_size,
            packing.bits,
            mode=packing.mode,
            class_predicate=lambda _path, module: isinstance(module, nn.Linear),
        )
    model.set_dtype(dtype)
    if platform.keeps_weights:
        compute_in_float32(model)
    # An embedding of zeros keeps all activations at 0. Random ones can become subnormal in these layers, and Intel's
    # processors then take twice as long as with a trained model.
    embedding = model.model.embed_tokens
    embedding.weight = mx.zeros_like(embedding.weight)
    mx.eval(embedding.weight)
    for layer in model.model.layers[:layers]:
        _fill(layer)
    stage = Stage(model, 0, layers)
    layer_bytes = sum(array.nbytes for name, array in parameters_of(model).items() if ".layers.0." in name)
    cached = mx.float32 if platform.computes_float32 else dtype
    return _RandomStage(stage, layer_bytes, shape, cached, _batch_cache(stage), CapturedSteps(stage))


def _batch_cache(stage: Stage, rows: int = 1) -> list[Any]:
    """Empty batch caches, as a seat uses them: other stages' layers share those of this one."""
    single = stage.make_cache()
    merged = {id(entry): entry.merge([entry] * rows) for entry in single}
    return [merged[id(entry)] for entry in single]


def _fill(module: nn.Module) -> None:
    """Fill the module's parameters with random numbers that keep sums finite.

    One array per name, shape and type is generated and then copied, because a CPU needs longer to generate 100 MB than
    to read it twenty times.
    """

    def filled(path: str, lazy: mx.array) -> mx.array:
        return _random_array(path.rpartition(".")[2], lazy.shape, lazy.dtype) + 0

    module.update(tree_map_with_path(filled, module.parameters()))
    mx.eval(module.parameters())


@lru_cache(maxsize=16)
def _random_array(name: str, shape: tuple[int, ...], dtype: mx.Dtype) -> mx.array:
    if name == "weight" and dtype == mx.uint32:
        return mx.random.randint(0, 2**31 - 1, shape, dtype=dtype)
    if dtype == mx.uint8:  # scales of the mx and nv modes are 8-bit floats, blocks have 16-bit ones: moderate values
        return mx.full(shape, 0x30, dtype)
    if name == "weight" and len(shape) > 1:
        return mx.random.normal(shape, dtype=dtype) * 0.02
    return mx.full(shape, {"scales": 0.01, "biases": -0.07}.get(name, 1.0), dtype)
