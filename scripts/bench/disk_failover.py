"""Failover to experts on disk: a mixture of experts needs two nodes, and one of them is killed during a response.

    python -m scripts.bench.disk_failover DIRECTORY [--layers 32] [--memory 10GiB] [--prompt 8000] [--only failover mlx llama]

    failover    b is killed after a long prompt, when a's replica is current. Further responses follow that prompt.
    mlx         MLX's expert cache on a alone, after a short prompt
    llama       llama.cpp's memory mapping on a alone, after the same prompt

The model has the layers of Qwen3.6-35B-A3B with random weights. Its routing is almost uniform, so real models get more cache hits.
Node a lives in a control group whose limit includes the page cache. The bound is the decode rate that a's disk and the resident
model allow together: 1 / (bytes read per token / rate of the disk + time of a resident token).

It needs Linux, root, llama.cpp, twice `--memory` of RAM, and twice the model's size on the disk at first. DIRECTORY keeps the
model, the logs and the homes, so a second run finds the long prompt in the prefix cache. `--only` without a part makes the model.
`--layers 4 --memory 1800MiB --margin 512MiB --prompt 600` is a small trial.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import httpx
import psutil

from meshinfer.base.units import GIB, MIB, format_bytes, parse_bytes
from meshinfer.machine.speed_book import IDLE_LOAD
from meshinfer.models.store import ModelStore
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.system.hardware.disk_speed import EXTENT_BYTES, READERS
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE
from scripts.bench.gguf_shapes import HYBRID_MOE
from scripts.bench.large_model_wifi import MODEL, stored
from scripts.bench.tables import header, note, row, spread
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, AgentGroupError, get, instances, wait_for
from tests.tools.real_agents.machine_faults import kills_for_memory_work, memory_group
from tests.tools.real_agents.machines import OneMachine

PARTS = ("failover", "mlx", "llama")
SHORT_TOKENS, FREE_TOKENS = 8, 1024
"""The short prompt, and what the KV cache holds besides the long one."""
WORDS = range(300, 49_000)
"""Ids of SmolLM2's tokens that are neither special nor single bytes."""
LEAST_VARIETY = 0.7
"""Of the tokens of a response, this share must differ. Repeated tokens choose the same experts, which would fake cache hits."""
PREFILL_SECONDS, PATIENCE_SECONDS, IDLE_SECONDS = 3600.0, 300.0, 20.0
REPORT_SECONDS = 3.0
"""Runners report their counters every 2 s."""
SAMPLE_EXTENTS = 512


class LimitedMachines(OneMachine):
    """Homes that outlast a run, with hard links to the model. Node a has a memory limit that includes the page cache."""

    def __init__(self, directory: Path, store: ModelStore, limit_bytes: int, first_port: int) -> None:
        super().__init__(directory)
        self._store, self._first_port = store, first_port
        self.group, limit = memory_group()
        self._stack.callback(self.group.rmdir)
        limit.write_text(str(limit_bytes), encoding="utf-8")
        for name, value in {
            "memory.memsw.limit_in_bytes": limit_bytes,
            "memory.swappiness": 0,
            "memory.swap.max": 0,
        }.items():
            if (self.group / name).exists():
                (self.group / name).write_text(str(value), encoding="utf-8")

    def move_in(self, name: str) -> Path:
        home = self.directory / name
        if not (home / "models").exists():
            shutil.copytree(
                self._store.root, home / "models", copy_function=os.link, ignore=shutil.ignore_patterns(".*")
            )
        return home

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.group / "cgroup.procs")) if name == "a" else ()

    def options(self, name: str) -> tuple[str, ...]:
        port = ("--api-port", str(self._first_port + "ab".index(name))) if self._first_port else ()
        return (*super().options(name), *port)


class KeptGroup(AgentGroup[LimitedMachines]):
    """Forms the same mesh in every run."""

    def __init__(self, machines: LimitedMachines, model_store: Path, memory_bytes: int) -> None:
        super().__init__(machines, model_store, memory_bytes)
        kept = machines.directory / "join-code"
        if not kept.exists():
            kept.touch(0o600)
            kept.write_text(self._environment[JOIN_CODE_VARIABLE], encoding="utf-8")
        self._environment[JOIN_CODE_VARIABLE] = kept.read_text(encoding="utf-8")


