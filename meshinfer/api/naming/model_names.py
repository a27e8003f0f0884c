"""Resolves the model name from a client or a command, and says under which names a model is listed. Pure.

A name resolves by the first rule that matches. Case and a final `:latest` are ignored.

1. an own (user-defined) model, made by `create`, `cp` or `/save`; a private one hides a shared one;
2. a model of the mesh with this id, address or alias;
3. a model of the mesh that was pulled under this name;
4. a model with exactly this name in another program's store;
5. an abbreviated model id: `gpt2` for `openai-community/gpt2`, `llama3.2:1b` for `owner/Llama-3.2-1B-Instruct-4bit`.
   This rule is skipped if the name has belonged to a specific model, even one that is deleted or away.

Different models that share an id are namesakes (`models.lineage`). Their names resolve to this node's own version.

CLI commands also accept any unambiguous substring of a name (`cli/agents/model_choice.py`). The HTTP API does not,
because a client's built-in default name could match an unrelated model.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from meshinfer.base.errors import BadInput, UnknownModel
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.models.catalogue import NAMED_MODELS, held_named, may_mean, parse_model_name
from meshinfer.models.lineage import shared_id
from meshinfer.models.ollama_names import LATEST, ollama_id, without_host
from meshinfer.models.sources.other_stores import FoundModel
from meshinfer.wire.model_records import (
    CLIENT_KEY,
    DELETION,
    KEY_EXPIRY,
    LAPTOP,
    LOAD_KINDS,
    NAMESAKE,
    OWN,
    OWN_KINDS,
    PRIVATE,
    PULLED,
    SIGN_OUTS,
    UNLISTED,
    USAGE,
    ModelRecord,
    ModelSettings,
)

MAX_NAME_CHARACTERS = 256

_SEPARATORS = re.compile(r"[-_:\s]")
_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*){0,2}(:\w[\w.-]*)?", re.ASCII)
_OLLAMA_TAG = re.compile(r"[^/]+:(?!(mlx|gguf)$)[^/:]+", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class MeantModel:
    """The model to which a name resolves."""

    model_id: ModelId
    """The id of the model's weights."""
    own: ModelRecord | None = None
    found: FoundModel | None = None
    """The model in another program's store. Set only if the mesh does not have the weights."""
    pulled_as: str = ""
    """The requested name, set only if the weights were pulled under several names other than their id.

    Deleting the model then removes just this name.
    """
    distinct_id: str = ""
    """An unambiguous name for the weights. Set if `model_id` resolves to a different model on this node."""

    @property
    def name(self) -> str:
        """A name that resolves to this model on every node."""
        return self.own.key if self.own else self.distinct_id or self.model_id

    @property
    def is_private(self) -> bool:
        return self.own is not None and self.own.kind == PRIVATE

    @property
    def settings(self) -> ModelSettings:
        return self.own.settings if self.own else ModelSettings()

    def digest(self, of_weights: str) -> str:
        """Return the model's digest. As in Ollama, a plain copy keeps the digest, and custom settings change it."""
        if self.settings == ModelSettings():
            return of_weights
        return digest_hex(of_weights.encode(), msgspec.json.encode(self.settings, order="sorted"), length_bytes=32)


