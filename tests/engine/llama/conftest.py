"""Shared by the tests of llama.cpp."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.engine.llama.faulty_gpu import any_gpu


@pytest.fixture(scope="module")
def gpu(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with any_gpu(tmp_path_factory.mktemp("gpu")) as device_id:
        yield device_id
