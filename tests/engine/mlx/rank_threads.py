"""Tensor groups whose ranks are threads of this process. Sums are real; only the network between the ranks is missing."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import mlx.core as mx

from meshinfer.engine.mlx.distributed.tensor_group import Exchange
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat

PATIENCE = 60.0
_loading = threading.Lock()


class Meeting:
    """Where the ranks exchange their data."""

    def __init__(self, ranks: int) -> None:
        self.ranks = ranks
        self.bytes_sent = 0
        self._slots: list[bytes] = [b""] * ranks
        self._barrier = threading.Barrier(ranks, timeout=PATIENCE)

    def exchange_of(self, rank: int) -> Exchange:
        def exchange(data: memoryview) -> list[memoryview]:
            self._slots[rank] = bytes(data)
            self._barrier.wait()
            others = [memoryview(slot) for other, slot in enumerate(self._slots) if other != rank]
            self._barrier.wait()
            self.bytes_sent += len(data)
            return others

        return exchange

    def give_up(self) -> None:
        self._barrier.abort()


def on_all_ranks[Result](ranks: int, work: Callable[[int, Meeting], Result]) -> list[Result]:
    """Run `work` as each rank, on a thread of its own: MLX's lazy arrays belong to the thread that made them."""
    meeting = Meeting(ranks)

    def one(rank: int) -> Result:
        try:
            return work(rank, meeting)
        except BaseException:
            meeting.give_up()
            raise

    with ThreadPoolExecutor(ranks) as pool:
        futures = [pool.submit(one, rank) for rank in range(ranks)]
    failed = [error for future in futures if (error := future.exception()) and "Broken" not in type(error).__name__]
    if failed:
        raise failed[0]
    return [future.result() for future in futures]


def load_rank(directory: Path, start: int, end: int | None, rank: int, meeting: Meeting, **settings: Any) -> LoadedSeat:
    with _loading:  # loading replaces functions of MLX for a moment
        seat = load_seat(directory, start, end, computes_float32=True, rank=rank, ranks=meeting.ranks, **settings)
    assert seat.group is not None
    seat.group.exchange = meeting.exchange_of(rank)
    return seat


def greedy(seats: Sequence[LoadedSeat], prompt: Sequence[int], count: int) -> tuple[list[int], list[mx.array]]:
    """The tokens that a pipeline of these seats generates, and the logits behind each."""
    caches = [seat.stage.make_cache() for seat in seats]
    tokens, answer, rows = mx.array([list(prompt)], mx.int32), list[int](), list[mx.array]()
    for _ in range(count):
        carried: Any = None
        for seat, cache in zip(seats, caches, strict=True):
            carried = seat.stage(tokens, carried, cache)
            mx.eval(carried, seat.stage.state_arrays(cache))
        rows.append(carried[0, -1])
        answer.append(int(mx.argmax(rows[-1]).item()))
        tokens = mx.array([[answer[-1]]], mx.int32)
    return answer, rows
