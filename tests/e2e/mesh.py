"""Starts several agents of one mesh on this machine, and sends requests to them."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import openai

from meshinfer.base.ids import ModelId
from meshinfer.models.store import ModelStore
from meshinfer.planning.workload import Workload
from meshinfer.system.agent_process import RunningAgent, agent
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from scripts.demo import nodes_needed
from tests.tools.small_model import link_store

MODEL = "smollm2-135m"
FRANCE = "What is the name of the capital of France?"
"""Without "the name of", two first words are so close that a GPU's 16 bits decide between them."""
IS_EXACT = sys.platform == "linux"
"""Whether every text is the same however it is split and batched. With a Mac's 16 bits and with llama.cpp on Windows, near ties
fall either way."""
STORY_TIE_AT = 40
"""Characters of "Write a story about a laptop." that all platforms agree on. Its tokens 13 and 18 are near ties."""
SETTLE_SECONDS = 60.0
PLACE_SECONDS = 180.0
"""Time for three runners to start and load on two cores that are shared with other tests."""
HTTP = httpx.Client(limits=httpx.Limits(max_keepalive_connections=0))
"""Shared, because each new client reads the system's certificates: polling would take half a core from the agents."""


def memory_for_two(model_store: Path) -> tuple[str, str]:
    """The `--memory` with which the model needs just two nodes, as the planner estimates on this machine."""
    info = ModelStore(model_store).info(ModelId(MODEL))
    assert info is not None
    workload = Workload(context_tokens=512, concurrency=1)
    fitting = [mib for mib in range(160, 640, 8) if nodes_needed(info.card, mib * 1024**2, workload) == 2]
    return "--memory", f"{fitting[len(fitting) // 2]}MiB"


@dataclass
class LocalMesh:
    """Several agents of one mesh on this machine, in the order in which they were started."""

    directory: Path
    model_store: Path
    options: tuple[str, ...]
    agents: dict[str, RunningAgent] = field(default_factory=dict[str, RunningAgent])
    stack: ExitStack = field(default_factory=ExitStack)

    def start(self, name: str, *options: str) -> RunningAgent:
        home = self.directory / name
        home.mkdir(exist_ok=True)
        if not (home / "models").exists():
            link_store(home, self.model_store)
        started = self.stack.enter_context(agent(home, "--name", name, *self.options, *options))
        self.agents[name] = started
        return started

    def url(self, name: str) -> str:
        return self.agents[name].url

    def node_id(self, name: str) -> str:
        return self.agents[name].started["node_id"]

    def names_by_id(self) -> dict[str, str]:
        return {running.started["node_id"]: name for name, running in self.agents.items()}

    def runners(self, name: str) -> list[dict[str, Any]]:
        """Its runners with a seat, without spare ones."""
        return get(self.url(name), "/state")["runners"]

    def sees(self, name: str) -> set[str]:
        """The names of the nodes in its topology."""
        return {node["name"] for node in get(self.url(name), "/topology")["nodes"].values()}

    def wait_settled(self, *names: str) -> None:
        """Wait until these agents (default: all) see exactly each other, with links in both directions."""
        group = set(names or self.agents)

        def settled() -> bool:
            for name in group:
                nodes = get(self.url(name), "/topology")["nodes"].values()
                if {node["name"] for node in nodes} != group:
                    return False
                if any(len(node["links"]) < len(group) - 1 for node in nodes):
                    return False
            return True

        wait_until(settled, SETTLE_SECONDS, f"{group} see each other")

    def place(
        self, through: str, nodes: int, context: int = 512, layers: Mapping[str, int] | None = None, **options: str
    ) -> dict[str, Any]:
        """Place an instance on exactly `nodes` nodes, optionally with `layers` layers each, and wait until it is ready."""
        wanted = [f"{self.node_id(name)}={count}" for name, count in (layers or {}).items()]
        query = {"model_id": MODEL, "context": context, "concurrency": 1, "layers": wanted, **options}
        previews = get(self.url(through), "/instance/previews", **query)["previews"]
        chosen = next(p for p in previews if not p["error"] and len(p["placement"]["seats"]) == nodes)
        answer = HTTP.post(f"{self.url(through)}/instance", json=chosen, timeout=PLACE_SECONDS)
        assert answer.status_code == 201, answer.text
        instance_id = answer.json()["instance_id"]

        def ready() -> bool:
            state = get(self.url(through), f"/instance/{instance_id}")
            assert state["state"] != "broken", state
            return state["state"] == "ready"

        wait_until(ready, PLACE_SECONDS, "the instance is ready")
        return get(self.url(through), f"/instance/{instance_id}")

    def delete_all(self, through: str) -> None:
        for instance in get(self.url(through), "/instance")["instances"]:
            answer = HTTP.delete(f"{self.url(through)}/instance/{instance['instance_id']}", timeout=30)
            assert answer.status_code == 200, answer.text
            assert answer.json()["unconfirmed"] == []
        wait_until(lambda: all(not instances(r.url) for r in self.agents.values()), 10, "nothing is placed")

    def free(self) -> None:
        """Delete all instances if possible. Otherwise agents would take over seats from those that end before them."""
        for through in [name for name, running in self.agents.items() if running.is_alive][:1]:
            with suppress(AssertionError, httpx.HTTPError):
                self.delete_all(through)


