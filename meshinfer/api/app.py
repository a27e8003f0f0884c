"""The HTTP server of a node: its routes, middleware, error handlers and socket."""

from __future__ import annotations

import errno
import logging
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any

import trio
from hypercorn.config import Config
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshinfer.api.admin.cache import CacheApi
from meshinfer.api.admin.events import EventsApi
from meshinfer.api.admin.health import HealthApi
from meshinfer.api.admin.instances import ControlApi
from meshinfer.api.admin.invitation import InvitationApi
from meshinfer.api.admin.keys import KeysApi
from meshinfer.api.admin.layer_check import LayerCheckApi
from meshinfer.api.admin.logs import LogsApi
from meshinfer.api.admin.members import MembersApi
from meshinfer.api.admin.mesh_name import MeshNameApi
from meshinfer.api.admin.metrics import MeshGauges, Metrics
from meshinfer.api.admin.models import FetchingApi, PullingApi
from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.admin.stored import StoredApi
from meshinfer.api.admin.trial import TrialApi
from meshinfer.api.admin.wifi import WifiApi
from meshinfer.api.backend import Backend
from meshinfer.api.errors import drop_tracebacks
from meshinfer.api.http.budget import RequestBudget
from meshinfer.api.http.routing import Paths, error_response, not_found, options_response, unsupported, wrong_method
from meshinfer.api.http.server import MAX_HEADER_BYTES, PATIENCE_SECONDS, serve_connections
from meshinfer.api.http.tls import ApiCertificate, https_only
from meshinfer.api.inference import InferenceApi
from meshinfer.api.naming.models import ModelsApi
from meshinfer.api.ollama.models import OllamaModelsApi
from meshinfer.api.ollama.own_models import OwnModelsApi
from meshinfer.api.page import PageApi
from meshinfer.api.security.access import required_role, restricted
from meshinfer.api.security.auth import Guard, is_loopback, require_key
from meshinfer.api.security.client_keys import caller_name
from meshinfer.api.security.page_tokens import FailoverApi, FailoverTokens
from meshinfer.api.security.sign_in import CookieSigners, SignInApi
from meshinfer.api.spec.openapi import DescribingApi
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.config import Settings
from meshinfer.extras.batches.api.files import UploadedFiles
from meshinfer.extras.batches.api.routes import BatchesApi
from meshinfer.extras.batches.api.worker import BatchWorker
from meshinfer.extras.documents.api.reader import DocumentReader
from meshinfer.extras.documents.api.routes import DocumentsApi
from meshinfer.system.network import sockets
from meshinfer.text.library import TextLibrary
from meshinfer.transport.addresses import WILDCARDS
from meshinfer.transport.mesh_key import MeshKey, key_of
from meshinfer.wire.record_facts import Tally

_log = logging.getLogger("meshinfer.http")

# Time for open streams to finish when the agent stops.
GRACE_SECONDS = 2.0

# How long an idle connection stays open. Clients reuse idle connections for 60 s (90 s in Go), and a request can fail
# if the server closes the connection first. A higher value leaves more abandoned connections open.
KEEP_ALIVE_SECONDS = 120.0

# Length of the accept backlog. With the usual 128, the kernel drops connections in a burst, which delays them
# by a second or more.
BACKLOG = 1024

_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class ApiAddress:
    """The address at which the API listens."""

    host: str
    port: int
    has_loopback: bool = False
    """Whether the API also listens on 127.0.0.1, although `host` is not loopback."""

    @property
    def url(self) -> str:
        return f"http://{f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"

    @property
    def local_url(self) -> str:
        """The URL for this machine's programs. Empty if they use `url`."""
        return f"http://{_LOOPBACK}:{self.port}" if self.has_loopback else ""


