"""Pulls models to this node, copies them from other nodes, and deletes them.

| route                 | |
|-----------------------|-------------------------------------------------------------------------------------|
| POST /models/pull     | `{"model": "llama-3.2-1b"}`; a line about the progress each second, and a last one: |
|                       | `{"complete": true}` or `{"error": {…}}`. Disconnecting cancels it.                 |
|                       | With `"background": true` it runs detached, and the response is its first line.     |
|                       | With `"spread": true` each node of the mesh gets only the layers that it would run. |
| POST /models/fetch    | `{"model": "owner/name"}`; like a pull, but only from other nodes and programs. The |
|                       | lines have `done_bytes` and `total_bytes`. A new request resumes an interrupted one. |
| GET /models/forms     | the form that a pull takes for each short name; with `?model=NAME` for that one     |
| GET /models/found     | the models that other programs hold on this node, and the mesh does not have        |
| GET /pulls            | the running pulls, and those in the background that failed                          |
| DELETE /pulls/{model} | cancels one, with `?node=bob` on that node; pulling again continues where it stopped |
| DELETE /models/{model}| deletes a model from this node, and its automatic copies from all others            |
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Annotated, Any, NotRequired, TypedDict

import trio
from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.schemas import CancelledPull, DeletedModel, PullAnswer, PullsAnswer, RemainingCopy
from meshinfer.api.admin.unloading import require_unneeded, require_unneeded_name, unload_idle
from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter, openai_body
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.response import ProgressLines
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import shown, validated, what_is
from meshinfer.api.naming.model_lookup import import_if_needed, known_model, model_with_id, name_keeper, names_in
from meshinfer.api.naming.model_names import MeantModel, ModelNames
from meshinfer.api.parameters.node_names import node_named
from meshinfer.api.spec.endpoints import JSON, LINES
from meshinfer.base.errors import NotFound, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.models.catalogue import CHOICES, alias_of, forms_named, is_alias, parse_model_name, resolve
from meshinfer.models.forms import (
    ChosenForm,
    chosen_for_stored,
    chosen_form,
    chosen_on_hub,
    files_at_hand,
    listed_form,
    with_absent,
)
from meshinfer.models.sources.other_stores import find_model, not_stored
from meshinfer.models.store import ModelStore
from meshinfer.node.model_files.pulls import Pull
from meshinfer.planning.reports.advice import MOST_TRIED
from meshinfer.topology.engines import PROFILES
from meshinfer.topology.graph import Topology

_MAX_BODY_BYTES = 4096


class _PullBody(TypedDict):
    model: str
    background: NotRequired[bool | None]
    spread: NotRequired[bool | None]
    """Each node gets only the layers that it would run, instead of this node getting all of them."""
    listed_as: NotRequired[str | None]
    """The name to show in model lists, if it differs from `model`."""


class _FoundModel(TypedDict):
    name: str
    """The model's name in the other program."""
    model_id: str
    program: str
    size_bytes: int
    problem: str
    """Why the model cannot run here. Empty if no reason is known."""
    extra: str
    """The optional package extra that a node needs to run the model. Empty if none is known."""


class _FoundAnswer(TypedDict):
    found: list[_FoundModel]


class _FormsQuery(BaseModel):
    model: str | None = None
    """A short name of the catalogue, a repository of the hub or a stored model. By default, all short names."""
    engine: (
        Annotated[str, Field(pattern=f"^({'|'.join(PROFILES)})$", json_schema_extra={"enum": [*PROFILES]})] | None
    ) = None
    """Consider only the forms that this engine can run."""
    experts_on_disk: bool = False
    """Prefer reading experts from disk to a quantisation with fewer bits."""
    brief: bool = False
    """Skip the details for a model whose default files do not fit in memory, and report only its `runs` field.

    This is faster, and ignores the other options.
    """


class _FormsAnswer(TypedDict):
    forms: list[ChosenForm]


