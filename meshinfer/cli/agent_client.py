"""HTTP client for a running agent. Turns its error responses into `MeshinferError`s.

httpx is imported at the first request, so that every command can import this module and `--help` stays fast.
"""

from __future__ import annotations

import ipaddress
import json
import math
import re
import socket
import ssl
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Literal, overload
from urllib.parse import unquote, urlsplit

from meshinfer.base.display import without_login
from meshinfer.base.errors import (
    ERRORS_BY_CODE,
    BadInput,
    DeadlineExceeded,
    MeshinferError,
    PeerLost,
    ProtocolError,
    facts_in,
)
from meshinfer.base.https import TRUST_REMEDY, rejected_certificate, trust_store
from meshinfer.base.node_names import note_name
from meshinfer.base.pasted import key_bytes
from meshinfer.system.network.sockets import REFUSALS_ARE_SLOW, is_loopback_down, with_known_localhost
from meshinfer.system.signals import WAITS_IGNORE_INTERRUPTS
from meshinfer.transport.home_secret import secret_for

if TYPE_CHECKING:
    import httpx

    from meshinfer.api.admin.schemas import (
        InstanceAnswer,
        InstancesAnswer,
        LossesAnswer,
        Nodes,
        PreviewsAnswer,
        TopologyAnswer,
    )

# ruff: noqa: PLC0415

# Connection timeout. A local agent accepts within milliseconds, and one on the LAN within tens of milliseconds.
_CONNECT_SECONDS = 5.0
# Connection timeout for a local agent on systems that are slow to refuse a connection. It can be short, because the
# kernel accepts even for a busy agent. Raising it delays every command that finds no agent.
_LOCAL_CONNECT_SECONDS = 0.3
# Read timeout for the agent's response. It is ample: streams send data at least every 10 s, even while a model loads,
# and a placement waits only seconds for each other node.
_ANSWER_SECONDS = 60.0
# Maximum delay of a Ctrl-C on systems where it does not interrupt a socket read.
_SLICE_SECONDS = 0.1
_LOCALHOST = re.compile(r"(?<=^http://)localhost(?=[:/]|$)")

_logins: dict[str, tuple[str, str]] = {}
"""User name and key for each URL. They are stripped from the URL, because commands print it in many places."""


class NoAgent(MeshinferError):
    """There is no agent at this address or in this home."""

    code = "no_agent"


def take_login(url: str) -> str:
    """Strip `name:KEY@` from `url` and store it. Requests still send it, because a proxy may require it."""
    parts = urlsplit(url)
    bare = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    _logins.pop(bare, None)
    if parts.username or parts.password:
        _logins[bare] = unquote(parts.username or ""), unquote(parts.password or "")
    return bare


def login_key(url: str) -> str:
    """The key that `take_login` has removed from `url`; empty if there was none."""
    name, key = _logins.get(url, ("", ""))
    return key or name


def http_client(url: str, api_key: str) -> httpx.Client:
    """A client for the agent at `url`. The caller closes it."""
    import httpx

    def trace(request: httpx.Request) -> None:
        request.extensions["trace"] = _read_in_slices

    hooks = [trace] if WAITS_IGNORE_INTERRUPTS else []
    client = httpx.Client(**client_options(url, api_key), event_hooks={"request": hooks})
    if REFUSALS_ARE_SLOW and client.base_url.scheme == "http" and is_this_machine(client.base_url.host):
        client.timeout = httpx.Timeout(_ANSWER_SECONDS, connect=_LOCAL_CONNECT_SECONDS)
    return client


def _read_in_slices(event: str, facts: dict[str, Any]) -> None:
    """An httpcore trace hook that splits a connection's reads into short waits, so that Ctrl-C works."""
    if event not in {"connection.connect_tcp.complete", "connection.start_tls.complete"}:
        return
    import httpcore

    stream = facts["return_value"]
    read_once = stream.read

    def read(max_bytes: int, timeout: float | None = None) -> bytes:
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            try:
                return read_once(max_bytes, _SLICE_SECONDS)
            except httpcore.ReadTimeout:
                if time.monotonic() >= deadline:
                    raise

    stream.read = read