def make_app(
    backend: Backend,
    settings: Settings,
    library: TextLibrary | None = None,
    wake: Callable[[bool], Awaitable[None]] | None = None,
) -> ASGIApp:
    """Create the ASGI app of this node. `library` loads the tokenizers, by default in this process.

    `wake` is awaited before each request, except those that monitors and hidden pages repeat. Its argument says whether
    the method is GET.

    Raises:
        BadInput: the API needs a key (see `auth`), or a setting is invalid.
    """
    if settings.api_heartbeat_seconds <= 0:
        raise BadInput(f"api_heartbeat_seconds is {settings.api_heartbeat_seconds}", expected="more than 0")
    metrics = Metrics(lambda: len(backend.topology().nodes))
    recent = RecentRequests(partial(_count, backend, metrics))
    metrics.register(MeshGauges(backend, recent, settings.request_queue_limit))
    needs_key = bool(settings.api_key) and not settings.api_without_key
    mesh_key = partial(_mesh_key, backend)
    signers = CookieSigners(settings, backend.registry, mesh_key)
    tokens = FailoverTokens(backend.registry, mesh_key)
    budget = RequestBudget(settings.api_body_limit_bytes)
    polled = [*HealthApi(backend, metrics).routes(), *FailoverApi(backend, tokens).routes()]
    files = UploadedFiles(backend.batches)
    documents = DocumentReader(files.named_content, files.name_and_size)
    routes = [
        *InferenceApi(backend, settings, metrics, recent, library or TextLibrary(), budget, documents).routes(),
        *DocumentsApi(documents).routes(),
        *BatchesApi(backend, backend.batches).routes(),
        *StoredApi(backend, settings.home).routes(),
        *ModelsApi(backend, int(time.time())).routes(),
        *OllamaModelsApi(backend, settings, int(time.time())).routes(),
        *OwnModelsApi(backend, settings).routes(),
        *FetchingApi(backend).routes(),
        *PullingApi(backend, settings).routes(),
        *ControlApi(backend, settings).routes(),
        *CacheApi(backend).routes(),
        *polled,
        *EventsApi(backend, recent, key_needed=needs_key).routes(),
        *InvitationApi(backend, settings).routes(),
        *KeysApi(backend).routes(),
        *LayerCheckApi(backend).routes(),
        *LogsApi(backend).routes(),
        *MembersApi(backend).routes(),
        *TrialApi(backend).routes(),
        *WifiApi(backend).routes(),
        *MeshNameApi(backend, settings).routes(),
        *SignInApi(backend.registry, signers, backend.node_id).routes(),
        *DescribingApi(needs_key=needs_key or settings.api_open).routes(),
        *PageApi(backend).routes(),
    ]
    for each in routes:
        if wake and each not in polled:
            each.app = _waking(each.app, wake)
        each.app = restricted(budget.accounted(each.app), required_role(each))
    handlers: dict[Any, Callable[[Request, Exception], Awaitable[Response]]] = {
        MeshinferError: _handle_error,
        HTTPException: _handle_http_exception,
        Exception: _handle_bug,
    }
    inner = Starlette(routes=routes, exception_handlers=handlers)
    worker = BatchWorker(backend, backend.batches, inner, recent)
    backend.batches.use(worker)
    backend.batch_needs.find = worker.batches_with
    guarded = Paths(_Counted(inner, routes, metrics))
    new_id = partial(secrets.token_hex, 16)
    return Guard(
        guarded, settings, new_id, backend.registry, signers, tokens, backend.detached.owners, backend.usage.note_call
    )


def _count(backend: Backend, metrics: Metrics, key_id: str, model_id: str, spent: Tally) -> None:
    backend.usage.count(key_id, model_id, spent)
    metrics.usage(caller_name(backend.registry, key_id), model_id, spent)


def _waking(app: ASGIApp, wake: Callable[[bool], Awaitable[None]]) -> ASGIApp:
    async def woken(scope: Scope, receive: Receive, send: Send) -> None:
        await wake(scope["method"] == "GET")
        await app(scope, receive, send)

    return woken


def _mesh_key(backend: Backend) -> MeshKey:
    """The current mesh key. This does not block, because the roster's keeper has derived it."""
    code = backend.join_code()
    return key_of(code) if code else MeshKey.open_mesh()