class _CancelQuery(BaseModel):
    node: str | None = None
    """Name or id of the node that runs the pull. Defaults to this node."""
    discard: bool = False
    """Also delete this node's unfinished download, even if no pull runs. Layers and complete copies stay."""


class _DeleteQuery(BaseModel):
    dry_run: bool = False
    """Delete nothing, but refuse as a deletion would if a batch or a waiting request needs the model."""


class PullingApi(Endpoints):
    """Pulls and deletes models."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend, self._settings = backend, settings

    @route("POST", "/models/pull", body=_PullBody, media_types=(JSON, LINES), others={202: PullAnswer})
    async def _pull(self, request: Request) -> Any:
        """Pull a model to this node, from another node or the hub; the response streams the progress."""
        body = await read_json_object(request, _MAX_BODY_BYTES)
        name = names_in(self._backend).name_of_id(model_name(body.get("model")))
        background, spread = _flag(body, "background"), _flag(body, "spread")
        chosen = await form_to_pull(self._backend, self._settings, name)
        model_id = chosen.model_id if chosen else model_to_pull(self._backend, name)
        # Record the requested name as the display name, unless it is just the model id. The web page passes ids when it
        # copies a model.
        listed_as = body.get("listed_as") or ("" if name == model_id else name)
        if not isinstance(listed_as, str):
            raise BadParameter("listed_as", what_is("listed_as", listed_as), expected="a name")
        if not listed_as and (resolved := await known_model(self._backend, name)) and resolved.found:
            listed_as = resolved.found.name
        keep_name = name_keeper(self._backend, listed_as)
        if background:
            pull = self._backend.pulls.begin(model_id, in_background=True, spread=spread, chosen=chosen)
            pull.afterwards.append(keep_name)
            return JSONResponse(pull_json(pull), 202)
        return follow_pull(
            self._backend, model_id, self._settings, spread=spread, chosen=chosen, afterwards=[keep_name]
        )

    @route("GET", "/models/forms", answer=_FormsAnswer, query=_FormsQuery)
    async def _forms(self, request: Request) -> Response:
        """For each catalogue name, the form (MLX or GGUF) that the mesh has or a pull would choose, with the reason."""
        query = validated(_FormsQuery, dict(request.query_params))
        name, engine = query.model, query.engine or ""
        if name is None or name in CHOICES:
            choose = (
                listed_form
                if query.brief
                else partial(chosen_form, engine=engine, experts_on_disk=query.experts_on_disk)
            )
            forms = await _chosen_forms(self._backend, self._settings, [name] if name else list(CHOICES), choose)
        else:
            forms = [await _chosen_by_card(self._backend, name, engine)]
        return JSONResponse({"forms": [asdict(each) for each in forms if each]})

    @route("GET", "/models/found", answer=_FoundAnswer)
    async def _found(self, request: Request) -> Response:
        """The models that Ollama, LM Studio and the hub's cache hold on this node, and that the mesh does not have."""
        del request
        found = await trio.to_thread.run_sync(not_stored, ModelStore(self._settings.models_path))
        held, names = {entry.model_id for entry in self._backend.models()}, names_in(self._backend)
        found = [replace(each, model_id=names.id_here(each.model_id)) for each in found]
        fields = _FoundModel.__annotations__
        return JSONResponse(
            {"found": [{name: getattr(each, name) for name in fields} for each in found if each.model_id not in held]}
        )

    @route("GET", "/pulls", answer=PullsAnswer)
    async def _list(self, request: Request) -> Response:
        """The running pulls, and those in the background that failed, and the interrupted ones."""
        del request
        store = ModelStore(self._settings.models_path)
        begun, sizes = await trio.to_thread.run_sync(lambda: (store.partials(), store.unfinished()))
        pulls = {pull.model_id: pull_json(pull) for pull in self._backend.pulls.all()}
        ids = [each.model_id for each in begun if not (each.is_automatic or each.model_id in pulls)]
        stored = {model_id: sizes.get(model_id, 0) for model_id in ids}
        return JSONResponse({"pulls": [*pulls.values()], "interrupted": ids, "interrupted_bytes": stored})

    @route("DELETE", "/pulls/{model:path}", answer=CancelledPull, query=_CancelQuery)
    async def _cancel(self, request: Request) -> Response:
        """Cancel a pull. Pulling again continues where it stopped, unless its files are discarded."""
        query, store = validated(_CancelQuery, dict(request.query_params)), ModelStore(self._settings.models_path)
        name, pulling = request.path_params["model"], [pull.model_id for pull in self._backend.pulls.all()]
        resolved = ModelNames(pulling, self._backend.registry.records).exact(name)
        model_id = resolved.model_id if resolved else parse_model_name(name, pulling)
        node_id = node_named(self._backend, query.node, "node") if query.node else self._backend.node_id
        if query.discard and node_id != self._backend.node_id:
            raise BadParameter("discard", "only this node's download can be discarded", do="ask the other node")
        was_running = await self._backend.cancel_pull(model_id, node_id)
        if query.discard:
            await trio.to_thread.run_sync(store.remove_unfinished, model_id)
        elif not was_running:
            raise NotFound(
                f"the agent is not pulling {model_id}",
                do="`meshinfer status` shows the downloads; to cancel one that a command has begun, press Ctrl-C in its terminal",
            )
        return JSONResponse({"model_id": model_id, "cancelled": True})

    @route("DELETE", "/models/{model:path}", answer=DeletedModel, query=_DeleteQuery)
    async def _delete(self, request: Request) -> Response:
        """Delete a model from this node, and its automatic copies from all others. The response lists what remains."""
        name = request.path_params["model"]
        resolved = await model_with_id(self._backend, name) or MeantModel(parse_model_name(name))
        query = validated(_DeleteQuery, dict(request.query_params))
        return JSONResponse(await delete_named(self._backend, resolved, dry_run=query.dry_run))