class RunningAnswer:
    """A streamed answer, read in a separate thread. Its text includes the arguments of tool calls."""

    def __init__(self, url: str, prompt: str, tokens: int, **fields: Any) -> None:
        self.started, self.text, self.ids, self.error = threading.Event(), "", set[str](), ""
        self._enough = math.inf
        self._thread = threading.Thread(target=self._read, args=(url, prompt, tokens, fields))
        self._thread.start()

    def _read(self, url: str, prompt: str, tokens: int, fields: dict[str, Any]) -> None:
        try:
            with client(url).chat.completions.create(
                model=MODEL,
                messages=[{"role": "user", "content": prompt}],
                temperature=0,
                stream=True,
                max_tokens=tokens,
                extra_body=fields,
            ) as stream:
                for chunk in stream:
                    self.ids.add(chunk.id)
                    delta = chunk.choices[0].delta
                    self.text += delta.content or ""
                    self.text += "".join(c.function.arguments or "" for c in delta.tool_calls or () if c.function)
                    if len(self.text) > 20:
                        self.started.set()
                    if len(self.text) >= self._enough:
                        break
        except Exception as error:  # noqa: BLE001 - passed to the test, which fails
            self.error = repr(error)

    def answer(self) -> str:
        self._thread.join(180)
        assert not self._thread.is_alive(), "the answer does not end"
        assert not self.error, self.error
        assert len(self.ids) == 1, "the response keeps its id"
        return self.text

    def beginning(self, characters: int) -> str:
        """Its first `characters`. It must also continue from here on, and is then cancelled."""
        self._enough = max(characters, len(self.text) + 20)
        assert len(self.answer()) >= self._enough, "the answer has ended too early"
        return self.text[:characters]


def long_answer(url: str, prompt: str) -> RunningAnswer:
    """A started answer that outlasts a slow fault: the kernel's kill for memory takes 25 tokens or more.

    Read it with `beginning`, which does not wait for the rest.
    """
    running = RunningAnswer(url, prompt, 400, ignore_eos=True)
    assert running.started.wait(120), "no first tokens"
    return running


def wait_repaired(url: str, before: dict[str, Any]) -> dict[str, Any]:
    """The only instance, once this node knows a later epoch than that of `before`. Gossip may lag behind the tokens."""
    wait_until(lambda: any(each["epoch"] > before["epoch"] for each in instances(url)), PLACE_SECONDS, "it is repaired")
    (repaired,) = instances(url)
    return repaired


@contextmanager
def local_mesh(directory: Path, model_store: Path, names: tuple[str, ...], *options: str) -> Iterator[LocalMesh]:
    """Start agents on loopback and wait until they see each other. Each mesh has its own key, to keep tests apart."""
    before = os.environ.get(JOIN_CODE_VARIABLE)
    os.environ[JOIN_CODE_VARIABLE] = new_join_code().reveal()
    here = LocalMesh(directory, model_store, ("--loopback", "--context", "512", "--concurrency", "1", *options))
    try:
        with here.stack:
            for name in names:
                here.start(name)
            here.wait_settled()
            try:
                yield here
            finally:
                here.free()
    finally:
        del os.environ[JOIN_CODE_VARIABLE]
        if before is not None:
            os.environ[JOIN_CODE_VARIABLE] = before


def get(url: str, path: str, **query: object) -> Any:
    answer = HTTP.get(url + path, params=query, timeout=30)  # type: ignore[arg-type]
    assert answer.status_code == 200, answer.text
    return answer.json()


def instances(url: str) -> list[dict[str, Any]]:
    return get(url, "/instance")["instances"]


def client(url: str) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=PLACE_SECONDS)


def ask(url: str, question: str, tokens: int = 24) -> str:
    """Ask at temperature 0."""
    answer = client(url).chat.completions.create(
        model=MODEL, messages=[{"role": "user", "content": question}], temperature=0, max_tokens=tokens
    )
    return answer.choices[0].message.content or ""


def assert_same_text(found: str, expected: str, *, tie_at: int) -> None:
    """Compare whole texts if `IS_EXACT`, otherwise the `tie_at` characters before the first near tie."""
    assert tie_at > 0, "a text that begins with a near tie proves nothing"
    end = None if IS_EXACT else tie_at
    assert found[:end] == expected[:end], f"{found!r} instead of {expected!r}"


def wait_until(is_so: Callable[[], bool], seconds: float, what: str) -> float:
    """Wait until `is_so()` and return how long it took. Fails after `seconds`."""
    start = time.monotonic()
    while not is_so():
        assert time.monotonic() - start < seconds, f"not after {seconds} s: {what}"
        time.sleep(0.15)  # faster polling takes CPU time from the agents
    return time.monotonic() - start
