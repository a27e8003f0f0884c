"""Shared by the engine's tests: prepares the process before MLX is imported, and provides the real small model."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from meshinfer.engine.mlx.cpu.build import CannotBuild, build_library
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.catalogue import SMOLLM2_ID
from tests.tools.small_model import small_model_store

with suppress(CannotBuild):  # then these tests run on MLX's own operations, and test_levels.py reports it
    build_library()
prepare_process()

import mlx.core as mx  # noqa: E402 - must come after prepare_process


@pytest.fixture(autouse=True)
def free_models() -> Iterator[None]:
    """Free models after each test, because the next one may measure memory. They contain reference cycles."""
    modules = len(sys.modules)
    yield
    gc.collect()
    if len(sys.modules) > modules + 50:  # a library such as transformers would slow down every later collection
        gc.freeze()
    mx.clear_cache()


@pytest.fixture(scope="session")
def smollm2() -> Path:
    """The real small model, as it is stored. Change nothing in it."""
    return small_model_store() / SMOLLM2_ID
