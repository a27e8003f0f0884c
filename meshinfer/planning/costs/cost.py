"""The cost model: predicts latency and throughput of a placement from measured speeds, term by term.

A *decode* step reads every active weight and every session's cache once, so memory bandwidth limits it. A
*prefill* chunk repeats the arithmetic for each of its tokens, so the arithmetic rate limits it. A hop is limited by
latency and software cost in decode (a few kilobytes), and by bandwidth in prefill (megabytes).

One session passes the stages one after another, so their times add up. Several sessions overlap, so the slowest stage
or link limits them. More nodes therefore never speed up one session, except as a tensor group on links fast enough for
two all-reduces per layer.

| n | term | function |
|---|---|---|
| 1 | layer, decode | `layer_decode_seconds` |
| 2 | stage, decode | `decode_time` |
| 3 | hop | `hop_seconds` |
| 4 | one session | `tpot_seconds`, `request_seconds` in `predict` |
| 5 | several sessions | `tokens_per_second`, `all_requests_seconds` |
| 6 | prefill | `prefill_time`, `ttft_seconds` |
| 7 | memory | `planning.capacity.memory` |
| 8 | tensor group | `all_reduce_seconds`; a `StageSpeed` of several ranks |
| 9 | hybrid | stages with one rank and with several |
| 10 | replacing a running placement | `worth_moving` |

Results are bit-identical on every IEEE machine. Powers are computed by multiplication, without the platform's libm, and
sums with `fsum`, which rounds once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from math import fsum
from typing import Annotated

from meshinfer.base.bounds import between, finite
from meshinfer.topology.speed import LinkSpeed, NodeSpeed

Seconds = Annotated[float, finite(0)]
Rate = Annotated[float, finite(0)]
Tokens = Annotated[int, between(1, 2**31 - 1)]

HYSTERESIS = 0.15
"""Minimum relative gain for which a running placement is replaced.

A smaller gain may be noise, since measurements are accurate to about 10 %.
"""
IN_FLIGHT = 32
"""Maximum number of micro-batches that decode at the same time. A higher value costs planning time.

32 keep three stages busy even if the network takes ten times as long as the computation.
"""
MAX_CHUNKS_IN_FLIGHT = 1024
"""Maximum number of prefill chunks in flight, for links that take far longer than the stages."""
WORTH_SPLITTING = 0.03
"""Minimum relative throughput gain for using more micro-batches. Each micro-batch reads the weights again."""


@dataclass(frozen=True, slots=True)
class LayerWork:
    """Work of one layer: bytes to read and FLOPs to compute."""

    dense_bytes: float
    """Size of the layer's weights without its experts. Every step reads all of them."""
    flops_per_token: float
    """Two FLOPs for each parameter that a token uses."""
    cache_bytes_per_token: float = 0.0
    """Size of one token's keys and values. A step reads this much for every token of the context."""
    cache_tokens_limit: int = 0
    """Size of the sliding window. 0: none."""
    state_bytes: float = 0.0
    """State per session that each step reads and writes, independent of the context."""
    attention_flops_per_pair: float = 0.0
    """Attention FLOPs for each pair of a query token and a context token: 4 × query heads × head width."""
    experts: int = 0
    experts_per_token: int = 0
    expert_bytes: float = 0.0
    """Size of one expert."""
    is_captured: bool = False
    """Whether a CPU replays a captured graph for this layer's decode steps instead of building one each time."""
    recurrence: str = ""
    """The kind of recurrence (`RecurrenceSpeed.name`).

    If a node has no speed for it, only reading the state is counted.
    """
    state_elements: float = 0.0
    shares_cache: bool = False
    """Whether the layer reads an earlier layer's KV cache instead of having its own."""
    cache_read_factor: float = 1.0
    """Time to read one byte of this layer's KV cache, relative to a cache stored as floats."""

    def active_bytes(self, tokens: int) -> float:
        """Weights that a step with `tokens` tokens reads, which include every expert that at least one token uses.

        With k of n experts per token and an evenly distributed router: n · (1 − (1 − k/n)^tokens) experts on average.
        """
        if not self.experts:
            return self.dense_bytes
        unused = _power(1 - self.experts_per_token / self.experts, tokens)
        return self.dense_bytes + self.experts * (1 - unused) * self.expert_bytes

    def cached_tokens(self, context: float) -> float:
        return min(context, self.cache_tokens_limit) if self.cache_tokens_limit else context


