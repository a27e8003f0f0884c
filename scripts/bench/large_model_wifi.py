"""`large_model --wifi`: a model that needs two laptops gets a greeting, a coding agent's prompt, and a restart.

Only laptop a has the files. Long prompts are cancelled when their prefill has begun, because it would take an hour on two cores.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB, format_bytes
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.workload import Workload
from scripts.bench.gguf_shapes import HYBRID_MOE, Shape, write_gguf
from scripts.bench.tables import header, note, row, spread
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, AgentGroupError, get, instances, wait_for
from tests.tools.real_agents.stream_client import Question
from tests.tools.real_agents.wifi import Radio, WifiLaptops

MODEL = ModelId("bench/hybrid-moe")
PATIENCE_SECONDS = 900.0
STREAM_SECONDS = 10.0
ROUNDS, TOKENS = 5, 24
Laptops = AgentGroup[WifiLaptops]

_SEND = f"""import socket, time
connection, block, end = socket.socket(fileno=0), bytes(2**18), time.monotonic() + {STREAM_SECONDS}
while time.monotonic() < end: connection.sendall(block)"""


def on_wifi(directory: Path, layers: int, memory_bytes: int, mbit: float, prompt_tokens: int) -> None:
    """Print the table. The model and the agents' logs stay in `directory`."""
    if why := WifiLaptops.why_not():
        raise SystemExit(why)
    store = stored(directory.absolute() / f"hybrid-moe-{layers}", replace(HYBRID_MOE, layers=layers))
    homes = Path(tempfile.mkdtemp(prefix="wifi-", dir=directory.absolute()))
    with WifiLaptops(homes, Radio(mbit * 1e6)) as wifi:
        shutil.copytree(store.root, wifi.move_in("a") / "models", copy_function=os.link)
        (wifi.move_in("b") / "models").mkdir(parents=True)
        group, usual = AgentGroup(wifi, store.root, memory_bytes), Workload()
        group.options = (
            *("--context", str(usual.context_tokens), "--concurrency", str(usual.concurrency)),
            *("--set", "api_first_token_wait_seconds=0.1"),  # so that a stream names each phase when it begins
        )
        model = f"{layers} layers of {HYBRID_MOE.title}, {format_bytes(disk_bytes(store.root))}"
        header(model, f"two nodes of {format_bytes(memory_bytes)}, {mbit:g} Mbit/s")
        try:
            _measure(group, prompt_tokens)
        finally:
            group.end()
            for agent in group.agents.values():
                shutil.rmtree(agent.home)


def stored(root: Path, shape: Shape) -> ModelStore:
    """A store with `MODEL` in this shape. The first call makes it."""
    store = ModelStore(root)
    if store.info(MODEL) is None:
        note("making the model")
        root.parent.mkdir(parents=True, exist_ok=True)
        file = write_gguf(root.parent / "hybrid-moe.gguf", shape)
        pull(str(file), store, lambda _: None, MODEL)
        file.unlink()
    return store


def _measure(group: Laptops, prompt_tokens: int) -> None:
    _start(group)
    group.wait_for_probes()
    _first_load(group)
    row("after a greeting", cut_text(group))
    row("decode, tokens/s", spread(_decode_rate(group) for _ in range(ROUNDS)))

    growing = _ask(group, "Hello" + " there" * prompt_tokens, until=": prefill")
    row(f"after a prompt of {prompt_tokens:,} tokens has begun", cut_text(group))
    wait_for("it is cancelled", PATIENCE_SECONDS, partial(_is_idle, group))
    grown = _ask(group, "Hello" + " again" * prompt_tokens, until=": prefill")
    row(
        "delay of that prompt by growth",
        f"{growing - grown:.1f} s: prefill after {growing:.1f} s instead of {grown:.1f} s",
    )

    with ThreadPoolExecutor() as threads:
        list(threads.map(group.leave, "ab"))
    _start(group)
    seconds = _ask(group, "Hello there")
    row("after a restart", f"{cut_text(group)}; first token after {seconds:.0f} s")
    for name, agent in group.agents.items():
        weights, total = disk_bytes(agent.home / "models"), disk_bytes(agent.home)
        row(
            f"disk of {name}",
            f"{format_bytes(weights)} of weights, {format_bytes(total - weights)} of caches and the rest",
        )


