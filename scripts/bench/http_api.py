"""What the HTTP API itself costs: requests and events per second, latency, CPU time and memory, at 1, 64 and 512 clients.

    python -m scripts.bench.http_api [--clients 1,64,512] [--seconds 5] [--rate 5]
    python -m scripts.bench.http_api --url http://127.0.0.1:8080 --pid 123 --model MODEL        # another server

The API runs in a process of its own, on a scripted engine that has an answer at once. The clients share this process and keep
their connections.

- *requests*: each client asks for one token, not streamed, and again as soon as it has the answer.
- *events*: each client reads a stream of 100 tokens as fast as they come.
- *latency*: each stream gets `--rate` tokens a second at known times; from such a time to the arrival at the client. Only of our
  own server, because only its engine is scripted.
- *memory*: growth of the server's resident memory since the first answer, per open stream.

Last line: the result as JSON.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import os
import re
import selectors
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import trio

from meshinfer.api.app import listen, make_app, serve
from meshinfer.base.garbage import collect_when_calm
from meshinfer.config import Settings
from meshinfer.sessions.events import EventStream
from meshinfer.wire.requests import Finished, Generated, GenerateRequest
from tests.tools.backend import MODEL_ID, NODE_IDS, FakeBackend, Script

TOKENS = 100
"""Length of a streamed answer."""
WAIT_SECONDS = 60.0
"""Without any data for this long, a measurement has failed."""
LETTER = 64
"""The id of a token with one letter."""
_EVENT = re.compile(rb'data: \{[^\n]*?"(content|delta)":[^\n]*\n\r?\n')


# --- the server -----------------------------------------------------------------------------------


class PacedBackend(FakeBackend):
    """A request with a small seed gets its tokens at `rate`, and prints when that began. Others get theirs at once."""

    rate: float

    async def _speak(self, request: GenerateRequest, script: Script, events: EventStream) -> None:
        del script
        stream, begun = request.sampling.seed, time.monotonic()
        is_paced = stream < 2**20
        if is_paced:
            print(stream, begun, flush=True)
        for index in range(request.max_new_tokens):
            if is_paced:
                await trio.sleep(max(0.0, begun + index / self.rate - time.monotonic()))
            await events.send(Generated(index, LETTER))
        await events.send(Finished("length", NODE_IDS))


async def be_server(directory: Path, rate: float) -> None:
    backend = PacedBackend(directory)
    backend.rate = rate
    settings = Settings(home=directory, api_port=0, context_tokens=512, request_queue_limit=4096)
    async with trio.open_nursery() as nursery:
        address = await nursery.start(partial(serve, make_app(backend, settings), listen(settings)))
        gc.freeze()  # as agents do
        nursery.start_soon(collect_when_calm)
        print(address.url, flush=True)


# --- the clients ----------------------------------------------------------------------------------


class Client:
    """One connection, which is kept if the server keeps it."""

    def __init__(self, url: str, model: str, **fields: object) -> None:
        parts = urlsplit(url)
        self._address = parts.hostname or "", parts.port or 80
        body = json.dumps(
            {"model": model, "messages": [{"role": "user", "content": "Hello"}], "temperature": 0, **fields}
        )
        self._request = (
            f"POST /v1/chat/completions HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}"
        ).encode()
        self._streams = bool(fields.get("stream"))
        self._received = b""
        self._keeps = True
        self.was_closed = False
        self.socket: socket.socket | None = None
        self.arrivals: list[float] = []
        """Time of each event of a stream."""

    def ask(self) -> None:
        if self.socket is None:
            self.socket = socket.create_connection(self._address)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = b""
        self.socket.sendall(self._request)

    def read(self) -> bool:
        """Take what has arrived. True if the answer is complete, or the server has closed a connection that it kept."""
        assert self.socket is not None
        data = self.socket.recv(1 << 16)
        now = time.monotonic()
        if not self._received:
            self.was_closed = not data
            if data and data[9:12] != b"200":
                raise SystemExit(f"no answer, but {data.decode()}")
            self._keeps = data.startswith(b"HTTP/1.1") and b"connection: close" not in data.lower()
        self._received += data
        if self._streams and (found := list(_EVENT.finditer(self._received))):
            self.arrivals += [now] * len(found)
            self._received = self._received[found[-1].end() - 1 :]
        is_over = not data or self._is_whole()
        if is_over and not (data and self._keeps):
            self.socket.close()
            self.socket = None
        return is_over

    def _is_whole(self) -> bool:
        head, _, body = self._received.partition(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", head, re.IGNORECASE)
        return len(body) >= int(length[1]) if length else self._received.endswith(b"\r\n0\r\n\r\n")


def run(clients: Sequence[Client], goes_on: Callable[[], bool], watch: Callable[[], None] = lambda: None) -> int:
    """Let all clients ask at the same time, and again while `goes_on`. Returns the number of answers."""
    answers = 0
    with selectors.DefaultSelector() as selector:

        def ask(client: Client) -> None:
            client.ask()
            assert client.socket is not None
            selector.register(client.socket, selectors.EVENT_READ, client)

        for client in clients:
            ask(client)
        watched = time.monotonic()
        while selector.get_map():
            if not (ready := selector.select(WAIT_SECONDS)):
                raise SystemExit(f"no data for {WAIT_SECONDS:.0f} s")
            for key, _ in ready:
                client: Client = key.data
                if client.read():
                    selector.unregister(key.fileobj)
                    answers += not client.was_closed
                    if client.was_closed or goes_on():
                        ask(client)
            if time.monotonic() > watched + 0.1:
                watch()
                watched = time.monotonic()
    return answers


class Server:
    """The measured process."""

    def __init__(self, url: str, pid: int, model: str) -> None:
        self.url, self.model = url, model
        self._process = psutil.Process(pid)

    def clients(self, count: int, **fields: object) -> list[Client]:
        return [Client(self.url, self.model, **fields) for _ in range(count)]

    def cpu_seconds(self) -> float:
        times = self._process.cpu_times()
        return times.user + times.system

    def memory(self) -> int:
        return self._process.memory_info().rss


def measure(server: Server, count: int, seconds: float, resting: int) -> dict[str, float]:
    """All measurements with `count` clients that need no script. `resting`: memory after the first answer."""
    until = time.monotonic() + seconds
    cpu, began = server.cpu_seconds(), time.monotonic()
    answers = run(server.clients(count, max_tokens=1), lambda: time.monotonic() < until)
    result = {
        "requests/s": answers / (time.monotonic() - began),
        "CPU ms/request": 1000 * (server.cpu_seconds() - cpu) / answers,
    }
    clients = server.clients(count, max_tokens=TOKENS, stream=True)
    memory = [server.memory()]
    rounds = iter(range(max(0, 64 - count)))  # few clients ask several times, so that the times are not too short
    cpu, began = server.cpu_seconds(), time.monotonic()
    run(clients, lambda: next(rounds, None) is not None, lambda: memory.append(server.memory()))
    events = sum(len(client.arrivals) for client in clients)
    return result | {
        "events/s": events / (time.monotonic() - began),
        "CPU µs/event": 1e6 * (server.cpu_seconds() - cpu) / events,
        "MiB/stream": (max(memory) - resting) / count / 2**20,
    }


def latencies(server: Server, count: int, seconds: float, rate: float, began: Iterator[str]) -> dict[str, float]:
    """Seconds from the time of a token to its arrival."""
    tokens = max(2, round(seconds * rate))
    clients = {
        seed: Client(server.url, server.model, max_tokens=tokens, stream=True, seed=seed, temperature=1)
        for seed in range(1, count + 1)
    }
    cpu = server.cpu_seconds()
    run(list(clients.values()), lambda: False)
    times = dict(next(began).split() for _ in range(count))
    late = sorted(
        1000 * (arrival - float(times[str(seed)]) - index / rate)
        for seed, client in clients.items()
        # The first event has the role, and the last one the reason of the end.
        for index, arrival in enumerate(client.arrivals[1 : tokens + 1])
    )
    return {
        "latency ms": statistics.median(late),
        "latency p99 ms": late[int(0.99 * len(late))],
        "CPU % at this rate": 100 * (server.cpu_seconds() - cpu) / (tokens / rate),
    }


@contextmanager
def own_server(rate: float) -> Iterator[tuple[Server, Iterator[str]]]:
    """Our API, and the lines that say when its streams began."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, __file__, "--be-server", directory, "--rate", str(rate)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                yield Server(process.stdout.readline().strip(), process.pid, MODEL_ID), process.stdout
            finally:
                process.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", default="1,64,512")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--rate", type=float, default=5.0, help="tokens a second of each stream")
    parser.add_argument("--url", help="of another server")
    parser.add_argument("--pid", type=int, default=os.getpid(), help="its process")
    parser.add_argument("--model", default=MODEL_ID)
    parser.add_argument("--be-server", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.be_server:
        logging.basicConfig()
        trio.run(be_server, given.be_server, given.rate)
    results: dict[int, dict[str, float]] = {}
    for count in map(int, given.clients.split(",")):
        if given.url:
            other = Server(given.url, given.pid, given.model)
            run(other.clients(1, max_tokens=1), lambda: False)
            results[count] = measure(other, count, given.seconds, other.memory())
        else:
            with own_server(given.rate) as (server, began):
                run(server.clients(1, max_tokens=1), lambda: False)
                results[count] = measure(server, count, given.seconds, server.memory())
                results[count] |= latencies(server, count, given.seconds, given.rate, began)
        print(f"{count} clients: " + ", ".join(f"{value:.4g} {name}" for name, value in results[count].items()))
    print(json.dumps(results))


if __name__ == "__main__":
    main()
