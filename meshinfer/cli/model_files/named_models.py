"""Finds the models that a user has named for an export or a kit, and pulls the missing ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.cli.agents.agent_lookup import home_names, store_of
from meshinfer.cli.agents.model_choice import weights_to_get
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.model_files.exporting import ModelToExport
from meshinfer.cli.model_files.pulled_names import keep_name
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.output.terminal import warn
from meshinfer.models.catalogue import ALL_KNOWN, FORMS, open_alias, resolve
from meshinfer.models.companions import missing_companion
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.sources.other_stores import find_model
from meshinfer.planning.files.model_form import GGUF_FORM
from meshinfer.planning.model_card import ModelCard


@dataclass(frozen=True, slots=True)
class NamedModel:
    """A model that the user has named for an export. It may not be stored yet."""

    typed: str
    what: str
    """The model's id, or any other source that `pull` accepts."""
    size_bytes: int
    """The model's size, or 0 if it is unknown."""
    card: ModelCard | None
    """The model's card, or None if the model is not stored on this laptop."""


def find_models(names: Sequence[str], home: Path, api_key: str, *, for_windows: bool = False) -> list[NamedModel]:
    """Resolve the names that the user typed to models. Raises UnknownModel for a name that cannot be pulled."""
    store, found = store_of(home), list[NamedModel]()
    stored = {each.info.card.model_id: each for each in store.manifests()}
    known, sizes = home_names(home, api_key, stored), {each.model_id: each.size_bytes for each in ALL_KNOWN}
    sizes |= {form.model_id: form.size_bytes for forms in FORMS.values() for form in forms}
    for typed in dict.fromkeys(names):
        what = typed if is_path(typed) else weights_to_get(typed, known)
        if what not in known.held and for_windows and (alias := open_alias(typed, what)):
            # Both engines run the GGUF form, and Windows has CPU kernels only in llama.cpp.
            what = next((form.model_id for form in FORMS.get(alias, ()) if form.name == GGUF_FORM), what)
        if manifest := stored.get(ModelId(what)):
            size_bytes = ModelToExport.of(ModelId(what), [], home, api_key).size_bytes
            found.append(NamedModel(typed, what, size_bytes, manifest.info.card))
            continue
        if not (other := find_model(typed)) and not (is_path(what) or what in known.held):
            resolve(what, store)
        found.append(
            NamedModel(
                typed, typed if other else what, other.size_bytes if other else sizes.get(ModelId(what), 0), None
            )
        )
    return found


def pull_models(models: Sequence[NamedModel], home: Path, api_key: str) -> list[ModelToExport]:
    """Pull the models and draft models that this laptop lacks. Several names for the same weights become one export."""
    names = dict[ModelId, list[str]]()
    for model in models:
        if (card := model.card) is None:
            before = home_names(home, api_key, [each.model_id for each in store_of(home).held()])
            card = get_model(model.what, home, api_key, check_for_update=False).card
            keep_name(model.typed, card.model_id, before, home, api_key)
        names.setdefault(card.model_id, []).append(model.typed)
    for model_id in names:
        try:
            if draft := missing_companion(
                model_id, settings_of(home), [each.model_id for each in store_of(home).held()]
            ):
                get_model(draft, home, api_key, check_for_update=False)
        except MeshinferError as error:
            warn(f"{model_id} goes without its draft model, so it decodes more slowly: {error}")
    return [ModelToExport.of(model_id, typed, home, api_key) for model_id, typed in names.items()]
