"""Detects whether a live runner makes progress, by its messages and by their absence. Pure.

A runner that dies closes its sockets, so all its neighbours notice. A runner that is frozen or hangs closes nothing,
and its whole instance waits. Its own agent should detect that before the first stage gives the step up
(`pipeline.scheduling.step_timeout`):

    silent    no message between several checks: no thread of the process runs (stopped, swapped out)
    stuck     several heartbeats report that one step takes far too long: the computing thread hangs
    waiting   it has sessions but runs no steps: the reply of a neighbour is missing
    overdue   silent or stuck by a lower threshold, which applies if other nodes also report a failure

A suspended or overloaded machine delays all its processes. So checks and heartbeats that are late themselves do not
count against a runner, and the limits grow with its usual heartbeat gaps and step times.

A runner that is loading gets more time:

    silent    after three times as long, since the disk and other processes' memory delay it
    stalled   it has not finished a layer in the time that the layer's size allows, not counting waits for a core

Neither applies while it reads from its disk or waits for it, because a replacement would be just as slow. A disk that
delivers nothing ends the load after the setting `load_stall_seconds`.

While a runner encodes an image, it has the same heartbeat timeout as during loading, and counts as stuck after
`STUCK_ENCODER_SECONDS`.

On CUDA, any step may have to compile a kernel on its first use. So steps and the end of loading get `compile_seconds`
more. Extra time is also allowed for llama.cpp on a GPU, and for experts that a step may have to read from the disk
(`offload_seconds`). The first step of each shape, and the end of loading, may compile many kernels, also on a Mac. They
get `first_use_seconds` instead.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from meshinfer.system.processes import ProcessActivity
from meshinfer.topology.compile_times import GPU_FIRST_USE_SECONDS
from meshinfer.topology.placement import Offload
from meshinfer.wire.runner_control import Heartbeat, Listening, Loading, RunnerMessage

LOOK_SECONDS = 0.25
"""Interval of the runners' liveness checks, which equals their heartbeat interval.

Doubling it would lengthen the pause after a runner hangs by 0.25 s; halving it would double the idle work.
"""
LATE_SECONDS = 0.2
"""Maximum lateness of a liveness check or heartbeat that still counts as evidence of a hung runner.

Raising it kills healthy runners whose core is busy. Lowering it misses runners that hang on a busy machine.
"""

SILENT_LOOKS = 7
"""Number of consecutive checks without a message after which a runner counts as frozen.

The silence must also last `SILENT_SECONDS`. Late checks are not counted, so a suspended or overloaded node does not
kill healthy runners.
"""
SILENT_SECONDS = 1.75
"""Minimum time without a message before a runner counts as frozen.

It is a little below the first stage's 2 s step timeout (`pipeline.scheduling.step_timeout`), which is safe because
heartbeats cross no network. If the first stage itself freezes, only its own agent can detect that. Responses then pause
for 3 s, as they do when another stage freezes.
"""
SILENT_FACTOR = 6.0
"""Heartbeat timeout as a multiple of the runner's longest recent gap between heartbeats.

It applies if it exceeds `SILENT_SECONDS`, and allows for slow machines, where all heartbeats are late.
"""
LONGEST_GAP_SECONDS = 1.7
"""Upper bound on the recorded gap between heartbeats.