class ModelNames:
    """Resolves and lists the names of the `held` models, according to the registry's `records`."""

    def __init__(self, held: Iterable[str], records: Iterable[ModelRecord] = ()) -> None:
        self.held = [ModelId(each) for each in dict.fromkeys(held)]
        self.records = sorted(
            (
                each
                for each in records
                if each.kind not in {CLIENT_KEY, KEY_EXPIRY, USAGE, SIGN_OUTS, LAPTOP, *LOAD_KINDS}
            ),
            key=lambda each: each.identity,
        )
        self._by_identity = {each.identity: each for each in self.records}
        self._by_identity |= {replace(each, kind=OWN).identity: each for each in self._all(PRIVATE, "")}

    def exact(self, name: str) -> MeantModel | None:
        """Resolve a user-defined name, id, address, alias or pulled name, without searching other programs' stores."""
        plain = plain_name(name)
        if own := self._live(OWN, plain):
            return MeantModel(ModelId(own.model_id), own)
        if namesake := self._live(NAMESAKE, plain):
            return self._with_id(namesake.model_id)
        with suppress(BadInput):
            if not _OLLAMA_TAG.fullmatch(plain) and (model_id := parse_model_name(plain, self.held)) in self.held:
                return self._with_id(self.id_here(model_id), plain)
        pulled = self._live(PULLED, plain)
        if pulled and (namesake := self._live(NAMESAKE, pulled.model_id)):
            return self._with_id(namesake.model_id)
        return self._with_id(pulled.model_id, plain) if pulled and pulled.model_id in self.held else None

    def resolve(self, name: str, found: FoundModel | None = None) -> MeantModel | None:
        """Resolve a name by all rules of this module. `found` is the result of `find_model(name)`.

        Raises:
            UnknownModel: the name matches several models.
        """
        if resolved := self.exact(name):
            return resolved
        plain = plain_name(name)
        is_found = found and plain.casefold() in {plain_name(found.name).casefold(), found.model_id.casefold()}
        if not is_found and (described := self._described(plain)):
            return self._with_id(self.id_here(described))
        if found is None:
            return None
        if (model_id := self.id_here(found.model_id)) != found.model_id:
            found = replace(found, model_id=model_id)
        return self._with_id(found.model_id) if found.model_id in self.held else MeantModel(found.model_id, None, found)

    def id_here(self, model_id: str) -> ModelId:
        """Return the id that `model_id` resolves to on this node.

        If nodes have different models under this id, the result identifies this node's version. Otherwise it is
        `model_id`.
        """
        return ModelId(namesake.model_id if (namesake := self._live(NAMESAKE, model_id)) else model_id)

    def name_of_id(self, model_id: str) -> str:
        """Return a name that resolves to exactly this id, even if this node has a different model of that name."""
        others = self._all(NAMESAKE, model_id) if self._live(NAMESAKE, model_id) else []
        return others[0].key if others else model_id

    def own_models(self, model_id: str = "") -> list[ModelRecord]:
        """Return the user-defined models that use these weights, or all of them if `model_id` is empty."""
        return [each for kind in OWN_KINDS for each in self._all(kind, model_id)]

    def is_unlisted(self, model_id: str) -> bool:
        """Whether the model was deleted, and its weights remain only because user-defined models need them."""
        return bool(self._live(UNLISTED, model_id) and self.own_models(model_id))

    def require_usable(self, name: str, resolved: MeantModel | None) -> None:
        """Raise UnknownModel if the name was deleted, has the wrong tag, or refers to weights that no node has."""
        if resolved is None:
            stem = plain_name(name).casefold().partition(":")[0]
            if tags := [each.key for each in self.own_models() if each.key.casefold().partition(":")[0] == stem]:
                raise UnknownModel(f"no model is called {name[:256]!r}", expected=" or ".join(tags[:NAMED_MODELS]))
        elif resolved.own and resolved.model_id not in self.held:
            do = f"start the laptop that has them, or run `meshinfer pull {resolved.name}`"
            raise UnknownModel(f"no node has the weights of {resolved.name}, {resolved.model_id}", do=do)
        elif not resolved.own and self.is_unlisted(resolved.model_id):
            others = " or ".join([*self.listed(resolved.model_id)][:NAMED_MODELS])
            raise UnknownModel(f"{name} was deleted", do=f"use {others}, or run `meshinfer pull {name}`")

    def listed(self, model_id: ModelId) -> dict[str, MeantModel]:
        """Return the listed names of these weights: pulled names (or else the id), then user-defined models."""
        known_as = shared_id(model_id) if self.id_here(shared_id(model_id)) == model_id else model_id
        pulled = [each.key for each in self._all(PULLED, known_as)]
        names = [name for name in pulled if (resolved := self.exact(name)) and resolved.model_id == model_id]
        names = names or [self.name_of_id(model_id) if known_as == model_id else known_as]
        shown = {name: self._with_id(model_id) for name in names if not self._live(OWN, name)}
        own = {
            each.key: MeantModel(model_id, each)
            for each in self.own_models(model_id)
            if self._live(OWN, each.key) is each
        }
        return own if self.is_unlisted(model_id) else shown | own

    def after_pull(self, name: str, model_id: ModelId) -> list[ModelRecord]:
        """Return the records to add after `name` was pulled as `model_id`. `self.held` must predate the pull."""
        plain = plain_name(name)
        # Record no name for a model that shares its id with a different model. Records apply mesh-wide, so the name
        # would stop resolving to the other model.
        is_namesake = shared_id(model_id) in self.held or self._all(NAMESAKE, model_id)
        if self._live(OWN, plain) or (is_namesake and not self._live(UNLISTED, model_id)):
            return []
        earlier = self._all(PULLED, model_id)
        deletion, unlisted = self._live(DELETION, model_id), self._live(UNLISTED, model_id)
        gone_at_ms = unlisted.at_ms if unlisted else deletion.at_ms if deletion and model_id not in self.held else 0
        wanted = [ModelRecord(PULLED, each.key) for each in earlier if each.at_ms <= gone_at_ms]
        if unlisted:
            wanted.append(ModelRecord(UNLISTED, model_id))
        if is_valid_name(plain) and (plain != model_id or earlier):
            wanted.append(ModelRecord(PULLED, plain, model_id))
            if model_id in self.held and not (earlier or unlisted):  # keep the id listed, since clients already use it
                wanted.append(ModelRecord(PULLED, model_id, model_id))
        by_identity, present = (
            {each.identity: each for each in wanted},
            {each.identity: each.model_id for each in self.records},
        )
        return [each for identity, each in by_identity.items() if present.get(identity) != each.model_id]

    def after_removal(self, resolved: MeantModel) -> tuple[list[ModelRecord], bool]:
        """Return the records that delete a model's name, and whether to delete the weights too.

        The weights are deleted only if no other name uses them.
        """
        model_id, own = resolved.model_id, resolved.own
        if resolved.pulled_as:
            return [ModelRecord(PULLED, resolved.pulled_as)], False
        records = [ModelRecord(own.kind, own.key)] if own else []
        if own and not self._live(UNLISTED, model_id):
            names = [each.key for each in self._all(PULLED, model_id)] or [model_id]
            if any(name.casefold() != own.key.casefold() for name in names):
                return records, False
        if any(own is None or each.identity != own.identity for each in self.own_models(model_id)):
            return [*records, ModelRecord(UNLISTED, model_id, model_id)], False
        return [*records, *([ModelRecord(UNLISTED, model_id)] if self._live(UNLISTED, model_id) else [])], True

    def other_names(self, resolved: MeantModel) -> list[str]:
        """The listed names of the same weights that stay when this model is deleted."""
        return list(self._without(resolved).listed(resolved.model_id))

    def is_lost_with(self, resolved: MeantModel, name: str) -> bool:
        """Whether deleting the name of `resolved` makes `name` unusable, or changes its meaning."""
        return self._meaning(name) != self._without(resolved)._meaning(name)  # noqa: SLF001

    def _without(self, resolved: MeantModel) -> ModelNames:
        by_identity = {each.identity: each for each in (*self.records, *self.after_removal(resolved)[0])}
        return ModelNames(self.held, by_identity.values())

    def _meaning(self, name: str) -> tuple[ModelId, ModelSettings] | None:
        with suppress(UnknownModel):  # the name matches several models
            if (meant := self.resolve(name)) and (meant.own or not self.is_unlisted(meant.model_id)):
                return meant.model_id, meant.settings
        return None

    def _described(self, plain: str) -> str | None:
        is_taken = any(ModelRecord(kind, plain).identity in self._by_identity for kind in (*OWN_KINDS, PULLED))
        if (of_ollama := ollama_id(plain)) in self.held:
            return of_ollama
        try:
            model_id = parse_model_name(plain if is_taken else mesh_name(plain, self.held), self.held)
        except BadInput:
            return None
        return model_id if model_id in self.held else None

    def _with_id(self, model_id: str, plain: str = "") -> MeantModel:
        """Build the resolved model for these weights, which were requested under the name `plain`.

        If a user-defined model is named after the id of its weights, its settings apply to all names of those weights.
        """
        own = self._live(OWN, model_id)
        if own and own.model_id == model_id:
            return MeantModel(ModelId(model_id), own)
        if (distinct := self.name_of_id(model_id)) != model_id:
            return MeantModel(ModelId(model_id), distinct_id=distinct)
        names = {each.key.casefold(): each.key for each in self._all(PULLED, model_id) if each.key != model_id}
        return MeantModel(ModelId(model_id), pulled_as=names.get(plain.casefold(), "") if len(names) > 1 else "")

    def _live(self, kind: str, key: str) -> ModelRecord | None:
        record = self._by_identity.get(ModelRecord(kind, key).identity)
        return record if record and record.model_id else None

    def _all(self, kind: str, model_id: str) -> list[ModelRecord]:
        return [
            each for each in self.records if each.kind == kind and each.model_id and model_id in {"", each.model_id}
        ]


