"""The endpoints that list the mesh's models.

/v1/models serves both OpenAI and Anthropic clients. /models adds details about the mesh.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.schemas import CatalogueAnswer, ModelAnswer, ModelsAnswer
from meshinfer.api.backend import Backend, ModelEntry, nameable_models
from meshinfer.api.embeddings.tasks import card_capabilities
from meshinfer.api.http.response import json_made_in_thread
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.naming.model_lookup import found_to_list, names_in, usable_model
from meshinfer.api.naming.model_names import ModelNames
from meshinfer.api.ollama.details import capabilities as template_capabilities
from meshinfer.api.parameters.model_defaults import stored_settings
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.models.catalogue import KNOWN, companions_among, not_in_mesh
from meshinfer.models.forms import suggested_model
from meshinfer.models.sampling import recommended_sampling
from meshinfer.models.sources.other_stores import FoundModel
from meshinfer.text.files import read_object, suggested_sampling, template_sources
from meshinfer.wire.model_records import ModelSettings

CARD_SECONDS = 2.0
"""How long a model list waits for the cards of models on other nodes."""

# The names of the context length field in the APIs of OpenRouter, vLLM and Anthropic.
_CONTEXT_FIELDS = ("context_length", "max_model_len", "max_input_tokens")


async def facts_in_time[Key, Fact](get: Callable[[Key], Awaitable[Fact]], model_ids: Iterable[Key]) -> dict[Key, Fact]:
    """Call `get` for all models concurrently, and return the results that arrive within CARD_SECONDS.

    Broken and unreachable models are left out, because a list is useful without them.
    """
    found: dict[Key, Fact] = {}

    async def get_one(model_id: Key) -> None:
        with suppress(MeshinferError):
            found[model_id] = await get(model_id)

    with trio.move_on_after(CARD_SECONDS):
        async with trio.open_nursery() as nursery:
            for model_id in model_ids:
                nursery.start_soon(get_one, model_id)
    return found


def list_rank(capabilities: Sequence[str]) -> int:
    """Return a sort key that puts chat models first and embedders last, since clients default to the first model."""
    return 0 if "completion" in capabilities else 2 if capabilities else 1


async def found_for(request: Request, backend: Backend) -> Mapping[str, FoundModel]:
    """Return the local Ollama and LM Studio models to include in a model list.

    The result is empty for a request with a client key, which is not allowed to import them.
    """
    return {} if client_key_id(request) else await found_to_list(backend)


def found_entry(model: FoundModel) -> ModelEntry:
    """Return the list entry for a model that only another program, such as Ollama, stores.

    The digest is a placeholder, because the model has not been imported yet.
    """
    digest = digest_hex(f"{model.model_id} {model.size_bytes}".encode(), length_bytes=32)
    return ModelEntry(model.model_id, digest, model.size_bytes, (), "")


@dataclass(frozen=True, slots=True)
class _Facts:
    """A model's usable context and capabilities. Both are empty if its card did not arrive in time."""

    context_tokens: int | None = None
    capabilities: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _StoredDefaults:
    """The defaults in a model's configuration files, read without loading the tokenizer, which takes seconds."""

    settings: ModelSettings = field(default_factory=ModelSettings)
    sampling: Mapping[str, float] = field(default_factory=dict[str, float])
    thinks: bool | None = None

    @classmethod
    def read(cls, directory: Path) -> _StoredDefaults:
        template = template_sources(directory, read_object(directory / "tokenizer_config.json")).chat
        sampling = suggested_sampling(read_object(directory / "generation_config.json"))
        return cls(stored_settings(directory), sampling, "thinking" in template_capabilities(template or ""))