A longer gap means that the node was suspended. The bound limits the adaptive heartbeat timeout to 10 s.
"""
GAP_FADES = 0.95
"""Factor by which the longest recorded heartbeat gap decays with each heartbeat. The gap halves in about 3 s."""

STUCK_FLOOR_SECONDS = 0.75
"""Minimum time that a runner's step (one forward pass) may take before the runner counts as stuck."""
STUCK_FACTOR = 5.0
"""A runner's step counts as stuck after this multiple of its expected duration (`_allowed_seconds`)."""
STUCK_FIRST_FLOOR_SECONDS = 3.75
"""Minimum time allowed for a step until the runner has sampled a token.

The first steps wait for memory pages, kernels and caches. With `STUCK_BEATS`, a hang is detected after 5 s.
"""
STUCK_UNMEASURED_SECONDS = 10.0
"""Time limit for the warm-up step, which measures the prefill speed (`pipeline.seat_loop.WARM_UP_TOKENS`).

It is five times what a stage of smollm2-135m takes on a slow machine with the slowest known BLAS.
"""
SLOWEST_WARM_UP_BYTES_PER_SECOND = 18e6
"""The warm-up step may take as long as reading the runner's weights at this rate.

That is 10 s for the largest stage of smollm2-135m (180 MB), 167 s for 3 GB. A higher rate would kill healthy runners
with large layers on slow machines, again after every repair.
"""
SLOWEST_COPY_BYTES_PER_SECOND = 500e6
"""Slowest expected rate for copying a KV cache. It extends a step's time limit by 16 s for an 8 GB cache.

A cache is copied when it grows, joins a batch or is truncated.
"""
STUCK_BLOCK_SECONDS = 10.0
"""Time limit per block while a runner restores a KV cache from disk. The time to copy the whole cache is added.

The limit allows about 5 s for a disk to spin up, and the time to read a snapshot of several hundred MB.
"""
STUCK_ENCODER_SECONDS = 600.0
"""Time limit for one slice of a vision encoder's work, equal to a request's timeout without progress.

The limit is high because the first slice may load the encoder, and one layer of a large image is slow on a CPU.
"""
STUCK_BEATS = 5
"""Number of on-time heartbeats that must report a step as over its time limit before the runner counts as stuck.

These 1.25 s let a runner that was briefly suspended in mid-step finish the step. With `STUCK_FLOOR_SECONDS`, a hang is
detected after 1.75 to 2 s, before the first stage's step timeout.
"""

WAITING_SECONDS = 2.0
"""How long a runner may wait for an unreachable neighbour before their channel counts as broken.

This equals the first stage's step timeout once steps have been measured. For the very first step, that timeout is 30 s.
"""

OVERDUE_FACTOR = 0.6
"""Factor that lowers the thresholds for a silent or stuck runner when other nodes also report a failure.

It applies when the instance breaks, or when the next epoch is about to reuse the runner. The first stage waits at least
2 s before reporting a failure, so a frozen runner has exceeded the lower threshold by then. A healthy runner misses at
most two heartbeats by chance.
"""

LOADING_FACTOR = 3.0
"""Factor by which the heartbeat timeout is longer while a runner loads its layers, which gives 5.25 s.

Reading files does not block its heartbeats: the longest gap was 0.43 s when five runners loaded smollm2-135m at once on
two busy cores.
"""
LAYER_FLOOR_SECONDS = 5.0
SLOWEST_BYTES_PER_SECOND = 5e6
"""Slowest expected disk speed. Loading a layer may take `LAYER_FLOOR_SECONDS` plus its read time at this speed.

That allows 63 s for a 290 MB layer of a 20 GB model. No spin-up time is needed, because reading the headers has already
woken the disk.
"""
UNCOUNTED_SECONDS = 20.0
"""Time limit for the phases of loading that read no layer.

These are reading headers and building the model at the start, and compiling GPU kernels at the end. They take 1 s for
smollm2-135m on two busy cores.
"""
HEARTBEAT_CPU_SECONDS = 0.005
"""Most CPU time that heartbeats take between two checks. A loading runner that uses no more counts as blocked."""
LEAST_READ_BYTES = 512 * 1024
"""Growth of a loading runner's `ProcessActivity.taken_bytes` that counts as progress. Heartbeats cause far less."""
OFFLOAD_SECONDS = 60.0
"""Extra time allowed for a step of a seat that offloads to a GPU or a disk.

A driver compiles each of llama.cpp's shaders when it is first needed. A step whose experts have left the page cache
takes a hundred times as long as the one before. Raising it delays the detection of a step that hangs.
"""


def offload_seconds(offload: Offload) -> float:
    """Return the extra time allowed per step for a seat with this offload: none unless it uses a GPU or a disk."""
    return OFFLOAD_SECONDS if offload.gpus or offload.disk_expert_layers else 0.0