def client_options(url: str, api_key: str) -> dict[str, Any]:
    """Arguments of an httpx client, synchronous or not, for the agent at `url`.

    Without a key, a home's own agent gets the home's secret, because it may be unable to determine this process's account.
    """
    import httpx

    login = _logins.get(url)
    key = key_bytes(api_key or ("" if login else secret_for(url)))
    header = {"x-api-key": key} if login else {"Authorization": b"Bearer " + key}
    return {
        "auth": login,
        "base_url": _LOCALHOST.sub(lambda found: with_known_localhost(found[0]), url.rstrip("/")),
        "headers": header if key else {},
        "timeout": httpx.Timeout(_ANSWER_SECONDS, connect=_CONNECT_SECONDS),
        "trust_env": False,  # do not use an internet proxy for agents on the local network
        "verify": _verification(url),
    }


def _verification(url: str) -> ssl.SSLContext:
    """The SSL context for `url`: the trust store for HTTPS, and an empty context for plain HTTP.

    httpx's default would load certificates needlessly, and fails on a bad SSLKEYLOGFILE.
    """
    try:
        return trust_store() if url.casefold().startswith("https:") else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    except OSError as error:
        raise BadInput(f"the trusted certificates cannot be read ({error})", do="correct SSL_CERT_FILE") from error


@overload
def get(url: str, api_key: str, path: Literal["/node_id"]) -> str: ...
@overload
def get(url: str, api_key: str, path: Literal["/topology"]) -> TopologyAnswer: ...
@overload
def get(url: str, api_key: str, path: Literal["/topology/losses"]) -> LossesAnswer: ...
@overload
def get(url: str, api_key: str, path: Literal["/instance"]) -> InstancesAnswer: ...
@overload
def get(url: str, api_key: str, path: Literal["/instance/previews"], params: dict[str, Any]) -> PreviewsAnswer: ...
@overload
def get(url: str, api_key: str, path: str, params: dict[str, Any] | None = None) -> Any: ...
def get(url: str, api_key: str, path: str, params: dict[str, Any] | None = None) -> Any:
    """Send `GET path` and return the JSON of the response.

    Raises:
        NoAgent: there is no agent at `url`.
        MeshinferError: the agent's error response.
    """
    answer = _request(url, api_key, "GET", path, params=params)
    if path == "/topology":  # other replies have only the id of a laptop that is away
        for node_id, name in answer.get("away", {}).items():
            note_name(node_id, name)
    return answer


def post(url: str, api_key: str, path: str, body: Any) -> Any:
    """Send `POST path` and return the JSON of the response. Raises the same errors as `get`."""
    return _request(url, api_key, "POST", path, json=body)


def post_and_wait(url: str, api_key: str, path: str, body: Any) -> Any:
    """Like `post`, but without a read timeout: embeddings are not streamed, and the agent aborts stalled requests."""
    return request_and_wait(url, api_key, "POST", path, body)


def request_and_wait(url: str, api_key: str, method: str, path: str, body: Any = None) -> Any:
    """Send a request without a read timeout, and return the JSON of the response.

    The agent enforces its own time limit. Raises the same errors as `get`.
    """
    import httpx

    return _request(url, api_key, method, path, json=body, timeout=httpx.Timeout(None, connect=_CONNECT_SECONDS))


def put(url: str, api_key: str, path: str, body: Any) -> Any:
    """Send `PUT path` and return the JSON of the response. Raises the same errors as `get`."""
    return _request(url, api_key, "PUT", path, json=body)


def delete(url: str, api_key: str, path: str) -> Any:
    """Send `DELETE path` and return the JSON of the response. Raises the same errors as `get`."""
    return _request(url, api_key, "DELETE", path)


def stream_lines(url: str, api_key: str, path: str, body: Any) -> Generator[dict[str, Any]]:
    """Send `POST path` and yield each line of JSON of the response. Raises the same errors as `get`."""
    import httpx

    with open_stream(url, api_key, "POST", path, body) as lines:
        try:
            yield from map(checked_event, lines)
        except (httpx.RemoteProtocolError, httpx.ReadError) as error:
            raise PeerLost(
                f"the agent at {without_login(url)} ended in the middle",
                do="start it again with `meshinfer up`, and try again",
            ) from error


