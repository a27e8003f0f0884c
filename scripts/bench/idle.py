"""What an idle agent costs: CPU, memory, file descriptors, threads and network traffic, over some minutes.

    python -m scripts.bench.idle [--seconds 60] [--nodes 3] [--seats 3]

An idle agent still pings: one small call per pair of neighbours each half second, so that a lost node is noticed within one. It
also announces itself every four seconds, and checks that its event loop runs. Each small message through a call, Yamux, Noise
and trio takes 0.15 to 0.3 ms at each end.

Expected for an agent with n neighbours, per second: 2n pings in and out, with as many answers; n/4 announcements, each from up to
four neighbours (3 ms, most of it in libp2p); a dozen timers. For n = 4 that is 4 + 3 + 3 ms, 1 % of a core. An idle runner sends
four heartbeats a second.

Memory is read after a warm-up and at the end. Its growth per hour means little if the run was shorter than ten minutes.
The table has the median and the range of the agents; the growth of memory, descriptors and threads goes to stderr.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

from scripts.bench import assets
from scripts.bench.tables import header, note, row, spread
from tests.e2e.mesh import local_mesh

LAYERS = 30
"""Number of layers of the small model: a multiple of each --seats."""
WARM_UP_SECONDS = 60.0
"""Excludes imports, the first gossip, and the first measurement of each link, whose buffers stay in the heap."""
NAMES = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta")


@dataclass(frozen=True)
class Sample:
    """One agent at one moment."""

    at: float
    cpu_seconds: float
    runner_cpu_seconds: float
    """Of all its runners, including the spare one."""
    rss_bytes: int
    file_descriptors: int
    threads: int
    wire_bytes: int | None
    """Sent over its open TCP connections; None without the program `ss`."""


@dataclass(frozen=True)
class Idle:
    """The result for one agent."""

    name: str
    cpu_percent_of_core: float
    runner_percent_of_core: float
    rss_mib: float
    rss_mib_per_hour: float
    file_descriptors: int
    file_descriptors_grown: int
    threads: int
    threads_grown: int
    wire_bytes_per_second: float | None


def sample(pid: int) -> Sample:
    process = psutil.Process(pid)
    runners = [child.cpu_times() for child in process.children()]
    with process.oneshot():
        cpu = process.cpu_times()
        return Sample(
            time.monotonic(),
            cpu.user + cpu.system,
            sum(used.user + used.system for used in runners),
            process.memory_info().rss,
            process.num_fds(),
            process.num_threads(),
            wire_bytes(pid),
        )


def wire_bytes(pid: int) -> int | None:
    if shutil.which("ss") is None:
        return None
    listing = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=False).stdout
    total = 0
    for line in listing.splitlines():
        if f"pid={pid}," in line:
            total += sum(int(word[11:]) for word in line.split() if word.startswith("bytes_sent:"))
    return total


def compare(name: str, first: Sample, last: Sample) -> Idle:
    seconds = last.at - first.at
    wire = None
    if first.wire_bytes is not None and last.wire_bytes is not None:
        wire = round((last.wire_bytes - first.wire_bytes) / seconds, 1)
    return Idle(
        name,
        cpu_percent_of_core=round(100 * (last.cpu_seconds - first.cpu_seconds) / seconds, 2),
        runner_percent_of_core=round(100 * (last.runner_cpu_seconds - first.runner_cpu_seconds) / seconds, 2),
        rss_mib=round(last.rss_bytes / 2**20, 1),
        rss_mib_per_hour=round((last.rss_bytes - first.rss_bytes) / 2**20 * 3600 / seconds, 2),
        file_descriptors=last.file_descriptors,
        file_descriptors_grown=last.file_descriptors - first.file_descriptors,
        threads=last.threads,
        threads_grown=last.threads - first.threads,
        wire_bytes_per_second=wire,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--nodes", type=int, default=3, choices=range(1, len(NAMES) + 1))
    parser.add_argument("--warm-up", type=float, default=WARM_UP_SECONDS)
    parser.add_argument(
        "--seats",
        type=int,
        default=0,
        choices=(0, 1, 2, 3, 5),
        help="number of agents with a part of the small model; 0: none",
    )
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        assets.pulled()
        names = NAMES[: chosen.nodes]
        with local_mesh(Path(directory), assets.STORE, names) as here:
            pids = {name: here.agents[name].process.pid for name in names}
            note(f"{chosen.nodes} agents: {pids}; warm-up {chosen.warm_up:g} s, then {chosen.seconds:g} s")
            if chosen.seats:
                here.place(names[0], chosen.seats, layers=dict.fromkeys(names[: chosen.seats], LAYERS // chosen.seats))
            time.sleep(chosen.warm_up)
            first = {name: sample(pid) for name, pid in pids.items()}
            psutil.cpu_percent(interval=None)
            time.sleep(chosen.seconds)
            load = psutil.cpu_percent(interval=None)
            for name, agent in here.agents.items():
                if agent.process.poll() is not None:
                    raise SystemExit(f"{name} has ended:\n{agent.log()[-3000:]}")
            results = [compare(name, first[name], sample(pid)) for name, pid in pids.items()]
    note(f"the machine was {load:.0f} % busy")
    for each in results:
        note(
            f"{each.name}: {each.rss_mib_per_hour:+.1f} MiB an hour, {each.file_descriptors} descriptors "
            f"({each.file_descriptors_grown:+d}), {each.threads} threads ({each.threads_grown:+d})"
        )
    header(f"{chosen.nodes} idle agents", "agent, % of a core", "its runners, % of a core", "agent, MiB", "sent, KB/s")
    row(
        f"SmolLM2-135M on {chosen.seats} of them" if chosen.seats else "no model",
        spread(each.cpu_percent_of_core for each in results),
        spread(each.runner_percent_of_core for each in results),
        spread((each.rss_mib for each in results), 0),
        spread(each.wire_bytes_per_second / 1000 for each in results if each.wire_bytes_per_second is not None),
    )


if __name__ == "__main__":
    main()