def offload_first_use_seconds(offload: Offload) -> float:
    """Extra time for compiling GPU kernels in the first step of each batch shape. 0 if `offload` uses no GPU."""
    return GPU_FIRST_USE_SECONDS if offload.gpus else 0.0


@dataclass(frozen=True, slots=True)
class RunnerProgress:
    """Tracks a runner's heartbeats to detect a hang. The data stays valid when another seat reuses the process."""

    heard_at: float = 0.0
    """When the runner's last message arrived; 0 if there was none."""
    silent_looks: int = 0
    """Liveness checks since the runner's last message, excluding those that the agent ran late."""
    longest_gap_seconds: float = 0.0
    """Longest recent time between a heartbeat and the message before it. It decays by `GAP_FADES`."""
    stuck_beats: int = 0
    """Number of consecutive on-time heartbeats that reported the current step as over its time limit."""
    steps: int = 0
    """The runner's total count of completed steps, from its last heartbeat."""
    waits_since: float = math.inf
    """Since when the runner has had sessions but run no step; infinite if it is computing or has no sessions."""
    layer_seconds: float = 0.0
    """Time since the runner last finished a layer or read data, without waits for a core or the disk (`checked`)."""
    cpu_seconds: float = 0.0
    """The CPU time of a loading runner's process at the last check."""
    taken_bytes: int = 0
    """The `ProcessActivity.taken_bytes` of a loading runner when it last made progress."""
    next_bytes: int = 0
    """Size of the layer that the runner is loading; 0 if it is loading none."""
    compile_seconds: float = 0.0
    """Extra time allowed for a step that may have to compile kernels (`topology.compile_times`)."""
    is_encoding: bool = False
    """Whether the last heartbeat reported vision encoding.

    The runner may then be silent for longer, because loading the encoder's libraries holds the GIL.
    """
    first_use_seconds: float = 0.0
    """Extra time for compiling kernels in the first step of each batch shape, if more than `compile_seconds`."""

    @property
    def first_step_seconds(self) -> float:
        """Extra time for compiling kernels in the first step of each batch shape, and at the end of loading."""
        return max(self.compile_seconds, self.first_use_seconds)

    def heard(self, message: RunnerMessage, now: float) -> RunnerProgress:
        if isinstance(message, Listening | Loading):
            following = message.next_bytes if isinstance(message, Loading) else 0
            return replace(self, heard_at=now, silent_looks=0, layer_seconds=0.0, next_bytes=following)
        if not isinstance(message, Heartbeat):
            return replace(self, heard_at=now, silent_looks=0)
        gap = now - self.heard_at if self.heard_at else 0.0
        stuck_beats = self.stuck_beats if is_late(gap) else self.stuck_beats + 1
        compile_seconds = self.first_step_seconds if message.is_new_shape else self.compile_seconds
        allowed_seconds = _allowed_seconds(message) + compile_seconds + message.paging_seconds
        waits = message.sessions > 0 and not message.busy_seconds and message.steps == self.steps
        return replace(
            self,
            heard_at=now,
            silent_looks=0,
            longest_gap_seconds=max(min(gap, LONGEST_GAP_SECONDS), GAP_FADES * self.longest_gap_seconds),
            stuck_beats=stuck_beats if message.busy_seconds > allowed_seconds else 0,
            steps=message.steps,
            is_encoding=message.is_encoding,
            waits_since=min(self.waits_since, now) if waits else math.inf,
        )

    def has_read(self, activity: ProcessActivity) -> bool:
        return activity.taken_bytes >= self.taken_bytes + LEAST_READ_BYTES

    def checked(self, activity: ProcessActivity) -> RunnerProgress:
        """Count a liveness check that the agent ran on schedule.

        A runner that computed since the last check is charged only its CPU time, because a replacement would wait just
        as long for a core. One that is blocked, or loops on a core of its own, is charged the whole interval.
        """
        cpu_seconds = activity.cpu_seconds
        if self.has_read(activity):
            taken_bytes = activity.taken_bytes
            return replace(self, silent_looks=0, layer_seconds=0.0, cpu_seconds=cpu_seconds, taken_bytes=taken_bytes)
        if activity.waits_for_disk:  # A page fault may hold the GIL, and so delay the heartbeats too.
            return replace(self, cpu_seconds=cpu_seconds)
        used_seconds = cpu_seconds - self.cpu_seconds
        has_waited = HEARTBEAT_CPU_SECONDS < used_seconds < LOOK_SECONDS
        layer_seconds = self.layer_seconds + (used_seconds if has_waited else LOOK_SECONDS)
        return replace(self, silent_looks=self.silent_looks + 1, layer_seconds=layer_seconds, cpu_seconds=cpu_seconds)

    def woken(self, now: float) -> RunnerProgress:
        """Reset the heartbeat timeout from `now`, discarding the long gaps measured while the node was dormant."""
        return replace(self, heard_at=now, silent_looks=0, longest_gap_seconds=0.0)

    def is_silent(self, now: float, factor: float = 1.0) -> bool:
        factor = max(factor, LOADING_FACTOR) if self.is_encoding else factor
        allowed_seconds = max(SILENT_SECONDS, SILENT_FACTOR * self.longest_gap_seconds)
        return self.silent_looks >= math.ceil(factor * SILENT_LOOKS) and now - self.heard_at >= factor * allowed_seconds

    @property
    def is_stalled(self) -> bool:
        """Whether the runner's loading has stalled."""
        by_size = LAYER_FLOOR_SECONDS + self.next_bytes / SLOWEST_BYTES_PER_SECOND
        return self.layer_seconds >= (by_size if self.next_bytes else UNCOUNTED_SECONDS + self.first_step_seconds)

    def is_stuck(self, factor: float = 1.0) -> bool:
        return self.stuck_beats >= math.ceil(factor * STUCK_BEATS)

    def is_waiting(self, now: float) -> bool:
        return now - self.waits_since >= WAITING_SECONDS

    def is_overdue(self, now: float, factor: float = 1.0) -> bool:
        """Whether this runner is the likely cause of a failure that other nodes report."""
        return self.is_silent(now, factor * OVERDUE_FACTOR) or self.is_stuck(OVERDUE_FACTOR)