class ModelsApi(Endpoints):
    """GET /v1/models, /v1/models/{id} and /models."""

    def __init__(self, backend: Backend, started: int) -> None:
        """Create the endpoints. The Unix time `started` is reported as `created`, since models' dates are unknown."""
        self._backend = backend
        self._started = started

    @route("GET", "/v1/models", answer=ModelsAnswer)
    async def _list(self, request: Request) -> Response:
        """The models of the mesh and of this laptop's Ollama and LM Studio, for clients of OpenAI and Anthropic."""
        held, names = self._backend.models(), names_in(self._backend)
        facts, found = await self._facts(held), await found_for(request, self._backend)
        return await json_made_in_thread(lambda: self._page(held, facts, names, found))

    @route("GET", "/v1/models/{model_id:path}", answer=ModelAnswer)
    async def _one(self, request: Request) -> Response:
        """A model of the mesh."""
        name = request.path_params["model_id"]
        resolved = await usable_model(self._backend, name)
        if resolved.found:
            entry = found_entry(resolved.found)
            # Read the card in advance, because the first read exceeds the time limit in `_facts`.
            await self._backend.model_card(entry.model_id)
            model = self._public(name, entry, (await self._facts([entry]))[entry.model_id], resolved.found.program)
            model["meshinfer"] |= await self._defaults(entry.model_id, resolved.settings)
            return JSONResponse(model)
        if resolved.model_id in {*names_in(self._backend).held} - {each.model_id for each in self._backend.models()}:
            # Only an absent node has the model. This call waits briefly for that node, and otherwise raises an error
            # that names it.
            await self._backend.model_card(resolved.model_id)
        held = self._backend.models()
        entry = next((each for each in held if each.model_id == resolved.model_id), None)
        if entry is None:
            raise not_in_mesh(resolved.model_id, (each.model_id for each in held))
        is_listed = name in names_in(self._backend).listed(entry.model_id)
        model = self._public(name if is_listed else resolved.name, entry, (await self._facts([entry]))[entry.model_id])
        model["meshinfer"] |= await self._defaults(entry.model_id, resolved.settings)
        if recipe := resolved.settings.recipe:
            model["meshinfer"] |= {"template": recipe[0], "renderer": recipe[1]}
            model["meshinfer"]["weights_only"] = resolved.settings.is_weights_only
        return JSONResponse(model)

    async def _defaults(self, model_id: ModelId, own: ModelSettings) -> dict[str, Any]:
        """Return a model's `parameters`, its recommended `sampling`, and whether it `thinks`.

        `thinks` is None if the model's files do not arrive in time.
        """

        async def read(model_id: ModelId) -> _StoredDefaults:
            return await trio.to_thread.run_sync(_StoredDefaults.read, await self._backend.text_directory(model_id))

        stored = (await facts_in_time(read, [model_id])).get(model_id, _StoredDefaults())
        parameters = own.over(stored.settings).options
        defaults = {
            "sampling": recommended_sampling(model_id, stored.sampling),
            "sampling_without_thinking": recommended_sampling(model_id, stored.sampling, thinks=False),
            "sampling_with_tools": recommended_sampling(model_id, stored.sampling, has_tools=True),
            "thinks": stored.thinks,
        }
        return defaults | ({"parameters": parameters} if parameters else {})

    @route("GET", "/models", answer=CatalogueAnswer)
    async def _catalogue(self, request: Request) -> Response:
        """The models of the mesh, those being transferred to a node, and those that can be pulled by a short name."""
        await self._backend.registry.reread()  # `meshinfer pull` may have just written a new name to disk
        held, names = self._backend.models(), names_in(self._backend)
        facts, found = await self._facts(held), await found_for(request, self._backend)
        away = sorted(set(nameable_models(self._backend)) - {entry.model_id for entry in held})
        nodes, is_owner = self._backend.topology().nodes, not client_key_id(request)
        suggested = {} if held else {"suggested": await trio.to_thread.run_sync(suggested_model, nodes)}
        transfers = [
            {"node_id": card.node_id, "node_name": card.name, **asdict(transfer)}
            for card in self._backend.topology().nodes
            for transfer in card.transfers
        ]
        return await json_made_in_thread(
            lambda: {
                "models": [_listed(entry, facts[entry.model_id]) for entry in held],
                "names": [
                    {"kind": each.kind, "key": each.key, "model_id": each.model_id, "at_ms": each.at_ms}
                    for each in names.records
                    if each.model_id or is_owner  # a deleted name may be that of a chat which is now private
                ],
                "transfers": transfers,
                **({"away": away} if away else {}),
                "known": [asdict(model) for model in KNOWN],
                **suggested,
                # Include OpenAI's list fields, for clients whose base URL lacks the `/v1`.
                **self._page(held, facts, names, found),
            }
        )

    async def _facts(self, held: Sequence[ModelEntry]) -> dict[ModelId, _Facts]:
        async def get(model_id: ModelId) -> _Facts:
            card = await self._backend.model_card(model_id)
            return _Facts(await self._backend.usable_context(model_id), card_capabilities(card))

        model_ids = [entry.model_id for entry in held]
        return dict.fromkeys(model_ids, _Facts()) | await facts_in_time(get, model_ids)

    def _page(
        self,
        held: Sequence[ModelEntry],
        facts: Mapping[ModelId, _Facts],
        names: ModelNames,
        found: Mapping[str, FoundModel],
    ) -> dict[str, Any]:
        by_name: dict[str, dict[str, Any]] = {}
        later = companions_among(facts)
        for entry in sorted(held, key=lambda it: (list_rank(facts[it.model_id].capabilities), it.model_id in later)):
            # List the model under its id as well as its names, because existing clients search the list for the id.
            ids = [] if names.is_unlisted(entry.model_id) else [names.name_of_id(entry.model_id)]
            for name in (*names.listed(entry.model_id), *ids):
                by_name[name] = self._public(name, entry, facts[entry.model_id])
        for name, model in found.items():
            known = _Facts(capabilities=[model.capability] if model.capability else [])
            by_name.setdefault(name, self._public(name, found_entry(model), known, model.program))
        data = sorted(by_name.values(), key=lambda each: list_rank(each["meshinfer"]["capabilities"]))
        ends = {"first_id": data[0]["id"] if data else None, "last_id": data[-1]["id"] if data else None}
        return {"object": "list", "data": data, "has_more": False, **ends}

    def _public(self, name: str, entry: ModelEntry, facts: _Facts, program: str = "") -> dict[str, Any]:
        """Return a model's entry for /v1/models. `program` is the other program that holds it, if the mesh does not."""
        # One entry carries both OpenAI's and Anthropic's fields, because clients tolerate unknown fields.
        about = {key: value for key, value in entry_to_json(entry).items() if key != "model_id"}
        return {
            "id": name,
            "root": entry.model_id,
            "object": "model",
            "created": self._started,
            "owned_by": "meshinfer",
            "type": "model",
            "display_name": name,
            "created_at": datetime.fromtimestamp(self._started, UTC).isoformat(),
            "lifecycle": "active",
            **(dict.fromkeys(_CONTEXT_FIELDS, facts.context_tokens) if facts.context_tokens is not None else {}),
            **(_modalities(facts.capabilities) if facts.capabilities else {}),
            "meshinfer": {**about, "capabilities": facts.capabilities, **({"program": program} if program else {})},
        }


def _modalities(capabilities: Sequence[str]) -> dict[str, Any]:
    """Return the OpenRouter and Anthropic fields that say whether a model accepts images."""
    takes_images = "vision" in capabilities
    return {
        "architecture": {"input_modalities": ["text", "image"] if takes_images else ["text"]},
        "capabilities": {"image_input": {"supported": takes_images}},
    }


def _listed(entry: ModelEntry, facts: _Facts) -> dict[str, Any]:
    return {**entry_to_json(entry), "context_length": facts.context_tokens, "capabilities": facts.capabilities}


def entry_to_json(entry: ModelEntry) -> dict[str, Any]:
    """A model and the nodes that have its files. `instance_state` is empty if it has no instance."""
    return {
        "model_id": entry.model_id,
        "digest": entry.digest,
        "file_bytes": entry.file_bytes,
        "node_ids": list(entry.node_ids),
        "instance_state": entry.instance_state,
        "part_bytes": entry.part_bytes,
    }
