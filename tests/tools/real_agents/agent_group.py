"""Runs several real agents of one mesh on this machine, and controls them over HTTP.

with agent_group(OneMachine, store, 4) as group:
    group.place(group.node_ids()[:2])
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from datetime import datetime
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any

import httpx
import psutil

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.machine import speed_probe
from meshinfer.system import agent_process
from meshinfer.system.agent_process import AgentProcessError, RunningAgent
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from tests.tools.chaos import PIPELINE
from tests.tools.real_agents.machines import OneMachine
from tests.tools.small_model import link_store

MODEL = ModelId("smollm2-135m")
CONTEXT_TOKENS = 512
CONCURRENCY = 3
MEMORY_BYTES = 640 * 1024**2
"""Enough for a third of the model (about 200 MiB, 85 of them for the runner itself) and a spare runner."""
LITTLE_MEMORY_BYTES = 176 * 1024**2
"""Memory with which three agents can hold the model and one cannot: a third needs 155 MiB, all of it at least 181."""
MOST_AGENTS = 16
"""Each agent needs 0.4 GB and, at its start, 4 s of CPU time."""
SETTLE_SECONDS = 60.0
SPARE_SECONDS = 10.0
"""An agent starts a spare runner after it was idle for 2 s, or 4 s after it used the last one."""
PROBES_SECONDS = 600.0
NODE_WAIT_SECONDS = 90
"""Below the deadline of the fault scenarios, in some of which a needed node never returns."""
PLACE_SECONDS = 180.0
LEAVE_SECONDS = 60.0
"""Time limit for agents that all end at once: each may first wait for the others to take over its seats."""
HTTP_SECONDS = 30.0
LOOK_SECONDS = 0.1
LOG_TIME = "%Y-%m-%d %H:%M:%S,%f"
"""The format of timestamps in an agent's log file."""

HTTP = httpx.Client(timeout=HTTP_SECONDS, trust_env=False)
"""Shared, so that connections are reused: the tests count an agent's open files, and each new connection would be one."""


class AgentGroupError(Exception):
    """The agents could not be brought into the state that a test needs."""


