"""The routes of Ollama's API that list, show, pull and delete models."""

from __future__ import annotations

import hashlib
import math
import time
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.models import delete_named, follow_pull, form_to_pull, model_name, model_to_pull
from meshinfer.api.backend import Backend, ModelEntry
from meshinfer.api.embeddings.tasks import card_capabilities
from meshinfer.api.errors import ollama_body
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.response import json_made_in_thread
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.naming.model_lookup import look_up, name_keeper, names_in, up_to_date, usable_model
from meshinfer.api.naming.model_names import MeantModel, tagged_name
from meshinfer.api.naming.models import facts_in_time, found_entry, found_for, list_rank
from meshinfer.api.ollama.details import capabilities, details, model_info
from meshinfer.api.ollama.response import timestamp
from meshinfer.api.parameters.model_defaults import stored_settings, visible_settings
from meshinfer.api.parameters.request_fields import positive_limit
from meshinfer.api.spec.endpoints import JSON, LINES
from meshinfer.base.errors import CorruptModel, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.config import Settings
from meshinfer.models.catalogue import companions_among, not_in_mesh
from meshinfer.models.formats.filenames import GGUF_VOCABULARY
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_names import header_caveats
from meshinfer.models.modelfile import RECIPE_FILE, format_modelfile, format_parameters
from meshinfer.models.sources.ollama_store import read_ollama_manifest
from meshinfer.models.sources.other_stores import FoundModel
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.pulls import Pull
from meshinfer.planning.model_card import ModelCard
from meshinfer.text.files import read_object, stored_recipe, template_sources, tokenizer_time
from meshinfer.text.gguf.templates import is_fallback
from meshinfer.text.interface import Recipe
from meshinfer.text.templates.family_templates import template_caveat
from meshinfer.text.templates.infill import can_infill
from meshinfer.text.text_process import template_texts, writes_unknown_calls
from meshinfer.wire.model_records import ModelSettings

_GUESSED_FORMAT = "The files have no chat template, so the format of conversations is guessed from the vocabulary."

VERSION = "0.40.0"
"""The Ollama version that this API reports. Clients reject versions that are too old; VS Code needs 0.6.4."""

_FOREVER_SECONDS = 100 * 365 * 86400
"""The lifetime reported in `expires_at` for a model that stays loaded indefinitely."""
_MAX_BODY_BYTES = 1024 * 1024


class _NamedModel(TypedDict):
    model: str


class _PullBody(_NamedModel):
    stream: NotRequired[bool | None]


