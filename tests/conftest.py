"""Settings for all tests: repeatable seeds, no deadline per hypothesis example, cheap garbage collections, their order."""

import ctypes
import gc
import os
import random
import signal
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from hypothesis import settings

from meshinfer.api import inference
from meshinfer.extras.simulator.witness import replays
from meshinfer.transport.vendored import find_libp2p
from tests import FULL_EXAMPLES
from tests.reporting import PLATFORM_SKIP

find_libp2p()

# With Python's 700, collections take a tenth of a simulation's time.
gc.set_threshold(50_000)

# A shell's background jobs ignore Ctrl-C. The programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Tests compute on the CPU; CUDA_VISIBLE_DEVICES=0 asks for an NVIDIA GPU.
os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")

# A deadline per example would fail on a busy machine. Every run has the same examples; `--hypothesis-profile random` tries others.
settings.register_profile("meshinfer", deadline=None, derandomize=True, max_examples=FULL_EXAMPLES // 3)
settings.register_profile("full", deadline=None, derandomize=True, max_examples=FULL_EXAMPLES)
settings.register_profile("random", deadline=None, derandomize=False, max_examples=FULL_EXAMPLES)
settings.load_profile("meshinfer")


IS_WINDOWS = sys.platform == "win32"
IS_WINE = sys.platform == "win32" and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")
REAL_AGENTS_SHARE = 0.75
"""Files with real agents start within this share of a run. With more, a long one may run alone at the end."""
BROWSER_START = 0.6
"""The tests of the page start after this share of a run, when the long files have begun."""
LONG_FILES = (
    "e2e/test_features.py",
    "sim/failover/test_chaos.py",
    "e2e/failover/test_wifi_gaps.py",
    "e2e/failover/test_mesh_loses.py",
    "e2e/network/test_open_and_name.py",
    "e2e/test_entry_laptop.py",
    "pipeline/test_runner.py",
    "e2e/commands/test_cli_up.py",
    "e2e/commands/test_demo.py",
    "e2e/commands/test_kit.py",
    "e2e/test_mesh_serves.py",
    "e2e/engines/test_llama_engine.py",
    "e2e/machine/test_failing_devices.py",
    "e2e/network/test_sharing.py",
    "e2e/clients/test_coding_agents.py",
    "e2e/failover/test_disk_failover.py",
    "sim/failover/test_disk_failover.py",
)
"""Each takes over a minute, so they start in the first half. A process reserves up to three files, which no other can take."""


def pytest_itemcollected(item: pytest.Item) -> None:
    for name, applies, reason in (
        ("posix", IS_WINDOWS, ""),
        ("not_wine", IS_WINE, ""),
        ("root", IS_WINDOWS, "needs Linux's root"),
        ("windows", not IS_WINDOWS, "calls Windows; see ./scripts/test-windows"),
    ):
        if applies and (marker := item.get_closest_marker(name)):
            item.add_marker(pytest.mark.skipif(applies, reason=reason or marker.args[0]))
            item.stash[PLATFORM_SKIP] = True


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """In a parallel run, spread each directory's files evenly, so that tests that wait run beside tests that compute."""
    if not hasattr(config, "workerinput"):
        return
    directories: dict[Path, list[Path]] = {}
    for path, _ in Counter(item.path for item in items).most_common():
        suite = next((each for each in path.parents[:2] if each.name in ("e2e", "sim")), path.parent)
        directories.setdefault(suite, []).append(path)
    starts = {
        path: (index + 0.5) / len(paths) * (REAL_AGENTS_SHARE if directory.name == "e2e" else 1)
        for directory, paths in directories.items()
        for index, path in enumerate(paths)
    }
    # Chromium's fixture ends when a process leaves the page's tests, so these files run one after the other.
    starts |= dict.fromkeys(directories.get(Path(__file__).parent / "api" / "web", ()), BROWSER_START)
    starts |= {Path(__file__).parent / name: index / len(LONG_FILES) / 2 for index, name in enumerate(LONG_FILES)}
    items.sort(key=lambda item: (starts[item.path], item.path))


@pytest.fixture(scope="session", autouse=True)
def schedule_seed() -> int:
    """The seed of trio's scheduler, taken from PYTHONHASHSEED. The variable is removed, so that no agent inherits it.

    Users' agents each have their own hash seed, so a shared one would hide a result that depends on the order of a set.
    """
    seed = os.environ.pop("PYTHONHASHSEED", "")
    return int(seed) if seed.isdigit() else 0


@pytest.fixture(scope="module", autouse=True)
def cheap_collections() -> None:
    """Exclude what earlier files have left from garbage collection, because the engine's tests collect after every test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def repeatable_seeds(monkeypatch: pytest.MonkeyPatch, schedule_seed: int) -> None:
    """Seed trio's scheduler, and requests without a seed. A random text may hold a marker or a stop string."""
    replays(schedule_seed)
    monkeypatch.setattr(
        inference, "Generation", partial(inference.Generation, random_bits=random.Random(0).getrandbits)
    )