@dataclass
class Response:
    texts: list[str] = field(default_factory=list[str])
    times: list[float] = field(default_factory=list[float])
    """Seconds from the request to each token."""
    read_bytes: list[int] = field(default_factory=list[int])
    """What a's processes had read from the disk at each token."""

    @property
    def tokens_per_second(self) -> float:
        return (len(self.times) - 1) / (self.times[-1] - self.times[0])

    @property
    def bytes_per_token(self) -> float:
        return (self.read_bytes[-1] - self.read_bytes[0]) / (len(self.times) - 1)


class Run:
    """The measurements of one run. Keys are an engine and the length of a prompt."""

    def __init__(self, group: KeptGroup, weights: Path, given: argparse.Namespace) -> None:
        self.group, self.weights, self.given = group, weights, given
        self.sizes = ("--context", str(given.prompt + FREE_TOKENS), "--concurrency", "1")
        self.facts: dict[str, str] = {}
        self.failures: list[str] = []
        self.resident: dict[tuple[str, int], list[Response]] = {}
        self.from_disk: dict[tuple[str, int], list[Response]] = {}
        self.predicted: dict[tuple[str, int], float] = {}
        self.disk_rates: dict[str, float] = {}
        self._seeds = itertools.count()

    def measure(self) -> None:
        only, group = self.given.only, self.group
        group.options = self.sizes
        evict(self.weights)
        self.start("a")
        if {"failover", "mlx"} & {*only}:
            self.start("b")
            with self.part("split"):
                self.split()
                if "failover" in only:
                    self.fail_over()
            if "b" in group.live():
                self.unload()
                group.leave("b")
        for engine in (each for each in ("mlx", "llama") if each in only):
            with self.part(engine):
                self.alone(engine)
        self.unload()
        with suppress(AgentGroupError):  # its own runners have just ended, but plans count other programs
            wait_for("a is idle", IDLE_SECONDS, lambda: self.card()["load"] <= IDLE_LOAD)
        for engine, tokens in self.from_disk:
            with self.part(f"plan of {engine}"):
                self.predict(engine, tokens)
        self.measure_disk()

    @contextmanager
    def part(self, name: str) -> Generator[None]:
        """A failure costs only this part, because a run is long."""
        began = time.monotonic()
        try:
            yield
        except (AgentGroupError, httpx.HTTPError, subprocess.TimeoutExpired) as error:
            self.failures.append(f"{name} failed: {error}")
            note(self.failures[-1])
        note(f"{name}: {time.monotonic() - began:.0f} s")

    def start(self, name: str) -> None:
        self.group.start(name)
        self.group.wait_settled()
        self.unload()  # an interrupted run leaves its model, which would be loaded again
        self.group.wait_for_probes()

    def split(self) -> None:
        self.load("--engine", "mlx")
        seats = instances(self.group.agents["a"])[0]["seats"]
        if len(seats) < 2:
            raise AgentGroupError("the model fits on one node: lower --memory")
        cut = (f"{self.group.name_of(seat['node_id'])} {seat['start']}–{seat['end'] - 1}" for seat in seats)
        self.facts["layers before the failover"] = ", ".join(cut)
        evict(self.weights)
        self.respond(SHORT_TOKENS)  # warm-up
        self.resident["mlx", SHORT_TOKENS] = self.rounds(SHORT_TOKENS)
        if "failover" in self.given.only:
            self.resident["mlx", self.given.prompt] = self.rounds(self.given.prompt, PREFILL_SECONDS)

    def fail_over(self) -> None:
        a, b = self.group.agents["a"], self.group.agents["b"]

        def replicas() -> list[dict[str, Any]]:
            return [each for each in get(a, "/cache")["replicas"] if each["node_id"] == b.node_id]

        def is_current() -> bool:
            return any(
                each["behind_tokens"] is not None and each["behind_tokens"] < BLOCK_TOKENS for each in replicas()
            )

        def kill() -> None:
            self.group.kill("b")
            evict(self.weights)  # b shares the file, and the pages that it has read do not count against a's limit

        time.sleep(REPORT_SECONDS)
        with suppress(AgentGroupError):  # the tokens that are computed again will show it
            wait_for("a's replica is current", PATIENCE_SECONDS / 5, is_current)
        for each in replicas():
            note(f"  b's replica has {each['tokens']} tokens, and is {each['behind_tokens']} behind")
        evict(self.weights)
        response = self.respond(self.given.prompt, fault=kill)
        self.facts["pause"] = f"{max(after - before for before, after in itertools.pairwise(response.times)):.1f} s"
        time.sleep(REPORT_SECONDS)
        self.facts["tokens computed again"] = str(
            max(each["recomputed_tokens"] for each in get(a, "/state")["runners"])
        )
        self.note_offload("mlx")
        self.from_disk["mlx", self.given.prompt] = self.rounds(self.given.prompt)

    def alone(self, engine: str) -> None:
        if engine != "mlx" or ("mlx", self.given.prompt) not in self.from_disk:
            self.unload()
            evict(self.weights)
            self.load("--engine", engine, "--experts-on-disk")
        self.note_offload(engine)
        self.respond(SHORT_TOKENS)  # fills the slots or the page cache
        self.from_disk[engine, SHORT_TOKENS] = self.rounds(SHORT_TOKENS)

    def note_offload(self, engine: str) -> None:
        (seat,) = instances(self.group.agents["a"])[0]["placement"]["seats"]
        self.facts[f"offload of {engine}"] = f"`{json.dumps(seat.get('offload'))}`"

    def predict(self, engine: str, tokens: int) -> None:
        lengths = ("--prompt", str(tokens), "--output", str(self.given.tokens))
        text = self.command("plan", MODEL, "--experts-on-disk", "--engine", engine, "--json", *self.sizes, *lengths)
        plan = json.loads(text)["previews"][0]
        if plan["error"]:
            raise AgentGroupError(plan["error"])
        self.predicted[engine, tokens] = plan["prediction"]["tokens_per_second_alone"]

    def measure_disk(self) -> None:
        card = self.card()
        self.disk_rates = {"mlx": card["disk_parallel_read_gb"] or 0, "llama": card["disk_read_gb"] or 0}
        self.facts["disk, as a has measured it"] = "{mlx:.2f} GB/s in parallel, {llama:.2f} GB/s mapped".format(
            **self.disk_rates
        )
        self.facts["parallel reads of the model's file"] = f"{cold_read_rate(self.weights) / 1e9:.2f} GB/s"

    def rounds(self, prompt_tokens: int, seconds: float = PATIENCE_SECONDS) -> list[Response]:
        return [self.respond(prompt_tokens, seconds) for _ in range(self.given.rounds)]

    def respond(
        self, prompt_tokens: int, seconds: float = PATIENCE_SECONDS, fault: Callable[[], None] | None = None
    ) -> Response:
        """Stream a response at a, and call `fault` after a quarter of it. Prompts of one length are equal, responses are not."""
        a, tokens = self.group.agents["a"], self.given.tokens
        prompt = random.Random(prompt_tokens).choices(WORDS, k=prompt_tokens)
        sampling = {"temperature": 1.5, "seed": next(self._seeds), "ignore_eos": True}
        body = {"model": MODEL, "prompt": prompt, "max_tokens": tokens, "stream": True, **sampling}
        result, processes, began = Response(), list[psutil.Process](), time.monotonic()
        with HTTP.stream("POST", f"{a.url}/v1/completions", json=body, timeout=seconds) as response:
            if response.is_error:
                raise AgentGroupError(response.read().decode())
            for line in response.iter_lines():
                if time.monotonic() > began + seconds:  # comments keep a waiting stream alive
                    raise AgentGroupError(f"{len(result.times)} tokens within {seconds:.0f} s")
                event = json.loads(line.removeprefix("data: ")) if line.startswith("data: {") else {}
                if "error" in event:
                    raise AgentGroupError(event["error"]["message"])
                if event and (text := event["choices"][0]["text"]):
                    result.texts.append(text)
                    result.times.append(time.monotonic() - began)
                    result.read_bytes.append(read_bytes(processes := processes or a.runners()))
                    if fault and len(result.times) == tokens // 4:
                        fault()
        if len(set(result.texts)) < LEAST_VARIETY * tokens:
            raise AgentGroupError(f"only {len(set(result.texts))} of {tokens} tokens differ")
        read = "" if fault else f", {result.bytes_per_token / 1e6:.0f} MB per token"
        note(
            f"  prompt of {prompt_tokens}: first token after {result.times[0]:.1f} s, {result.tokens_per_second:.2f} tokens/s{read}"
        )
        return result

    def load(self, *options: str) -> None:
        self.command("load", MODEL, *options, *self.sizes)

    def unload(self) -> None:
        with suppress(AgentGroupError):  # it may not be loaded
            self.command("unload", MODEL)
        live = self.group.live().values()
        wait_for("the runners end", PATIENCE_SECONDS, lambda: not any(get(each, "/state")["runners"] for each in live))

    def command(self, *arguments: str) -> str:
        command = [sys.executable, "-m", "meshinfer.cli", *arguments, "--home", str(self.group.agents["a"].home)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
        if done.returncode:
            raise AgentGroupError((done.stderr or done.stdout).strip()[-800:])
        return done.stdout

    def card(self) -> dict[str, Any]:
        a = self.group.agents["a"]
        return get(a, "/topology")["nodes"][a.node_id]

    def show(self, title: str, nodes: str) -> None:
        header(title, nodes)
        for fact in self.facts.items():
            row(*fact)
        print()
        header(
            "decode, tokens/s",
            "resident, split",
            "from disk",
            "MB read per token",
            "bound",
            "share of the bound",
            "`plan`",
        )
        for key in self.resident | self.from_disk:
            (engine, tokens), responses = key, self.from_disk.get(key, [])
            resident, rates = (
                [each.tokens_per_second for each in runs] for runs in (self.resident.get(key, []), responses)
            )
            read, disk = [each.bytes_per_token / 1e6 for each in responses], self.disk_rates.get(engine, 0) * 1e3
            bounded, predicted = ("–", "–"), "–"
            if resident and rates and disk:
                bound = 1 / (median(read) / disk + 1 / median(resident))
                bounded = f"{bound:.2f}", f"{median(rates) / bound:.2f}"
            if key in self.predicted:
                predicted = f"{self.predicted[key]:.2f} ({self.predicted[key] / median(rates) - 1:+.0%})"
            name = f"{'MLX' if engine == 'mlx' else 'llama.cpp'}, prompt of {tokens:,} tokens"
            row(name, spread(resident, 2), spread(rates, 2), spread(read, 0), *bounded, predicted)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--layers", type=int, default=32, help="at least 4")
    parser.add_argument("--memory", type=parse_bytes, default=10 * GIB, help="that each agent offers")
    parser.add_argument("--margin", type=parse_bytes, default=768 * MIB, help="of a's limit above that, for its agent")
    parser.add_argument("--prompt", type=int, default=8000, help="tokens of the long prompt")
    parser.add_argument("--tokens", type=int, default=32, help="of each response")
    parser.add_argument("--rounds", type=int, default=3, help="responses for each figure")
    parser.add_argument("--only", nargs="*", default=PARTS, choices=PARTS)
    parser.add_argument("--port", type=int, default=0, help="of a's API; b has the next one")
    given = parser.parse_args()
    if given.layers < 4 or given.tokens < 16 or given.rounds < 1 or given.prompt < BLOCK_TOKENS:
        parser.error(f"it needs at least 4 layers, 16 tokens, 1 round and a prompt of {BLOCK_TOKENS} tokens")
    if given.only and not kills_for_memory_work():
        parser.error("it needs root, and control groups with the memory controller")
    directory, limit_bytes = given.directory.absolute(), given.memory + given.margin
    store = stored(directory / f"store-{given.layers}", replace(HYBRID_MOE, layers=given.layers, routes_evenly=True))
    if not given.only:
        return
    weights = store.path(MODEL) / "model.gguf"
    (homes := directory / f"homes-{given.layers}").mkdir(exist_ok=True)
    with LimitedMachines(homes, store, limit_bytes, given.port) as machines:
        run = Run(KeptGroup(machines, store.root, given.memory), weights, given)
        try:
            run.measure()
        finally:
            title = f"{given.layers} layers of {HYBRID_MOE.title}, {format_bytes(weights.stat().st_size)}"
            run.show(title, f"two nodes of {format_bytes(given.memory)}; a's limit is {format_bytes(limit_bytes)}")
            run.group.end()
    if run.failures:
        raise SystemExit("\n".join([*run.failures, f"The logs are in {homes}."]))


def read_bytes(processes: Sequence[psutil.Process]) -> int:
    """What they have read from block devices, page faults included."""
    total = 0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total += process.io_counters().read_bytes
    return total


def evict(path: Path) -> None:
    """Drop a file from the page cache, except for pages that are mapped."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cold_read_rate(path: Path) -> float:
    """Bytes per second as the node measures them, but in this file. A virtual machine's host caches the node's small one."""
    evict(path)
    starts = random.sample(range(0, path.stat().st_size, EXTENT_BYTES), SAMPLE_EXTENTS)
    with path.open("rb") as file, ThreadPoolExecutor(READERS) as threads:
        began = time.monotonic()
        total = sum(map(len, threads.map(partial(os.pread, file.fileno(), EXTENT_BYTES), starts)))
        return total / (time.monotonic() - began)


if __name__ == "__main__":
    main()
