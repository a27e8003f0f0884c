"""`models.pull_process`: a pull in a process of its own."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest
import trio

from meshinfer.base.errors import UnknownModel
from meshinfer.models.progress import Progress
from meshinfer.models.pull_process import pull_in_process
from tests.models.hub_kit import forget_hub_settings
from tests.tools.hub_server import Reply, hub_server


@pytest.mark.ci
async def test_errors_of_the_process_are_raised_here(tmp_path: Path):
    with pytest.raises(UnknownModel, match="smollm2-135m"):
        await pull_in_process("smollm-135m", tmp_path, lambda _: None)


@pytest.mark.ci
async def test_cancelling_ends_the_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    forget_hub_settings(monkeypatch, tmp_path)
    waiting: list[Progress] = []
    before = set(psutil.Process().children())  # other tests may have left zombies
    with hub_server({"owner/tiny": {}}) as hub, trio.CancelScope() as scope:
        hub.lists.append(Reply(429, {"Retry-After": "300"}))
        monkeypatch.setenv("HF_ENDPOINT", hub.url)

        def show(progress: Progress) -> None:
            if "waiting 300 s" in progress.what:
                waiting.append(progress)
                scope.cancel()

        await pull_in_process("owner/tiny", tmp_path, show)
    assert waiting
    assert set(psutil.Process().children()) <= before
