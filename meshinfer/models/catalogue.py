"""The models of this node, and the known models with aliases (`catalogue.toml`).

The list has a small model for a first try, and the most used models for each amount of memory. Any other hub
repository in mlx-lm's or GGUF format can be pulled by its full name.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from importlib.resources import files

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models.formats.extras import install_command, installed_extras
from meshinfer.models.ollama_names import LATEST, models_named
from meshinfer.models.sources.hub_address import repository_of
from meshinfer.models.sources.quantisations import split_tag, typed_name, usual_tags, with_tag
from meshinfer.models.store import ModelStore

NAMED_MODELS = 8
"""Limit for the model names in an error message."""
SMOLLM2_ID = ModelId("smollm2-135m")


@dataclass(frozen=True, slots=True)
class KnownModel:
    """A model that can be pulled by a short name."""

    alias: str
    model_id: ModelId
    size_bytes: int
    """Approximate; the exact size is known after the pull."""
    about: str


_LISTED = tomllib.loads(files("meshinfer.models").joinpath("catalogue.toml").read_text(encoding="utf-8"))["models"]
KNOWN = tuple(KnownModel(row["alias"], ModelId(row["model_id"]), row["size_bytes"], row["about"]) for row in _LISTED)
EDITIONS: Mapping[str, int] = {row["alias"]: row["edition"] for row in _LISTED}
"""For each alias, the edition of the list that added it."""

_BY_NAME = {name.casefold(): known for known in KNOWN for name in (known.alias, known.model_id)}


@dataclass(frozen=True, slots=True)
class CatalogueEntry:
    """One line of `meshinfer models list`."""

    model_id: ModelId
    alias: str
    """Empty if there is none."""
    held: bool
    """True: complete and verified on this node. False: can be pulled."""
    size_bytes: int
    """Approximate if the model is not stored here; 0 if unknown."""
    about: str
    partial_bytes: int = 0
    """Bytes on disk of a running or interrupted pull. Pulling again continues it; `rm` deletes them."""


def catalogue(store: ModelStore) -> tuple[CatalogueEntry, ...]:
    """The models of this node, then interrupted pulls, then known models that can be pulled, smallest first."""
    held, partial = {model.model_id: model for model in store.held()}, store.unfinished()
    stored: list[CatalogueEntry] = []
    for model_id, model in held.items():
        known = _BY_NAME.get(model_id.casefold())
        alias, about = (known.alias, known.about) if known else ("", _origin(store, model_id))
        about += _lacking(store, model_id)
        stored.append(CatalogueEntry(model_id, alias, held=True, size_bytes=model.file_bytes, about=about))
    available = [
        CatalogueEntry(
            known.model_id,
            known.alias,
            held=False,
            size_bytes=known.size_bytes,
            about=known.about,
            partial_bytes=partial.pop(known.model_id, 0),
        )
        for known in KNOWN
        if known.model_id not in held
    ]
    interrupted = [
        CatalogueEntry(model_id, "", held=False, size_bytes=0, about="partly pulled", partial_bytes=partial_bytes)
        for model_id, partial_bytes in partial.items()
        if model_id not in held
    ]
    return (*stored, *interrupted, *available)


def parse_model_name(text: str, held: Collection[str] = ()) -> ModelId:
    """The id of the model with this alias, id or address on the hub, or with this name in Ollama's form.

    An id among `held` beats the catalogue: the model may have been stored before the catalogue got that name.
    `owner/name` and `owner/name:Q4_K_M` stand for each other if only one of them is held.

    Raises:
        BadInput: `text` is none of these.
    """
    text = repository_of(text.strip().removesuffix(LATEST))
    if text in held:
        return ModelId(text)
    if known := _BY_NAME.get(text.casefold()):
        return known.model_id
    repository, tag = split_tag(text)
    usual = usual_tags(repository)
    same = [repository] if tag in usual else [] if tag else [with_tag(repository, each) for each in usual]
    if found := next((each for each in same if each in held), None):
        return ModelId(found)
    tagged = models_named(text, (known.model_id for known in KNOWN)) if ":" in text else []
    return tagged[0] if len(tagged) == 1 else parse_model_id(text)


def resolve(text: str, store: ModelStore | None = None) -> ModelId:
    """The id of the model that a user names by an alias, by the id of a stored model or a part of it, or by `owner/name`.

    Raises:
        BadInput: `text` is not a valid id.
        UnknownModel: `text` is a short name that is not known. The text suggests similar ones.
    """
    held = [model.model_id for model in store.held()] if store else []
    model_id = parse_model_name(text, held)
    if model_id in held or "/" in model_id or model_id.casefold() in _BY_NAME:
        return model_id
    if len(meant := models_named(text, held)) == 1:
        return meant[0]
    names = {name.casefold(): name for name in (*held, *(known.alias for known in KNOWN))}
    near = [names[match] for match in get_close_matches(text.casefold(), list(names), n=3, cutoff=0.4)]
    raise UnknownModel(
        f"no model is called {text!r}",
        expected=f"perhaps {' or '.join(near)}" if near else "`owner/name` of the hub, or a name of the list",
        do="`meshinfer models list` shows the names",
    )


def not_in_mesh(model_id: ModelId, held: Iterable[ModelId]) -> UnknownModel:
    """The error for a model that no live node stores. It names the `held` models and says how to get the missing one."""
    names = sorted(set(held))
    more = f" or {len(names) - NAMED_MODELS} more" if len(names) > NAMED_MODELS else ""
    known = _BY_NAME.get(model_id.casefold())
    named = known.alias if known else model_id
    return UnknownModel(
        f"no node has the model {named!r}",
        expected=f"one that is here: {', '.join(names[:NAMED_MODELS])}{more}" if names else "",
        do=f"run `meshinfer models pull {named}` on a node"
        if known or "/" in model_id
        else "`meshinfer models list` shows what there is and what can be pulled",
    )


def _origin(store: ModelStore, model_id: ModelId) -> str:
    """Where a stored model came from, without digests and revisions."""
    manifest = store.manifest(model_id)
    kind, _, place = manifest.source.partition(" ") if manifest else ("", "", "")
    if kind == "ollama":
        return f"from Ollama's {place}"
    if kind == "peer":
        return "from another node"
    place = re.sub(r"@[0-9a-f]{40}$| of [0-9]+ bytes, [0-9]+$", "", place)
    if kind == "hub":
        place = typed_name(place)
    return f"from {kind} {place}" if kind else ""


def _lacking(store: ModelStore, model_id: ModelId) -> str:
    """A remark about a stored model whose extra this node does not have."""
    extra = info.card.extra if (info := store.info(model_id)) else ""
    return f"; runs here after `{install_command(extra)}`" if extra and extra not in installed_extras() else ""