class OllamaModelsApi(Endpoints):
    """The routes below `/api` that report the version, and list, show, pull and delete models."""

    def __init__(self, backend: Backend, settings: Settings, started: int) -> None:
        """Create the endpoints. The Unix time `started` stands in for the models' dates, which are unknown."""
        self._backend, self._settings, self._started = backend, settings, started
        self._template_checks = trio.CapacityLimiter(2)
        """Limits concurrent template checks: each needs a process, and some clients query all models at once."""

    @route("GET", "/api/version")
    async def _version(self, request: Request) -> Response:
        """The Ollama version that this API is compatible with."""
        del request
        return JSONResponse({"version": VERSION})

    @route("GET", "/api/tags")
    async def _tags(self, request: Request) -> Response:
        """The models of the mesh, and of this laptop's Ollama and LM Studio."""
        held, names = self._backend.models(), names_in(self._backend)
        cards = await self._cards({entry.model_id for entry in held})
        found = await found_for(request, self._backend)

        def answer() -> dict[str, Any]:
            later = companions_among([entry.model_id for entry in held])
            models = [
                {
                    **_about(name, resolved, entry, *cards.get(entry.model_id, (None, 0))),
                    "modified_at": self._date(resolved),
                }
                for entry in sorted(held, key=lambda each: each.model_id in later)
                for name, resolved in names.listed(entry.model_id).items()
            ]
            listed = {each["name"] for each in models}
            models += [self._about_found(name, each) for name, each in found.items() if tagged_name(name) not in listed]
            return {"models": sorted(models, key=lambda each: list_rank(each.get("capabilities", ())))}

        return await json_made_in_thread(answer)

    def _about_found(self, name: str, model: FoundModel) -> dict[str, Any]:
        """Return the /api/tags entry for a model in another program's store. Blocks on disk I/O."""
        about, at = _about(name, MeantModel(model.model_id), found_entry(model), None, 0), self._started
        with suppress(OSError):
            at = model.path.lstat().st_mtime
        about["details"]["format"] = "safetensors" if model.path.is_dir() else "gguf"
        if ollama := read_ollama_manifest(model.path):
            config = ollama.config
            about["details"] |= {"family": config.model_family, "families": [config.model_family]}
            about["details"] |= {"parameter_size": config.model_type, "quantization_level": config.file_type}
        return (
            about | {"modified_at": timestamp(at)} | ({"capabilities": [model.capability]} if model.capability else {})
        )

    def _date(self, resolved: MeantModel) -> str:
        return timestamp(resolved.own.at_ms / 1000 if resolved.own else self._started)

    def _name_in_use(self, model_id: ModelId) -> tuple[str, MeantModel]:
        """Return the name under which these weights were last requested, and its resolved model.

        The first listed name is the fallback.
        """
        last = self._backend.registry.last_used.get(model_id, "").casefold()
        listed = names_in(self._backend).listed(model_id) or {model_id: MeantModel(model_id)}
        return max(listed.items(), key=lambda pair: pair[0].casefold() == last)

    @route("GET", "/api/ps")
    async def _loaded(self, request: Request) -> Response:
        """The models that are loaded."""
        del request
        held = {entry.model_id: entry for entry in self._backend.models()}
        ready = [one for one in self._backend.instances() if one.state == "ready" and one.placement.model_id in held]
        cards = await self._cards({one.placement.model_id for one in ready})
        nodes = self._backend.topology().nodes
        accelerated = {card.node_id for card in nodes if not card.main_device.name.casefold().startswith("cpu")}
        by_id = {one.instance_id: one for one in ready}
        left = await facts_in_time(lambda key: self._backend.seconds_until_unload(by_id[key]), by_id)
        models: list[dict[str, Any]] = []
        for instance in ready:
            seconds = left.get(instance.instance_id, math.inf)
            ends_at = time.time() + seconds if seconds < _FOREVER_SECONDS else self._started + _FOREVER_SECONDS
            placement = instance.placement
            card, context = cards.get(placement.model_id, (None, 0))
            models.append(
                {
                    **_about(*self._name_in_use(placement.model_id), held[placement.model_id], card, context),
                    "size": _resident_bytes(instance),
                    "size_vram": _resident_bytes(instance, accelerated),
                    "expires_at": timestamp(ends_at),
                    "context_length": context or placement.context_tokens,
                }
            )
        return JSONResponse({"models": models})

    @route("POST", "/api/show", body=_NamedModel)
    async def _show(self, request: Request) -> Response:
        """A model with its template, size and capabilities."""
        body = await read_json_object(request, _MAX_BODY_BYTES)
        resolved = await up_to_date(self._backend, await usable_model(self._backend, _name_in(body)))
        model_id, names = resolved.model_id, names_in(self._backend)
        held = [entry.model_id for entry in self._backend.models()]
        # Return 404 only for an unknown model. A model on an absent node fails with 503 below, because a 404 would make
        # `ollama run` download it again.
        if model_id not in names.held and not resolved.found:
            raise not_in_mesh(model_id, (ModelId(name) for each in held for name in names.listed(each)))
        card = await self._backend.model_card(model_id)
        directory = await self._backend.text_directory(model_id)
        templates = partial(chat_templates, directory, resolved.settings.recipe)
        template, tools = await trio.to_thread.run_sync(templates, limiter=self._template_checks)
        is_unknown = await trio.to_thread.run_sync(
            _has_unknown_calls, directory, tools or template, abandon_on_cancel=True, limiter=self._template_checks
        )
        inserts = ".Suffix" in template or await trio.to_thread.run_sync(can_infill, directory)
        context = await self._backend.usable_context(model_id)
        settings = await trio.to_thread.run_sync(_whole_settings, resolved.settings, directory)
        caveats = await trio.to_thread.run_sync(_caveats, directory, template, limiter=self._template_checks)
        weights = names.name_of_id(model_id)
        # If a user-defined model has the same name as the weights, the Modelfile's FROM line would inherit its
        # settings. Make that line refer to the weights only.
        if (namesake := names.exact(weights)) and namesake.own:
            settings = settings.on_weights_only()
        return JSONResponse(
            {
                **_settings_fields(ModelId(weights), visible_settings(settings), context),
                "template": template,
                "details": _details(resolved, card),
                "model_info": model_info(card, context)
                | ({"meshinfer.tool_call_format": "unknown"} if is_unknown else {})
                | ({"meshinfer.caveats": caveats} if caveats else {}),
                "capabilities": capabilities(template + tools, can_infill=inserts, of_card=card_capabilities(card)),
                "modified_at": self._date(resolved),
            }
        )

    @route("POST", "/api/pull", body=_PullBody, media_types=(JSON, LINES))
    async def _pull(self, request: Request) -> Any:
        """Pull a model to this node; the response streams the progress."""
        body = await read_json_object(request, _MAX_BODY_BYTES)
        chosen = await form_to_pull(self._backend, self._settings, _name_in(body))
        model_id = chosen.model_id if chosen else model_to_pull(self._backend, _name_in(body))
        form: dict[str, Any] = {"line": progress_line, "last": {"status": "success"}, "error_body": ollama_body}
        form["afterwards"] = [name_keeper(self._backend, _name_in(body))]
        stream = body.get("stream") is not False
        return follow_pull(
            self._backend, model_id, self._settings, stream=stream, chosen=chosen, note_line=_note, **form
        )

    @route("DELETE", "/api/delete", body=_NamedModel, media_types=())
    async def _delete(self, request: Request) -> Response:
        """Delete a model from this node, and its automatic copies from all others."""
        name = _name_in(await read_json_object(request, _MAX_BODY_BYTES))
        resolved = await look_up(self._backend, name)
        if resolved.found:
            raise Refused(
                f"only {resolved.found.program} holds {resolved.found.name}, and meshinfer never changes its files",
                do=f"delete it in {resolved.found.program} itself; `meshinfer list` shows where each model is",
            )
        await delete_named(self._backend, resolved)
        return Response()

    async def _cards(self, model_ids: set[ModelId]) -> dict[ModelId, tuple[ModelCard, int]]:
        """The model cards that arrive in time, each with the usable context."""

        async def get(model_id: ModelId) -> tuple[ModelCard, int]:
            return await self._backend.model_card(model_id), await self._backend.usable_context(model_id)

        return await facts_in_time(get, model_ids)