def model_name(given: Any) -> str:
    """The field `model` of a body. Raises BadParameter if it is not a string."""
    if not isinstance(given, str):
        raise BadParameter("model", what_is("model", given), expected="the name of a model")
    return given


def _flag(body: dict[str, Any], name: str) -> bool:
    value = body.get(name) or False
    if not isinstance(value, bool):
        raise BadParameter(name, f"'{name}' is {shown(value)}", expected="true or false")
    return value


def model_to_pull(backend: Backend, name: str) -> ModelId:
    """Resolve the model name that a client wants to pull to a model id.

    Raises:
        BadInput: `name` is not a valid model name.
        UnknownModel: the short name is unknown. The message suggests similar ones.
    """
    names = names_in(backend)
    resolved = names.exact(name) or _meant_by_pull(names, name)
    return resolved.model_id if resolved else resolve(name)


def _meant_by_pull(names: ModelNames, name: str) -> MeantModel | None:
    """Resolve a name for a pull. Blocks on disk I/O.

    A catalogue alias names exactly one model, so it is never matched to a stored model with a similar name.
    """
    return (ModelNames(()) if is_alias(name) else names).resolve(name, find_model(name))


async def form_to_pull(
    backend: Backend, settings: Settings, name: str, engine: str = "", experts_on_disk: bool = False
) -> ChosenForm | None:
    """Choose the form (MLX or GGUF) of a catalogue model to pull, without prompting the user.

    Returns None unless `name` is a catalogue model with several forms, none of which the mesh has.
    """
    forms, names = forms_named(name), names_in(backend)
    if len(forms) < 2 or names.exact(name):
        return None
    resolved = await trio.to_thread.run_sync(_meant_by_pull, names, name)
    # If the name resolves to an existing model, there is no form to choose. The exception is a catalogue model in
    # another program's store, such as Ollama's: that copy is only one of the candidates.
    if resolved and not (resolved.found and alias_of(resolved.model_id)):
        return None
    choose = partial(chosen_form, engine=engine, experts_on_disk=experts_on_disk)
    return (await _chosen_forms(backend, settings, [alias_of(forms[0].model_id)], choose))[0].unasked()


