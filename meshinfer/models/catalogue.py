"""Lists the models stored on this node, and the known models that have aliases in `catalogue.toml`.

The catalogue has a small model for a first try, and the most used models for each amount of memory. Any other hub
repository in mlx-lm's or GGUF format can be pulled by its full name.

A known model has two *forms*, each with its own id: mlx-lm's files (`alias:mlx`) and a GGUF file (`alias:gguf`). It may
also have *variants*, such as a 3-bit quantisation or a file with an MTP head. An alias without a suffix means the first
stored form or variant. If none is stored, `models.forms` chooses which to pull.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from functools import partial
from importlib.resources import files
from math import ceil
from typing import Any

from meshinfer.base.errors import UnknownModel
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.models.catalogue_cards import catalogue_card
from meshinfer.models.formats.extras import LLAMA, install_command, installed_extras
from meshinfer.models.formats.gguf_architectures import VERDICTS
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES
from meshinfer.models.ollama_names import LATEST, models_named, ollama_id
from meshinfer.models.sources.hub_address import repository_of
from meshinfer.models.sources.quantisations import split_tag, typed_name, usual_tags, with_tag
from meshinfer.models.store import ModelStore
from meshinfer.planning.devices.engines import DEFAULT_ALONE
from meshinfer.planning.files.model_form import GGUF_FORM, MLX_FORM, USUAL_BITS, ModelForm
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.engines import DEFAULT_ENGINE, LLAMA_ENGINE

NAMED_MODELS = 8
"""Maximum number of model names listed in an error message."""
SMOLLM2_ID = ModelId("smollm2-135m")


@dataclass(frozen=True, slots=True)
class KnownModel:
    """A model that can be pulled by a short name."""

    alias: str
    model_id: ModelId
    size_bytes: int
    """Approximate download size. The exact size is known after the pull."""
    about: str


def _known(rows: Iterable[Mapping[str, Any]]) -> tuple[KnownModel, ...]:
    return tuple(KnownModel(row["alias"], ModelId(row["model_id"]), row["size_bytes"], row["about"]) for row in rows)


_FILE = tomllib.loads(files("meshinfer.models").joinpath("catalogue.toml").read_text(encoding="utf-8"))
_LISTED = _FILE["models"]
KNOWN = _known(_LISTED)
"""The catalogue's language models."""
KNOWN_EMBEDDERS = _known(_FILE["embedders"])
"""The catalogue's embedders. They match only by full name, so that a partial name never selects one for a chat."""
ALL_KNOWN = (*KNOWN, *KNOWN_EMBEDDERS)
_EMBEDDER_BY_NAME = {
    name: known
    for known, row in zip(KNOWN_EMBEDDERS, _FILE["embedders"], strict=True)
    for name in (known.alias, *(f"{known.alias}:{tag}" for tag in row.get("tags", ())))
}
EDITIONS: Mapping[str, int] = {row["alias"]: row["edition"] for row in _LISTED}
"""For each alias, the edition (version number) of the catalogue in which it first appeared."""

_BY_NAME = {name.casefold(): known for known in ALL_KNOWN for name in (known.alias, known.model_id)}
_SHORT_NAMES: Mapping[str, str] = {row["short_name"]: row["alias"] for row in _LISTED if "short_name" in row}


def _card_as_pulled(model_id: str) -> ModelCard:
    """The model card of a catalogue model, including the separate MTP head that is downloaded with it."""
    card, head = catalogue_card(model_id), _HEADS.get(model_id)
    return replace(card, mtp=replace(mtp, separate_for=())) if head and (mtp := catalogue_card(head).mtp) else card


def _described(form: ModelForm) -> ModelForm:
    return replace(form, describe=partial(_card_as_pulled, form.model_id))