@dataclass(frozen=True, slots=True)
class ModelWork:
    """The bytes to read, FLOPs to compute and activations to send for a whole model."""

    layers: tuple[LayerWork, ...]
    embedding_row_bytes: float
    """Size of one embedding row, which the first stage reads for each token."""
    head_bytes: float
    head_flops_per_token: float
    """FLOPs of the LM head, which the last stage runs once per sampled token."""
    activation_bytes_per_token: float
    """Size of the activations of one token: hidden size × number of tensors × bytes per element."""
    encoded_bytes_per_token: float = 0.0
    """Size of one token's activations as encoded between stages. 0 means `activation_bytes_per_token`."""

    @property
    def hop_bytes_per_token(self) -> float:
        """Bytes that one stage sends to the next for each token."""
        return self.encoded_bytes_per_token or self.activation_bytes_per_token

    @property
    def prefilled_layers(self) -> int:
        """Number of layers that a prefill chunk runs.

        A separate step samples the prompt's last position. A chunk therefore only has to fill the KV caches. The last
        layer with its own cache is not counted, because it computes only keys and values, which takes almost no time.
        Later layers are skipped (20 of 35 in Gemma 4 E2B).
        """
        return next((index for index in range(len(self.layers) - 1, 0, -1) if not self.layers[index].shares_cache), 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadedSpeed(NodeSpeed):
    """The speed of layers whose weights stay in RAM, and are uploaded to a GPU for each prefill chunk."""

    decoding: NodeSpeed
    """The speed of the same weights in a decode step, which the CPU computes."""


@dataclass(frozen=True, slots=True)
class DeviceRun:
    """Consecutive layers on one device of a node."""

    start: int
    end: int
    speed: NodeSpeed
    experts: NodeSpeed | None = None
    """The speed of these layers' experts, if the experts are in RAM or on disk instead of on the device."""


@dataclass(frozen=True, slots=True)
class StageSpeed:
    """A layer range and the speed of its node, or of each rank of its tensor group."""

    start: int
    end: int
    ranks: tuple[NodeSpeed, ...]
    inner: LinkSpeed | None = None
    """The slowest link within the tensor group. None for a single node."""
    shares: tuple[float, ...] = ()
    """Each rank's share of every layer, with a sum of 1. Empty: equal shares."""
    work: ModelWork | None = None
    """The model's bytes and FLOPs in this stage's float type. If None, cost functions use their `model` argument."""
    heads: tuple[NodeSpeed, ...] = ()
    """Speed of each rank on the LM head, whose weights may have another format. If empty, `ranks` applies."""
    sum_seconds: float = 0.0
    """Time that each all-reduce takes in the ranks' engines (`planning.costs.all_reduce`)."""
    in_ring: bool = False
    """Whether all-reduce uses a ring. Otherwise each rank sends its partial sum directly to all the others."""
    runs: tuple[DeviceRun, ...] = ()
    """The layers grouped by device, if the engine uses several devices.

    The speeds in `ranks` then apply only to the embedding, the LM head and the step's overhead.
    """
    experts: tuple[NodeSpeed | None, ...] = ()
    """Speed of each rank on experts, used only without `runs`. If empty or None, `ranks` applies."""
    max_decode_rows: int = 0
    """A decode step with more rows is split into parts, each of which reads the weights again. 0 means no limit."""

    def share(self, rank: int) -> float:
        return self.shares[rank] if self.shares else 1 / len(self.ranks)


@dataclass(frozen=True, slots=True)
class StageTime:
    """Time of one step in one stage."""

    compute_seconds: float
    link_seconds: float
    """Time of the all-reduces within a tensor group."""
    overhead_seconds: float

    @property
    def seconds(self) -> float:
        return self.compute_seconds + self.link_seconds + self.overhead_seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedSummary:
    """The speed figures of a placement, shared by `PlacementTimes` and the message `prediction.Prediction`."""

    output_tokens: Tokens
    """Response length of a typical request."""
    concurrency: Tokens
    ttft_seconds: Seconds
    tpot_seconds: Seconds
    """Time per output token of one session alone: the sum of `compute_seconds`, `link_seconds` and `overhead_seconds`."""
    compute_seconds: Seconds
    link_seconds: Seconds
    overhead_seconds: Seconds
    request_seconds: Seconds
    """Time of a typical request alone, from its arrival to its last token."""
    tokens_per_second: Rate
    """Decode throughput of all sessions together."""
    served_tokens_per_second: Rate
    """Output throughput of all sessions together, including their prefill time."""
    micro_batches: Annotated[int, between(1, 256)] = 1
    """Micro-batches in flight with which `tokens_per_second` is reached."""
    chunks_in_flight: Annotated[int, between(1, MAX_CHUNKS_IN_FLIGHT)] = 1
    """Number of prefill chunks in flight that keeps the slowest stage busy. More chunks would only queue there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacementTimes(SpeedSummary):
    """The predicted times of a placement, with those of each stage and hop."""

    all_requests_seconds: float
    """Time to prefill and decode `concurrency` requests that arrive together."""
    stages: tuple[StageTime, ...]
    """Time of one session's decode step in each stage."""
    chunk_seconds: tuple[float, ...]
    """Time of one prefill chunk in each stage."""
    hop_seconds: tuple[float, ...]
    """Time of each hop in a decode step. The last hop returns the token to the first stage."""
    chunk_hop_seconds: tuple[float, ...]
    """Time of each hop for a prefill chunk, which has no return hop."""


# --- stages (items 1, 2, 8 in the module docstring) ---------------------------------------------


def layer_decode_seconds(layer: LayerWork, node: NodeSpeed, batch: int, context: float, share: float = 1.0) -> float:
    """A layer's decode time for `batch` sessions of `context` tokens, on a rank with this `share` of the layer."""
    node = node.decoding if isinstance(node, UploadedSpeed) else node
    cached = layer.cached_tokens(context)
    read, flops = layer.active_bytes(batch), batch * layer.flops_per_token
    weights_seconds = few_rows_seconds(node, read, batch * layer.active_bytes(1) - read, flops)
    recurrence = node.recurrence(layer.recurrence)
    cache_bytes = cached * layer.cache_bytes_per_token * layer.cache_read_factor
    cache_bytes += 0.0 if recurrence else layer.state_bytes
    attention = batch * attention_seconds(node, cache_bytes, cached * layer.attention_flops_per_pair)
    state = batch * layer.state_elements * recurrence.step_element_seconds if recurrence else 0.0
    overhead = recurrence.layer_seconds if recurrence else node.layer_overhead_seconds
    graph = 0.0 if layer.is_captured else node.graph_seconds
    return share * (max(weights_seconds, flops / node.flops_per_second) + attention + state) + overhead + graph


def layer_prefill_seconds(layer: LayerWork, node: NodeSpeed, chunk: int, context: float, share: float = 1.0) -> float:
    """A layer's time for one prefill chunk of `chunk` tokens with a mean context of `context`."""
    seconds = many_rows_seconds(node, layer.active_bytes(chunk), chunk * layer.flops_per_token)
    pairs = chunk * layer.cached_tokens(context)
    seconds += pairs * layer.attention_flops_per_pair / (node.attention_flops_per_second or node.flops_per_second)
    overhead = node.layer_overhead_seconds + node.graph_seconds
    if recurrence := node.recurrence(layer.recurrence):
        seconds += chunk * layer.state_elements * recurrence.token_element_seconds
        overhead += chunk * recurrence.token_seconds
    return share * seconds + overhead


def attention_seconds(node: NodeSpeed, cache_bytes: float, flops: float) -> float:
    """Attention time for one token.

    With the CPU kernels, read time and compute time add up. That model is valid for 1 to 16 query heads per KV head.
    """
    reading = cache_bytes / (node.cache_bytes_per_second or node.stream_bytes_per_second)
    if node.attention_flops_per_second:
        return reading + flops / node.attention_flops_per_second
    return max(reading, flops / node.flops_per_second)


def many_rows_seconds(node: NodeSpeed, read_bytes: float, flops: float) -> float:
    """Time to multiply weights of `read_bytes` with all tokens of a prefill chunk, which takes `flops`."""
    unpacking = read_bytes / node.pass_bytes_per_second if node.pass_bytes_per_second else 0.0
    return max(unpacking + flops / node.flops_per_second, read_bytes / node.stream_bytes_per_second)


def few_rows_seconds(node: NodeSpeed, read_bytes: float, again_bytes: float, flops: float) -> float:
    """Time to multiply weights of `read_bytes` with one token of each session in a decode step.

    The result is the faster of two methods. One re-reads the weights for each session after the first, `again_bytes` in
    total. The other unpacks them once, as for a prefill chunk, which the CPU kernels do for large batches
    (`engine/kernels/linear.h`).
    """
    once = read_bytes / node.stream_bytes_per_second
    if not node.row_bytes_per_second:
        return once
    by_rows = once + again_bytes / node.row_bytes_per_second
    return min(by_rows, many_rows_seconds(node, read_bytes, flops)) if node.pass_bytes_per_second else by_rows


def decode_time(model: ModelWork, stage: StageSpeed, batch: int, context: float) -> StageTime:
    """A stage's decode step time, including the embedding (first stage) or LM head and sampling (last stage)."""
    work = stage.work or model
    if 0 < (most := stage.max_decode_rows) < batch:
        parts = [decode_time(model, stage, min(most, batch - done), context) for done in range(0, batch, most)]
        return StageTime(fsum(part.compute_seconds for part in parts), 0.0, len(parts) * overhead_seconds(stage))
    compute = _over_layers(work.layers[: stage.end], stage, partial(layer_decode_seconds, batch=batch, context=context))
    if stage.start == 0:
        compute += embedding_seconds(work, stage, batch)
    if stage.end == len(work.layers):
        compute += head_seconds(work, stage, batch)
    return StageTime(compute, all_reduces_seconds(work, stage, batch), overhead_seconds(stage))


def _over_layers(layers: Sequence[LayerWork], stage: StageSpeed, seconds: Callable[..., float]) -> float:
    """Sum `seconds` over the stage's layers, each timed on its device or on its slowest rank.

    `layers` is a prefix of the model's layers.
    """
    if stage.runs:
        on_devices = (
            (layers[run.start : run.end], partial(with_experts_seconds, seconds, node=run.speed, experts=run.experts))
            for run in stage.runs
        )
        return fsum(_sum_over(*each) for each in on_devices)

    def slowest(layer: LayerWork) -> float:
        return max(
            with_experts_seconds(partial(seconds, share=stage.share(rank)), layer, node, experts)
            for rank, (node, experts) in enumerate(zip_longest(stage.ranks, stage.experts))
        )

    return _sum_over(layers[stage.start :], slowest)


def _sum_over(layers: Sequence[LayerWork], seconds: Callable[[LayerWork], float]) -> float:
    """Sum `seconds` over `layers`. Equal layers share one object, so their time is computed once."""
    known = {key: seconds(layer) for key, layer in {id(layer): layer for layer in layers}.items()}
    return fsum(known[id(layer)] for layer in layers)


def with_experts_seconds(
    seconds: Callable[..., float], layer: LayerWork, node: NodeSpeed, experts: NodeSpeed | None
) -> float:
    """The time of a layer whose experts may run at a different speed from the rest of it.

    The fixed overhead is counted for both parts, to model the hand-over between them.
    """
    if experts is None or not layer.experts:
        return seconds(layer, node)
    used = layer.experts_per_token * layer.expert_bytes
    flops = layer.flops_per_token * used / max(1.0, used + layer.dense_bytes)
    alone = LayerWork(0.0, flops, experts=layer.experts, experts_per_token=layer.experts_per_token)
    rest = replace(layer, experts=0, flops_per_token=layer.flops_per_token - flops)
    return seconds(rest, node) + seconds(replace(alone, expert_bytes=layer.expert_bytes), experts)


def prefill_time(model: ModelWork, stage: StageSpeed, chunk: int, context: float) -> StageTime:
    """A stage's time for one prefill chunk, which runs no LM head and only `ModelWork.prefilled_layers`."""
    work = stage.work or model
    layers = work.layers[: min(stage.end, work.prefilled_layers)]
    compute = _over_layers(layers, stage, partial(layer_prefill_seconds, chunk=chunk, context=context))
    if stage.start == 0:
        compute += embedding_seconds(work, stage, chunk)
    return StageTime(compute, all_reduces_seconds(work, stage, chunk), overhead_seconds(stage))


def embedding_seconds(work: ModelWork, stage: StageSpeed, tokens: int) -> float:
    """Time of the embedding lookup, which each rank performs itself."""
    return tokens * work.embedding_row_bytes / min(node.stream_bytes_per_second for node in stage.ranks)


def head_seconds(work: ModelWork, stage: StageSpeed, batch: int) -> float:
    """Time of the LM head and sampling for one token per session. Both run unsharded on the first rank."""
    node = (stage.heads or stage.ranks)[0]
    head = max(
        few_rows_seconds(node, work.head_bytes, (batch - 1) * work.head_bytes, batch * work.head_flops_per_token),
        batch * work.head_flops_per_token / node.flops_per_second,
    )
    return head + batch * stage.ranks[0].sampling_seconds


def all_reduce_seconds(ranks: int, message_bytes: float, link: LinkSpeed, *, in_ring: bool = False) -> float:
    """Network time of one all-reduce among p = `ranks` ranks.

    By default, each rank sends its whole message to the p − 1 others at once. A ring takes 2 (p − 1) sequential rounds,
    in each of which a rank sends 1/p of the message to its neighbour.
    """
    others = ranks - 1
    if in_ring:
        return 2 * others * (link.latency_seconds + message_bytes / ranks / link.bandwidth_bytes_per_second)
    return link.latency_seconds + others * (link.message_seconds + message_bytes / link.bandwidth_bytes_per_second)


def all_reduces_seconds(work: ModelWork, stage: StageSpeed, tokens: int) -> float:
    """Time of a stage's all-reduces: two per layer, after the attention and after the MLP.

    On the first stage, this includes sending the step's tokens to the other ranks.

    Suppose a step of L layers takes time T on one node, and links have one-way latency α. Then p equal ranks save (1 −
    1/p) · T of computation and add 2 · L · α of latency. So two ranks are faster only if α < T / (4 L).
    """
    if len(stage.ranks) == 1:
        return 0.0
    assert stage.inner is not None, "a tensor group has an inner link"
    message = tokens * work.activation_bytes_per_token
    begins = step_to_ranks_seconds(stage.inner, tokens) if stage.start == 0 else 0.0
    one = stage.sum_seconds + all_reduce_seconds(len(stage.ranks), message, stage.inner, in_ring=stage.in_ring)
    return begins + 2 * (stage.end - stage.start) * one


SUM_SECONDS = 1e-4
"""Engine time per all-reduce on a CPU, which must first finish all pending work.

On a recent CPU, 44 all-reduces add 4 to 6 ms to a step.
"""
SUM_WITH_GPU_SECONDS = 5e-4
"""Assumed engine time per all-reduce on an unmeasured GPU, including reading the results back.

A lower value may select a group of fast GPUs that is slower than one of them alone.
"""


def sum_seconds_of(computes_float32: bool) -> float:
    """The default engine time per all-reduce. `computes_float32` identifies an engine on a CPU."""
    return SUM_SECONDS if computes_float32 else SUM_WITH_GPU_SECONDS


def step_to_ranks_seconds(inner: LinkSpeed, tokens: int) -> float:
    """Time to send a step's token ids from the first stage's leading rank to its other ranks."""
    return hop_seconds(inner, tokens * TOKEN_BYTES)


def overhead_seconds(stage: StageSpeed) -> float:
    """A stage's fixed overhead per step: that of its slowest rank."""
    return max(node.step_overhead_seconds for node in stage.ranks)


# --- hops, decode, prefill (items 3, 4, 5, 6 in the module docstring) ---------------------------


FIRST_WINDOW_BYTES = 14_600.0
"""TCP's initial congestion window: ten segments (RFC 6928).

TCP returns to this window after an idle period, such as between two prompts. A decode step's few kilobytes fit into one
window.
"""


def hop_seconds(link: LinkSpeed, message_bytes: float) -> float:
    """One-way time of one message."""
    return link.latency_seconds + link.message_seconds + sending_seconds(link, message_bytes)


def sending_seconds(link: LinkSpeed, message_bytes: float) -> float:
    """Time from the first byte of a message to the last, with TCP slow start: the window doubles at each round trip.

    0.5 MB over a link with 30 ms each way waits for five round trips, 0.3 s, whatever the bandwidth.
    """
    waited, window, rtt = 0.0, FIRST_WINDOW_BYTES, 2 * link.latency_seconds
    while message_bytes > window and window / link.bandwidth_bytes_per_second < rtt:
        waited += rtt
        message_bytes -= window
        window *= 2
    return waited + message_bytes / link.bandwidth_bytes_per_second


TOKEN_BYTES = 64.0
"""Size of the record that returns one sampled token to the first stage."""


def decode_hops(
    model: ModelWork, stages: Sequence[StageSpeed], hops: Sequence[LinkSpeed], batch: int
) -> tuple[float, ...]:
    """Time of each hop in a decode step. The last of `hops` returns the token to the first stage."""
    if not hops:
        return ()
    messages = _messages(model, stages, batch)
    there = (hop_seconds(link, message) for link, message in zip(hops[:-1], messages, strict=True))
    return (*there, hop_seconds(hops[-1], batch * TOKEN_BYTES))


def _messages(model: ModelWork, stages: Sequence[StageSpeed], tokens: int) -> list[float]:
    """Size of the activations that each stage sends to the next.

    Without an activation encoding, a stage sends its own engine's float type.
    """
    return [tokens * (stage.work or model).hop_bytes_per_token for stage in stages[:-1]]


def _transfers(messages: Sequence[float], hops: Sequence[LinkSpeed]) -> list[float]:
    """Transmission time of each stage's activations to the next stage, without latency."""
    return [bytes_ / link.bandwidth_bytes_per_second for bytes_, link in zip(messages, hops[:-1], strict=True)]


def best_micro_batches(
    model: ModelWork,
    stages: Sequence[StageSpeed],
    hops: Sequence[LinkSpeed],
    concurrency: int,
    context: float,
    in_flight: int = IN_FLIGHT,
) -> tuple[int, float]:
    """Return the best number of micro-batches, at most `in_flight`, and its total decode throughput.

    For M micro-batches of B sessions, the throughput is B / max(slowest stage, slowest transfer, round time / M). The
    round time is the sum of all stage and hop times.
    """
    best, tried = (1, 0.0), 0
    for count in range(1, min(concurrency, in_flight) + 1 if hops else 2):
        batch = -(-concurrency // count)
        if batch == tried:  # a lower count already had this batch size, and more cannot be faster
            continue
        tried = batch
        step = [decode_time(model, stage, batch, context).seconds for stage in stages]
        transfers = _transfers(_messages(model, stages, batch), hops) if hops else []
        round_seconds = fsum(step) + fsum(decode_hops(model, stages, hops, batch))
        # The last micro-batch may be smaller, so the mean size is concurrency / count.
        rate = (concurrency / count) / max([*step, *transfers, round_seconds / count])
        if rate > (1 + WORTH_SPLITTING) * best[1]:
            best = count, rate
    return best


@dataclass(frozen=True, slots=True)
class PrefillTime:
    """Time of one prefill chunk in each stage and hop."""

    stages: tuple[float, ...]
    hops: tuple[float, ...]
    bottleneck_seconds: float
    """Time of the slowest stage or transfer. Chunks overlap, so each further chunk adds this time."""

    @property
    def through_seconds(self) -> float:
        """Time of the chunk from the first stage to the end of the last."""
        return fsum([*self.stages, *self.hops])

    @property
    def in_flight(self) -> int:
        """Number of chunks in flight that keep the slowest stage busy."""
        slowest = max(self.stages)
        needed = int(self.through_seconds / slowest + 0.25) if slowest else 1
        return min(max(1, needed), MAX_CHUNKS_IN_FLIGHT)


def chunks_of(prompt_tokens: int, chunk_tokens: int) -> tuple[int, int]:
    """Return (number of prefill chunks, tokens per chunk) for a prompt, assuming chunks of equal size.

    The chunks exclude the prompt's last token, which the first decode step processes.
    """
    prefilled = max(1, prompt_tokens - 1)
    count = -(-prefilled // chunk_tokens)
    return count, -(-prefilled // count)


def prefill(
    model: ModelWork, stages: Sequence[StageSpeed], hops: Sequence[LinkSpeed], tokens: int, context: float
) -> PrefillTime:
    """Time of one prefill chunk of `tokens` tokens with a mean context of `context`."""
    step = tuple(prefill_time(model, stage, tokens, context).seconds for stage in stages)
    messages = _messages(model, stages, tokens) if hops else []
    there = tuple(hop_seconds(link, message) for link, message in zip(hops[:-1], messages, strict=True))
    return PrefillTime(step, there, max([*step, *_transfers(messages, hops)]))


def predict(
    model: ModelWork,
    stages: Sequence[StageSpeed],
    hops: Sequence[LinkSpeed],
    *,
    prompt_tokens: int,
    output_tokens: int,
    concurrency: int,
    chunk_tokens: int,
    cached_tokens: int = 0,
) -> PlacementTimes:
    """Predict all times of one placement.

    Args:
        model: the model's work.
        stages: the stages, in pipeline order.
        hops: links from each stage to the next, and from the last stage back to the first. Empty for one stage.
        prompt_tokens: prompt length of a typical request.
        output_tokens: response length of a typical request. The mean context of a decode step is the prompt plus half
            the response.
        concurrency: sessions at once, for the throughput.
        chunk_tokens: maximum size of a prefill chunk.
        cached_tokens: number of tokens already in the KV cache before the prompt.
    """
    assert len(hops) == (len(stages) if len(stages) > 1 else 0), "one hop per stage, including the return to the first"
    context = cached_tokens + prompt_tokens + output_tokens / 2
    chunks, tokens = chunks_of(prompt_tokens, chunk_tokens)
    chunk = prefill(model, stages, hops, tokens, cached_tokens + prompt_tokens / 2)
    steps = tuple(decode_time(model, stage, 1, context) for stage in stages)
    step_hops = decode_hops(model, stages, hops, 1)
    micro_batches, together = best_micro_batches(model, stages, hops, concurrency, context)
    prompts = chunk.through_seconds + (concurrency * chunks - 1) * chunk.bottleneck_seconds
    compute = fsum(step.compute_seconds for step in steps)
    links = fsum([*(step.link_seconds for step in steps), *step_hops])
    overhead = fsum(step.overhead_seconds for step in steps)
    tpot = compute + links + overhead
    # A separate step samples the first token. It follows the last chunk through the stages and may overlap with it, but is
    # counted in full.
    first_step = fsum([*(step.seconds for step in steps), *step_hops])
    ttft = chunk.through_seconds + (chunks - 1) * chunk.bottleneck_seconds + first_step
    return PlacementTimes(
        output_tokens=output_tokens,
        concurrency=concurrency,
        ttft_seconds=ttft,
        tpot_seconds=tpot,
        compute_seconds=compute,
        link_seconds=links,
        overhead_seconds=overhead,
        request_seconds=ttft + (output_tokens - 1) * tpot,
        tokens_per_second=together,
        served_tokens_per_second=concurrency * output_tokens / (prompts + output_tokens * concurrency / together),
        micro_batches=micro_batches,
        chunks_in_flight=chunk.in_flight,
        all_requests_seconds=prompts + output_tokens * concurrency / together,
        stages=steps,
        chunk_seconds=chunk.stages,
        hop_seconds=step_hops,
        chunk_hop_seconds=chunk.hops,
    )


# --- replacing a running placement (item 10 in the module docstring) ----------------------------


def worth_moving(now_seconds: float, then_seconds: float) -> bool:
    """Whether `then_seconds` is shorter than `now_seconds` by more than `HYSTERESIS`, and so justifies a change."""
    return now_seconds - then_seconds > HYSTERESIS * now_seconds


def _power(base: float, exponent: int) -> float:
    """`base ** exponent` by squaring, because the last bit of libm's `pow` differs between platforms."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result
