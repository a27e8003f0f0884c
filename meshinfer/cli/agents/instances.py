"""Gets a model instance that matches the user's options, by reusing a running instance or loading a new one."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput, MeshinferError, PeerLost, Refused
from meshinfer.base.ids import NodeId, the_node_named
from meshinfer.base.node_names import known_names
from meshinfer.cli.agent_client import get, given, instances_of, stream_lines
from meshinfer.cli.output.mesh_texts import name_of
from meshinfer.cli.output.progress import loading_text
from meshinfer.cli.output.terminal import printable, warn

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer, PreviewAnswer
    from meshinfer.api.admin.schemas import InstanceAnswer, Nodes

_POLL_SECONDS = 0.3
_GOSSIP_SECONDS = 3.0
"""How long to wait for an instance to become idle before treating it as busy.

Session counts lag by 1 to 2 s. Without this wait, a command run directly after `meshinfer chat` would fail.
"""

PlaceFields = dict[str, Any]
"""Fields of the body of POST /instance."""


class Loader:
    """Places one model through one agent."""

    def __init__(self, url: str, api_key: str, model: str, *, remembers: bool = False) -> None:
        """Create the loader. With `remembers`, the agent reloads the model with the same options after a restart."""
        self._agent, self._model, self._remembers = (url, api_key), model, remembers

    def best_encoding(self, body: PlaceFields) -> str:
        """The encoding of activations that the planner would choose now."""
        params = given(
            **{**body, "replace": bool(instances_of(*self._agent, self._model)) or None, "activations": "auto"}
        )
        previews = get(*self._agent, "/instance/previews", params)["previews"]
        return (previews[0]["placement"] or {}).get("activations", "exact")

    def ready(
        self, body: PlaceFields, suits: Callable[[PlacementAnswer], bool], tell: Callable[[str], None]
    ) -> InstanceAnswer:
        """Return a loaded instance that satisfies `suits`, replacing an unsuitable instance if that is idle.

        Raises:
            Refused: an unsuitable instance is serving requests.
            MeshinferError: the mesh cannot load the model, or cannot place it (running instances then remain).
        """
        body = {**body, "remember": True} if self._remembers else body
        running = instances_of(*self._agent, self._model)
        try:
            if (suited := next((each for each in running if suits(each["placement"])), None)) is None:
                body = {**body, "replace": True} if self._until_idle(running) else body
            elif self._remembers:
                # Pinning nodes or layers needs a new epoch, hence `replace`. Running responses continue in that epoch.
                pins = {"replace": True} if body.get("nodes") or body.get("layers") else {}
                body = {**_met_by(body, suited["placement"]), **pins}
            else:
                return wait_ready(*self._agent, suited, tell)
            return load_model(*self._agent, self._model, body, tell)
        finally:
            self._warn_of_gpus()

    def _warn_of_gpus(self) -> None:
        """Warn about each GPU that computes the model wrongly."""
        try:
            instances, nodes = get(*self._agent, "/instance")["instances"], get(*self._agent, "/topology")["nodes"]
        except MeshinferError:  # a warning must not fail a load that has succeeded
            return
        digests = {each["placement"].get("model_digest") for each in instances if each["model_id"] == self._model}
        warnings = {
            f"{name_of(node_id, nodes)}: {MeshinferError(fault['what'], do=fault['do'])}"
            for node_id, node in nodes.items()
            for fault in node.get("model_faults", ())
            if fault["model_digest"] in digests and fault["what"]
        }
        for warning in sorted(warnings):
            warn(warning)

    def _until_idle(self, running: list[InstanceAnswer]) -> list[InstanceAnswer]:
        """Return the model's instances once they are idle. Raises Refused if they stay busy."""
        deadline = time.monotonic() + _GOSSIP_SECONDS
        while any(map(is_answering, running)):
            if time.monotonic() >= deadline:
                raise Refused(
                    f"{self._model} runs with another placement and is serving requests",
                    do=f"try again later; `meshinfer unload {self._model}` ends those responses",
                )
            time.sleep(_POLL_SECONDS)
            running = instances_of(*self._agent, self._model)
        return running

    def nodes_of(self, instance: InstanceAnswer) -> str:
        """The names of the instance's nodes, joined for display."""
        nodes = get(*self._agent, "/topology")["nodes"]
        *others, last = dict.fromkeys(name_of(seat["node_id"], nodes) for seat in instance["seats"])
        return f"{', '.join(others)} and {last}" if others else last


def load_model(url: str, api_key: str, model: str, body: PlaceFields, tell: Callable[[str], None]) -> InstanceAnswer:
    """Have the agent load a model, and return its instance once that is ready.

    The agent retries as it does for a request: after a crashed runner, a lost laptop or a faulty GPU.

    Raises:
        MeshinferError: a request would have failed too.
    """
    for line in stream_lines(url, api_key, "/loads", body):
        if line["phase"] == "ready":
            return line["instance"]
        if line["waits_for"]:
            tell(f"waiting for {printable(line['waits_for'])} …")
        elif line["phase"] == "queued":
            tell("waiting for the memory of a model that is serving requests …")
        elif line["phase"] == "planning" or not line["instance"]:
            tell(f"placing {model} …")
        else:
            tell(loading_text(line["instance"], url, api_key))
    raise PeerLost(f"the agent ended before {model} was loaded", do="start it with `meshinfer up`, and try again")


