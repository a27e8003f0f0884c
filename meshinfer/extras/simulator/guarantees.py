"""Pure checks of the guarantees that hold during and after faults, based on reports from clients and nodes.

The guarantees, numbered as in the reports:
1. Every request ends within its deadline, with success or with one error that has a code.
2. The client's tokens are those of a run without failures: all of them after a success, the first ones after an error.
   No token is lost, duplicated or changed, and the response id stays the same.
3. A request succeeds if the model still fits on the remaining nodes. Otherwise, requests succeed once it fits again.
4. Five seconds after the last request, sessions, tasks, links and files are as before it. No stage goes on computing
   for an origin that has vanished.
5. All live nodes see each other, and the same instances in the same epochs.
6. No stage runs a step of an epoch that its node no longer holds.
7. Runners never use more memory than their node offers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise


@dataclass(slots=True)
class ObservedAnswer:
    """One request, as its client saw it."""

    client: str
    expected: Sequence[object]
    """The response of a run without failures: token ids, or characters."""
    deadline_seconds: float
    asked_at: float
    origin_was_lost: bool = False
    """The origin died during the request, so the connection may break at any token."""
    got: list[object] = field(default_factory=list[object])
    times: list[float] = field(default_factory=list[float])
    """Arrival time of each element of `got`."""
    ids: set[str] = field(default_factory=set[str])
    """The response ids in the chunks."""
    ended_at: float = math.nan
    error: str = ""
    """The error code; empty after a success."""
    said: str = ""
    """The error message."""

    @property
    def succeeded(self) -> bool:
        return not math.isnan(self.ended_at) and not self.error

    @property
    def pause_seconds(self) -> float:
        """The longest wait for a token, including the first."""
        times = [self.asked_at, *self.times]
        return max((after - before for before, after in pairwise(times)), default=0.0)


@dataclass(frozen=True, slots=True)
class Reading:
    """The state of a live node, as the node reports it while idle."""

    node: str
    members: frozenset[str]
    instances: tuple[tuple[str, int, str, str], ...]
    """The instances that the node sees, as sorted tuples of (id, epoch, placement, state)."""
    requests: int
    """Requests in flight with this node as their origin."""
    sessions: int
    """Number of sessions in the node's runners."""
    runners: int
    seats: int
    """The number of the node's seats that should have a runner."""
    tasks: int = 0
    """The number of trio tasks that serve requests and links. Only simulated agents report it."""
    files: int = 0
    """Open file descriptors of the agent; 0 in the simulation."""
    runner_files: tuple[int, ...] = ()
    """Open file descriptors of each runner, including its channels."""
    cache_bytes: int = 0
    """The size of the sessions' KV caches in the node's runners. For the exact engine, it is their number of tokens."""
    kept_bytes: int = 0
    """The size of the prefix caches and replay logs in the node's runners."""
    children: int = 0
    """Number of the agent's child processes.

    Standbys, the spare runner and the transfer process come and go with the node's role.
    """


FILES_SLACK = 12
"""How many more open files an agent may have after a run than before.

This allows for connections to a peer that came back, and files that open late. If the same processes are used for many
runs, compare with their first reading, so that a leak of one file per run is found too.
"""
CHILD_FILES = 4
"""File descriptors that an agent holds for each child: a socket, two pipes and one for the process itself."""
RUNNER_FILES_SLACK = 2
"""How many open files a runner may have beyond the earlier maximum, to allow for channels that are closing.

The first and the last stage have the most files, because they have a channel to each origin: 10 files with two origins.
"""
TYPED = frozenset(
    (
        "no_room",
        "queue_full",
        "peer_lost",
        "deadline_exceeded",
        "generation_failed",
        "model_not_found",
        "node_leaving",
    )
)
"""Error codes with which a response may end after the loss of nodes. `internal` is not among them."""