def _name_in(body: dict[str, Any]) -> str:
    return model_name(body.get("model") or body.get("name"))  # `name` is the legacy field


def _whole_settings(own: ModelSettings, directory: Path) -> ModelSettings:
    """Merge user-defined settings with those stored beside the weights, and disable inheritance. Blocks on disk I/O.

    Deleting a line from the resulting Modelfile then really removes that setting.
    """
    recipe = stored_recipe(directory)
    stored = stored_settings(directory).with_recipe(recipe.template, recipe.renderer)
    return own if stored == ModelSettings() else own.over(stored).on_weights_only()


def _settings_fields(model_id: ModelId, settings: ModelSettings, context_tokens: int) -> dict[str, Any]:
    messages = [{"role": role, "content": content} for role, content in settings.messages]
    texts = {"system": settings.system, "license": settings.license, "messages": messages}
    own_tokens = positive_limit(settings.parameters.get("num_ctx")) or context_tokens
    # Cap `num_ctx` at the usable context, because clients fill all of it.
    parameters = settings.options | {"num_ctx": min(own_tokens, context_tokens)}
    return {
        "modelfile": format_modelfile(model_id, settings),
        "parameters": "\n".join(format_parameters(parameters)),
        **{name: value for name, value in texts.items() if value},
    }


