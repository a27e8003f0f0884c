"""An agent's memory and responsiveness while one guest sends the largest permitted requests, 32 at once.

    python -m scripts.bench.guest_flood [--only "chat"] [--at-once 32] [--seconds 30]

A real agent on loopback serves smollm2-135m. Each case runs until its requests are answered, or until `--seconds` have
passed and the guest disconnects. Meanwhile the owner asks `/healthz` and chats. The growth of the agent is the peak of its
resident memory, above that before the first case. "Helpers" are its tokenizers and parsers.

The command fails if the owner is not answered, or if the agent grows by more than the manual states.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import io
import json
import re
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import PIL.Image
import psutil

from meshinfer.system.agent_process import RunningAgent, agent
from scripts.bench import assets
from scripts.bench.tables import header, row, spread

MIB = 2**20
STATED_BYTES = 2048 * MIB
"""What docs/guides/security.md states for one key."""
MODEL, EMBEDDER, RERANKER = (
    assets.SMALL,
    "sentence-transformers/all-MiniLM-L6-v2",
    "cross-encoder/ms-marco-MiniLM-L6-v2",
)
BODY_BYTES, FILE_BYTES = 128 * MIB - 4096, 200 * MIB
CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"


@dataclass(frozen=True)
class Case:
    name: str
    path: str | Callable[[httpx.Client], str]
    body: Callable[[httpx.Client], Any] | None
    """Bytes, or a value to send as JSON. The client has the guest's key, for what the body refers to."""
    headers: dict[str, str] = field(default_factory=dict[str, str])
    is_chunked: bool = False


