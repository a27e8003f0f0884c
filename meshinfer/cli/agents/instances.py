"""Gets a model instance that matches the user's options, by reusing a running instance or loading a new one."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, PeerLost, Refused
from meshinfer.base.ids import NodeId, nodes_named
from meshinfer.cli.agent_client import get, given, instances_of, post
from meshinfer.cli.output.mesh_texts import name_of
from meshinfer.cli.output.progress import loading_text, waiting_text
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
        self._warned: set[str] = set()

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

        If a node is lost during the load, placement is retried for as long as the agent waits for that node to return.
        It is also retried after a GPU has failed its check with the model.

        Raises:
            Refused: an unsuitable instance is serving requests.
            MeshinferError: the mesh cannot load the model, or cannot place it (running instances then remain).
        """
        instance_id, notice = self._place(body, suits, tell), ""
        while True:
            try:
                instance = wait_ready(*self._agent, instance_id or self._place(body, suits, lambda _: None), tell)
            except MeshinferError:
                has_waited = bool(notice)  # retry once after the wait ends, because the node may have returned
                notice = waiting_text(self._model, get(*self._agent, "/instance").get("waiting_for", ()))
                if not (self._warn_of_gpus() or notice or has_waited):
                    raise
            else:
                self._warn_of_gpus()
                return instance
            tell(f"{notice or f'placing {self._model}'} …")
            instance_id = ""
            time.sleep(_GOSSIP_SECONDS)

    def _warn_of_gpus(self) -> bool:
        """Warn once about each GPU that computes the model wrongly. Returns whether there was a new warning."""
        try:
            instances, nodes = get(*self._agent, "/instance")["instances"], get(*self._agent, "/topology")["nodes"]
        except MeshinferError:  # a warning must not fail a load that has succeeded
            return False
        digests = {each["placement"].get("model_digest") for each in instances if each["model_id"] == self._model}
        warnings = {
            f"{name_of(node_id, nodes)}: {MeshinferError(fault['what'], do=fault['do'])}"
            for node_id, node in nodes.items()
            for fault in node.get("model_faults", ())
            if fault["model_digest"] in digests and fault["what"]
        }
        for warning in (new := sorted(warnings - self._warned)):
            warn(warning)
        self._warned |= warnings
        return bool(new)

    def _place(
        self, body: PlaceFields, suits: Callable[[PlacementAnswer], bool], on_progress: Callable[[str], None]
    ) -> str:
        """The id of a suitable instance, which may still be loading."""
        running = instances_of(*self._agent, self._model)
        if self._remembers:
            body = {**body, "remember": True}
        for instance in running:
            if suits(instance["placement"]):
                if self._remembers:
                    # Pinning nodes or layers needs a new epoch, hence `replace`. Running responses continue in that
                    # epoch.
                    pins = {"replace": True} if body.get("nodes") or body.get("layers") else {}
                    post(*self._agent, "/instance", {**_met_by(body, instance["placement"]), **pins})
                return instance["instance_id"]
        deadline = time.monotonic() + _GOSSIP_SECONDS
        while any(map(is_answering, running)):
            if time.monotonic() >= deadline:
                raise Refused(
                    f"{self._model} runs with another placement and is serving requests",
                    do=f"try again later; `meshinfer unload {self._model}` ends those responses",
                )
            time.sleep(_POLL_SECONDS)
            running = instances_of(*self._agent, self._model)
        on_progress(f"placing {self._model} …")
        return post(*self._agent, "/instance", {**body, "replace": True} if running else body)["instance_id"]

    def nodes_of(self, instance: InstanceAnswer) -> str:
        """The names of the instance's nodes, joined for display."""
        nodes = get(*self._agent, "/topology")["nodes"]
        *others, last = dict.fromkeys(name_of(seat["node_id"], nodes) for seat in instance["seats"])
        return f"{', '.join(others)} and {last}" if others else last


def wait_ready(
    url: str, api_key: str, instance_id: str, tell: Callable[[str], None], seconds: float = math.inf
) -> InstanceAnswer:
    """The instance, once it is loaded. Raises MeshinferError if that fails, or takes more than `seconds`."""
    deadline = time.monotonic() + seconds
    while (instance := get(url, api_key, f"/instance/{instance_id}"))["state"] != "ready":
        model = instance["model_id"]
        if instance["state"] == "broken":
            why = printable(instance["error"]) or "a node was lost"
            raise PeerLost(f"{model} could not be loaded: {why}", do="see `meshinfer status`; try again")
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"{model} was not loaded after {seconds:.0f} s", do="see `meshinfer status`")
        tell(loading_text(instance, url, api_key))
        time.sleep(_POLL_SECONDS)
    return instance


def find_node(text: str, nodes: Nodes) -> str:
    """The id of the node with this name, id, or end of an id."""
    found = nodes_named(text, {NodeId(node_id): node["name"] for node_id, node in nodes.items()}, least_of_id=1)
    if len(found) == 1:
        return found[0]
    known = ", ".join(f"{node['name']} ({node_id[-8:]})" for node_id, node in nodes.items())
    raise BadInput(
        f"{text!r} matches {len(found)} nodes" if found else f"no node is called {text!r}",
        expected=f"one of {known}",
    )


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