def _details(resolved: MeantModel, card: ModelCard | None) -> dict[str, Any]:
    return details(card) | ({"parent_model": tagged_name(resolved.model_id)} if resolved.own else {})


def _about(
    name: str, resolved: MeantModel, entry: ModelEntry, card: ModelCard | None, context_tokens: int
) -> dict[str, Any]:
    name = tagged_name(name)
    return {
        "name": name,
        "model": name,
        "size": entry.file_bytes,
        "digest": resolved.digest(entry.digest),
        "details": _details(resolved, card) | ({"context_length": context_tokens} if context_tokens else {}),
        **({"capabilities": card_capabilities(card)} if card else {}),
    }


def _resident_bytes(instance: Instance, node_ids: set[NodeId] | None = None) -> int:
    """Return the instance's resident memory, or only its GPU memory if `node_ids` is given.

    `node_ids` are the nodes on which MLX uses a GPU. For llama.cpp, the GPU share is estimated from the offloaded
    layers.
    """
    total = 0
    for seat, report in zip(instance.placement.seats, instance.reports, strict=True):
        layers = seat.layers
        if node_ids is not None and instance.placement.profile_of(seat).offloads:
            layers = seat.offload.gpu_layers
        elif node_ids is not None and seat.node_id not in node_ids:
            layers = 0
        total += report.resident_bytes * layers // seat.layers if report else 0
    return total


def chat_templates(directory: Path, recipe: Recipe | None = None) -> tuple[str, str]:
    """Return a model's chat template, and its separate template for tool use, which may be empty."""
    if recipe or (directory / RECIPE_FILE).exists():
        return template_texts(directory, recipe)
    sources = template_sources(directory, read_object(directory / "tokenizer_config.json"))
    return sources.chat or "", sources.tools or ""


def _caveats(directory: Path, template: str) -> list[str]:
    """The parts of a model that are guessed, replaced or ignored. A laptop without the weights knows only some."""
    found = [_GUESSED_FORMAT if is_fallback(template) else template_caveat(template)]
    return [*filter(None, found), *_file_caveats(directory, tokenizer_time(directory))]


@lru_cache(maxsize=64)
def _file_caveats(directory: Path, written_ns: int) -> tuple[str, ...]:
    """Read a GGUF model's header, with a cache: some clients query every model whenever they list the models."""
    del written_ns
    with suppress(CorruptModel, OSError):
        files = stored_gguf(directory) or [directory / GGUF_VOCABULARY]
        return tuple(header_caveats(read_model_header(files, vocabulary=False)))
    return ()


def _has_unknown_calls(directory: Path, template: str) -> bool:
    parser = read_object(directory / "tokenizer_config.json").get("tool_parser_type")
    return writes_unknown_calls(template, str(parser or ""))


def _note(_pull: Pull, note: str) -> dict[str, Any]:
    return {"status": note}


def progress_line(pull: Pull) -> dict[str, Any]:
    progress = pull.progress
    if not progress.total_bytes:
        return {"status": progress.what}
    # Clients draw one progress bar per digest, so derive a stable digest for this download.
    digest = hashlib.sha256(f"{pull.model_id} {progress.total_bytes}".encode()).hexdigest()
    sizes = {"total": progress.total_bytes, "completed": progress.done_bytes}
    return {"status": progress.what, "digest": f"sha256:{digest}", **sizes}
