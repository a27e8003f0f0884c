"""Resolves model names for all routes, by applying `model_names` to the mesh and to other programs' stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace

import trio

from meshinfer.api.backend import Backend, nameable_models
from meshinfer.api.naming.model_names import MAX_NAME_CHARACTERS, MeantModel, ModelNames, plain_name
from meshinfer.api.parameters.request_fields import model_id_of
from meshinfer.api.security.access import IS_OWNER_CALLING
from meshinfer.base.errors import Forbidden, Refused, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import own_dormancy
from meshinfer.models.ollama_names import is_of_ollama
from meshinfer.models.sources.other_stores import FoundModel, find_model, installed_models, judged
from meshinfer.models.versions import displaced_versions, namesake_records
from meshinfer.wire.model_records import PRIVATE

_searching = trio.CapacityLimiter(1)
"""One search of other programs' stores at a time. Concurrent searches would starve the event loop."""
_ANNOUNCE_SECONDS = 10.0
"""How long to wait for a newly stored model to appear on this node's card, which is refreshed every 2 s."""
_COMPARE_SECONDS = 2.0
"""Time limit for comparing a local Ollama model with another laptop's model of the same name."""
_listing = trio.CapacityLimiter(1)
_HEADERS_SECONDS = 3.0
"""How long a model list waits for the file headers of other programs' models.

Each header is read once. Models whose headers are not read in time are listed unchecked.
"""


def names_in(backend: Backend, more: Iterable[ModelId] = ()) -> ModelNames:
    """Return a name resolver for the mesh's models and the additional model ids in `more`.

    It knows this laptop's private models only while its owner is calling.
    """
    records = (each for each in backend.registry.records if each.kind != PRIVATE or IS_OWNER_CALLING.get())
    namesakes = namesake_records(backend.topology().nodes, backend.node_id, backend.registry.found_namesakes)
    return ModelNames([*nameable_models(backend), *more], [*records, *namesakes])


async def known_model(backend: Backend, name: str, more: Iterable[ModelId] = ()) -> MeantModel | None:
    """Resolve a name to a model in the mesh or in another program's store, without importing it.

    Raises:
        UnknownModel: the name matches several models.
        Refused: the name refers to a local model that clashes with another laptop's and is not renamed in time.
    """
    if len(name) > MAX_NAME_CHARACTERS:
        return None
    more = tuple(more)
    if any(card.is_dormant for card in backend.topology().nodes) and not _is_held(names_in(backend, more), name):
        await own_dormancy().await_mesh()  # a dormant node may not have announced a new model yet
    with trio.CancelScope() as renaming:
        while (resolved := await _meant_here(backend, name, more)) and _is_displaced(backend, resolved.model_id):
            renaming.deadline = min(renaming.deadline, trio.current_time() + _ANNOUNCE_SECONDS)
            await trio.sleep(0.1)
        return resolved
    raise Refused(
        f"another laptop has a different {name}, and this one cannot be renamed yet", do="see `meshinfer logs`"
    )


def _is_held(names: ModelNames, name: str) -> bool:
    with suppress(UnknownModel):  # the name matches several models
        return (meant := names.exact(name) or names.resolve(name, None)) is not None and meant.model_id in names.held
    return False


async def model_with_id(backend: Backend, text: str) -> MeantModel | None:
    """Resolve `text` like `known_model`, but take a model id literally.

    The id is not redirected to this node's own version of a model with the same name.
    """
    return await known_model(backend, names_in(backend).name_of_id(text))


async def _meant_here(backend: Backend, name: str, more: tuple[ModelId, ...]) -> MeantModel | None:
    """Resolve a model name as seen from this node.

    A model in the local Ollama store takes precedence over a different model of the same name on another node.
    """
    resolved = await _resolved(names_in(backend, more), name)
    if resolved is None or resolved.own or resolved.found or not is_of_ollama(resolved.model_id):
        return resolved
    # The laptop that stores the model is away, so search the local stores.
    if resolved.model_id not in {*more, *(each.model_id for each in backend.models())}:
        found = await _find(resolved.model_id)
        return replace(resolved, found=found) if found and not found.problem else resolved
    with trio.move_on_after(_COMPARE_SECONDS):
        await backend.registry.compare_found()
    return await _resolved(names_in(backend, more), name)