async def _chosen_forms(
    backend: Backend,
    settings: Settings,
    aliases: Sequence[str],
    choose: Callable[[str, Topology, set[ModelId]], ChosenForm],
) -> list[ChosenForm]:
    topology = backend.topology()
    at_hand = await trio.to_thread.run_sync(files_at_hand, ModelStore(settings.models_path))
    away = backend.absent_laptops()[:MOST_TRIED]

    def chosen(alias: str) -> ChosenForm:
        return with_absent(choose(alias, topology, at_hand), topology, away)

    return [await trio.to_thread.run_sync(chosen, alias) for alias in aliases]


async def _chosen_by_card(backend: Backend, name: str, engine: str) -> ChosenForm | None:
    """Choose the form of a hub repository, or of a model in the mesh or in another program's store, from its card."""
    topology, resolved = backend.topology(), names_in(backend).exact(name)
    if not resolved and (found := await known_model(backend, name)) and found.found and not found.found.problem:
        resolved = found
    if resolved:
        card = await backend.model_card(resolved.model_id)
        return await trio.to_thread.run_sync(chosen_for_stored, card, topology, engine)
    if "/" not in name:
        if is_alias(name):  # this alias already identifies one form, so there is nothing to choose
            return None
        raise BadParameter(
            "model", f"{shown(name)} has no forms", expected="a short name of the catalogue, or `owner/name`"
        )
    describe = partial(trio.from_thread.run, backend.hub_model)
    return await trio.to_thread.run_sync(chosen_on_hub, parse_model_name(name), topology, describe, engine)


async def take_found_model(backend: Backend, name: object) -> None:
    """Import the named model from another program on this node, such as Ollama, if the mesh lacks it.

    Raises:
        MeshinferError: the same errors as a pull.
    """
    if isinstance(name, str) and (resolved := await known_model(backend, name)):
        await import_if_needed(backend, resolved)


def follow_pull(
    backend: Backend,
    model_id: ModelId,
    settings: Settings,
    *,
    stream: bool = True,
    spread: bool = False,
    chosen: ChosenForm | None = None,
    note_line: Callable[[Pull, str], Mapping[str, Any]] = lambda pull, note: {**pull_json(pull), "note": note},
    afterwards: Sequence[Callable[[ModelId], Awaitable[None]]] = (),
    **form: Any,
) -> ProgressLines:
    """Return a response that streams a pull's progress, or only its result if `stream` is false.

    Other protocols customise the lines: `form` holds arguments for `ProgressLines`, and `note_line` formats a note
    about the `chosen` form of the model.
    """
    pull: Pull | None = None
    sent_notes = 0

    def notes() -> list[Mapping[str, Any]]:
        nonlocal sent_notes
        if pull is None or not stream:
            return []
        new, sent_notes = pull.notes[sent_notes:], len(pull.notes)
        return [note_line(pull, note) for note in new]

    async def job() -> None:
        nonlocal pull
        async with backend.pulls.follow(model_id, spread=spread, chosen=chosen) as pull:
            pull.afterwards += afterwards
            await pull.wait()

    line = form.pop("line", pull_json)
    return ProgressLines(
        job,
        lambda: line(pull) if pull else {},
        form.pop("last", {"complete": True}),
        status_wait_seconds=settings.api_first_token_wait_seconds if stream else math.inf,
        has_begun=lambda: stream and pull is not None and pull.has_begun,
        notes=notes,
        **form,
    )