def _forms_in(row: Mapping[str, Any]) -> tuple[ModelForm, ModelForm]:
    active, gguf = row.get("active_weights", 0), row["gguf"]
    # Treat a hybrid model's GGUF form as unable to run on MLX, so that its MLX form is preferred. On MLX, the GGUF form
    # would lack images, adapters and tensor parallelism.
    runs_on_mlx = gguf["architecture"] in ARCHITECTURES and not ARCHITECTURES[gguf["architecture"]].is_hybrid
    usual = (
        ModelForm(
            MLX_FORM,
            ModelId(row["model_id"]),
            row["size_bytes"],
            DEFAULT_ALONE,
            row.get("extra", ""),
            active,
            is_mxfp4="MXFP4" in row["model_id"],
            has_resident_experts=gguf["architecture"].startswith("inkling"),
        ),
        ModelForm(
            GGUF_FORM,
            ModelId(with_tag(*gguf["name"].split(":"))),
            gguf["size_bytes"],
            (DEFAULT_ENGINE, LLAMA_ENGINE) if runs_on_mlx else (LLAMA_ENGINE,),
            "" if runs_on_mlx else LLAMA,
            active,
            splits=gguf.get("splits", VERDICTS[gguf["architecture"]] == "splits"),
            grows_if_converted=not gguf["name"].endswith(":MXFP4"),
            is_mxfp4=":MXFP4" in gguf["name"],
        ),
    )
    return _described(usual[0]), _described(usual[1])


FORMS: Mapping[str, tuple[ModelForm, ModelForm]] = {row["alias"]: _forms_in(row) for row in _LISTED if "gguf" in row}
"""The MLX form and the GGUF form, by alias. Models with only one form are not among them."""


def _choices_in(row: Mapping[str, Any]) -> tuple[ModelForm, ...]:
    if "gguf" not in row and "extra" in row:
        model_id, active = ModelId(row["model_id"]), row.get("active_weights", 0)
        return (_described(ModelForm(MLX_FORM, model_id, row["size_bytes"], DEFAULT_ALONE, row["extra"], active)),)
    if "gguf" not in row:
        return (_described(ModelForm(GGUF_FORM, ModelId(row["model_id"]), row["size_bytes"], (LLAMA_ENGINE,), LLAMA)),)
    mlx, gguf = FORMS[row["alias"]]
    variants: list[ModelForm] = []
    rows: list[dict[str, Any]] = row.get("variants", [])
    for each in sorted(rows, key=lambda each: (-each["bits"], -each["size_bytes"])):
        repository, _, tag = each["name"].partition(":")
        form = replace(gguf if tag else mlx, model_id=with_tag(repository, tag), size_bytes=each["size_bytes"])
        variants.append(_described(replace(form, bits=each["bits"], is_reduced=each["bits"] < USUAL_BITS)))
    return mlx, gguf, *variants


CHOICES: Mapping[str, tuple[ModelForm, ...]] = {
    row["alias"]: _choices_in(row)
    for row in _LISTED
    if "gguf" in row or "extra" in row or split_tag(row["model_id"])[1]
}
"""For each alias, the files that a pull chooses among: MLX and GGUF forms, then variants.

The tiny starter models have no entry.
"""


_EARLIER = {
    FORMS[row["alias"]][1].model_id: [with_tag(*name.split(":"))]
    for row in _LISTED
    if (name := row.get("gguf", {}).get("earlier"))
}


def _spellings(model_id: str) -> list[str]:
    """All ids that refer to the same files as `model_id`, such as `owner/name` and `owner/name:Q4_K_M`."""
    repository, tag = split_tag(model_id)
    usual = usual_tags(repository)
    return [
        model_id,
        *([repository] if tag in usual else [] if tag else [with_tag(repository, each) for each in usual]),
        *_EARLIER.get(ModelId(model_id), ()),
    ]


_FORM_BY_ID = {
    spelled: (alias, form)
    for alias in FORMS
    for form in CHOICES[alias]
    for spelled in (_spellings(form.model_id) if form.name == GGUF_FORM else [form.model_id])
}


def held_as(model_id: str, held: Collection[str]) -> ModelId | None:
    """The id in `held` (the stored models) that refers to the same files as `model_id`, or None."""
    return next((ModelId(each) for each in _spellings(model_id) if each in held), None)


def alias_of(model_id: str) -> str:
    """The catalogue alias of a form's or variant's id; empty for any other id."""
    return _FORM_BY_ID[model_id][0] if model_id in _FORM_BY_ID else ""


def _is_variant(model_id: str) -> bool:
    return bool(alias := alias_of(model_id)) and _FORM_BY_ID[model_id][1] not in FORMS[alias]


