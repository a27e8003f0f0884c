"""Creates and copies own (user-defined) models, each a name with settings on top of shared weights."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal

import trio
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from meshinfer.api.admin.models import delete_named, form_to_pull, model_to_pull
from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter, UnsupportedParameter, ollama_body
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.response import ProgressLines
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.naming.model_lookup import import_if_needed, known_model, model_to_run, name_keeper, names_in
from meshinfer.api.naming.model_names import MeantModel, own_name
from meshinfer.api.ollama.details import parameter_count
from meshinfer.api.ollama.models import chat_templates, progress_line
from meshinfer.api.ollama.options import clamping_notes
from meshinfer.api.parameters.model_defaults import check_modelfile, checked_parameters
from meshinfer.api.parameters.request_fields import MAX_MESSAGES, ModelName, Tolerant, refuse_misspelt, without_nulls
from meshinfer.api.parameters.sampling_options import supported_sampling
from meshinfer.api.spec.endpoints import JSON, LINES
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.models.catalogue import not_in_mesh
from meshinfer.models.modelfile import UNUSED_PARAMETERS, WEIGHTS_ONLY, Modelfile, parse_modelfile, sized_renderer
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.versions import lineage_in
from meshinfer.node.model_files.pulls import Pull
from meshinfer.wire.model_records import OWN, PRIVATE, UNLISTED, ModelRecord, ModelSettings

_MAX_BODY_BYTES = 2 * 1024 * 1024
_USE_COMMAND = "run `meshinfer create NAME -f Modelfile` on the laptop that has the files"
_REFUSED: Mapping[str, str] = {
    **dict.fromkeys(("files", "path"), _USE_COMMAND),
    "adapters": "run `meshinfer pull ADAPTER --base MODEL --as NAME`, and create the model from NAME",
    **dict.fromkeys(
        ("quantize", "quantization"), "run `meshinfer pull owner/name:Q4_K_M`, and create the model from that"
    ),
    "remote_host": "choose a model of `meshinfer models list`",
}
"""Unsupported fields of /api/create, each with its remedy. Ignoring them would create the wrong model."""


class _Example(Tolerant):
    role: Literal["system", "user", "assistant"]
    content: str = ""
    images: list[Any] = Field(default=[], max_length=0)
    tool_calls: list[Any] = Field(default=[], max_length=0)


class _CreateBody(Tolerant):
    model: ModelName
    base: str = Field(default="", alias="from", max_length=256)
    """The base model. With `@weights` after its name, its settings are not inherited."""
    system: str = ""
    parameters: dict[str, Any] = Field(default_factory=dict[str, Any])
    """The model's default parameters: any of Ollama's `options`, and `think`."""
    think: bool | str | None = None
    messages: list[_Example] = Field(default=[], max_length=MAX_MESSAGES, fail_fast=True)
    license: str | list[str] = ""
    template: str = ""
    """A chat template in Go's template syntax."""
    renderer: str = Field(default="", max_length=64)
    parser: str = ""
    """Accepted for compatibility with Ollama, and ignored."""
    modelfile: str = ""
    """The text of a Modelfile. The other fields replace its values."""
    stream: bool = True
    private: bool | None = None
    """Keep the model on this laptop, for its owner alone. By default it is so if its base or its name is private."""


class _CopyBody(Tolerant):
    source: ModelName
    destination: ModelName
    private: bool | None = None
    """As in /api/create. False shares a private model, also under its own name."""


