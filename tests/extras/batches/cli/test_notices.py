"""Commands and the Python API name a batch that needs a model. The API is real, with a fake agent behind it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner

from meshinfer.base.errors import NoRoom, Refused
from meshinfer.cli.app import app
from meshinfer.cli.commands.models import remove_model
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.python_api import Node
from meshinfer.transport.home_lock import note_api, one_agent
from tests.api.api_server import ASK, MODEL, running
from tests.extras.batches.api.test_batches import CHAT, lines, submit, when
from tests.tools.backend import FakeBackend, Script


async def test_status_rm_and_the_python_api_name_a_waiting_batch(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    backend: Any = FakeBackend(tmp_path)
    backend.batches = DetachedRequests()
    async with running(tmp_path, backend=backend) as server:
        await server.http("POST", CHAT, json=ASK)
        backend.script = Script(fail=NoRoom("the model needs ben", reason="node_away"))
        batch = await submit(server, lines(2))
        await when(server, batch, lambda now: "needs ben" in (now.waiting_for or ""))
        command = f"`meshinfer batch cancel {batch.id}`"

        with one_agent(tmp_path):
            note_api(tmp_path, server.url)
            status = await trio.to_thread.run_sync(CliRunner().invoke, app, ["status", "--home", str(tmp_path)])
            shown = " ".join(status.stdout.split())
            assert f"{batch.id} ({MODEL}) has done 0 of 2 rows, and waits: the model needs ben" in shown
            with pytest.raises(Refused, match=command):
                await trio.to_thread.run_sync(lambda: remove_model(MODEL, tmp_path, unloads=True))
        assert backend.instances(), "a refused `rm` unloads nothing"

        await trio.to_thread.run_sync(Node(server.url).unload, MODEL)
        assert f"a batch loads {MODEL} again; {command} ends it" in caplog.messages