_HEADS = {row["model_id"]: ModelId(row["head"]) for row in _LISTED if "head" in row}
KNOWN_HEADS = frozenset(_HEADS.values())
"""Separate MTP heads. They cannot run alone."""
_DRAFTS = {row["alias"]: row["draft"] for row in _LISTED if "draft" in row}
_WITH_HEAD = {row["alias"]: row["with_head"] for row in _LISTED if "with_head" in row}


def companion_of(model_id: str) -> ModelId | None:
    """The separate MTP head of a known model, or its draft model in the same form."""
    if draft := _DRAFTS.get(alias_of(model_id)):
        return next(form.model_id for form in FORMS[draft] if form.name == _FORM_BY_ID[model_id][1].name)
    return _HEADS.get(model_id)


def pull_for_drafts(model_id: str) -> str:
    """The name to pull to enable speculative decoding: a draft model, an MTP head, or a variant with one built in."""
    return companion_of(model_id) or ("" if _is_variant(model_id) else _WITH_HEAD.get(alias_of(model_id), ""))


def companions_among(held: Collection[str]) -> set[str]:
    """The stored models that are auxiliary: MTP heads, and the draft models of other stored models.

    They are never chosen as a client's default model.
    """
    return set(held).intersection([*KNOWN_HEADS, *map(companion_of, held)])


def is_alias(text: str) -> bool:
    """Whether `text` is exactly the alias or id of a model in the catalogue, or of one of its forms."""
    name = text.strip().removesuffix(LATEST).casefold()
    return name.removesuffix(f":{MLX_FORM}").removesuffix(f":{GGUF_FORM}") in _BY_NAME


def forms_named(text: str) -> tuple[ModelForm, ...]:
    """The forms that an alias or a tagged Ollama name can mean. The suffix `:mlx` or `:gguf` selects a single form."""
    name = text.strip().removesuffix(LATEST).casefold()
    start, _, wanted = name.rpartition(":")
    name, wanted = (start, wanted) if wanted in {MLX_FORM, GGUF_FORM} else (name, "")
    name = _SHORT_NAMES.get(name, name)
    if name not in FORMS and ":" in name and "/" not in name:
        tagged = models_named(name, (known.model_id for known in KNOWN))
        wanted = wanted or (MLX_FORM if re.search(r"mlx|\dbit", name) else "")
        name = alias_of(tagged[0]) if len(tagged) == 1 else ""
    return tuple(form for form in FORMS.get(name, ()) if wanted in {"", form.name})


def open_alias(typed: str, meant: str) -> str:
    """The alias of a resolved model if the user left its format (MLX or GGUF) open; otherwise empty.

    `typed` is the name that the user entered, and `meant` is the id that it resolved to.
    """
    is_open = "/" not in typed and len(forms_named(typed)) != 1 and not _is_variant(meant)
    return alias_of(meant) if is_open else ""


def name_for_mlx(text: str, held: Collection[str]) -> str:
    """Narrow a model name so that it cannot resolve to a GGUF form that MLX does not run.

    Such an ambiguous name is replaced by the id of the MLX form. Other names, and the ids of stored models (`held`),
    are returned unchanged.
    """
    forms = forms_named(text)
    is_open = len(forms) == 2 and text.strip().removesuffix(LATEST) not in held
    return forms[0].model_id if is_open and DEFAULT_ENGINE not in forms[1].engines else text


def instead_of(name: str, architecture: str, size_bytes: int) -> str:
    """Advice for an Ollama model that cannot run: pull the catalogue's model of the same name or architecture."""
    named = models_named(name, (known.model_id for known in KNOWN))
    related = [row["model_id"] for row in _LISTED if row.get("gguf", {}).get("architecture") == architecture]
    candidates = (_BY_NAME[model_id.casefold()] for model_id in named or related)
    if (known := min(candidates, key=lambda each: abs(each.size_bytes - size_bytes), default=None)) is None:
        family = name.rpartition("/")[2].partition(":")[0]
        return f"find another file of it with `meshinfer models search {family}`"
    return f"take the catalogue's {'equivalent' if named else 'closest model'}: `meshinfer pull {known.alias}`"


def about_form(alias: str, form_name: str) -> str:
    """The catalogue's one-line description of a model, adapted to its MLX or GGUF form."""
    about = _BY_NAME[alias].about
    return about if form_name == MLX_FORM else about.replace("; needs mlx-vlm", "")