def wait_ready(url: str, api_key: str, instance: InstanceAnswer, tell: Callable[[str], None]) -> InstanceAnswer:
    """Return `instance`, or whatever replaces it, once it is ready. Raises as `load_model` does."""
    if instance["state"] == "ready":
        return instance
    return load_model(url, api_key, instance["model_id"], {"instance_id": instance["instance_id"]}, tell)


def find_node(text: str, nodes: Nodes, *, may_be_away: bool = False) -> str:
    """The id of the node with this name, id, or end of an id. `nodes` are the live ones."""
    live = {NodeId(node_id): node["name"] for node_id, node in nodes.items()}
    away = {NodeId(node_id): name for node_id, name in known_names().items()}
    return the_node_named(text, live, away, may_be_away=may_be_away, least_of_id=1)


def with_node_id(text: str, nodes: Nodes) -> str:
    """Replace the node's name in `NODE=VALUE` by its id."""
    named, equals, value = text.rpartition("=")
    if not equals:
        raise BadInput(f"{text!r} is not a node and a value", expected="NODE=VALUE, such as anna=12")
    return f"{find_node(named, nodes)}={value}"


def has_nodes(placement: PlacementAnswer, body: PlaceFields) -> bool:
    """Whether a placement uses only the requested `nodes` and has the requested `layers` per node."""
    held = Counter[str]()
    for seat in placement["seats"]:
        held[seat["node_id"]] += seat["end"] - seat["start"]
    layers = {f"{node_id}={count}" for node_id, count in held.items()}
    return held.keys() <= {*body.get("nodes", held)} and layers.issuperset(body.get("layers", ()))


def is_answering(instance: InstanceAnswer) -> bool:
    """Whether an instance has running requests."""
    return any(seat.get("sessions") for seat in instance["seats"])


def is_embedder(placed: InstanceAnswer | PreviewAnswer) -> bool:
    """Whether an instance or a preview is that of an embedding model or reranker. These have no KV cache."""
    return bool((placed.get("placement") or {}).get("embedder"))


def cache_tokens(placement: PlacementAnswer) -> int:
    """The size of a placement's KV cache, which its conversations share."""
    return placement["context_tokens"] * placement["concurrency"]


def has_cache_for(placement: PlacementAnswer, context: int | None, concurrency: int | None) -> bool:
    """Whether a placement holds this many conversations of this length without growing."""
    count = concurrency or 1
    return placement["concurrency"] >= count and cache_tokens(placement) >= (context or 1) * count


def has_format(placement: PlacementAnswer, kv_cache: str | None) -> bool:
    """Whether a placement has the KV format that a user has chosen."""
    return kv_cache in {None, "auto", placement.get("kv_cache")} or placement.get("embedder", False)


def engine_fields(engine: str | None, experts_on_disk: bool = False) -> PlaceFields:
    """The request fields for the engine options."""
    return given(engine=None if engine == "auto" else engine, experts_on_disk=experts_on_disk or None)


def has_engine(placement: PlacementAnswer, engines: PlaceFields) -> bool:
    """Whether a placement stores the requested engine options as constraints, which also apply after a failover."""
    has_disk = "experts_on_disk" not in engines or placement.get("allows_disk_experts", False)
    return has_disk and engines.get("engine") in {None, placement.get("forced_engine")}


def kv_cache_note(placement: PlacementAnswer, kv_cache: str | None) -> str:
    """Return a note for the user about an 8-bit KV cache that the user did not request, or an empty string."""
    if placement.get("kv_cache") == "q8" and kv_cache != "q8":
        return "Its KV cache has 8 bits, which saves memory and can change tokens; `--kv-cache f16` asks for 16."
    return ""


def _met_by(body: PlaceFields, running: PlacementAnswer) -> PlaceFields:
    """Add the running placement's context and concurrency to a load request, so that the agent reuses that instance."""
    if "placement" in body:
        return body
    most = {} if body.get("concurrency") else given(max_concurrency=running.get("max_concurrency"))
    return {**body, "context": running["context_tokens"], "concurrency": running["concurrency"], **most}


def is_same_placement(placement: PlacementAnswer, wanted: Any) -> bool:
    """Whether a running placement matches every field of `wanted` except the placement id."""
    usual = {"activations": "exact", "kv_cache": ""}  # the defaults of fields that may be omitted
    running = {**usual, **placement}
    if wanted.get("auto_draft"):  # an automatic draft is chosen again at each load, so ignore its fields
        wanted = {key: value for key, value in wanted.items() if key not in {"auto_draft", "draft", "mtp"}}
    return all(running.get(key) == value for key, value in {**usual, **wanted}.items() if key != "placement_id")