class AgentGroup[M: OneMachine]:
    """Several real agents, identified by name."""

    def __init__(self, machines: M, model_store: Path, memory_bytes: int = MEMORY_BYTES) -> None:
        self.machines, self.model_store, self.memory_bytes = machines, model_store, memory_bytes
        self.agents: dict[str, RunningAgent] = {}
        """All agents in the order of their first start, including dead ones."""
        self.stopped: set[str] = set()
        self.killed: set[str] = set()
        """Killed agents that were not restarted."""
        self.left: set[str] = set()
        """Agents that were asked to leave and were not restarted."""
        self._pool = ThreadPoolExecutor(MOST_AGENTS)
        self._starting: dict[str, Future[RunningAgent]] = {}
        """Restarted agents that were not seen in the mesh yet."""
        self.keeps_logs = False
        """Whether to keep the directory with the logs at the end, for an investigation."""
        self.form = PIPELINE
        """How `add` divides a model."""
        self.engines: Sequence[str] = ()
        """The engines that `add` gives the seats, in turn. Empty: that of the planner's choice."""
        self.gpu = ""
        """The device of llama.cpp that `add` gives the seats. Empty: the CPU."""
        self.options: Sequence[str] = ("--set", f"node_wait={NODE_WAIT_SECONDS}")
        """Further options of every agent."""
        self.reserve: Sequence[str] | None = None
        """The options that size every agent's KV pool and slots. None: `CONTEXT_TOKENS` and `CONCURRENCY`."""
        self._environment = {**os.environ, JOIN_CODE_VARIABLE: new_join_code().reveal()}

    @property
    def gone(self) -> set[str]:
        """Agents that were killed or asked to leave, and not restarted."""
        return self.killed | self.left

    def start(self, name: str) -> RunningAgent:
        """Start a new agent or restart one that has ended, and wait until it serves."""
        home = self.machines.move_in(name)
        if not (home / "models").exists():
            link_store(home, self.model_store)
        usual = ("--context", str(CONTEXT_TOKENS), "--concurrency", str(CONCURRENCY))
        reserve = usual if self.reserve is None else self.reserve
        options = self.machines.options(name)
        if "--no-discovery" in options:
            options += tuple(f"--peer={agent.started['addresses'][0]}" for agent in self.live().values())
        agent = agent_process.start(
            home,
            *("--name", name, "--memory", str(self.memory_bytes), "--verbose", "--trust-lan", *reserve),
            *self.options,
            *options,
            prefix=self.machines.prefix(name),
            environment=self._environment,
            log_file=self.machines.directory / f"{name}.log",
            ends_with_us=True,
        )
        agent.started["api_url"] = self.machines.api_url(name, agent.url)
        self.agents[name] = agent
        self.killed.discard(name)
        self.left.discard(name)
        return self.agents[name]

    def restart(self) -> None:
        """Restart all agents that are gone, in the background. `wait_settled` waits for them.

        Agents that are already starting are left out, because a home can only be used by one process.
        """
        being_started = {name for name, starting in self._starting.items() if not starting.done()}
        for name in sorted(self.gone - being_started):
            self._starting[name] = self._pool.submit(self.start, name)

    def end(self) -> None:
        """Ask all agents to end, at once, and wait for them."""
        for name in list(self.stopped):
            self.wake(name)
        wait(self._starting.values())
        with self._pool as pool:
            ends = [pool.submit(agent_process.end, one.process, LEAVE_SECONDS) for one in self.agents.values()]
        for ended in ends:
            ended.result()

    def kill(self, name: str) -> None:
        self.killed.add(name)
        self.agents[name].kill()

    def ended_by_themselves(self) -> list[str]:
        """Agents that ended although they were neither killed nor asked to leave."""
        return [name for name, agent in self.agents.items() if not agent.is_alive and name not in self.gone]

    def leave(self, name: str) -> None:
        """Ask an agent to leave and wait. Raises AgentGroupError if it does not end, or ends with an error."""
        self.left.add(name)
        try:
            agent_process.end(self.agents[name].process, LEAVE_SECONDS)
        except AgentProcessError as error:
            raise AgentGroupError(f"{name}: {error}") from error
        if status := self.agents[name].process.returncode:
            raise AgentGroupError(f"{name} ended with status {status} when it was asked to leave")

    def stop(self, name: str) -> None:
        self.stopped.add(name)
        self.agents[name].signal(signal.SIGSTOP)

    def wake(self, name: str) -> None:
        self.agents[name].signal(signal.SIGCONT)
        self.stopped.discard(name)

    def settled(self) -> dict[str, RunningAgent]:
        """Live agents without those that are just being restarted."""
        return {name: agent for name, agent in self.live().items() if name not in self._starting}

    def live(self) -> dict[str, RunningAgent]:
        return {name: agent for name, agent in self.agents.items() if agent.is_alive}

    def node_ids(self) -> list[NodeId]:
        """The node ids of live agents."""
        return [agent.node_id for agent in self.live().values()]

    def name_of(self, node_id: NodeId) -> str:
        """The name of a live agent. Raises KeyError if it does not live."""
        return {agent.node_id: name for name, agent in self.live().items()}[node_id]

    def story(self, since: float) -> list[tuple[float, str]]:
        """The lines of all logs after `since` (wall clock), in order of time, each with the seconds since then."""
        lines = [line for name, agent in self.agents.items() for line in dated_lines(name, agent.log())]
        return [(at - since, line) for at, line in sorted(lines) if at >= since]

    # --- state and placement --------------------------------------------------------------------

    def wait_settled(self) -> None:
        """Wait until all live and starting agents see exactly each other, with links in both directions."""
        for starting in self._starting.values():
            starting.result()
        ids = set(self.node_ids())

        def settled(agent: RunningAgent) -> bool:
            nodes = get(agent, "/topology")["nodes"]
            return nodes.keys() == ids and all(len(node["links"]) >= len(ids) - 1 for node in nodes.values())

        wait_for("all see each other", SETTLE_SECONDS, lambda: all(settled(one) for one in self.live().values()))
        self._starting = {}

    def wait_for_spares(self) -> None:
        """Wait until all live agents without a seat have a spare runner, or SPARE_SECONDS have passed.

        An agent without enough memory never has one.
        """
        unseated = [agent for agent in self.live().values() if not get(agent, "/state")["runners"]]
        with contextlib.suppress(AgentGroupError):
            wait_for("all keep a spare runner", SPARE_SECONDS, lambda: all(_runs(agent, "seat") for agent in unseated))

    def wait_for_probes(self) -> None:
        """Wait until no agent measures its speed, or is about to. On one machine, a probe takes the cores of all agents."""
        seen_at = time.monotonic()

        def are_over() -> bool:
            nonlocal seen_at
            if any(_runs(agent, "speed") for agent in self.live().values()):
                seen_at = time.monotonic()
            return time.monotonic() > seen_at + speed_probe.QUIET_SECONDS + 2 * speed_probe.LOOK_SECONDS

        wait_for("all speeds are measured", PROBES_SECONDS, are_over)

    def place(self, nodes: Sequence[NodeId], model_id: ModelId = MODEL) -> None:
        """Delete all instances, then create one with a seat on each of `nodes` and wait until every agent sees it ready."""
        self.free()
        self.add(nodes, model_id)

    def add(self, nodes: Sequence[NodeId], model_id: ModelId) -> None:
        """Create an instance with a seat on each of `nodes`, and wait until every agent sees all instances ready."""
        through = next(iter(self.settled().values()))
        query = {"model_id": model_id, "context": CONTEXT_TOKENS, "concurrency": CONCURRENCY}
        previews = get(through, "/instance/previews", **query)["previews"]
        if previews[0]["error"]:
            raise AgentGroupError(previews[0]["error"])
        # The planner would use as few nodes as possible, but the tests need a middle stage too.
        placement: dict[str, Any] = {
            key: value for key, value in previews[0]["placement"].items() if key != "placement_id"
        }
        layers = placement["seats"][-1]["end"]
        cuts = [layers * index // len(nodes) for index in range(len(nodes) + 1)]
        seats = zip(nodes, cuts, cuts[1:], strict=False)
        placement["seats"] = [{"node_id": node, "start": start, "end": end} for node, start, end in seats]
        if self.form.strategy == "tensor":
            ranks = {"start": 0, "end": layers, "ranks": len(nodes)}
            placement["seats"] = [{"node_id": node, "rank": rank, **ranks} for rank, node in enumerate(nodes)]
        for seat, engine in zip(placement["seats"], cycle(self.engines), strict=False):
            seat["engine"] = engine
        for index, (start, end) in enumerate(pairwise(cuts) if self.gpu else ()):
            placement["seats"][index]["offload"] = {"gpus": [{"device_id": self.gpu, "layers": end - start}]}
        if len(self.engines) == 1:
            placement["forced_engine"] = self.engines[0]
        placement |= {"strategy": self.form.strategy, "channel": self.form.channel}
        refused = ""

        def taken() -> bool:
            nonlocal refused
            answer = HTTP.post(f"{through.url}/instance", json={"placement": placement}, timeout=PLACE_SECONDS)
            refused = "" if answer.status_code == 201 else answer.json()["error"]["message"]
            return not refused

        try:  # the planner may not know yet that memory was freed
            wait_for("the placement is taken", PLACE_SECONDS, taken)
        except AgentGroupError as error:
            raise AgentGroupError(f"{error}: {refused}") from None

        def ready() -> bool:
            placed = [instances(agent) for agent in self.live().values()]
            return all(
                model_id in {i["model_id"] for i in seen} and {i["state"] for i in seen} == {"ready"} for seen in placed
            )

        try:
            wait_for("the instance is ready", PLACE_SECONDS, ready)
        except AgentGroupError as error:
            error.add_note("\n".join(line for _, line in self.story(0) if " DEBUG " not in line))
            raise

    def free(self) -> None:
        """Delete all instances, and wait until no agent sees any."""
        through = next(iter(self.settled().values()))

        for instance in instances(through):
            HTTP.delete(f"{through.url}/instance/{instance['instance_id']}")

        def is_free() -> bool:
            return all(not instances(agent) for agent in self.live().values())

        wait_for("nothing is placed", SETTLE_SECONDS, is_free)


@contextmanager
def agent_group[M: OneMachine](
    make_machines: Callable[[Path], M], model_store: Path, count: int, memory_bytes: int = MEMORY_BYTES
) -> Generator[AgentGroup[M]]:
    """Run `count` agents that see each other, each with `memory_bytes`. Their files are deleted unless something fails."""
    directory = Path(tempfile.mkdtemp(prefix="meshinfer-agents-"))
    with make_machines(directory) as machines:
        group = AgentGroup(machines, model_store, memory_bytes)
        try:
            for index in range(count):  # one after another, because each agent measures its machine at its start
                group.start(f"n{index}")
            group.wait_settled()
            yield group
        finally:
            group.end()
    if not group.keeps_logs:
        shutil.rmtree(directory, ignore_errors=True)


def _runs(agent: RunningAgent, job: str) -> bool:
    for child in agent.runners():
        with contextlib.suppress(psutil.NoSuchProcess):
            if {"meshinfer.runner", job} <= {*child.cmdline()}:
                return True
    return False


def dated_lines(name: str, text: str) -> Generator[tuple[float, str]]:
    """Yield the time of each line in the log of agent `name`, and the line with that name in place of the time."""
    for line in text.splitlines():
        with contextlib.suppress(ValueError):  # lines without a timestamp, such as tracebacks
            date, moment, said = line.split(" ", 2)
            yield datetime.strptime(f"{date} {moment}", LOG_TIME).astimezone().timestamp(), f"{name}: {said}"


def get(agent: RunningAgent, path: str, **query: Any) -> Any:
    try:
        answer = HTTP.get(agent.url + path, params=query)
    except httpx.RemoteProtocolError, httpx.ReadError:  # the idle connection was closed just before it was reused
        answer = HTTP.get(agent.url + path, params=query)
    answer.raise_for_status()
    return answer.json()


def instances(agent: RunningAgent) -> list[dict[str, Any]]:
    """The instances that the agent sees."""
    return get(agent, "/instance")["instances"]


def wait_for(what: str, seconds: float, is_so: Callable[[], bool]) -> None:
    """Wait until `is_so()`. A failed HTTP request counts as False. Raises AgentGroupError after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(httpx.HTTPError):
            if is_so():
                return
        if time.monotonic() > deadline:
            raise AgentGroupError(f"{what}: not within {seconds:.0f} s")
        time.sleep(LOOK_SECONDS)