def text(size_bytes: int = BODY_BYTES) -> str:
    return "The river runs. " * (size_bytes // 16)


def chat(content: Any, turns: int = 1, **fields: Any) -> dict[str, Any]:
    turn = [{"role": "user", "content": content}, {"role": "assistant", "content": "Well."}]
    return {"model": MODEL, "max_tokens": 1, "messages": (turn * turns)[:-1], **fields}


def uploaded(guest: httpx.Client, content: bytes, purpose: str = "user_data") -> str:
    response = guest.post("/v1/files", files={"file": ("a.txt", content)}, data={"purpose": purpose})
    return response.raise_for_status().json()["id"]


def references(guest: httpx.Client) -> dict[str, Any]:
    part = {"type": "file", "file": {"file_id": uploaded(guest, text(15 * MIB).encode())}}
    return chat([part, {"type": "text", "text": "And now?"}], turns=4000)


def stored(guest: httpx.Client) -> Any:
    """A large stored response. A hosted tool is returned with it, but takes no tokens."""
    tools = [{"type": "web_search", "note": text(60 * MIB)}, {"type": "function", "name": "look"}]
    body = {"model": MODEL, "input": "Hello", "max_output_tokens": 16, "tools": tools}
    return guest.post(RESPONSES, json=body).raise_for_status().json()


def long_history(guest: httpx.Client) -> dict[str, Any]:
    items = [{"role": "user", "content": text(100 * MIB)}, {"role": "assistant", "content": "Well."}]
    body = {"model": MODEL, "max_output_tokens": 16, "truncation": "auto"}
    first = guest.post(RESPONSES, json={**body, "input": [*items, {"role": "user", "content": "Hello"}]})
    return {**body, "previous_response_id": first.raise_for_status().json()["id"], "input": "Go on"}


def long_lines(guest: httpx.Client) -> dict[str, Any]:
    lines = (json.dumps({"custom_id": str(number), "body": chat(text(31 * MIB))}) for number in range(6))
    return {"input_file_id": uploaded(guest, "\n".join(lines).encode(), "batch"), "endpoint": CHAT}


def scans(_guest: httpx.Client) -> dict[str, Any]:
    noise, file = np.random.default_rng(0).integers(0, 256, (2048, 2048, 3), np.uint8), io.BytesIO()
    PIL.Image.fromarray(noise).save(file, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
    return chat([{"type": "image_url", "image_url": {"url": url}}] * 7)


def form(_guest: httpx.Client) -> bytes:
    start = b'--b\r\nContent-Disposition: form-data; name="%b"%b\r\n\r\n'
    file = start % (b"file", b'; filename="a"') + bytes(FILE_BYTES)
    return b"\r\n".join([start % (b"purpose", b"") + b"user_data", file, b"--b--\r\n"])


CASES = (
    Case("chat", CHAT, lambda _: chat(text())),
    Case("chat, chunked", CHAT, lambda _: chat(text()), is_chunked=True),
    Case("chat with an emoji", CHAT, lambda _: chat(text() + "🙂")),
    Case("chat of 30 MiB with an emoji", CHAT, lambda _: chat(text(30 * MIB) + "🙂")),
    Case("chat of a million values", CHAT, lambda _: chat("Hello", chat_template_kwargs={"a": ["ab"] * 990_000})),
    Case("chat with images", CHAT, scans),
    Case("chat that names one file 4,000 times", CHAT, references),
    Case("completions", "/v1/completions", lambda _: {"model": MODEL, "prompt": [text(30_000)] * 2048}),
    Case(
        "completions that echo 2,048 times",
        "/v1/completions",
        lambda _: {"model": MODEL, "prompt": [" " * 200_000] * 16, "n": 128, "echo": True, "max_tokens": 0},
    ),
    Case("messages", "/v1/messages", lambda _: chat(text())),
    Case("counting tokens", "/v1/messages/count_tokens", lambda _: chat(text())),
    Case("Ollama's chat", "/api/chat", lambda _: {"model": MODEL, "messages": chat(text())["messages"]}),
    Case("Ollama's generate", "/api/generate", lambda _: {"model": MODEL, "prompt": text()}),
    Case("responses", RESPONSES, lambda _: {"model": MODEL, "input": text()}),
    Case("responses with an emoji", RESPONSES, lambda _: {"model": MODEL, "input": text() + "🙂"}),
    Case("responses in the background", RESPONSES, lambda _: {"model": MODEL, "input": text(), "background": True}),
    Case("responses that continue 100 MiB", RESPONSES, long_history),
    Case(
        "responses that name one item 9,000 times",
        RESPONSES,
        lambda guest: {"model": MODEL, "input": [{"id": stored(guest)["output"][0]["id"]}] * 9000},
    ),
    Case("reading a stored response", lambda guest: f"{RESPONSES}/{stored(guest)['id']}", None),
    Case(
        "decisions",
        "/v1/decisions",
        lambda _: {"model": MODEL, "input": text(), "questions": [{"type": "predicate", "instructions": "Wet?"}]},
    ),
    Case("embeddings", "/v1/embeddings", lambda _: {"model": EMBEDDER, "input": [text(8000)] * 16_384}),
    Case(
        "reranking",
        "/v1/rerank",
        lambda _: {"model": RERANKER, "query": text(1000), "documents": [text(8000)] * 16_000},
    ),
    Case("tokenize", "/tokenize", lambda _: {"model": MODEL, "content": text()}),
    Case(
        "tokenize with pieces", "/tokenize", lambda _: {"model": MODEL, "content": text(3 * MIB), "with_pieces": True}
    ),
    Case("detokenize", "/detokenize", lambda _: {"model": MODEL, "tokens": [1000] * 990_000}),
    Case("documents", "/documents?name=a.txt", lambda _: text(FILE_BYTES).encode()),
    Case("files", "/v1/files", form, {"content-type": "multipart/form-data; boundary=b"}),
    Case("batches with long lines", "/v1/batches", long_lines),
)


class Flood:
    """The guest's simultaneous requests of one case."""

    def __init__(self, case: Case, guest: httpx.Client) -> None:
        self._case, self._guest = case, guest
        self._path = case.path if isinstance(case.path, str) else case.path(guest)
        body = case.body and case.body(guest)
        self._body = body if body is None or isinstance(body, bytes) else json.dumps(body, ensure_ascii=False).encode()
        self._connections: list[http.client.HTTPConnection] = []

    def send(self) -> str:
        connection = http.client.HTTPConnection(self._guest.base_url.host, self._guest.base_url.port)
        self._connections.append(connection)
        headers = {"authorization": self._guest.headers["authorization"], **self._case.headers}
        try:
            body = iter([self._body]) if self._case.is_chunked else self._body
            connection.request("POST" if body else "GET", self._path, body, headers)
            response = connection.getresponse()
            while response.read(MIB):
                pass
        except OSError, http.client.HTTPException:
            return "waiting"
        finally:
            connection.close()
        return str(response.status)

    def disconnect(self) -> None:
        for connection in self._connections:
            with suppress(OSError, AttributeError):  # it is already closed
                connection.sock.shutdown(socket.SHUT_RDWR)


def resident(running: RunningAgent) -> tuple[int, int]:
    """The memory of the agent, and of its children that run no model."""
    helpers = 0
    for child in running.runners():
        with suppress(psutil.Error):
            helpers += 0 if "meshinfer.runner" in child.cmdline() else child.memory_info().rss
    return psutil.Process(running.process.pid).memory_info().rss, helpers


def seconds_of(ask: Callable[[], httpx.Response]) -> float:
    start = time.perf_counter()
    ask().raise_for_status()
    return time.perf_counter() - start


def measure(
    case: Case, running: RunningAgent, owner: httpx.Client, idle: tuple[int, int], at_once: int, seconds: float
) -> int:
    """Print the row of a case, and return the agent's growth. Raises if the owner is not answered."""
    key = owner.post("/keys", json={"name": "guest"}).json()["key"]
    with httpx.Client(base_url=running.url, headers={"authorization": f"Bearer {key}"}, timeout=600) as guest:
        flood = Flood(case, guest)
    sizes, healths, chats, ended = [idle], list[float](), list[float](), threading.Event()

    def repeat(step: Callable[[], None], pause_seconds: float) -> None:
        step()
        while not ended.wait(pause_seconds):
            step()

    with ThreadPoolExecutor(at_once + 3) as pool:
        sent = [pool.submit(flood.send) for _ in range(at_once)]
        watchers = [
            pool.submit(repeat, lambda: sizes.append(resident(running)), 0.05),
            pool.submit(repeat, lambda: healths.append(seconds_of(lambda: owner.get("/healthz"))), 0.2),
            pool.submit(repeat, lambda: chats.append(seconds_of(lambda: owner.post(CHAT, json=chat("Hello")))), 1.0),
        ]
        wait(sent, seconds)
        flood.disconnect()
        time.sleep(5)  # batches and abandoned threads go on
        ended.set()
    for each in watchers:
        each.result()
    owner.delete("/keys/guest")
    grown, helpers = (max(column) - column[0] for column in zip(*sizes, strict=True))
    statuses = ", ".join(f"{count} {each}" for each, count in sorted(Counter(each.result() for each in sent).items()))
    row(case.name, grown // MIB, helpers // MIB, spread(healths, 2), spread(chats, 2), statuses)
    settle(running)
    return grown


def settle(running: RunningAgent) -> None:
    """Wait until the agent has worked off what the guest had sent."""
    process = psutil.Process(running.process.pid)
    for _ in range(30):
        if process.cpu_percent(1.0) < 20:
            return


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    parser.add_argument("--at-once", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=30.0)
    given = parser.parse_args()
    for model in (MODEL, EMBEDDER, RERANKER):
        assets.pulled(model)
    with tempfile.TemporaryDirectory() as directory:
        (Path(directory) / "models").symlink_to(assets.STORE)
        with (
            agent(Path(directory), "--loopback", "--no-discovery") as running,
            httpx.Client(base_url=running.url, timeout=300) as owner,
        ):
            owner.post(CHAT, json=chat("Hello")).raise_for_status()
            header("the guest's request", "agent, MiB", "helpers, MiB", "/healthz, s", "owner's chat, s", "statuses")
            cases = [each for each in CASES if re.search(given.only, each.name)]
            idle = resident(running)
            most = max(measure(each, running, owner, idle, given.at_once, given.seconds) for each in cases)
    return int(most > STATED_BYTES)


if __name__ == "__main__":
    sys.exit(main())
