"""Pieces of models are sent and downloaded by processes of their own."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.parts import PartStore
from meshinfer.models.pull import pull
from meshinfer.models.transfer import process as piece_process
from meshinfer.models.transfer.download import PieceFiles
from meshinfer.models.transfer.process import PieceProcess, StartDownload, StopDownload
from meshinfer.system.processes import SOCKET_ARGUMENT, MessageSocket, module_command, start_child
from meshinfer.wire.messages import Done, ModelInfo
from tests.models.layers_kit import Node
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

TINY = ModelId("owner/tiny")
SHAPES = {f"model.layers.{layer}.mlp.up_proj.weight": (1024, 1024) for layer in (0, 1)}


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterable[tuple[Node, Node, ModelInfo]]:
    """One with the model, one without it, and the model."""
    monkeypatch.setattr(piece_process, "SMALL_BYTES", 0)
    directory = write_tiny_model(tmp_path / "tiny")
    (directory / "model.safetensors").write_bytes(safetensors_bytes(SHAPES, fill=b"\7"))
    found: dict[NodeId, Node] = {}
    anna, ben = (Node(name, tmp_path / name, found, PieceProcess) for name in ("anna", "ben"))
    pull(str(directory), anna.store, lambda _: None, TINY, describe=describe_tiny)
    info = anna.store.info(TINY)
    assert info is not None
    yield anna, ben, info
    for node in (anna, ben):
        node.server.close()
    assert processes() == []


def processes() -> list[psutil.Process]:
    found: list[psutil.Process] = []
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):  # also a zombie, which another test may have left
            if "meshinfer.models.transfer.process" in child.cmdline():
                found.append(child)
    return found


async def test_layers_come_from_process_to_process(nodes: tuple[Node, Node, ModelInfo]) -> None:
    anna, ben, info = nodes
    part = await ben.fetch(info, 0, 1)
    assert part.layers() == ((0, 1),)
    with pytest.raises(MeshinferError, match="invalid certificate"):  # an error there is raised here
        ben.server.offer_files(b"no certificate", ("127.0.0.1",), PieceFiles.of(part))
    both = processes()
    assert len(both) == 2
    both[-1].kill()
    part.sync()
    with (part.files / "model.safetensors").open("r+b") as file:
        file.seek(2**20)
        file.write(b"damage in a piece that is listed as held")
    ben.exchange.parts = PartStore(ben.store.root)  # as after a restart
    part = await ben.fetch(info, 0, 2)
    assert part.layers() == ((0, 2),)
    assert (part.files / "model.safetensors").read_bytes() == (anna.store.path(TINY) / "model.safetensors").read_bytes()


@pytest.mark.ci
@pytest.mark.posix("Wine shows the /proc of its host")
@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="needs the priorities of sessions that Linux has")
@pytest.mark.parametrize("is_spare", [False, True])
async def test_only_spare_copies_come_with_a_low_priority(
    nodes: tuple[Node, Node, ModelInfo], is_spare: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, ben, info = nodes
    await ben.fetch(info, 0, 1)
    priorities = [Path(f"/proc/{process.pid}/autogroup") for process in processes()]
    servers = [node.server for node in (anna, ben) if isinstance(node.server, PieceProcess)]

    async def reach(nice: int, *, polls: bool) -> None:
        with trio.fail_after(60):
            while not all(path.read_text().endswith(f"nice {nice}\n") for path in priorities):
                for server in servers:  # without root, Linux accepts ten changes a second
                    if polls:
                        server.poll_urgency()
                    server.give_way(is_answering=True)
                await trio.sleep(0.05)

    await reach(piece_process.NICE, polls=True)
    monkeypatch.setattr(ben.exchange, "fetch", partial(ben.exchange.fetch, is_spare=is_spare))
    part = await ben.fetch(info, 0, 2)
    assert [server.has_urgent_work for server in servers] == [not is_spare] * 2
    await reach(piece_process.NICE if is_spare else 0, polls=False)
    assert (part.files / "model.safetensors").read_bytes() == (anna.store.path(TINY) / "model.safetensors").read_bytes()


def test_a_download_that_is_stopped_while_it_begins_does_not_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(piece_process, "SMALL_BYTES", 0)
    asked: list[type] = []

    class Process(PieceProcess):
        def ask(self, request: Any, connection: Any = None) -> Done:
            asked.append(type(request))
            if isinstance(request, StartDownload):
                download.stop()
            return Done()

    part: Any = SimpleNamespace(held=frozenset(), index=SimpleNamespace(pieces=()), root=Path())
    process = Process("127.0.0.1")
    download = process.download((), part, (), 1.0)
    assert download.wait(0)
    assert asked == [StartDownload, StopDownload]
    process.close()


def test_stopping_a_download_starts_no_process() -> None:
    process = PieceProcess("127.0.0.1")
    assert process.ask(StopDownload(1)) == Done()
    was_running = process.is_running
    process.close()
    assert not was_running


def test_the_process_ends_cleanly_if_the_agent_ends_before_a_reply() -> None:
    child, (end,) = start_child(module_command(piece_process.__name__, SOCKET_ARGUMENT), sockets=1)
    with end:
        MessageSocket(end, 1024).send_bytes(piece_process.REQUESTS.encode(StopDownload(1)))
    assert child.wait(60) == 0