async def delete_named(backend: Backend, resolved: MeantModel, *, dry_run: bool = False) -> DeletedModel:
    """Delete a model's name, and its weights unless other names need them. Raises the same errors as `delete_model`."""
    names, answer = names_in(backend), DeletedModel(model_id=resolved.pulled_as or resolved.name, deleted=not dry_run)
    records, frees_weights = names.after_removal(resolved)
    if records:
        await require_unneeded_name(backend, answer["model_id"], partial(names.is_lost_with, resolved))
    if dry_run:
        if frees_weights:
            await require_unneeded(backend, resolved.model_id)
        return answer
    if frees_weights:
        try:
            if remains := await delete_model(backend, resolved.model_id):
                answer["remains"] = remains
        except UnknownModel:  # nothing to delete: the weights are gone, or exist only as a user's pull on another node
            if not resolved.own:
                raise
            what = f"its weights; `meshinfer rm {resolved.model_id}` there deletes them"
            nodes = (node for each in backend.models() if each.model_id == resolved.model_id for node in each.node_ids)
            answer["remains"] = [{"node_name": backend.topology().by_id[node].name, "what": what} for node in nodes]
    elif resolved.model_id in names.held:
        answer["weights_kept_for"] = names.other_names(resolved)
    await backend.registry.put(records)
    return answer


async def delete_model(backend: Backend, model_id: ModelId) -> list[RemainingCopy]:
    """Delete a model from this node, and its automatic copies from all others. Returns what remains.

    The model is normally unloaded first. It stays loaded if it does not run on this machine and another node has a
    complete copy. If no node keeps the whole model, its prefix cache is cleared on all nodes.

    Raises:
        UnknownModel: no node has a copy that may be deleted.
        Refused: the model is serving requests, or a batch or a waiting request needs it.
    """
    await require_unneeded(backend, model_id)
    await backend.pulls.cancel(model_id)
    placements = (one.placement for one in backend.instances() if one.placement.model_id == model_id)
    here = {backend.node_id, *(node.node_id for node in backend.topology().nodes if node.machine_id == backend.node_id)}
    entries = (entry for entry in backend.models() if entry.model_id == model_id)
    others = {node for entry in entries for node in entry.node_ids if node not in entry.part_bytes} - here
    if not others or any(here.intersection(placement.node_ids) for placement in placements):
        await unload_idle(backend, model_id)
    reports = await backend.delete_copies(model_id)
    if not (others and any(report.keeps_model for _, report in reports)):
        # Clear the model's prefix cache on all nodes, including those that hold cache replicas but no weights.
        await backend.cache.clear(model_id, None)
    return [{"node_name": name, "what": what} for name, report in reports for what in report.remains]


def pull_json(pull: Pull) -> dict[str, Any]:
    """A pull's state. The download and the current step each have their own byte counts."""
    return {
        "model_id": pull.model_id,
        "step": pull.progress.what,
        "done_bytes": pull.progress.done_bytes,
        "total_bytes": pull.progress.total_bytes,
        "phase": pull.progress.phase,
        "progress": pull.share and round(pull.share, 4),
        "step_done_bytes": pull.step.done_bytes,
        "step_total_bytes": pull.step.total_bytes,
        "bytes_per_second": round(pull.bytes_per_second),
        "failure": str(pull.error) if pull.error else None,
        "failure_code": pull.error.code if pull.error else None,
        "error": openai_body(pull.error)["error"] if pull.error else None,
        **({"notes": list(pull.notes)} if pull.notes else {}),
    }


class _FetchBody(TypedDict):
    model: str


class FetchingApi(Endpoints):
    """The route that copies models between nodes."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("POST", "/models/fetch", module="fetching", body=_FetchBody, media_types=(JSON, LINES))
    async def _fetch(self, request: Request) -> ProgressLines:
        """Copy a model's files from other nodes to this one; the response streams the progress."""
        name = model_name((await read_json_object(request, _MAX_BODY_BYTES)).get("model"))
        resolved = await model_with_id(self._backend, name)
        model_id = (await import_if_needed(self._backend, resolved)).model_id if resolved else parse_model_name(name)
        await self._backend.model_card(model_id)  # an unknown model fails here, with a proper HTTP status
        line = {"done_bytes": 0, "total_bytes": 0}

        def progress(done_bytes: int, total_bytes: int) -> None:
            line.update(done_bytes=done_bytes, total_bytes=total_bytes)

        async def job() -> None:
            await self._backend.fetch(model_id, progress)
            await self._backend.claim(model_id)

        return ProgressLines(job, lambda: line, {"complete": True})