@contextmanager
def open_stream(url: str, api_key: str, method: str, path: str, body: Any = None) -> Generator[Iterator[str]]:
    """Send a request, and give the lines of its response. Leaving the block cancels it. Raises the same errors as `get`."""
    import httpx

    with explained_errors(url), http_client(url, api_key) as client, client.stream(method, path, json=body) as response:
        if response.is_error:
            response.read()
            answer_of(response, url)
        try:
            yield response.iter_lines()
        except httpx.RemoteProtocolError as error:  # the response had started, so the cause is not a wrong address
            what = f"the connection to the agent at {without_login(url)} broke during the response"
            raise MeshinferError(what, do="if the agent has ended, `meshinfer restart` starts it again") from error


def events_in(
    lines: Iterator[str],
    on_repair: Callable[[], None] = lambda: None,
    on_wait: Callable[[str], None] = lambda _: None,
    on_interruption: Callable[[str], None] | None = None,
) -> Iterator[Any]:
    """The JSON of each server-sent event.

    Calls `on_repair` when comments in the stream report a failover, and `on_wait` with the nodes that it waits for.
    `on_interruption` is called with the agent's description of each failover step. Once it has been called, `on_wait`
    is not called again during that failover.
    """
    repairing, waiting, step = False, "", ""
    for line in lines:
        if line.startswith(": repairing") and not repairing:
            repairing = True  # report each failover once
            on_repair()
        elif line.startswith(": interruption ") and on_interruption:
            before, (step, text) = step, line.removeprefix(": interruption ").split(": ", 1)
            if step != before:
                on_interruption(text)
        elif line.startswith(": waiting for ") and line != waiting and not step:
            waiting = line
            on_wait(line.removeprefix(": waiting for "))
        elif line.startswith("data:"):
            repairing, waiting, step = False, "", ""
            if (data := line.removeprefix("data:").strip()) == "[DONE]":
                return
            yield checked_event(data)


def checked_event(text: str) -> Any:
    """The JSON in one event of a stream. Raises the error that it reports, if any."""
    event = json.loads(text)
    if event.get("error") is not None:  # a pull's progress lines also have this field, set to null
        raise error_of(event, HTTPStatus.OK)
    return event


@contextmanager
def explained_errors(url: str) -> Generator[None]:
    """Replace an httpx error with the message that `explain` gives for it."""
    import httpx

    try:
        yield
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise explain(error, url) from error


def given(**values: Any) -> dict[str, Any]:
    """Return the request fields whose values are not None.

    Unset fields are omitted so that the agent applies its defaults.
    """
    return {name: value for name, value in values.items() if value is not None}


def _request(url: str, api_key: str, method: str, path: str, **content: Any) -> Any:
    with explained_errors(url), http_client(url, api_key) as client:
        return answer_of(client.request(method, path, **content), url)


def answer_of(response: httpx.Response, url: str) -> Any:
    """The JSON of a complete response.

    Raises:
        MeshinferError: the response is an error or not JSON.
    """
    try:
        body = response.json()
    except ValueError as error:
        raise ProtocolError(
            f"{without_login(url)} returned status {response.status_code} with a body that is not JSON",
            expected="a meshinfer agent",
            do="check --api; another program may use this port",
        ) from error
    if response.is_error:
        raise error_of(body, response.status_code)
    return body


def error_of(body: Any, status: int) -> MeshinferError:
    """Convert the agent's error response to an exception of the class that matches its error code."""
    error: Any = body.get("error", body) if isinstance(body, dict) else body
    # In Ollama's error format, `error` is a string and the other fields are at the top level.
    fields: dict[str, Any] = error if isinstance(error, dict) else body if isinstance(body, dict) else {}
    message, do = str(fields.get("message", error)), str(fields.get("remedy") or "")
    if status == 401 and not fields.get("reason"):  # a reason names a key that has expired or was removed
        return MeshinferError(
            "this agent requires an API key, and the key is missing or wrong",
            do="pass the agent's key or one from `meshinfer keys add`, with --api-key or MESHINFER_API_KEY",
        )
    kind = ERRORS_BY_CODE.get(str(fields.get("code")), MeshinferError)
    # The message ends with the remedy. Strip it, because `str(error)` appends it again.
    advice = str(MeshinferError("", do=do))
    what, facts = message.removesuffix(advice).rstrip("."), facts_in(fields)
    # Without a summary of its own, an error repeats its cause there. Showing only that would hide the valid values.
    if what.startswith(f"{facts.get('summary', '').removesuffix('.')}; expected "):
        facts.pop("summary", None)
    return kind(what, do=do, **facts)