def licence_note(name: str) -> str:
    """A sentence to show before the download of this alias or id, if its licence limits who may use it."""
    known = _BY_NAME.get(name.strip().removesuffix(LATEST).casefold())
    row = next((row for row in _LISTED if known and row["alias"] == known.alias and "licence" in row), None)
    return f"{row['alias']} has {row['licence']}. Read it at https://huggingface.co/{row['model_id']}" if row else ""


def may_mean(name: str, model_id: str) -> bool:
    """Whether `name` may match `model_id`.

    An MTP head matches only names with "mtp", or it would make its model's short names ambiguous.
    """
    return model_id not in KNOWN_HEADS or "mtp" in name.casefold()


def held_named(name: str, held: Collection[ModelId]) -> list[ModelId]:
    """The stored models (`held`) that match an Ollama-style name.

    A GGUF form also matches the names of the same model's MLX form.
    """
    held = [each for each in held if may_mean(name, each)]
    twins = {FORMS[alias_of(each)][0].model_id: each for each in held if alias_of(each)}
    return models_named(name, held) or [twins[each] for each in models_named(name, twins)]


def in_held_form(model_id: ModelId, held: Collection[str]) -> ModelId:
    """Map an MLX form's id to the model's GGUF form or variant, if only that is among `held`.

    This is needed because settings store an alias as the id of its MLX form.
    """
    alias = alias_of(model_id)
    return parse_model_name(alias, held) if alias and model_id == FORMS[alias][0].model_id else model_id


@dataclass(frozen=True, slots=True)
class CatalogueEntry:
    """One line of `meshinfer models list`."""

    model_id: ModelId
    alias: str
    """The model's short name, or empty if it has none."""
    held: bool
    """True: complete and verified on this node. False: can be pulled."""
    size_bytes: int
    """Approximate if the model is not stored here; 0 if unknown."""
    about: str
    partial_bytes: int = 0
    """Bytes on disk of a running or interrupted pull. Pulling again continues it; `rm` deletes them."""


def catalogue(store: ModelStore, chosen: Mapping[str, ModelId] | None = None) -> tuple[CatalogueEntry, ...]:
    """The models of this node, then interrupted pulls, then known models that can be pulled, smallest first.

    `chosen` has the id that an alias stands for on this mesh. By default that is the stored form, or else the MLX form.
    """
    chosen = chosen or {}
    held, partial = {model.model_id: model for model in store.held()}, store.unfinished()
    stored: list[CatalogueEntry] = []
    for model_id, model in held.items():
        known = _BY_NAME.get(model_id.casefold())
        alias, about = (known.alias, known.about) if known else ("", _origin(store, model_id))
        if model_id in _FORM_BY_ID and not (known and _is_variant(model_id)):
            alias, form = _FORM_BY_ID[model_id]
            about = about_form(alias, form.name) + f"; in {ceil(form.bits)} bits" * form.is_reduced
            if model_id != (chosen.get(alias) or parse_model_name(alias, held)):
                alias = "" if _is_variant(model_id) else f"{alias}:{form.name}"
        about += _lacking(store, model_id)
        stored.append(CatalogueEntry(model_id, alias, held=True, size_bytes=model.file_bytes, about=about))
    available: list[CatalogueEntry] = []
    for known in ALL_KNOWN:
        model_id = chosen.get(known.alias) or in_held_form(known.model_id, held)
        size_bytes, about = known.size_bytes, known.about
        if model_id in _FORM_BY_ID:
            form = _FORM_BY_ID[model_id][1]
            size_bytes, about = form.size_bytes, about_form(known.alias, form.name)
        if model_id not in held:
            available.append(CatalogueEntry(model_id, known.alias, False, size_bytes, about, partial.pop(model_id, 0)))
    interrupted = [
        CatalogueEntry(model_id, "", held=False, size_bytes=0, about="partly pulled", partial_bytes=partial_bytes)
        for model_id, partial_bytes in partial.items()
        if model_id not in held
    ]
    return (*stored, *interrupted, *available)