class OwnModelsApi(Endpoints):
    """POST /api/create and /api/copy."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend, self._settings = backend, settings

    @route("POST", "/api/create", body=_CreateBody, media_types=(JSON, LINES))
    async def _create(self, request: Request) -> Any:
        """Give a model another name, with a system prompt and parameters. It is pulled if the mesh lacks it."""
        body, wanted = await trio.to_thread.run_sync(_parse, await read_json_object(request, _MAX_BODY_BYTES))
        name, pulls = own_name(body.model), list[Pull]()
        notes = [{"status": note} for note in wanted.notes if body.stream]

        async def job() -> None:
            known = await known_model(self._backend, wanted.base)
            base = await (import_if_needed(self._backend, known) if known else self._pulled(wanted.base, pulls))
            # Redefining a model under the id of its own weights resets its settings. Inherited settings could never be
            # removed in this case, because no other name refers to the plain weights.
            is_reset = name.casefold() == base.name.casefold() == base.model_id.casefold()
            inherited = ModelSettings() if is_reset else base.settings
            settings = await self._with_checked_recipe(wanted, inherited, base.model_id)
            await self._define(name, base, settings.over(inherited), body.private)

        return ProgressLines(
            job,
            lambda: progress_line(pulls[0]) if pulls else {"status": f"creating {name}"},
            {"status": "success", **({"warnings": wanted.notes} if wanted.notes else {})},
            error_body=ollama_body,
            status_wait_seconds=self._settings.api_first_token_wait_seconds if body.stream else math.inf,
            has_begun=lambda: body.stream and any(pull.progress.total_bytes for pull in pulls),
            notes=lambda: [notes.pop(0) for _ in tuple(notes)],
        )

    @route("POST", "/api/copy", body=_CopyBody, media_types=())
    async def _copy(self, request: Request) -> Response:
        """Give a model another name, with the same settings."""
        body = validated(_CopyBody, await read_json_object(request, _MAX_BODY_BYTES))
        name, source = own_name(body.destination), await model_to_run(self._backend, body.source)
        names = names_in(self._backend)
        if source.model_id not in names.held:
            raise not_in_mesh(source.model_id, names.held)
        if name.casefold() != source.name.casefold() or body.private not in (None, source.is_private):
            await self._define(name, source, source.settings, body.private)
        return Response()

    async def _pulled(self, name: str, pulls: list[Pull]) -> MeantModel:
        chosen = await form_to_pull(self._backend, self._settings, name)
        model_id = chosen.model_id if chosen else model_to_pull(self._backend, name)
        async with self._backend.pulls.follow(model_id, chosen=chosen) as pull:
            pull.afterwards.append(name_keeper(self._backend, name))
            pulls.append(pull)
            await pull.wait()
        return MeantModel(pull.model_id)

    async def _with_checked_recipe(
        self, wanted: Modelfile, inherited: ModelSettings, model_id: ModelId
    ) -> ModelSettings:
        """Return the requested settings with their template or renderer checked.

        Raises BadInput if the template does not compile.
        """
        template, renderer = wanted.settings.recipe or ("", "")
        if renderer:
            billions = parameter_count(await self._backend.model_card(model_id)) / 1e9
            return wanted.settings.with_recipe(template, sized_renderer(renderer, billions))
        if not template:
            return wanted.settings
        directory, without = await self._backend.text_directory(model_id), wanted.settings.with_recipe("")
        shown, _ = await trio.to_thread.run_sync(chat_templates, directory, without.over(inherited).recipe)
        # Ignore the template if the client only sent back the Jinja template from `/api/show`.
        if template.strip() == shown.strip() and "{%" in shown:
            return without
        try:
            await trio.to_thread.run_sync(chat_templates, directory, (template, ""))
        except BadInput as error:
            what = f"{wanted.places.get('TEMPLATE', 'template')}: {error.what}"
            raise BadParameter("template", what, do=error.do) from None
        return wanted.settings

    async def _define(self, name: str, base: MeantModel, settings: ModelSettings, is_private: bool | None) -> None:
        names, registry, model_id = names_in(self._backend), self._backend.registry, base.model_id
        if other := next(
            (each for each in names.held if each.casefold() == name.casefold() and each != model_id), None
        ):
            raise Refused(f"{other} is the id of other weights", do=f"choose another name, or delete {other} first")
        before, lineage = names.exact(name), lineage_in(self._backend.topology().nodes, model_id)
        was_private = before is not None and before.is_private
        is_private = base.is_private or was_private if is_private is None else is_private
        record = ModelRecord(PRIVATE if is_private else OWN, name, model_id, settings=settings, label=lineage)
        records = [ModelRecord(PRIVATE, name)] if was_private and not is_private else []
        if (mark := registry.find(UNLISTED, model_id)) and mark.model_id and not names.is_unlisted(model_id):
            # Another laptop hides these weights behind its private model. With this one, they would vanish here too.
            records.append(ModelRecord(UNLISTED, model_id))
        theirs = None if is_private else await registry.made_elsewhere(name)
        if theirs and (theirs.model_id, theirs.settings) != (model_id, settings):
            do = f"change it there, choose another name, or first run `meshinfer rm {name}`"
            raise Refused(f"the model {name} was made on another laptop", do=do)
        await registry.put(records if theirs else [record, *records])
        if before and names.is_unlisted(before.model_id) and not names_in(self._backend).own_models(before.model_id):
            # Best effort: if the old weights are in use, they are kept and reappear in model lists.
            with suppress(MeshinferError):
                await delete_named(self._backend, MeantModel(before.model_id))


def _parse(sent: Mapping[str, Any]) -> tuple[_CreateBody, Modelfile]:
    given = without_nulls({**sent, "model": sent.get("model") or sent.get("name")})  # `name` is the legacy field
    for field, remedy in _REFUSED.items():
        if given.get(field) and not (field == "path" and given.get("modelfile")):
            raise UnsupportedParameter(field, f"'{field}' is not supported", do=remedy)
    refuse_misspelt(given, (*_CreateBody.model_fields, "from"), foreign={"options": "parameters"})
    body = validated(_CreateBody, given)
    file = parse_modelfile(body.modelfile) if body.modelfile else Modelfile("", ModelSettings())
    check_modelfile(file)
    if not (base := body.base or file.base):
        raise BadParameter("from", "'from' is missing", expected="the name of a model")
    if is_path(base) or base.startswith("@"):
        raise BadInput(f"{file.places.get('FROM', 'from')}: {base[:256]} is a file", do=_USE_COMMAND)
    # Reject sampler options that only other servers implement, unless they are set to their disabled value.
    supported_sampling(
        {name: it for name, it in body.parameters.items() if name not in UNUSED_PARAMETERS}, (), "parameters"
    )
    parameters = without_nulls({"think": body.think, **body.parameters})
    unused = [f"{name} is not applied: {UNUSED_PARAMETERS[name]}." for name in parameters if name in UNUSED_PARAMETERS]
    settings = ModelSettings(
        body.system,
        checked_parameters({name: value for name, value in parameters.items() if name not in UNUSED_PARAMETERS}),
        tuple((each.role, each.content) for each in body.messages),
        body.license if isinstance(body.license, str) else "\n".join(body.license),
    )
    settings = settings.with_recipe(body.template, body.renderer).over(file.settings)
    clamped = (f"{note}." for note in clamping_notes(file.settings.options | parameters))
    if base.endswith(WEIGHTS_ONLY):
        base, settings = base.removesuffix(WEIGHTS_ONLY), settings.on_weights_only()
    return body, replace(file, base=base, settings=settings, notes=(*file.notes, *unused, *clamped))