def _start(group: Laptops) -> None:
    for name in "ab":
        group.start(name)
    group.wait_settled()


def _first_load(group: Laptops) -> None:
    preview = get(group.agents["a"], "/instance/previews", model_id=MODEL)
    plan = preview["previews"][0]
    if plan["error"] or not plan["fetches"]:
        raise SystemExit(plan["error"] or "the model fits on one node: lower --memory")
    reached_at: dict[int, float] = {}
    """When b first had so many MiB."""
    with ThreadPoolExecutor(1) as thread:
        greeting = thread.submit(_ask, group, "Hello there")
        while wait([greeting], 0.25).not_done:
            reached_at.setdefault(disk_bytes(group.agents["b"].home / "models") // MIB, time.monotonic())
    seconds, sizes = greeting.result(), sorted(size for size in reached_at if size)
    rate = (sizes[-1] - sizes[0]) * MIB / (reached_at[sizes[-1]] - reached_at[sizes[0]])
    plain = _plain_rate(group.machines)
    row(
        f"first copy, {format_bytes(sizes[-1] * MIB)}",
        f"{rate * 8e-6:.0f} Mbit/s, {rate / plain:.2f} of a plain TCP stream ({plain * 8e-6:.0f} Mbit/s)",
    )
    row("first load", f"first token after {seconds:.0f} s; predicted load {preview['load_seconds']:.0f} s")


def _plain_rate(wifi: WifiLaptops) -> float:
    """Bytes per second from a to b. Both ends are processes, because the emulator needs this one's GIL."""
    with (
        wifi.call("a", partial(socket.create_server, (wifi.host("a"), 0))) as listener,
        wifi.call("b", partial(socket.create_connection, listener.getsockname())) as receiving,
    ):
        with listener.accept()[0] as sending:
            sender = subprocess.Popen([sys.executable, "-c", _SEND], stdin=sending.fileno())
        with sender:
            receiving.recv(1)
            began = time.monotonic()
            return int(subprocess.check_output(["wc", "-c"], stdin=receiving.fileno())) / (time.monotonic() - began)


def _ask(group: Laptops, text: str, until: str = "data: [DONE]") -> float:
    """Ask for one token. Returns the seconds until a line of the stream begins with `until`."""
    url, began = f"{group.agents['a'].url}/v1/chat/completions", time.monotonic()
    line = ""
    with HTTP.stream("POST", url, json=Question(text, 1).body(MODEL), timeout=PATIENCE_SECONDS) as response:
        for line in filter(None, response.iter_lines()):
            if line.startswith(": "):
                note(f"{time.monotonic() - began:5.1f} s{line}")
            if line.startswith(until):
                return time.monotonic() - began
    raise AgentGroupError(line)


def _decode_rate(group: Laptops) -> float:
    body = {"model": MODEL, "prompt_tokens": 8, "output_tokens": TOKENS}
    response = HTTP.post(f"{group.agents['a'].url}/bench/completions", json=body, timeout=PATIENCE_SECONDS)
    times = response.raise_for_status().json()["token_seconds"]
    return (len(times) - 1) / (times[-1] - times[0])


def _is_idle(group: Laptops) -> bool:
    time.sleep(3)  # cards count sessions every 2 s
    return not any(seat.get("sessions") for each in instances(group.agents["a"]) for seat in each["seats"])


def cut_text(group: Laptops) -> str:
    (instance,) = instances(group.agents["a"])
    seats = (f"{group.name_of(seat['node_id'])} {seat['start']}–{seat['end'] - 1}" for seat in instance["seats"])
    pool_tokens = instance["placement"]["context_tokens"] * instance["placement"]["concurrency"]
    return f"{', '.join(seats)}; pool of {pool_tokens:,} tokens"


def disk_bytes(directory: Path) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # the agent renames files meanwhile
                total += Path(folder, name).stat().st_blocks * 512
    return total