def parse_model_name(text: str, held: Collection[str] = ()) -> ModelId:
    """Convert an alias, id, hub URL or Ollama-style name to a model id.

    The id of a stored model (in `held`) takes precedence over the catalogue: the model may have been stored before the
    catalogue got that name. `owner/name` and `owner/name:Q4_K_M` are interchangeable if only one of them is stored.

    Raises:
        BadInput: `text` is not a valid model name.
    """
    text = repository_of(text.strip().removesuffix(LATEST))
    if text in held:
        return ModelId(text)
    if forms := forms_named(text):
        forms = CHOICES[alias_of(forms[0].model_id)] if forms[1:] else forms
        return next(filter(None, (held_as(form.model_id, held) for form in forms)), forms[0].model_id)
    # A stored copy of Ollama's embedder of this name is the same model, so it matches too.
    if known := _EMBEDDER_BY_NAME.get(text.casefold()):
        return next((each for each in (known.model_id, ollama_id(text)) if each and each in held), known.model_id)
    if known := _BY_NAME.get(text.casefold()):
        return known.model_id
    if (known := _BY_NAME.get(text.casefold().removesuffix(f":{GGUF_FORM}"))) and split_tag(known.model_id)[1]:
        return known.model_id  # the model has only a GGUF form
    if found := held_as(text, held):
        return found
    tagged = models_named(text, (known.model_id for known in KNOWN)) if ":" in text else []
    return tagged[0] if len(tagged) == 1 else parse_model_id(text)


def resolve(text: str, store: ModelStore | None = None) -> ModelId:
    """Resolve a user's model name: an alias, a full or partial id of a stored model, or `owner/name`.

    Raises:
        BadInput: `text` is not a valid id.
        UnknownModel: `text` is a short name that is not known. The text suggests similar ones.
    """
    held = [model.model_id for model in store.held()] if store else []
    model_id = parse_model_name(text, held)
    if model_id in held or "/" in model_id or model_id.casefold() in _BY_NAME:
        return model_id
    if len(meant := held_named(text, held)) == 1:
        return meant[0]
    near = _similar(text, [*held, *(known.alias for known in ALL_KNOWN)])
    raise UnknownModel(
        f"no model is called {text!r}",
        expected=f"perhaps {' or '.join(near)}" if near else "`owner/name` of the hub, or a name of the list",
        do="`meshinfer models list` shows the names",
    )


def _similar(text: str, names: Iterable[str]) -> list[str]:
    """Up to three names that `text` may mean, the likeliest first. People leave out a name's owner and its end."""
    typed = text.casefold()

    def likeness(name: str) -> float:
        whole = name.casefold()
        own = whole.rpartition("/")[2]
        return max(SequenceMatcher(None, typed, each).ratio() for each in (whole, own, own[: len(typed) + 1]))

    scores = {name: likeness(name) for name in names}
    least = max(0.6, max(scores.values(), default=0.0) - 0.2)
    return sorted((name for name in scores if scores[name] >= least), key=scores.__getitem__, reverse=True)[:3]


def form_with_id(model_id: ModelId) -> ModelForm | None:
    """The catalogue's form with this id, if it has one."""
    return _FORM_BY_ID[model_id][1] if model_id in _FORM_BY_ID else None


def not_in_mesh(model_id: ModelId, held: Iterable[ModelId]) -> UnknownModel:
    """The error for a model that no live node stores. It names the `held` models and says how to get the missing one."""
    names = sorted(set(held))
    more = f" or {len(names) - NAMED_MODELS} more" if len(names) > NAMED_MODELS else ""
    known = _BY_NAME.get(model_id.casefold())
    named = known.alias if known else model_id
    if model_id in _FORM_BY_ID and not _is_variant(model_id):
        alias, form = _FORM_BY_ID[model_id]
        is_ambiguous = form.name == GGUF_FORM or alias in map(alias_of, names)
        named = f"{alias}:{form.name}" if is_ambiguous else alias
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
    """A note for the model list if the model needs an optional package (extra) that is not installed; else empty."""
    if (info := store.info(model_id)) is None:
        return ""
    needs = ("runs", info.card.extra), ("takes images", info.card.vision.extra if info.card.vision else "")
    lacking = ((does, extra) for does, extra in needs if extra and extra not in installed_extras())
    return next((f"; {does} here after `{install_command(extra)}`" for does, extra in lacking), "")
