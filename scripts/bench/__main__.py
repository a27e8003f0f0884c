"""Measures the figures of docs/reference/performance.md and prints them as Markdown tables.

Each section is a benchmark of this directory, run in a process of its own. A section that fails does not stop the others; the
exit code is then 1. Without --only, the page's sections run, for about half an hour on two idle cores; `second-laptop` and `wifi-gap` need root.
The first run also downloads SmolLM2 and compiles llama.cpp, into the user's cache directory. The sections' logs are in build/benchmark/.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import os
import platform
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime

import psutil

from meshinfer.models.formats.extras import LLAMA_VERSION
from scripts.bench.assets import ROOT
from scripts.bench.tables import note, processor

PAGE = ROOT / "docs" / "reference" / "performance.md"
LOGS = ROOT / "build" / "benchmark"
FAILED = "Not measured: this section failed."


@dataclass(frozen=True)
class Section:
    command: str
    """A module of this directory, and its arguments."""
    quick: str = "--rounds 1"
    """Arguments that `--quick` appends."""


SECTIONS = {
    "engine": Section("cpu --threads 2"),
    "linear-attention": Section("linear_attention"),
    "kv-formats": Section("kv_formats --tokens 1024", "--rounds 1 --tokens 256"),
    "prefill-activations": Section("prefill_activations --tokens 1024", "--tokens 256 --prompts 1 --models granite"),
    "perplexity": Section("perplexity", "--windows 1"),
    "main-job": Section("rivals wifi"),
    "pipeline": Section("rivals local"),
    "llama-engine": Section("llama_engine", "--rounds 1 --shapes hybrid"),
    "batching": Section("micro_batches --sessions 1,8 --only one-stage two-stages --skip-prompt"),
    "streams": Section("streams --streams 1,4,8"),
    "many-requests": Section("crowd one"),
    "many-requests-split": Section("crowd two"),
    "chat-beside-batch": Section("crowd chat"),
    "prefix-cache": Section("prefix_cache --stages 2"),
    "speculative-decoding": Section("speculative_decoding --tokens 28"),
    "sampled-speculation": Section("speculation", "--kinds prose --tokens 16"),
    "failover": Section("failover short"),
    "failover-long": Section("failover long", "--rounds 1 --words 200"),
    "failover-busy": Section("failover busy", "--rounds 1 --words 200"),
    "failover-compare": Section("failover compare --rounds 10", "--rounds 1 --words 400"),
    "asked-laptop": Section("detached loss", "--rounds 1 --words 200"),
    "background-cost": Section("detached cost"),
    "wifi-gap": Section("wifi_gap", "--rounds 1 --gaps 3"),
    "plugged-cable": Section("plugged_cable", "--rounds 1 --wait 0"),
    "layer-check": Section("layer_check load", "--rounds 1 --layers 3"),
    "dozing-wifi": Section("dozing_wifi", "--rounds 1 --layers 3 --tokens 6 --dormant 3"),
    "second-laptop": Section(
        "second_laptop --models dense hybrid --rounds 2", "--rounds 1 --models small --tokens 1024"
    ),
    "added-nodes": Section("added_nodes", "--nodes 1 2 --long-prompt 0"),
    "routes": Section("routes"),
    "embeddings": Section("embeddings"),
    "disk-cache": Section("failover cost --rounds 4"),
    "prediction": Section("prediction --only loopback --stages 1,3 --tokens 64", "--runs 1"),
    "memory": Section("memory --only smollm2-135m --nodes 2 --shapes 1x2048 4x256", "--shapes 1x512"),
    "planning": Section("planner --nodes 4 32 1000", "--repeats 1"),
    "transfer": Section("transfers --mib 512", "--rounds 1 --mib 128"),
    "growth": Section("growth", ""),
    "idle": Section("idle", "--nodes 2 --seats 2 --warm-up 30 --seconds 5 --rounds 1"),
    "first-answer": Section("first_answer --installed --rounds 1"),
    "kit": Section("kit", "--rounds 1 --only import"),
    "guest-flood": Section("guest_flood", "--only documents --seconds 10"),
    "wine": Section("wine_stage"),
}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="./scripts/benchmark", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", action="append", choices=SECTIONS, metavar="SECTION", help=f"repeatable: {', '.join(SECTIONS)}"
    )
    parser.add_argument("--quick", action="store_true", help="one short round of each section, to check that it works")
    parser.add_argument(
        "--write",
        action="store_true",
        help="replace the tables in docs/reference/performance.md; its line with date, machine and commit only without --only",
    )
    given = parser.parse_args()
    on_page = [name for name in SECTIONS if marker(name) in PAGE.read_text(encoding="utf-8")]
    machine = describe_run(is_quick=given.quick)
    print(machine, flush=True)
    if given.write and not given.only:
        write("machine", machine)
    began, failed = time.monotonic(), list[str]()
    for name in given.only or on_page:
        print(f"\n## {name}\n", flush=True)
        table = measure(name, is_quick=given.quick)
        print(table or FAILED, flush=True)
        if not table:
            failed.append(name)
        if given.write and name in on_page:  # also after a failure: an old table must not stand under the new date
            write(name, table or FAILED)
    note(f"\nFinished in {(time.monotonic() - began) / 60:.1f} min.")
    if failed:
        note(f"Failed: {', '.join(failed)}. Repeat with: ./scripts/benchmark --only {' --only '.join(failed)}")
    return 1 if failed else 0


def measure(name: str, *, is_quick: bool) -> str:
    """Run a section and return its table, or an empty string if it fails."""
    arguments = f"scripts.bench.{SECTIONS[name].command} {SECTIONS[name].quick if is_quick else ''}".split()
    note(f"python -m {' '.join(arguments)}")
    LOGS.mkdir(parents=True, exist_ok=True)
    table, log, began = LOGS / f"{name}.md", LOGS / f"{name}.log", time.monotonic()
    with table.open("wb") as stdout, log.open("wb") as stderr:
        done = subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, stdout=stdout, stderr=stderr, check=False)
    if done.returncode:
        end = log.read_text(encoding="utf-8", errors="replace").splitlines()[-15:]
        note("\n".join((f"Exit code {done.returncode}. The end of {log}:", *end, "")))
        return ""
    note(f"{time.monotonic() - began:.0f} s\n")
    return "\n".join(line for line in table.read_text(encoding="utf-8").splitlines() if line.startswith("|"))


def describe_run(*, is_quick: bool) -> str:
    """Date, commit, hardware and versions."""
    git = ("git", "describe", "--always", "--exclude=*", "--dirty= with local changes")
    commit = subprocess.run(git, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip() or "unknown"
    versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in ("mlx", "mlx-lm"))
    return (
        f"Measured on {datetime.now(UTC):%Y-%m-%d}{' with `--quick`' if is_quick else ''} at commit {commit}: "
        f"{psutil.cpu_count()} cores of {processor()}, {psutil.virtual_memory().total / 2**30:.0f} GiB, "
        f"load {os.getloadavg()[0]:.1f} at the start.\n{platform.system()}, Python {platform.python_version()}, {versions}, "
        f"llama.cpp of llama-cpp-python {LLAMA_VERSION}."
    )


def marker(name: str) -> str:
    return f"<!-- benchmark: {name} -->\n"


def write(name: str, text: str) -> None:
    """Replace what stands between a section's markers in the page."""
    start, end = marker(name), "<!-- end -->\n"
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(start)
    old, found, after = rest.partition(end)
    if not found or "<!-- benchmark:" in old:
        sys.exit(f"{PAGE} has no place for {name}. Add the lines {start.strip()} and {end.strip()}.")
    PAGE.write_text(f"{before}{start}{text}\n{end}{after}", encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