def is_late(seconds: float) -> bool:
    """Whether a check or heartbeat that came `seconds` after the previous one is too late to count against a runner."""
    return seconds > LOOK_SECONDS + LATE_SECONDS


def _allowed_seconds(heartbeat: Heartbeat) -> float:
    """Return how long the runner's current step may take before it counts as stuck.

    The expected duration is the lower of two estimates. The first is the usual decode step time, multiplied by the
    token count for a prefill step. The second is the longest prefill step so far, scaled up if this step has more
    tokens; it is also used for the first decode step.

    Both estimates grow with the context length. Time for copying the KV cache is added, because any step may need that.
    """
    if heartbeat.is_encoding:
        return STUCK_ENCODER_SECONDS
    if heartbeat.restoring_bytes:
        size_bytes = heartbeat.restoring_bytes + heartbeat.cache_bytes + heartbeat.kept_bytes
        return STUCK_BLOCK_SECONDS + size_bytes / SLOWEST_COPY_BYTES_PER_SECOND
    expected: list[float] = []
    if heartbeat.step_seconds:
        expected.append(heartbeat.step_seconds * max(1, heartbeat.busy_tokens) * heartbeat.decode_factor)
    if heartbeat.prompt_tokens and (heartbeat.busy_tokens or not expected):
        work = heartbeat.prompt_factor * max(1, heartbeat.busy_tokens) / heartbeat.prompt_tokens
        expected.append(heartbeat.prompt_seconds * max(1.0, work))
    if not expected:
        return max(STUCK_UNMEASURED_SECONDS, heartbeat.active_bytes / SLOWEST_WARM_UP_BYTES_PER_SECOND)
    floor = STUCK_FLOOR_SECONDS if heartbeat.step_seconds else STUCK_FIRST_FLOOR_SECONDS
    copy_seconds = (heartbeat.cache_bytes + heartbeat.kept_bytes) / SLOWEST_COPY_BYTES_PER_SECOND
    return max(floor, STUCK_FACTOR * min(expected) + copy_seconds)