async def serve(
    app: ASGIApp,
    listener: socket.socket,
    *,
    stop: trio.Event | None = None,
    patience_seconds: float = PATIENCE_SECONDS,
    certificate: ApiCertificate | None = None,
    task_status: trio.TaskStatus[ApiAddress] = trio.TASK_STATUS_IGNORED,
    with_loopback: bool = False,
) -> None:
    """Serve `app` on the socket from `listen` until the task is cancelled or `stop` is set.

    After `stop`, open responses have GRACE_SECONDS to finish. With a `certificate`, other machines must use HTTPS.
    `with_loopback` adds 127.0.0.1 to a listener on one other address, because an open API is keyless only there.
    """
    host, port = listener.getsockname()[:2]
    config = Config()
    config.accesslog = None
    config.errorlog = _log
    config.graceful_timeout = GRACE_SECONDS
    config.include_server_header = False
    config.h11_max_incomplete_size = MAX_HEADER_BYTES
    config.keep_alive_timeout = KEEP_ALIVE_SECONDS
    # Effectively unlimited. Hypercorn's default closes a connection after 1000 requests, even if a client is still
    # using it.
    config.keep_alive_max_requests = 10**9
    if stop is None:
        stop = trio.Event()  # never set
    # Takes over the file descriptor, so that the caller may close its socket object.
    taken = trio.SocketListener(trio.socket.from_stdlib_socket(socket.socket(fileno=listener.detach())))
    async with taken, trio.open_nursery() as nursery:
        if certificate:
            nursery.start_soon(certificate.watch)
        further = _listen_on_loopback(port) if with_loopback and not (host in WILDCARDS or is_loopback(host)) else []
        task_status.started(ApiAddress(host, port, host in WILDCARDS or bool(further)))
        app, tls = (https_only(app), certificate.context) if certificate else (app, None)
        await serve_connections(app, config, taken, stop, patience_seconds, tls, further)
        nursery.cancel_scope.cancel()


def _listen_on_loopback(port: int) -> list[trio.SocketListener]:
    try:
        return [trio.SocketListener(trio.socket.from_stdlib_socket(sockets.listen(_LOOPBACK, port, BACKLOG)))]
    except OSError as error:
        _log.warning("this machine's programs need a key, because %s:%d is not available: %s", _LOOPBACK, port, error)
        return []


def listen(settings: Settings) -> socket.socket:
    """Listen on the API's address. Early connections wait until `serve` runs.

    Raises:
        BadInput: the address is not available, or needs a key (see `auth`).
    """
    require_key(settings)
    host = "::" if settings.api_open and is_loopback(settings.api_host) else settings.api_host
    port = settings.api_port
    try:
        return sockets.listen(host, port, BACKLOG)
    except (OSError, OverflowError, UnicodeError) as error:
        in_use = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
        raise BadInput(
            f"the HTTP API cannot listen on {host}:{port}: {'the port is in use' if in_use else error}",
            expected="a free port on an address of this machine",
            do="choose another port with --api-port (0: any free one), or end the program that uses it",
        ) from error


class _Counted:
    """ASGI middleware that counts responses by route pattern and status."""

    def __init__(self, app: ASGIApp, routes: list[Route], metrics: Metrics) -> None:
        self._app = app
        self._patterns: dict[Any, str] = {route.endpoint: route.path for route in routes}
        self._metrics = metrics

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def counting(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._metrics.request(self._patterns.get(scope.get("endpoint"), "none"), message["status"])
            await send(message)

        with self._metrics.posts.track_inprogress() if scope.get("method") == "POST" else nullcontext():
            await self._app(scope, receive, counting)


async def _handle_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, MeshinferError)
    drop_tracebacks(error)
    return error_response(request.url.path, error)


async def _handle_http_exception(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    if lacking := unsupported(request):
        return error_response(request.url.path, lacking)
    if error.status_code == HTTPStatus.NOT_FOUND:
        return error_response(request.url.path, not_found(request, error))
    if error.status_code == HTTPStatus.METHOD_NOT_ALLOWED:
        wrong, allowed = wrong_method(request)
        if wrong is None:
            return options_response(allowed)
        response = error_response(request.url.path, wrong)
        response.headers["allow"] = allowed
        return response
    response = error_response(request.url.path, BadInput(error.detail), error.status_code)
    response.headers.update(error.headers or {})
    return response


async def _handle_bug(request: Request, error: Exception) -> Response:
    """Respond to an unexpected exception with a generic error. The traceback goes only to the server's log."""
    del error
    return error_response(
        request.url.path, MeshinferError("internal error", do="`meshinfer logs` on that laptop shows it")
    )
