"""Records of users' decisions, replicated to all nodes: model names and settings, loads, keys, the mesh's name. Pure.

    kind       key          meaning
    ─────────  ───────────  ───────────────────────────────────────────────────────────────────────
    own        a name       made by `create` or `cp`: `settings` for the weights `model_id`, whose source is `label`
    private    a name       like `own`, but only for the owner of this laptop, and never replicated; made by `/save`
    pulled     a name       `model_id` was pulled under this name
    unlisted   a model id   it was deleted, but user-created (`own`) models still need its weights
    deletion   a model id   automatic copies from before `at_ms` are to be deleted
    load       a model id   it is loaded after restarts (this and the next four: `placement.remembered_loads`)
    unload     a model id   a user has unloaded it
    reuse      a model id   it is wanted again after the unload with the same `at_ms`
    expiry     a model id   it was evicted, or idle for too long
    keep-alive a model id   a client has set the idle timeout of the instances that the model had at that time
    client-key a SHA-256    the key with this hash belongs to the client `label` (`api.security.client_keys`)
    key-expiry a SHA-256    when that key expires; a record of its own, so that a renewal cannot undo a removal
    usage      node and key the requests and tokens of one key at one node (`node.records.usage`)
    sign-outs  key and node the browsers of one key that signed out at one node (`api.security.sign_outs`)
    mesh-name  "name"       the mesh has the host name `label` (`wire.mesh_name`)
    laptop     a node id    that node's release and hardware, written by itself (`node.records.laptops`)
    namesake   a model id   several models have this id, and here it means `model_id`; derived, and never stored

Of two records with the same kind and key, the later one wins. A name without `model_id`, or a key without `label`, is a tombstone.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Any

import msgspec

from meshinfer.base.bounds import between, sized
from meshinfer.base.ids import digest_hex
from meshinfer.base.wire_ids import OptionalModelId, WireNodeId
from meshinfer.wire.record_facts import RecordFacts

RECORDS = "model-records"
LATEST_USAGE = "latest-usage"
"""The call that has a node write its latest counts into its records. The reply is the digest of all its records."""
OWN, PRIVATE, PULLED, UNLISTED, DELETION = "own", "private", "pulled", "unlisted", "deletion"
OWN_KINDS = (OWN, PRIVATE)
BY_OTHER = "by another laptop"
"""Marks a user-defined model as deleted on a laptop that did not create it. Its creator then keeps a private copy."""
LOAD, UNLOAD, REUSE, EXPIRY = "load", "unload", "reuse", "expiry"
KEEP_ALIVE = "keep-alive"
LOAD_KINDS = (LOAD, UNLOAD, REUSE, EXPIRY, KEEP_ALIVE)
CLIENT_KEY, KEY_EXPIRY, USAGE = "client-key", "key-expiry", "usage"
SIGN_OUTS = "sign-outs"
OWNERS_SIGN_OUTS = "owner"
"""The label of the sign-outs of owners' browsers. Those of a client have the id of its key."""
MESH_NAME = "mesh-name"
LAPTOP = "laptop"
NAMESAKE = "namesake"
MAX_LABEL_CHARACTERS = 64

MAX_RECORD_JSON_BYTES = 240 * 1024
"""Size limit for one record, which must fit in a control message."""
MAX_KNOWN_RECORDS = 1024
"""Maximum digests in `RecordsRequest.known`. A node with more records is sent some that it already has."""
MAX_CLOCKS = 64
"""Maximum entries in `RecordsReply.clocks`. Each takes about 70 bytes of a control message."""


