from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.transport.real_transports import Nodes


@pytest.fixture
async def nodes(nursery: trio.Nursery, tmp_path: Path) -> Nodes:
    return Nodes(nursery, tmp_path, {}, {})
