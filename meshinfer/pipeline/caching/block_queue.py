"""Queues KV cache blocks from the engine thread for writing to disk.

A writer thread runs while the queue has jobs, and handles them in order. It has normal priority: at a lower priority it
could be preempted while holding the GIL or the store's lock, and stall other threads.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.prefix_cache.blocks import BlockName, BlockSecret, Payload

QUEUE_BYTES = 64 * 2**20
"""Byte limit of the disk write queue, applied separately to KV blocks with and without a state snapshot.

Separate limits keep either kind from displacing the other. The newest block may exceed the limit. This size holds the
KV cache of 512 tokens of an 8B model. A higher limit uses more memory while the disk is slow, and the planner reserves
no memory for this queue.
"""
_MOST_JOBS = 4096
"""Limit on queued jobs, so that small jobs cannot pile up without bound if the disk hangs."""


@dataclass(frozen=True, slots=True)
class _Job:
    run: Callable[[], object]
    name: BlockName | None = None
    size_bytes: int = 0


class BlockQueue:
    """Writes, touches and deletes KV cache blocks in the node's store, on a background thread.

    Changes to an in-memory store are applied synchronously, because the simulations that use it have no threads.
    """

    def __init__(self, disk: DiskCache) -> None:
        self._disk = disk
        self._changed = threading.Condition()
        self._jobs: deque[_Job] = deque()
        """The pending jobs in order. The running job stays at the front until it finishes."""
        self._names: set[BlockName] = set()
        self._size_bytes = {False: 0, True: 0}
        """Queued bytes, counted separately for blocks with a state snapshot (True) and without (False)."""

    @property
    def is_empty(self) -> bool:
        return not self._jobs

    @property
    def room_bytes(self) -> int:
        """How many bytes of blocks without a state snapshot still fit."""
        return QUEUE_BYTES - self._size_bytes[False]

    def has_room(self, *, with_state: bool) -> bool:
        return self._size_bytes[with_state] < QUEUE_BYTES and len(self._jobs) < _MOST_JOBS

    def has(self, name: BlockName) -> bool:
        """Whether this KV cache block is already on disk or queued for writing."""
        return name in self._names or self._disk.store.has(self._disk.kind, name, self._disk.layers)

    def put(
        self,
        secret: BlockSecret,
        payloads: Sequence[Payload],
        series: str,
        cleared_at: float,
        on_refusal: Callable[[], None],
    ) -> None:
        """Queue a block for `DiskCache.write`. If the store refuses it, the writer thread calls `on_refusal`."""
        own = list(payloads)

        def write() -> None:
            if not self._disk.write(secret, own, series, cleared_at):
                on_refusal()

        self._add(_Job(write, secret.name, sum(map(len, own))))

    def touch(self, names: Sequence[BlockName]) -> None:
        if names and len(self._jobs) < _MOST_JOBS:
            self._add(_Job(partial(self._disk.store.touch, self._disk.kind, names)))

    def drop(self, names: Sequence[BlockName]) -> None:
        self._add(_Job(lambda: [self._disk.store.drop(self._disk.kind, name) for name in names]))

    def then(self, call: Callable[[], object]) -> None:
        """Run `call` once all jobs queued so far have finished, possibly on another thread."""
        self._add(_Job(call))

    def wait(self, timeout_seconds: float) -> bool:
        """Wait until the queue is empty. Returns False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._jobs, timeout_seconds)

    def _add(self, job: _Job) -> None:
        if self._disk.store.directory is None:
            job.run()
            return
        with self._changed:
            self._jobs.append(job)
            if job.name:
                self._names.add(job.name)
                self._size_bytes[job.name.with_state] += job.size_bytes
            if len(self._jobs) == 1:
                threading.Thread(target=self._work, name="writes blocks", daemon=True).start()

    def _work(self) -> None:
        while True:
            self._jobs[0].run()
            with self._changed:
                job = self._jobs.popleft()
                if job.name:
                    self._names.discard(job.name)
                    self._size_bytes[job.name.with_state] -= job.size_bytes
                if not self._jobs:
                    self._changed.notify_all()
                    return
            del job  # free the block's payloads before the next job runs
