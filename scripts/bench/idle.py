"""What a dormant agent costs, beside Ollama and an agent that stays awake, and how much later its first token comes.

    python -m scripts.bench.idle [--seconds 240] [--nodes 3] [--seats 3] [--rounds 5]

All servers run at the same time. The figures of a server include its child processes. A wake is a voluntary context
switch of any of its threads. Memory is the sum of the resident sets, so shared pages count once for each process.
The table has the median and the range over the agents and over two halves of the run. It needs Linux.
The lone agent hears the mDNS traffic of the other meshes. `--nodes 1` runs it without them.

The agents become dormant after 10 s instead of 60, which shortens the run. Each first token follows a pause in which
the mesh has become dormant. The mesh that stays awake has the same pause. The agents skip the speed probes of a
first start, because ten agents on one machine would disturb each other's probes and repeat them.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from scripts.bench import assets
from scripts.bench.tables import header, row, spread
from tests.e2e.mesh import MODEL, LocalMesh, client, local_mesh
from tests.real_ollama import serving_ollama

LAYERS = 30
"""Number of layers of the small model: a multiple of each --seats."""
NAMES = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta")
DORMANT_SECONDS = 10
PAUSE_SECONDS = 30.0
"""Time for a mesh to become dormant, and for the repeated announcements of that change to end."""
SAMPLE_SECONDS = 8.0
"""Short enough to see each worker thread of an agent, which ends after ten idle seconds."""
WARM_UP_SECONDS = 100.0
"""Covers the first measurements of the links."""


@dataclass(frozen=True)
class Sample:
    """One server, with its child processes, at one moment."""

    at: float
    cpu_seconds: float
    wakes: dict[str, int]
    """Voluntary context switches by thread."""
    resident_bytes: int


def sample(pid: int, before: Sample | None = None) -> Sample:
    """Sample a server. Threads that have ended keep their counts from `before`."""
    server = psutil.Process(pid)
    cpu_seconds, resident_bytes, wakes = 0.0, 0, dict(before.wakes if before else {})
    for process in (server, *server.children(recursive=True)):
        with suppress(psutil.Error):
            cpu_seconds += sum(process.cpu_times()[:4])  # includes children that have ended
            resident_bytes += process.memory_info().rss
            for thread in Path(f"/proc/{process.pid}/task").iterdir():
                with suppress(OSError):
                    status = (thread / "status").read_text(encoding="utf-8")
                    wakes[thread.name] = int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return Sample(time.monotonic(), cpu_seconds, wakes, resident_bytes)


def costs(pairs: Sequence[tuple[Sample, Sample]]) -> tuple[str, str, str]:
    """The cells for CPU time, wakes and memory, from samples at the start and the end of each period."""

    def wakes(first: Sample, last: Sample) -> int:
        return sum(count - first.wakes.get(thread, 0) for thread, count in last.wakes.items())

    return (
        spread((100 * (last.cpu_seconds - first.cpu_seconds) / (last.at - first.at) for first, last in pairs), 2),
        spread(wakes(first, last) / (last.at - first.at) for first, last in pairs),
        spread((last.resident_bytes / 2**20 for _, last in pairs), 0),
    )


def first_token_seconds(url: str, number: int) -> float:
    completions = client(url).chat.completions
    question = f"{number}. Name a colour."
    started = time.perf_counter()
    with completions.create(
        model=MODEL, messages=[{"role": "user", "content": question}], max_tokens=4, temperature=0, stream=True
    ) as stream:
        next(chunk for chunk in stream if chunk.choices[0].delta.content)
        return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=240.0)
    parser.add_argument("--nodes", type=int, default=3, choices=range(1, len(NAMES) + 1), help="1: only a lone agent")
    parser.add_argument("--seats", type=int, default=3, choices=(1, 2, 3, 5), help="agents with layers of the model")
    parser.add_argument("--rounds", type=int, default=5, help="first tokens on each mesh")
    parser.add_argument("--warm-up", type=float, default=WARM_UP_SECONDS)
    chosen = parser.parse_args()
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[2] / "tests" / "e2e" / "without_probes")
    assets.pulled()
    names = NAMES[: chosen.nodes]
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:

        def start(label: str, agents: tuple[str, ...], dormant_seconds: int) -> LocalMesh:
            (home := Path(directory, label)).mkdir()
            setting = f"dormant_after_seconds={dormant_seconds}"
            return stack.enter_context(local_mesh(home, assets.STORE, agents, "--set", setting))

        stack.enter_context(serving_ollama(Path(directory)))
        servers = {"Ollama": [each.pid for each in psutil.Process().children() if each.name() == "ollama"]}
        loaded: dict[str, LocalMesh] = {}
        for label, seconds in (("dormant", DORMANT_SECONDS), ("awake", 0)) if names[1:] else ():
            mesh = loaded[label] = start(label, names, seconds)
            mesh.place(names[0], chosen.seats, layers=dict.fromkeys(names[: chosen.seats], LAYERS // chosen.seats))
            first_token_seconds(mesh.url(names[0]), 0)
        meshes = {"dormant, alone": start("alone", names[:1], DORMANT_SECONDS)}
        if loaded:
            meshes[f"dormant, one of {len(names)}"] = start("empty", names, DORMANT_SECONDS)
        meshes |= {f"{label}, with SmolLM2-135M loaded": mesh for label, mesh in loaded.items()}
        servers |= {label: [each.process.pid for each in mesh.agents.values()] for label, mesh in meshes.items()}
        time.sleep(chosen.warm_up)
        samples = {pid: [sample(pid)] for pids in servers.values() for pid in pids}
        for _ in range(2):
            latest, end = {pid: taken[-1] for pid, taken in samples.items()}, time.monotonic() + chosen.seconds / 2
            while (left := end - time.monotonic()) > 0:
                time.sleep(min(left, SAMPLE_SECONDS))
                latest = {pid: sample(pid, before) for pid, before in latest.items()}
            for pid, taken in samples.items():
                taken.append(latest[pid])
        header("without requests", "% of a core", "wakes a second", "MiB")
        for label, pids in servers.items():
            row(label, *costs([(samples[pid][half], samples[pid][half + 1]) for pid in pids for half in range(2)]))

        if not loaded:
            return
        waits = {label: list[float]() for label in loaded}
        for number in range(1, chosen.rounds + 1):
            time.sleep(PAUSE_SECONDS * (number > 1))
            for label, mesh in loaded.items():
                waits[label].append(first_token_seconds(mesh.url(names[0]), number))
                time.sleep(2)  # the request's KV cache is still being stored
        print()
        header(f"SmolLM2-135M on {chosen.seats} nodes", "first token, s")
        for label, seconds in waits.items():
            row(label, spread(seconds, 2))


if __name__ == "__main__":
    main()