_RECIPE, _WEIGHTS_ONLY = "chat_recipe", "weights_only"
"""Internal settings that are stored as keys of `ModelSettings.parameters`."""


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """A model's defaults, as in a Modelfile."""

    system: str = ""
    parameters: dict[str, Any] = field(default_factory=dict[str, Any], hash=False)
    """Default values, keyed by Ollama's option names and `think`."""
    messages: tuple[tuple[str, str], ...] = ()
    """Role and content of the messages that precede every conversation."""
    license: str = ""

    @property
    def options(self) -> dict[str, Any]:
        """The default `parameters` without the internal ones, which leaves those that a request can override."""
        return {name: value for name, value in self.parameters.items() if name not in (_RECIPE, _WEIGHTS_ONLY)}

    @property
    def recipe(self) -> tuple[str, str] | None:
        """The Modelfile's TEMPLATE and RENDERER, or None to use those stored with the weights.

        If both are empty, the chat template in the model's file applies.
        """
        template, renderer = self.parameters.get(_RECIPE) or ("", "")
        return (template, renderer) if template or renderer or self.is_weights_only else None

    @property
    def is_weights_only(self) -> bool:
        """Whether the Modelfile's FROM refers to bare weights rather than a model, so that no settings are inherited."""
        return bool(self.parameters.get(_WEIGHTS_ONLY))

    def with_recipe(self, template: str, renderer: str = "") -> ModelSettings:
        others = {name: value for name, value in self.parameters.items() if name != _RECIPE}
        return replace(self, parameters=others | ({_RECIPE: [template, renderer]} if template or renderer else {}))

    def on_weights_only(self) -> ModelSettings:
        return replace(self, parameters=self.parameters | {_WEIGHTS_ONLY: True})

    def over(self, base: ModelSettings) -> ModelSettings:
        """Merge these settings over `base`, which supplies each value that is unset here."""
        if self.is_weights_only:
            return self
        return ModelSettings(
            self.system or base.system,
            base.parameters | self.parameters,
            self.messages or base.messages,
            self.license or base.license,
        )


@dataclass(frozen=True, slots=True)
class ModelRecord:
    """One mesh-wide record, such as a model's name or deletion."""

    kind: Annotated[str, sized(1, 32)]
    key: Annotated[str, sized(1, 256)]
    model_id: OptionalModelId = ""
    at_ms: Annotated[int, between(0, 2**53)] = 0
    """When the record was written, in Unix time. It is raised if necessary to exceed that of the record it replaces."""
    settings: ModelSettings = field(default_factory=ModelSettings)
    label: Annotated[str, sized(0, MAX_LABEL_CHARACTERS)] = ""
    facts: RecordFacts | None = field(default=None, hash=False)
    """The content of a record that is about no model."""

    @property
    def identity(self) -> tuple[str, str]:
        """The key under which records replace each other. Model names are case-insensitive, as in Ollama."""
        return self.kind, self.key.casefold() if self.kind in {*OWN_KINDS, PULLED, NAMESAKE} else self.key

    @property
    def digest(self) -> str:
        return digest_hex(self.to_json(), length_bytes=8)

    def to_json(self) -> bytes:
        return msgspec.json.encode(self, order="deterministic")

    def replaces(self, other: ModelRecord | None) -> bool:
        return other is None or (self.at_ms, self.digest) > (other.at_ms, other.digest)


@dataclass(frozen=True, slots=True)
class RecordsRequest:
    """Asks a peer for its replicated records, except those whose digests are in `known`. `after` is a page cursor."""

    known: Annotated[tuple[str, ...], sized(0, MAX_KNOWN_RECORDS)]
    after: str = ""


@dataclass(frozen=True, slots=True)
class RecordsReply:
    """One page of a node's replicated records: as many as fit in a message, in the order of their digests."""

    records: tuple[ModelRecord, ...]
    continues_after: str = ""
    """The digest to pass as `after` for the next page, or empty on the last page."""
    clocks: Annotated[
        tuple[tuple[WireNodeId, Annotated[int, between(-(2**53), 2**53)]], ...], sized(0, MAX_CLOCKS)
    ] = ()
    """The current Unix time in milliseconds on each node's clock that the sender knows, its own included."""
