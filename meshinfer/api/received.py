"""Reads a generation request of any protocol: finds its model, adapts its body, and applies the caller's rights."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from starlette.requests import Request

from meshinfer.api.admin.bench import adapt_bench
from meshinfer.api.admin.recent_requests import client_key, client_name
from meshinfer.api.backend import Backend
from meshinfer.api.dialect import Adapter, Dialect, GenerationInput, RequestFacts
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.budget import account_of
from meshinfer.api.naming.model_lookup import known_model, model_with_id, names_in
from meshinfer.api.naming.model_names import MeantModel
from meshinfer.api.openai.responses.request import ResponsesApi
from meshinfer.api.openai.responses.store import RESPONSES
from meshinfer.api.parameters.model_defaults import given_parameters
from meshinfer.api.parameters.priority import priority_of
from meshinfer.api.parameters.request_fields import allows_storing, tenant_of
from meshinfer.api.preparation import RequestContext
from meshinfer.api.security.client_keys import client_key_id, needs_owner
from meshinfer.base.errors import BadInput
from meshinfer.config import Settings
from meshinfer.models.catalogue import parse_model_name

SHORT_BYTES = 8192
"""Request bodies below this size are adapted on the event loop. That takes under 1 ms, like starting a thread."""


@dataclass(frozen=True, slots=True)
class ReceivedRequest:
    """A generation request after its protocol's adapter has read it."""

    request: Request
    path: str
    name: str
    """The model's name as the client wrote it."""
    model: MeantModel | None
    body: dict[str, Any]
    """The JSON body, with a model name that adapters can parse."""
    facts: RequestFacts
    input: GenerationInput
    dialect: Dialect

    @property
    def client(self) -> str:
        """The name of the program that sent the request."""
        return client_name(self.request.headers.get("user-agent", ""))

    @property
    def is_from_codex(self) -> bool:
        """Codex recognises a context overflow only in a `response.failed` event. Other clients expect an HTTP status."""
        headers = self.request.headers
        return self.path == RESPONSES and "codex" in f"{headers.get('user-agent')} {headers.get('originator')}".lower()

    def context(self, shared: RequestContext) -> RequestContext:
        """Complete the context that all requests share."""
        request, body = self.request, self.body
        return replace(
            shared,
            client=client_key(request),
            stores_cache=self.facts.allows_copies,
            tenant=tenant_of(body),
            own_settings=self.model.settings if self.model else shared.own_settings,
            given=given_parameters(body),
            priority=getattr(request.state, "priority", None)
            or priority_of(body, is_guest=bool(client_key_id(request))),
            account=account_of(request),
        )


async def receive_request(
    request: Request, path: str, adapt: Adapter, backend: Backend, settings: Settings, responses: ResponsesApi
) -> ReceivedRequest:
    """Read and adapt a request to `path`. Raises MeshinferError if it is invalid, or not allowed for its key."""
    given = await read_json_object(request, settings.api_body_limit_bytes)
    name = given.get("model")
    name = name if isinstance(name, str) else ""  # the adapter rejects a non-string model later
    model = await _meant_model(backend, name, is_id=adapt is adapt_bench)
    body = {**given, "model": _for_adapter(name, model)} if model else given
    key_id, account = client_key_id(request), account_of(request)
    facts = RequestFacts(
        request.state.request_id,
        int(time.time()),
        settings.api_heartbeat_as_delta,
        name,
        name if model and model.own else "",
        key_id,
        model.model_id if model else "",
        allows_storing(given, request.headers.getlist("cache-control")),
    )
    if path == RESPONSES:
        await responses.memory.fetch_referred(given, key_id)
        await account.reserve(responses.memory.referred_bytes(given, key_id))
    # Even a short body of these routes can refer to a long earlier conversation.
    may_refer = path in (RESPONSES, "/api/generate")
    if not may_refer and int(request.headers.get("content-length", SHORT_BYTES)) < SHORT_BYTES:
        asked, dialect = adapt(body, facts)
    else:  # in a thread, because 10,000 messages or a million token ids take 0.2 s
        asked, dialect = await account.in_thread(adapt, body, facts)
    if key_id:
        asked = _for_guest(asked, key_id)
    if model:
        asked = replace(asked, model_id=model.model_id)
    return ReceivedRequest(request, path, name, model, body, facts, asked, dialect)


async def _meant_model(backend: Backend, name: str, *, is_id: bool) -> MeantModel | None:
    if is_id:
        return await model_with_id(backend, name)
    model = await known_model(backend, name)
    names_in(backend).require_usable(name, model)
    return model


def _for_guest(asked: GenerationInput, key_id: str) -> GenerationInput:
    if asked.unload:
        raise needs_owner("unload a model", key_id)
    # A client key's keep-alive is ignored rather than rejected, because apps send it with every request.
    return replace(asked, keep_alive_seconds=None)


def _for_adapter(name: str, model: MeantModel) -> str:
    """Return the model name to pass to an adapter, which repeats it in the response.

    Adapters can parse only catalogue and hub names, so any other name is replaced by the model's id.
    """
    with suppress(BadInput):
        if parse_model_name(name) == model.model_id:
            return name
    return model.model_id
