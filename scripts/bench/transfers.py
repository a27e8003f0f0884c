"""How fast layers come from another node, compared with a plain copy over TLS.

    python -m scripts.bench.transfers [--mib 1024] [--rounds 3] [--cable 1gbit]

Both copy the same file from another process on loopback, or over a cable between two network namespaces whose rate `tc tbf`
limits (needs root), over TLS 1.3 with the same kind of certificates, and write it to
disk without waiting for the disk. The plain copy sends the file from beginning to end and verifies nothing.
"""

from __future__ import annotations

import argparse
import multiprocessing
import socket
import ssl
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import PIECE_BYTES, bits_of
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import read_piece
from meshinfer.models.transfer.download import Holder, PieceTransfers
from meshinfer.models.transfer.exchange import fetch_from_all
from meshinfer.transport.certificates import client_context, make_certificate, server_context
from meshinfer.transport.piece_channel import PieceServer
from scripts.bench.tables import header, row, spread
from scripts.bench.wires import Cable, enter, machines
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

MODEL = ModelId("bench/files")
WEIGHTS = "model.safetensors"


@dataclass(frozen=True, slots=True)
class Place:
    """Where the sender runs."""

    host: str
    namespace: str = ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--cable", default="", help="its rate, such as 1gbit")
    given = parser.parse_args()
    if given.cable:
        cable = Cable(given.cable, queue="10ms", burst="256kb")
        with machines(("here", "there"), {("here", "there"): cable}) as spaces:
            enter(spaces["here"])
            _compare(given.mib, given.rounds, Place("10.78.0.2", spaces["there"]))
    else:
        _compare(given.mib, given.rounds, Place("127.0.0.1"))


def _compare(mib: int, rounds: int, sender: Place) -> None:
    with tempfile.TemporaryDirectory(prefix="meshinfer-bench-") as directory:
        store = ModelStore(Path(directory, "there"))
        source = write_tiny_model(Path(directory, "model"))
        layers = {f"model.layers.{layer}.mlp.up_proj.weight": (mib * MIB // 8, 1) for layer in (0, 1)}
        (source / WEIGHTS).write_bytes(safetensors_bytes(layers, fill=b"\7"))
        pull(str(source), store, lambda _: None, MODEL, describe=describe_tiny)
        file = store.path(MODEL) / WEIGHTS
        file.read_bytes()  # both then read from the page cache
        speeds: dict[str, list[float]] = {"plain copy over TLS": [], "layers, verified": []}
        for number in range(rounds):
            target = Path(directory, f"here-{number}")
            speeds["plain copy over TLS"].append(_measure(_send_plainly, _copy_plainly, store, target, sender))
            speeds["layers, verified"].append(_measure(_send_pieces, _fetch_pieces, store, target, sender))
    link = "a cable" if sender.namespace else "loopback"
    header(f"{mib} MiB of synthetic weights over {link}", *(f"{what}, MB/s" for what in speeds))
    row("from one process to another", *(spread(found, 0) for found in speeds.values()))


def _measure(
    send: Callable[[Connection, Path, Place], None],
    receive: Callable[[Connection, ModelStore, Path, Place], None],
    store: ModelStore,
    target: Path,
    sender: Place,
) -> float:
    """MB/s of one copy from a new process."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=send, args=(theirs, store.root, sender))
    process.start()
    ours.recv()  # it is ready
    began = time.perf_counter()
    receive(ours, store, target, sender)
    seconds = time.perf_counter() - began
    ours.send(None)
    process.join()
    return (store.path(MODEL) / WEIGHTS).stat().st_size / seconds / 1e6


# --- a plain copy ---------------------------------------------------------------------------------


def _send_plainly(pipe: Connection, root: Path, place: Place) -> None:
    if place.namespace:
        enter(place.namespace)
    own = make_certificate()
    with socket.create_server((place.host, 0)) as server:
        pipe.send(None)
        pinned = pipe.recv()
        pipe.send((own.der, server.getsockname()[1]))
        plain, _ = server.accept()
        with server_context(own, [pinned]).wrap_socket(plain, server_side=True) as tls:
            with (ModelStore(root).path(MODEL) / WEIGHTS).open("rb") as file:
                while block := file.read(MIB):
                    tls.sendall(block)
            with suppress(ssl.SSLError, OSError):  # the other end closes first
                tls.unwrap()
    pipe.recv()


def _copy_plainly(pipe: Connection, _: ModelStore, target: Path, sender: Place) -> None:
    own, buffer = make_certificate(), memoryview(bytearray(MIB))
    pipe.send(own.der)
    pinned, port = pipe.recv()
    target.mkdir()
    plain = socket.create_connection((sender.host, port))
    with client_context(own, pinned).wrap_socket(plain) as tls, (target / "copy").open("wb") as file:
        try:
            while count := tls.recv_into(buffer):
                file.write(buffer[:count])
        except ssl.SSLError:
            pass


# --- pieces ---------------------------------------------------------------------------------------


def _send_pieces(pipe: Connection, root: Path, place: Place) -> None:
    if place.namespace:
        enter(place.namespace)
    whole = ModelStore(root).with_index(MODEL)
    assert whole is not None
    server, buffer = PieceServer(place.host), memoryview(bytearray(PIECE_BYTES))

    def read(number: int) -> memoryview:
        piece = whole.index.pieces[number]
        read_piece(whole, piece, buffer)
        return buffer[: piece.length]

    pipe.send(None)
    pipe.send(server.offer(pipe.recv(), (place.host,), lambda: read))
    pipe.recv()


def _fetch_pieces(pipe: Connection, store: ModelStore, target: Path, _: Place) -> None:
    whole = store.with_index(MODEL)
    assert whole is not None
    server, pieces = PieceTransfers("127.0.0.1"), whole.index.pieces
    pipe.send(server.certificate_der)
    holder = Holder(NodeId("there"), pipe.recv(), 0, b"", bits_of(whole.held, len(pieces)))
    part = PartStore(target).begin(whole.info, whole.index)
    trio.run(fetch_from_all, server, [holder], part, pieces, _ignore)
    assert len(part.held) == len(pieces)


def _ignore(_arrived: int) -> None:
    """The progress is not shown."""


if __name__ == "__main__":
    main()
