"""The models that a kit is to carry, and the systems that cannot run them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.cli.agents.agent_lookup import home_names, store_of
from meshinfer.cli.agents.model_choice import weights_to_get
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.conversation.autostart import keep_name
from meshinfer.cli.model_files.exporting import ModelToExport
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.cli.output.terminal import warn
from meshinfer.cli.share.kit.systems import SYSTEMS, WINDOWS, KitSystem
from meshinfer.models.catalogue import ALL_KNOWN, FORMS, open_alias, resolve
from meshinfer.models.companions import missing_companion
from meshinfer.models.formats.extras import LLAMA, VLM, extra_title
from meshinfer.models.manifest import has_code
from meshinfer.models.pull import is_path
from meshinfer.models.sources.other_stores import find_model
from meshinfer.planning.files.model_form import GGUF_FORM
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.kit.contents import KitContents
from meshinfer.wire.messages import ModelInfo


@dataclass(frozen=True, slots=True)
class NamedModel:
    """A model that the user has named for a kit. It may not be stored yet."""

    typed: str
    what: str
    """Its id, or what else `pull` takes."""
    size_bytes: int
    """0 if it is unknown."""
    card: ModelCard | None
    """None unless it is stored."""


def find_models(names: Sequence[str], systems: Collection[KitSystem], home: Path, api_key: str) -> list[NamedModel]:
    """Raises UnknownModel for a name that cannot be pulled."""
    store, found = store_of(home), list[NamedModel]()
    stored = {each.info.card.model_id: each for each in store.manifests()}
    known, sizes = home_names(home, api_key, stored), {each.model_id: each.size_bytes for each in ALL_KNOWN}
    sizes |= {form.model_id: form.size_bytes for forms in FORMS.values() for form in forms}
    for typed in dict.fromkeys(names):
        what = typed if is_path(typed) else weights_to_get(typed, known)
        if what not in known.held and WINDOWS in systems and (alias := open_alias(typed, what)):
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
    """Store the models and draft models that this laptop lacks. Names of the same weights become one export."""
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


def extras_for(cards: Iterable[ModelCard]) -> set[str]:
    """The extras without which one of these models does not run, or takes no images."""
    needed = set[str]()
    for card in cards:
        needed |= {card.extra, card.vision.extra if card.vision else "", LLAMA * (card.engine_names == (LLAMA,))}
    return needed & {LLAMA, VLM}


def model_warnings(info: ModelInfo, contents: KitContents) -> Iterator[str]:
    """Say which systems of the kit cannot run the model, or only slowly."""
    card = info.card
    with_llama = {system for file in contents.files if file.role == "llama" for system in file.systems}
    lacking = {
        LLAMA: [each for each in contents.systems if each not in with_llama],
        VLM: [] if VLM in contents.extras else contents.systems,
    }
    for extra in sorted(extras_for([card])):
        if titles := " and ".join(SYSTEMS[each].title for each in lacking[extra] if each in SYSTEMS):
            only_images = extra != card.extra and card.engine_names != (extra,)
            loss = f"cannot pass images to {card.model_id}" if only_images else f"cannot run {card.model_id}"
            yield f"{titles} {loss} without {extra_title(extra)}. Add `--extra {extra}` while this laptop is online."
    if WINDOWS.name in contents.systems and LLAMA not in card.engine_names:
        yield (
            f"Windows runs {card.model_id} only on MLX, which is about ten times slower there unless it has an NVIDIA "
            "GPU and `--extra cuda`. Prefer a GGUF form of the model."
        )
    if has_code(info):
        yield f"{card.model_id} has its own code. Each laptop runs it only after `meshinfer pull {card.model_id} --trust-code`."