def explain(error: httpx.HTTPError | httpx.InvalidURL, url: str) -> MeshinferError:
    """The error to show for a failed connection to the agent."""
    import httpx

    url = without_login(url)
    if rejected := rejected_certificate(error):
        return PeerLost(f"{url} cannot be reached: {rejected}", do=TRUST_REMEDY)
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return _no_agent(error, url)
    if isinstance(error, httpx.RemoteProtocolError) and not isinstance(error.__cause__, OSError):
        return ProtocolError(
            f"{url} broke the connection or does not speak HTTP: {error}",
            expected="the address that `meshinfer up` prints as API; the one for --peer has another port",
            do="see `meshinfer logs`, and try again",
        )
    if isinstance(error, httpx.InvalidURL | httpx.UnsupportedProtocol):
        return MeshinferError(
            f"{url!r} is not a valid URL", expected="http://HOST:PORT", do="check --api and MESHINFER_API"
        )
    if isinstance(error, httpx.TimeoutException):
        return DeadlineExceeded(
            f"the agent at {url} did not answer in time", do="see `meshinfer doctor` and `meshinfer logs`"
        )
    return MeshinferError(
        f"the connection to the agent at {url} broke: {error}", do="see `meshinfer logs`, and try again"
    )


def _no_agent(error: httpx.ConnectError | httpx.ConnectTimeout, url: str) -> NoAgent:
    """The error for an agent that cannot be reached, with the likeliest reason."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    what = f"no agent answers at {url}"
    if parts.scheme == "https" and "SSL" in str(error):
        return NoAgent(f"{what}: it does not use TLS", do=f"write http://{parts.netloc}")
    if is_this_machine(host) and is_loopback_down():
        return NoAgent(f"{what}: the loopback interface is down", do="run `sudo ip link set lo up`")
    if is_this_machine(host):
        return NoAgent(
            what, do="start one with `meshinfer up`, or name another with --home, --api ADDRESS or MESHINFER_API"
        )
    if _is_unknown_name(error):
        return NoAgent(f"{what}: cannot resolve {host!r}", do="use the IP address of that machine")
    return NoAgent(
        f"{what}. Programs on other machines reach an agent only if it is open to them",
        do=f"run `meshinfer open` on {host}, or leave out --api: this machine's own "
        "agent (`meshinfer up`) answers for the whole mesh",
    )


def is_this_machine(host: str) -> bool:
    """Whether `host` is `localhost` or a loopback address."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _is_unknown_name(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, socket.gaierror):
        error = error.__cause__ or error.__context__
    return error is not None


def visible_nodes(url: str, api_key: str) -> Nodes:
    """The nodes of the mesh, or an empty dict on any error. A client key is not allowed to list them."""
    with suppress(MeshinferError):
        return get(url, api_key, "/topology")["nodes"]
    return {}


def own_node_ids(api: str, api_key: str) -> set[str]:
    """The ids of the agent's node and of the nodes it started for additional GPUs, which share its model files."""
    here, nodes = get(api, api_key, "/node_id"), get(api, api_key, "/topology")["nodes"]
    return {here, *(node_id for node_id, node in nodes.items() if node.get("main_node_id") == here)}


def instances_of(url: str, api_key: str, model: str) -> list[InstanceAnswer]:
    """The instances of a model that are not broken."""
    found = get(url, api_key, "/instance")["instances"]
    return [each for each in found if each["model_id"] == model and each["state"] != "broken"]


def instances_here(api: str, api_key: str, model: str) -> list[InstanceAnswer]:
    """Return the model's instances that run at least partly on the agent's machine."""
    here = own_node_ids(api, api_key)
    instances = (each for each in get(api, api_key, "/instance")["instances"] if each["model_id"] == model)
    return [each for each in instances if any(seat["node_id"] in here for seat in each["seats"])]
