"""The longest pause of an agent's event loop while clients and another node send it large, odd and malformed input.

    python -m scripts.bench.event_loop [--only "1,000 tools"] [--home DIRECTORY] [--steps] [--stacks]

A real agent on loopback serves smollm2-135m; a task inside it measures the pauses (`tests.tools.real_agents.loop_pauses`). Each request is
sent alone, and the status and the time of its answer are printed with the longest pause meanwhile. A refusal is a good
answer. On a busy machine, the CPU time of the agent in the pauses tells more than their length. `--steps` shows the
tasks that ran in the longest pause, and `--stacks` what all threads did in pauses of more than 40 ms. That reads the stacks
without the GIL, which can crash the agent.

The goal is 50 ms. The hardest case is 512 streams that begin at once, which can slightly exceed it on a slow processor.

Last line: the pauses in ms as JSON.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import runpy
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import trio

from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import ending, start
from meshinfer.topology.placement import DIRECT
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from scripts.bench import assets
from scripts.bench.event_loop_peer import PEER_CASES, Peer, peer_of
from tests.tools.real_agents.loop_pauses import longest_pause, watching_loop

MODEL = "smollm2-135m"
AFTER_SECONDS = 0.15
"""What a request leaves behind, such as memory that is freed, counts too."""
MOST_SECONDS = 6.0
"""Then the client leaves."""
STREAMS = 512
WATCHED_VARIABLE = "EVENT_LOOP_WATCHED"
"""What the agent writes down about pauses: `steps`, `stacks`, or both."""

MIB = 2**20
WORDS = "The river runs past the old mill and through the town. "


@dataclass(frozen=True)
class Case:
    """One HTTP request. `body` is made before the measurement begins."""

    name: str
    path: str
    body: Callable[[], Any]
    """Bytes, or what is sent as JSON."""
    method: str = "POST"
    headers: Mapping[str, str] = field(default_factory=dict[str, str])

    def content(self) -> bytes:
        body = self.body()
        return body if isinstance(body, bytes) else json.dumps(body).encode()


# --- what every protocol has ----------------------------------------------------------------------


@dataclass(frozen=True)
class Asked:
    """A request in no protocol."""

    texts: list[str] = field(default_factory=lambda: ["Hello"])
    """The messages of the user."""
    tools: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])
    """Functions in OpenAI's form."""
    schema: dict[str, Any] | None = None
    stops: list[str] | None = None


def chat(asked: Asked) -> dict[str, Any]:
    formatted = {"type": "json_schema", "json_schema": {"name": "a", "schema": asked.schema}}
    return {
        "messages": _messages(asked),
        "max_tokens": 1,
        "tools": [{"type": "function", "function": tool} for tool in asked.tools] or None,
        "response_format": formatted if asked.schema else None,
        "stop": asked.stops,
    }


def completions(asked: Asked) -> dict[str, Any]:
    prompt = asked.texts[0] if len(asked.texts) == 1 else asked.texts
    return {**chat(asked), "messages": None, "tools": None, "prompt": prompt}


def responses(asked: Asked) -> dict[str, Any]:
    return {
        "input": _messages(asked),
        "max_output_tokens": 1,
        "tools": [{"type": "function", **tool} for tool in asked.tools],
        "text": {"format": {"type": "json_schema", "name": "a", "schema": asked.schema}} if asked.schema else None,
    }


def messages(asked: Asked) -> dict[str, Any]:
    return {
        "messages": _messages(asked),
        "max_tokens": 1,
        "tools": [{"name": tool["name"], "input_schema": tool["parameters"]} for tool in asked.tools],
        "output_config": {"format": {"type": "json_schema", "schema": asked.schema}} if asked.schema else None,
        "stop_sequences": asked.stops,
    }


def ollama(asked: Asked) -> dict[str, Any]:
    return {
        "messages": _messages(asked),
        "tools": [{"type": "function", "function": tool} for tool in asked.tools],
        "format": asked.schema,
        "options": {"num_predict": 1, "stop": asked.stops},
        "stream": False,
    }


def _messages(asked: Asked) -> list[dict[str, Any]]:
    return [{"role": "user", "content": text} for text in asked.texts]


PROTOCOLS: Mapping[str, Callable[[Asked], dict[str, Any]]] = {
    "/v1/chat/completions": chat,
    "/v1/completions": completions,
    "/v1/responses": responses,
    "/v1/messages": messages,
    "/api/chat": ollama,
}