def plain_name(name: str) -> str:
    """Strip the registry host and the `:latest` tag, which Ollama's clients add to a model name."""
    return re.sub(rf"(?i){LATEST}$", "", without_host(name.strip()))


def tagged_name(name: str) -> str:
    """Append `:latest` to a name without a tag, because Ollama's clients expect one."""
    return name if ":" in name else f"{name}{LATEST}"


def is_valid_name(plain: str) -> bool:
    """Whether `plain` is a valid name for a listed model, which commands cannot mistake for a path."""
    fits = len(tagged_name(plain)) <= MAX_NAME_CHARACTERS
    return fits and bool(_NAME.fullmatch(plain)) and ".." not in plain and not plain.casefold().endswith(".gguf")


def own_name(name: str) -> str:
    """Return the registry key for a user-defined model of this name. Raises BadInput if the name is invalid."""
    if not is_valid_name(plain := plain_name(name)):
        raise BadInput(
            f"{name[:64]!r} cannot be the name of a model",
            expected="`name`, `name:tag` or `owner/name:tag`, of ASCII letters, digits, '.', '_' and '-'",
        )
    return plain


def mesh_name(name: str, held: Iterable[ModelId]) -> str:
    """Resolve `name` to an id among `held`.

    The name is returned unchanged if `parse_model_name` alone resolves it, or if no model matches.

    Raises:
        UnknownModel: the name matches several models.
    """
    model_ids = sorted(set(held))
    exact = name.strip().removesuffix(LATEST)
    try:
        if (resolved := parse_model_name(exact, model_ids)) in model_ids:
            return name if resolved == parse_model_name(exact) else resolved
    except BadInput:
        pass  # not a name of this mesh or the hub
    if (own := ollama_id(name)) is not None and own in model_ids:
        return own
    found = [model_id for model_id in model_ids if model_id.casefold() == exact.casefold()]
    if not found and "/" not in exact:
        found = held_named(exact, model_ids)
    return _only(name, found) or name


def model_with_part(part: str, names: Iterable[str]) -> str | None:
    """Return the entry of `names` that contains `part`, or None.

    Case is ignored. If nothing matches, separators are ignored too.

    Raises:
        UnknownModel: several names contain `part`.
    """
    wanted = part.strip().removesuffix(LATEST).casefold()
    candidates = sorted({name for name in names if may_mean(part, name)})
    bare = _SEPARATORS.sub("", wanted)
    if not bare:
        return None
    found = (
        [name for name in candidates if wanted in {name.casefold(), name.rpartition("/")[2].casefold()}]
        or [name for name in candidates if wanted in name.casefold()]
        or [name for name in candidates if bare in _SEPARATORS.sub("", name.casefold())]
    )
    return _only(part, found)


def _only(name: str, found: Sequence[str]) -> str | None:
    if len(found) > 1:
        more = f" or {len(found) - NAMED_MODELS} more" if len(found) > NAMED_MODELS else ""
        raise UnknownModel(f"{name!r} can be {' or '.join(found[:NAMED_MODELS])}{more}", expected="one of these names")
    return found[0] if found else None
