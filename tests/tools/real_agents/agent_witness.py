"""Observes real agents through their API and the kernel: while idle (`read_agent`) and during a run (`AgentWitness`).

The witness polls twice a second, as often as runners report. It checks two guarantees of `tests.tools.chaos` during the run:

6.  No runner computes in an older epoch than its agent holds. The exception is an epoch that finishes its sessions after
    two sides of a partition have reconnected.
7.  The runners of a node together use no more memory than the node offers, according to the kernel.

It also sums `recomputed_tokens`. What a runner has counted between its last report and its death is lost.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import httpx
import psutil

from meshinfer.extras.simulator.guarantees import Reading
from meshinfer.system.agent_process import RunningAgent
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, get
from tests.tools.real_agents.machines import OneMachine

LOOK_SECONDS = 0.5
NEWS_LOOKS = 2
"""Polls after which every runner has reported."""
KERNEL_SLACK = 0.05
"""Tolerance as a share of the offered memory, because the kernel counts shared library pages for every runner."""
_INDEX_FILES = 16
"""The index keeps a connection of two files for each thread that has used it at the same time. Agents have had five.
That pool has no limit, so this allows for eight on a busy machine. Raising it hides as many leaked files of the index."""


def read_agent(agent: RunningAgent) -> Reading:
    """The agent's state according to its API and the kernel."""
    state = get(agent, "/state")
    placed = tuple(
        sorted(
            (i["instance_id"], i["epoch"], json.dumps(i["placement"]["seats"]), i["state"]) for i in state["instances"]
        )
    )
    seats = [seat for i in state["instances"] for seat in i["seats"] if seat["node_id"] == agent.node_id]
    return Reading(
        node=agent.node_id,
        members=frozenset(state["topology"]["nodes"]),
        instances=placed,
        requests=_gauge(agent, "meshinfer_sessions"),
        sessions=sum(runner["sessions"] for runner in state["runners"]),
        runners=len(state["runners"]),
        seats=sum(seat["state"] in {"loading", "linking", "ready", "cut"} for seat in seats),
        files=_files(agent.process.pid),
        runner_files=tuple(_files(runner["pid"]) for runner in state["runners"]),
        cache_bytes=sum(runner["cache_bytes"] for runner in state["runners"]),
        kept_bytes=sum(runner["kept_bytes"] for runner in state["runners"]),
        children=len(agent.runners()),
    )


@dataclass
class AgentWitness:
    """Polls all live agents inside its context."""

    group: AgentGroup[OneMachine]
    violations: set[str] = field(default_factory=set[str])
    peak_bytes: int = 0
    """The highest memory use of the runners of one node."""
    _first: dict[int, int] = field(default_factory=dict[int, int])
    """Recomputed tokens of each runner (by pid) at the first poll."""
    _last: dict[int, int] = field(default_factory=dict[int, int])
    _stale: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict[tuple[int, int], tuple[int, int]])
    """(pid, epoch) → number of polls in which the runner had this epoch although a newer one existed, and its steps."""
    _over: threading.Event = field(default_factory=threading.Event)

    def __enter__(self) -> Self:
        self._look_at_all(is_first=True)
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        self._look_at_all()

    @property
    def recomputed_tokens(self) -> int:
        return sum(count - self._first.get(pid, 0) for pid, count in self._last.items())

    def _watch(self) -> None:
        while not self._over.wait(LOOK_SECONDS):
            self._look_at_all()

    def _look_at_all(self, *, is_first: bool = False) -> None:
        for name, agent in self.group.live().items():
            if name in self.group.stopped:
                continue
            try:
                self.look(agent.node_id, get(agent, "/state"), is_first=is_first)
            except httpx.HTTPError:
                continue  # just killed or stopped
            self._weigh(agent)

    def look(self, node: str, state: Mapping[str, Any], *, is_first: bool = False) -> None:
        """Evaluate one answer of `/state`."""
        newest = {instance["instance_id"]: instance for instance in state["instances"]}
        for runner in state["runners"]:
            pid, epoch, steps = runner["pid"], runner["epoch"], runner["steps"]
            if is_first:
                self._first[pid] = runner["recomputed_tokens"]
            self._last[pid] = max(self._last.get(pid, 0), runner["recomputed_tokens"])
            instance = newest.get(runner["instance_id"])
            if instance is None or epoch >= instance["epoch"]:
                continue
            if all(seat["state"] in {"leased", "missing"} for seat in instance["seats"]):
                continue  # until a seat of the new epoch is committed, the node still holds the old one
            if {"epoch": epoch, "placement_id": runner["placement_id"]} not in instance["outlived"]:
                looks, before = self._stale.get((pid, epoch), (0, steps))
                # The first reports may still contain steps from before the runner learned of the new epoch.
                if looks >= NEWS_LOOKS and steps > before:
                    what = f"{steps - before} steps of epoch {epoch}, while it holds {instance['epoch']}"
                    self.violations.add(f"6: node {node} ran {what}")
                self._stale[pid, epoch] = looks + 1, steps

    def _weigh(self, agent: RunningAgent) -> None:
        held = 0
        for process in agent.runners():
            try:
                if "seat" in process.cmdline():  # tokenizers and transfers count as the agent's memory
                    held += process.memory_info().rss
            except psutil.NoSuchProcess:
                continue
        self.peak_bytes = max(self.peak_bytes, held)
        offered = self.group.memory_bytes
        if held > offered * (1 + KERNEL_SLACK):
            self.violations.add(f"7: the runners of node {agent.node_id} take {held} bytes of {offered}")


def idle_cpu(group: AgentGroup[OneMachine], seconds: float) -> dict[str, float]:
    """The share of one core that each node's agent and runners use together while idle."""
    before = {name: _cpu_seconds(agent) for name, agent in group.live().items()}
    time.sleep(seconds)
    shares: dict[str, float] = {}
    for name, agent in group.live().items():
        # Processes that have ended are ignored. New processes have used all their CPU time within the interval.
        used = sum(now - before[name].get(pid, 0.0) for pid, now in _cpu_seconds(agent).items())
        shares[name] = used / seconds
    return shares


def _cpu_seconds(agent: RunningAgent) -> dict[int, float]:
    """CPU time of each of the agent's processes since its start, by pid."""
    found: dict[int, float] = {}
    for process in [psutil.Process(agent.process.pid), *agent.runners()]:
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            found[process.pid] = times.user + times.system
    return found


def _files(pid: int) -> int:
    """Number of open files of a process, without the usual ones of the prefix cache's index; 0 if it has ended."""
    try:
        process = psutil.Process(pid)
        of_index = sum("index.sqlite" in file.path for file in process.open_files())
        return process.num_fds() - min(of_index, _INDEX_FILES)
    except psutil.Error:
        return 0


def _gauge(agent: RunningAgent, name: str) -> int:
    text = HTTP.get(f"{agent.url}/metrics").text
    return int(float(next(line for line in text.splitlines() if line.startswith(f"{name} ")).split()[1]))