def function(name: str, properties: int) -> dict[str, Any]:
    return {"name": name, "description": WORDS, "parameters": schema_of(properties)}


def schema_of(properties: int) -> dict[str, Any]:
    each = {f"property_{index}": {"type": "string", "description": WORDS} for index in range(properties)}
    return {"type": "object", "properties": each, "required": list(each)}


def nested(levels: int) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "string"}
    for _ in range(levels):
        schema = {"type": "object", "properties": {"a": schema}}
    return schema


EVERYWHERE: Mapping[str, Callable[[], Asked]] = {
    "2 MB of words": lambda: Asked([WORDS * (2 * MIB // len(WORDS))]),
    "a word of 2 MB": lambda: Asked(["a" * 2 * MIB]),
    "2 MB of special tokens": lambda: Asked(["<|im_end|>" * (2 * MIB // 10)]),
    "9,999 messages": lambda: Asked(["Hello"] * 9_999),
    "20,000 messages": lambda: Asked(["Hello"] * 20_000),
    "1,000 tools": lambda: Asked(tools=[function(f"f{index}", 20) for index in range(1000)]),
    "a tool of 10 MB": lambda: Asked(tools=[function("f", 80_000)]),
    "1,000 tools with 20 levels": lambda: Asked(
        tools=[{**function(f"f{index}", 0), "parameters": nested(20)} for index in range(1000)]
    ),
    "a schema of 100 KB": lambda: Asked(schema=schema_of(900)),
    "a schema of 10 MB": lambda: Asked(schema=schema_of(80_000)),
    "32 long stop strings": lambda: Asked(stops=[f"{index:03}" * 300 for index in range(32)]),
    "500,000 stop strings": lambda: Asked(stops=[str(index) for index in range(500_000)]),
}


def everywhere() -> Iterator[Case]:
    for name, make in EVERYWHERE.items():
        for path, convert in PROTOCOLS.items():
            yield Case(f"{path}: {name}", path, lambda make=make, convert=convert: {"model": MODEL, **convert(make())})


# --- single requests ------------------------------------------------------------------------------


def chat_with(**more: Any) -> dict[str, Any]:
    return {"model": MODEL, **chat(Asked()), **more}


def with_calls(count: int) -> list[dict[str, Any]]:
    """A conversation with many calls of tools, as agents send it back."""
    arguments = json.dumps({f"key_{index}": WORDS for index in range(100)})
    turns = [
        (
            {"id": f"c{index}", "type": "function", "function": {"name": "f", "arguments": arguments}},
            {"role": "tool", "tool_call_id": f"c{index}", "content": WORDS * 20},
        )
        for index in range(count)
    ]
    asked = [{"role": "user", "content": "Hello"}]
    return asked + [
        each
        for call, result in turns
        for each in ({"role": "assistant", "content": None, "tool_calls": [call]}, result)
    ]


def after_answer(text: str) -> list[dict[str, Any]]:
    asked = {"role": "user", "content": "Hello"}
    return [asked, {"role": "assistant", "content": text}, asked]


def in_parts() -> list[dict[str, Any]]:
    return [{"role": "user", "content": [{"type": "text", "text": text} for text in (WORDS * 570_000, "😀")]}]


def with_picture(size: int) -> list[dict[str, Any]]:
    picture = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "iVBO" * (size // 4)}}
    return [{"role": "user", "content": [{"type": "text", "text": "What is this?"}, picture]}]


def placement(seats: int) -> dict[str, Any]:
    return {
        "model_id": MODEL,
        "model_digest": "0" * 64,
        "layer_count": seats,
        "strategy": "pipeline",
        "channel": DIRECT,
        "context_tokens": 4096,
        "concurrency": 4,
        "seats": [{"node_id": f"node{index}", "start": index, "end": index + 1} for index in range(seats)],
    }


_CHAT = "/v1/chat/completions"
_REASONING = {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": WORDS * 100}]}
_LARGEST = 2**31 - 1
SINGLE = (
    Case("logit_bias with 1,024 tokens", _CHAT, lambda: chat_with(logit_bias={str(i): 1 for i in range(1024)})),
    Case("logit_bias with 500,000 tokens", _CHAT, lambda: chat_with(logit_bias={str(i): 1 for i in range(500_000)})),
    Case("a regular expression of 100 KB", _CHAT, lambda: chat_with(guided_regex="(ab|cd){1,9}" * 9000)),
    Case("a regular expression that explodes", _CHAT, lambda: chat_with(guided_regex="(a?){9999}(.*a){99}b")),
    Case("1,000 long choices", _CHAT, lambda: chat_with(guided_choice=[f"{i} {WORDS}" for i in range(1000)])),
    Case("a grammar of 100 KB", _CHAT, lambda: chat_with(grammar='root ::= "a" | "b"\n' + 'x ::= "a" x\n' * 9000)),
    Case("template variables of 8 MB", _CHAT, lambda: chat_with(chat_template_kwargs={"a": [WORDS] * 150_000})),
    Case("1,000 calls with results", _CHAT, lambda: chat_with(messages=with_calls(1000))),
    Case("a picture of 8 MB", _CHAT, lambda: chat_with(messages=with_picture(8 * MIB))),
    Case("a prompt that fills the context", _CHAT, lambda: chat_with(messages=after_answer(WORDS * 300))),
    Case("128 answers with log-probabilities", _CHAT, lambda: chat_with(n=128, logprobs=True, top_logprobs=20)),
    Case("a prompt of 1,000,000 token ids", "/v1/completions", lambda: {"model": MODEL, "prompt": [5] * 999_000}),
    Case("2,048 prompts", "/v1/completions", lambda: {"model": MODEL, "prompt": ["a"] * 2048, "max_tokens": 1}),
    Case(
        "8 MB to count",
        "/v1/messages/count_tokens",
        lambda: {"model": MODEL, "messages": [{"role": "user", "content": WORDS * (8 * MIB // len(WORDS))}]},
    ),
    Case(
        "metadata of 8 MB in a stream",
        "/v1/responses",
        lambda: {"model": MODEL, "input": "Hello", "metadata": {"a": [WORDS] * 150_000}, "stream": True},
    ),
    Case(
        "a context of 900,000 bytes", "/api/generate", lambda: {"model": MODEL, "prompt": "a", "context": [9] * 900_000}
    ),
    Case("900,000 wrong numbers", "/api/generate", lambda: {"model": MODEL, "prompt": "a", "context": ["9"] * 900_000}),
    Case("a model's name of 900,000 parts", _CHAT, lambda: chat_with(model=["a"] * 900_000)),
    Case("500,000 wrong biases", _CHAT, lambda: chat_with(logit_bias={str(i): "a" for i in range(500_000)})),
    Case(
        "an earlier answer of 30 MB", _CHAT, lambda: chat_with(messages=after_answer(WORDS * (30 * MIB // len(WORDS))))
    ),
    Case("30 MB of words and an emoji", _CHAT, lambda: chat_with(messages=after_answer(WORDS * 570_000 + "😀"))),
    *(
        Case(f"{path}: 30 MB in two parts", path, lambda: {"model": MODEL, "max_tokens": 1, "messages": in_parts()})
        for path in (_CHAT, "/v1/messages")
    ),
    Case(
        "30 MB after a system text",
        "/api/generate",
        lambda: {"model": MODEL, "system": "😀", "prompt": WORDS * 570_000},
    ),
    Case("5,000 items of reasoning", "/v1/responses", lambda: {"model": MODEL, "input": [_REASONING] * 5000}),
    Case("a path of 60,000 slashes", "/" * 60_000, lambda: b"", "GET"),
    Case("a measured prompt of 4 million tokens", "/bench/completions", lambda: _bench(2**22)),
    Case("embeddings of 16 MB", "/v1/embeddings", lambda: {"model": MODEL, "input": [WORDS] * 290_000}),
    Case("a body of 33 MiB", _CHAT, lambda: b" " * (33 * MIB)),
    Case("30 MB of empty lists", _CHAT, lambda: b'{"a": [' + b"[]," * 10 * MIB + b"0]}"),
    Case("30 MB of numbers", _CHAT, lambda: b'{"a": [' + b"1," * 15 * MIB + b"0]}"),
    Case("250 KB of empty lists", _CHAT, lambda: b'{"a": [' + b"[]," * 83_000 + b"0]}"),
    Case("250 KB of objects", _CHAT, lambda: b'{"a": [' + b'{"a":0},' * 31_000 + b"0]}"),
    Case("30 MB of brackets", _CHAT, lambda: b"[" * 30 * MIB),
    Case("16 MB of compressed data", _CHAT, lambda: os.urandom(16 * MIB), headers={"content-encoding": "gzip"}),
    Case(
        "16 MB of forms",
        _CHAT,
        lambda: b'--x\r\ncontent-disposition: form-data; name="a"\r\n\r\n1\r\n' * 260_000,
        headers={"content-type": "multipart/form-data; boundary=x"},
    ),
    Case("1,000 headers", "/healthz", lambda: b"", "GET", {f"x-header-{index}": "value" for index in range(1000)}),
    Case("10,000 headers", "/healthz", lambda: b"", "GET", {f"x-header-{index}": "value" for index in range(10_000)}),
    Case("7,000 short headers", "/healthz", lambda: b"", "GET", {f"{index:x}": "a" for index in range(7000)}),
    Case("a placement of 256 seats", "/instance", lambda: {"model_id": MODEL, "placement": placement(256)}),
    Case("a placement of 10,000 seats", "/instance", lambda: {"model_id": MODEL, "placement": placement(10_000)}),
    Case(
        "previews with the largest values",
        f"/instance/previews?model_id={MODEL}&context={_LARGEST}&concurrency=4096&prompt_tokens={_LARGEST}"
        f"&output_tokens={_LARGEST}",
        lambda: b"",
        "GET",
    ),
    Case(
        "previews with 9,000 names",
        f"/instance/previews?model_id={MODEL}&nodes={'a,' * 9000}",
        lambda: b"",
        "GET",
    ),
    Case("previews", f"/instance/previews?model_id={MODEL}&concurrency=4&prompt_tokens=4000", lambda: b"", "GET"),
    Case("the state of the mesh", "/state", lambda: b"", "GET"),
    Case("the description of the API", "/openapi.json", lambda: b"", "GET"),
)


def _bench(tokens: int) -> dict[str, Any]:
    return {"model": MODEL, "prompt_tokens": tokens, "output_tokens": 1}


def send(url: str, case: Case, content: bytes) -> str:
    """The status of the answer."""
    client = httpx.Client(timeout=MOST_SECONDS, trust_env=False)
    headers = {"content-type": "application/json", **case.headers}
    with client, suppress(httpx.TimeoutException):
        try:
            with client.stream(case.method, url + case.path, content=content, headers=headers) as answer:
                until = time.monotonic() + MOST_SECONDS
                for _ in answer.iter_bytes():
                    if time.monotonic() > until:
                        break
                return str(answer.status_code)
        except httpx.TransportError as error:
            return type(error).__name__
    return "–"


def send_many(url: str) -> str:
    """Open many streams at once, and close them after a while."""
    case = Case("", _CHAT, lambda: chat_with(max_tokens=200, stream=True))
    content = case.content()

    async def stream(client: httpx.AsyncClient, statuses: list[str]) -> None:
        try:
            async with client.stream("POST", url + _CHAT, content=content) as answer:
                statuses.append(str(answer.status_code))
                async for _ in answer.aiter_bytes():
                    pass
        except httpx.TransportError as error:
            statuses.append(type(error).__name__)

    async def all_streams() -> list[str]:
        statuses: list[str] = []
        limits = httpx.Limits(max_connections=STREAMS)
        async with httpx.AsyncClient(timeout=None, trust_env=False, limits=limits) as client:
            with trio.move_on_after(8):
                async with trio.open_nursery() as nursery:
                    for _ in range(STREAMS):
                        nursery.start_soon(stream, client, statuses)
        return statuses

    statuses = trio.run(all_streams)
    return ", ".join(f"{statuses.count(status)} × {status}" for status in sorted(set(statuses)))


# --- the measurement ------------------------------------------------------------------------------


class Measurement:
    def __init__(self, log: Path, only: str) -> None:
        self._log, self._only = log, only
        self.pauses: dict[str, float] = {}

    def wants(self, name: str) -> bool:
        return re.search(self._only, name) is not None

    def take(self, name: str, act: Callable[[], str]) -> None:
        """Run `act` and note the longest pause until a moment after it."""
        size = self._log.stat().st_size
        since = time.monotonic()
        status = act()
        seconds = time.monotonic() - since
        time.sleep(AFTER_SECONDS)
        pause = longest_pause(self._log, since)
        self.pauses[name] = round(1000 * pause.seconds, 1)
        computing = f"{1000 * pause.computing_seconds:.0f} ms of CPU time"
        collecting = f"{1000 * pause.collecting_seconds:.0f} ms for garbage"
        print(
            f"{self.pauses[name]:7.1f} ms  {computing:>21}  {collecting:>18}  {seconds:5.2f} s  {status:>12}  {name}",
            flush=True,
        )
        written = self._log.read_text()[size:]
        for what, times in busy_threads(written).most_common(4):
            print(f"{times:20} × {what}", flush=True)
        print(steps_in_longest_pause(written), end="", flush=True)


def busy_threads(stacks: str) -> Counter[str]:
    """What the threads did that were not waiting: their latest calls, with the number of times."""
    found: Counter[str] = Counter()
    for thread in stacks.split("Thread 0x")[1:]:
        calls = re.findall(r'File ".*?([^/]+)", line (\d+) in (\w+)', thread)
        if calls and calls[0][2] not in ("_work", "wait", "_try_wait", "accept", "_accept_all", "get_events", "_watch"):
            found[" < ".join(f"{file}:{line} {name}" for file, line, name in calls[:5])] += 1
    return found


def steps_in_longest_pause(log: str) -> str:
    """Which tasks ran in it, and for how long."""
    pauses = re.findall(r"^pause \S+ (\S+) .*\n((?: +.* steps of .*\n)*)", log, re.MULTILINE)
    return max(pauses, key=lambda pause: float(pause[0]), default=("", ""))[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    parser.add_argument("--home", type=Path, help="of the agent: a kept one starts a minute earlier")
    parser.add_argument("--steps", action="store_true")
    parser.add_argument("--stacks", action="store_true")
    given = parser.parse_args()
    watched = "steps " * given.steps + "stacks" * given.stacks
    environment = {**os.environ, JOIN_CODE_VARIABLE: new_join_code().reveal(), WATCHED_VARIABLE: watched}
    store = assets.STORE
    pull(MODEL, ModelStore(store), lambda _: None)
    with tempfile.TemporaryDirectory() as directory:
        home, log = given.home or Path(directory) / "home", Path(directory) / "pauses"
        peer_home = Path(directory) / "peer"
        home.mkdir(exist_ok=True)
        peer_home.mkdir()
        if not (home / "models").exists():
            (home / "models").symlink_to(store)
        prefix = (sys.executable, "-m", "scripts.bench.event_loop", "--watched", str(log))
        options = ("--loopback", "--no-discovery", "--name", "measured")
        running = start(home, *options, prefix=prefix, environment=environment)
        with ending(running.process):
            give_way()
            measurement = Measurement(log, given.only)
            measure(measurement, running.url)
            if any(map(measurement.wants, PEER_CASES)):
                address = running.started["addresses"][0]
                code = environment[JOIN_CODE_VARIABLE]
                trio.run(measure_peer, measurement, address, running.url, peer_home, code)
            unload(running.url)
    print(json.dumps(measurement.pauses))


def give_way() -> None:
    """Clients of a busy node run on other machines, so this one computes only when the agent does not."""
    if sys.platform == "linux":
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def measure(measurement: Measurement, url: str) -> None:
    measurement.take("loading the model", lambda: send(url, SINGLE[0], json.dumps(chat_with()).encode()))
    for case in (*everywhere(), *SINGLE):
        if measurement.wants(case.name):
            content = case.content()
            measurement.take(case.name, lambda case=case, content=content: send(url, case, content))
    if measurement.wants(name := f"{STREAMS} streams at once"):
        measurement.take(name, lambda: send_many(url))


async def measure_peer(measurement: Measurement, address: str, url: str, home: Path, code: str) -> None:
    async with peer_of(address, url, home, code) as peer:
        for name, act in PEER_CASES.items():
            if measurement.wants(name):
                await trio.to_thread.run_sync(measurement.take, name, partial(_run_in_trio, act, peer))


def _run_in_trio(act: Callable[[Peer], Awaitable[str]], peer: Peer) -> str:
    return trio.from_thread.run(act, peer)


def unload(url: str) -> None:
    """Otherwise the agent would try to hand its layers over when it ends."""
    with httpx.Client(base_url=url, trust_env=False, timeout=30) as client:
        for instance in client.get("/instance").json()["instances"]:
            client.delete(f"/instance/{instance['instance_id']}")


def be_watched() -> None:
    """Run the command line of an agent, whose first three words are `PYTHON -m MODULE`, and measure its event loop."""
    log, (_, _, module, *arguments) = Path(sys.argv[2]), sys.argv[3:]
    sys.argv = [module, *arguments]
    watched = os.environ.get(WATCHED_VARIABLE, "")
    with watching_loop(log, steps="steps" in watched, stacks="stacks" in watched):
        runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--watched"]:
        be_watched()
    else:
        main()