def answer_violations(answer: ObservedAnswer, ends: str) -> list[str]:
    """One client's violations of guarantees 1 to 3: a timely end, the right tokens, and success if the model fits."""
    found: list[str] = []
    who = f"client {answer.client}"
    expected, got = tuple(answer.expected), tuple(answer.got)
    if math.isnan(answer.ended_at):
        found.append(f"1: {who} was left in silence with {len(got)} of {len(expected)} tokens")
    elif answer.ended_at > answer.asked_at + answer.deadline_seconds + 1.0:
        found.append(f"1: {who} ended {answer.ended_at - answer.asked_at:.1f} s after it asked")
    if got != expected[: len(got)]:
        at = next((i for i, (a, b) in enumerate(zip(got, expected, strict=False)) if a != b), len(expected))
        found.append(f"2: {who} has {got[at : at + 3]} from token {at} on; expected {expected[at : at + 3]}")
    elif answer.succeeded and len(got) < len(expected):
        found.append(f"2: {who} was told that {len(got)} tokens are all; expected {len(expected)}")
    if len(answer.ids) > 1:
        found.append(f"2: {who} got several response ids: {sorted(answer.ids)}")
    if answer.origin_was_lost:
        return found
    if answer.error and answer.error not in TYPED:
        found.append(f"1: {who} got {answer.error!r}: {answer.said}")
    if ends == "success" and answer.error:
        found.append(f"3: {who} failed after {len(got)} tokens with {answer.error}: {answer.said}")
    if ends == "error" and answer.succeeded:
        found.append(f"3: {who} has an answer from a model that fits nowhere")
    return found


def trace_violations(before: Iterable[Reading], after: Iterable[Reading]) -> list[str]:
    """Violations of guarantee 4: requests leak no sessions, tasks, links or files."""
    found: list[str] = []
    once = {reading.node: reading for reading in before}
    most = max((files for reading in once.values() for files in reading.runner_files), default=math.inf)
    for reading in after:
        who = f"node {reading.node}"
        leaky = [files for files in reading.runner_files if files > most + RUNNER_FILES_SLACK]
        found += [f"4: a runner of {who} has {files} open files; {most} was the most before" for files in leaky]
        if reading.requests or reading.sessions:
            found.append(f"4: {who} still has {reading.requests} requests and {reading.sessions} sessions")
        if reading.cache_bytes:
            found.append(f"4: {who} still has {reading.cache_bytes} bytes of keys and values")
        if reading.runners != reading.seats:
            found.append(f"4: {who} has {reading.runners} runners for {reading.seats} seats")
        was = once.get(reading.node)
        if was is not None and reading.tasks > was.tasks:
            found.append(f"4: {who} has {reading.tasks} tasks, {was.tasks} before")
        new_children = max(0, reading.children - was.children) if was else 0
        if was is not None and reading.files > was.files + FILES_SLACK + CHILD_FILES * new_children:
            found.append(f"4: {who} has {reading.files} open files, {was.files} before")
    return found


def agreement_violations(after: Sequence[Reading]) -> list[str]:
    """Violations of guarantee 5: all nodes agree on members and instances. `after` has exactly the live nodes."""
    found: list[str] = []
    live = frozenset(reading.node for reading in after)
    for reading in after:
        who = f"node {reading.node}"
        if reading.members != live:
            found.append(f"5: {who} sees {sorted(reading.members)}; alive are {sorted(live)}")
        if reading.instances != after[0].instances:
            found.append(f"5: {who} sees {reading.instances}, {after[0].node} sees {after[0].instances}")
    return found


def rest_violations(before: Iterable[Reading], after: Sequence[Reading]) -> list[str]:
    """Leaks and disagreements between nodes (guarantees 4 and 5), once separated nodes have had time to reconnect."""
    return trace_violations(before, after) + agreement_violations(after)


def percentile(values: Iterable[float], share: float) -> float:
    """The percentile by nearest rank; NaN without values."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else math.nan