async def found_to_list(backend: Backend) -> dict[str, FoundModel]:
    """Return the usable models that only this machine's Ollama or LM Studio holds, by name. Reads no weights."""
    found: list[FoundModel] = []

    def search() -> None:
        found.extend(installed_models())
        for at, model in enumerate(found):
            if names.id_here(model.model_id) not in held:
                found[at] = judged(model)

    names, held = names_in(backend), {each.model_id for each in backend.models()}
    with trio.move_on_after(_HEADERS_SECONDS):
        await trio.to_thread.run_sync(search, abandon_on_cancel=True, limiter=_listing)
    listed: dict[str, FoundModel] = {}
    for model in tuple(found):
        if not model.problem and (model_id := names.id_here(model.model_id)) not in held:
            is_taken = (resolved := names.exact(model.name)) and (resolved.own or resolved.model_id != model_id)
            listed[model_id if is_taken else plain_name(model.name)] = replace(model, model_id=model_id)
    return listed


async def _resolved(names: ModelNames, name: str) -> MeantModel | None:
    if not (resolved := names.exact(name)):
        resolved = names.resolve(name, await _find(name))
    # No node stores the model, but another program may have one of that name.
    if resolved and not (resolved.own or resolved.found) and resolved.model_id not in names.held:
        return replace(resolved, found=await _find(resolved.model_id))
    return resolved


async def _find(name: str) -> FoundModel | None:
    async with _searching:
        return await trio.to_thread.run_sync(find_model, name)


def _is_displaced(backend: Backend, model_id: ModelId) -> bool:
    versions = displaced_versions(backend.topology().nodes, backend.node_id, backend.registry.deletions)
    return any(each.model_id == model_id for each in versions)


async def look_up(backend: Backend, name: str, more: Iterable[ModelId] = ()) -> MeantModel:
    """Resolve a name to a known model, or else to its id in the catalogue or on the hub.

    Raises:
        UnknownModel: the name is invalid, or matches several models.
    """
    return await known_model(backend, name, more) or MeantModel(model_id_of(name))


async def usable_model(backend: Backend, name: str) -> MeantModel:
    """Resolve a name like `look_up`, but raise UnknownModel if the name or its weights were deleted."""
    resolved = await known_model(backend, name)
    names_in(backend).require_usable(name, resolved)
    return resolved or MeantModel(model_id_of(name))


async def model_to_run(backend: Backend, name: str, *, may_store: bool = True) -> MeantModel:
    """Resolve a name to a usable model, and import it if only another program holds it.

    The import downloads nothing, but can raise the same errors as a pull.
    """
    return await import_if_needed(backend, await usable_model(backend, name), may_store=may_store)


async def up_to_date(backend: Backend, resolved: MeantModel) -> MeantModel:
    """Wait until a model imported from another program matches that program's copy. Imports no new model."""
    is_followed = not resolved.found and await backend.wait_until_current(resolved.model_id)
    # The model was deleted from its source program's store, but a different program may still hold it.
    if is_followed and resolved.model_id not in nameable_models(backend):
        found = await trio.to_thread.run_sync(find_model, resolved.model_id)
        return replace(resolved, found=found if found and found.model_id == resolved.model_id else None)
    return resolved


async def import_if_needed(backend: Backend, resolved: MeantModel, *, may_store: bool = True) -> MeantModel:
    """Bring a model up to date, and import it if only another program holds it.

    Raises Forbidden if an import is needed and `may_store` is false.
    """
    if found := (await up_to_date(backend, resolved)).found:
        if not may_store:
            raise Forbidden(f"only the owner may add {found.model_id} to the mesh", do="ask the owner to run it once")
        keep_name = name_keeper(backend, found.name)
        await backend.take(found.model_id)
        await keep_name(found.model_id)
        with trio.move_on_after(_ANNOUNCE_SECONDS):
            await wait_until(lambda: any(each.model_id == found.model_id for each in backend.models()), 0.1)
    return replace(resolved, found=None)


def name_keeper(backend: Backend, name: str) -> Callable[[ModelId], Awaitable[None]]:
    """Return a callback that lists a pulled model under `name`. Create it before the pull, and call it after."""
    held = nameable_models(backend)

    async def keep(model_id: ModelId) -> None:
        await backend.registry.put(ModelNames(held, names_in(backend).records).after_pull(name, model_id))

    return keep
