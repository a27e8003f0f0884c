"""Settings for all tests: repeatable sampling, no deadline per hypothesis example, cheap garbage collections, libp2p."""

import gc
import os
import random
from functools import partial

import pytest
from hypothesis import settings

from meshinfer.api import inference
from meshinfer.transport.vendored import find_libp2p

find_libp2p()

# Tests compute on the CPU; CUDA_VISIBLE_DEVICES=0 asks for an NVIDIA GPU.
os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")

# A deadline per example would fail on a busy machine. Every run has the same examples; `--hypothesis-profile random` tries others.
settings.register_profile("meshinfer", deadline=None, derandomize=True)
settings.register_profile("random", deadline=None, derandomize=False)
settings.load_profile("meshinfer")


def pytest_collection_finish() -> None:
    """Exclude imported modules from garbage collection, because the engine's tests collect after every test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def repeatable_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests without a seed get the same seeds in every run. A random text may hold a marker or a stop string."""
    monkeypatch.setattr(
        inference, "Generation", partial(inference.Generation, random_bits=random.Random(0).getrandbits)
    )
