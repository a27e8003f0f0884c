"""The options of a load or a preview, and their conversion to the planner's requests (`wire.messages.Place`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import trio
from pydantic import BaseModel, ConfigDict, Field
from starlette.datastructures import QueryParams

from meshinfer.api.admin.models import form_to_pull, take_found_model
from meshinfer.api.admin.placements import placement_from_json
from meshinfer.api.backend import Backend
from meshinfer.api.errors import BadParameter
from meshinfer.api.http.validation import as_parameter, validated, what_is
from meshinfer.api.naming.model_lookup import model_with_id
from meshinfer.api.parameters.node_names import node_named
from meshinfer.api.parameters.request_fields import ModelName, without_nulls
from meshinfer.base.errors import MeshinferError, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import parse_bytes, parse_rate
from meshinfer.config import Settings
from meshinfer.models.catalogue import parse_model_name
from meshinfer.models.forms import ChosenForm, error_of_both, is_unavailable
from meshinfer.planning.capacity.pool_sizes import context_limit, pool_sizes
from meshinfer.planning.capacity.reductions import reductions
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Constraints, Objective, Workload
from meshinfer.text.text_process import vocabulary_difference
from meshinfer.topology.engines import ENGINE_CHOICES, parse_engine_choice
from meshinfer.topology.kv_format import parse_kv_choice
from meshinfer.topology.placement import DIRECT, ChannelKind, Placement, Reservation, Strategy
from meshinfer.wire.messages import Place

# The keys allowed beside `placement` in POST /instance. Most are preview fields that are accepted and ignored, so that
# a preview can be posted unchanged.
_PREVIEW_KEYS = frozenset(
    (
        *("model_id", "sharding", "instance_meta", "memory_delta_by_node", "memory", "nodes", "seats", "error"),
        *("constraint", "predicted_hop_seconds", "binds", "reason", "topology_digest", "placement", "prediction"),
        "fetches",
        *("fitting_context_tokens", "summary", "remedy", "fits_from_disk"),
        "kv_cache",
        "runs_on",
        "on_disk",
        "replace",
        "remember",
        "chosen_by_user",
    )
)


class PlaceOptions(BaseModel):
    """A model to place, and what to reserve for it. The values are strings if they come from a query."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True, protected_namespaces=())

    model_id: ModelName
    context: Annotated[int, Field(ge=1, lt=2**31)] | None = None
    concurrency: Annotated[int, Field(ge=1, le=4096)] | None = None
    max_concurrency: Annotated[int, Field(ge=1, le=4096)] | None = None
    """The number to which the slots may grow with demand. By default `concurrency` if that is given, or else the setting."""
    prompt_tokens: Annotated[int, Field(ge=1, lt=2**31)] | None = None
    output_tokens: Annotated[int, Field(ge=1, lt=2**31)] | None = None
    objective: Objective | None = None
    draft: ModelName | None = None
    """A draft model for speculative decoding: a small model with the same vocabulary."""
    strategy: Strategy | None = None
    """Only placements of this kind: `pipeline` parallelism, `tensor` parallelism, or a `hybrid` of both."""
    activations: Literal["exact", "bf16", "int8", "auto"] | None = None
    """How stages send activations: less precision takes less time on slow links, and can change tokens."""
    kv_cache: Annotated[str, Field(max_length=32)] | None = None
    """Format of the KV cache: `f32`, `f16`, `q8` (also `q8_0`), or `auto`: `f16`, or `q8` if nothing fits otherwise."""
    engine: Annotated[str, Field(max_length=32, json_schema_extra={"enum": [*ENGINE_CHOICES]})] | None = None
    """Only this engine: `mlx`, or `llama` for llama.cpp. `auto`: the planner chooses one for each seat by measurement."""
    experts_on_disk: bool = False
    """If a mixture of experts does not fit otherwise, let some experts stay memory-mapped on the disk. Needs llama.cpp."""
    channel: Literal["direct", ChannelKind] | None = None
    """Only placements over this channel: `direct` (the same as `libp2p`), or one of MLX's own, which are not
    encrypted."""
    nodes: Annotated[list[str], Field(max_length=256)] = []
    """Use only these nodes, given by id or name."""
    exclude: Annotated[list[str], Field(max_length=256)] = []
    layers: Annotated[list[str], Field(max_length=256)] = []
    """`node=n`: put n layers on this node."""
    memory_limits: Annotated[list[str], Field(max_length=256)] = []
    """`node=8GiB`: use at most this much memory of this node."""
    replace: bool = False
    """Replace the model's running placement instead of adding an instance. On rejection, the old placement stays."""
    remember: bool = False
    """Reload the model with these options after a restart of this node, until it is unloaded."""


class PreviewQuery(PlaceOptions):
    download_rate: str | None = None
    """The rate to assume when predicting the download time, such as `50MB/s`."""
    assume: list[str] = []
    """Changes to assume: `cable`, `cable=ada,ben`, `memory=ada+8GiB`, `idle=ada`, `laptop=16GiB` or `laptop=ben`."""
    advise: bool = False
    """Also search for the change that would help most. That takes about three times as long as the preview."""


class WithPlacement(TypedDict):
    """A request body with a given placement: either a whole preview, or only the preview's `placement` field.

    `replace` and `remember` are as in `PlaceOptions`.
    """

    placement: Placement
    replace: NotRequired[bool]
    remember: NotRequired[bool]
    chosen_by_user: NotRequired[bool]
    """False lets the planner move this placement like one of its own."""


class AwaitedInstance(TypedDict):
    """A request body that places nothing: it names an instance to wait for."""

    instance_id: str


class PlaceParser:
    """Resolves the names in a client's options, and fills in this node's defaults."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend = backend
        self._settings = settings

    async def with_form(self, options: PlaceOptions) -> PlaceOptions:
        """Return the options with the model's form (MLX or GGUF) resolved, if its name leaves the form open.

        The form is the one that a pull would choose, or that the requested engine needs.
        """
        with as_parameter("engine"):
            engine = parse_engine_choice(options.engine or "auto")
        chosen = await form_to_pull(self._backend, self._settings, options.model_id, engine, options.experts_on_disk)
        return options.model_copy(update={"model_id": await self._available_form(chosen)}) if chosen else options

    async def _available_form(self, chosen: ChosenForm) -> ModelId:
        """Return the id of the chosen form, or of the fallback form if the chosen one is unavailable on the hub."""
        try:
            await self._backend.card_for_plan(chosen.model_id)
        except MeshinferError as first:
            if chosen.fallback_id is None or not is_unavailable(first):
                raise
            try:
                await self._backend.card_for_plan(chosen.fallback_id)
            except MeshinferError as second:
                raise error_of_both(first, second) from None
            return chosen.fallback_id
        return chosen.model_id

    async def places_from(self, body: dict[str, Any]) -> list[Place]:
        """Parse the body into placement requests, in order of preference.

        The body is a placement (alone or inside its preview), or a model to plan for.
        """
        if "placement" in body or "seats" in body:
            unknown = sorted(body.keys() - _PREVIEW_KEYS) if "placement" in body else []
            if unknown:
                raise BadParameter(unknown[0], f"unknown field '{unknown[0]}'", do="post a preview, or its placement")
            for flag in ("replace", "remember", "chosen_by_user") if "placement" in body else ():
                if not isinstance(body.get(flag, False), bool):
                    raise BadParameter(flag, what_is(flag, body[flag]), expected="true or false")
            placement = placement_from_json(body.get("placement", body))
            if "placement" in body and body.get("kv_cache", placement.kv_format) != placement.kv_format:
                raise BadParameter("kv_cache", "'kv_cache' differs from the placement", do="set it in the placement")
            await self._check_draft(placement.model_id, placement.draft)
            workload, replaces = workload_of(placement), body.get("replace", False)
            is_fixed = body.get("chosen_by_user") is not False
            return [Place(placement.model_id, workload, Constraints(), placement, replaces=replaces, is_fixed=is_fixed)]
        options = parse_options(body)
        for name in (options.model_id, options.draft):
            await take_found_model(self._backend, name)
        return await self.places_for(options, self._backend.model_card)

    async def places_for(
        self, options: PlaceOptions, card_of: Callable[[ModelId], Awaitable[ModelCard]]
    ) -> list[Place]:
        """Return the placement request for `options`, followed by any allowed fallbacks with a smaller KV pool."""
        model_id, workload, constraints = await self._interpret(options, card_of)
        tokens, limit = 1, workload.context_tokens
        if workload.has_chosen_sizes:  # size the KV pool for a request with the given prompt and output lengths
            limit = context_limit(await card_of(model_id))
            tokens = min(workload.prompt_tokens + workload.output_tokens, limit)
        if options.context:
            workloads = [workload, *([] if options.concurrency else workload.with_fewer_sessions())]
        else:
            workloads = pool_sizes(workload, tokens, limit)
            if options.concurrency:
                with_slots = [each for each in workloads if each.concurrency == options.concurrency]
                workloads = with_slots if tokens > workload.pool_tokens else [workload]
        workloads = [_shortened(each, min(limit, each.pool_tokens)) for each in workloads]
        of_nodes = replace(constraints, activations="", kv_cache="", engine="", disk_experts="", max_concurrency=0)
        is_fixed = of_nodes != Constraints() or workload.objective != "latency"
        first = Place(model_id, workloads[0], constraints, replaces=options.replace, is_fixed=is_fixed)
        first = replace(first, wanted=self._wanted_by_running(first)).as_load
        return [replace(first, workload=each) for each in workloads]

    def _wanted_by_running(self, request: Place) -> Reservation | None:
        """The sizes that a running instance wants, if `request` only repeats those that it has, as `meshinfer load` does.

        Otherwise reduced sizes would be remembered as the user's choice.
        """
        sizes = request.workload.context_tokens, request.workload.concurrency
        running = (each.placement for each in self._backend.instances() if each.placement.model_id == request.model_id)
        same = (each for each in running if (each.context_tokens, each.concurrency) == sizes and reductions(each))
        has_fixed_slots = request.constraints.max_concurrency <= request.workload.concurrency
        return None if has_fixed_slots or request.replaces else next((each.wanted for each in same), None)

    async def _interpret(
        self, options: PlaceOptions, card_of: Callable[[ModelId], Awaitable[ModelCard]]
    ) -> tuple[ModelId, Workload, Constraints]:
        model_id = await _parse_model(self._backend, options.model_id, "model_id")
        draft = await _parse_model(self._backend, options.draft, "draft") if options.draft else ""
        await self._check_draft(model_id, draft)
        usual = Workload()
        workload = Workload(
            # The default context is capped at the model's limit. An explicit context above that limit is rejected.
            context_tokens=options.context or usual_context(await card_of(model_id), self._settings),
            concurrency=options.concurrency or self._settings.concurrency,
            prompt_tokens=options.prompt_tokens or usual.prompt_tokens,
            output_tokens=options.output_tokens or usual.output_tokens,
            has_chosen_sizes=bool(options.prompt_tokens or options.output_tokens),
            objective=options.objective or usual.objective,
            draft=draft,
        )
        backend = self._backend
        nodes, exclude = _resolve(backend, options.nodes, "nodes"), _resolve(backend, options.exclude, "exclude")
        layers = tuple((node, _parse_layers(text)) for node, text in _resolve_pairs(backend, options.layers, "layers"))
        pairs = _resolve_pairs(backend, options.memory_limits, "memory_limits")
        limits = tuple((node, _parse_memory(text)) for node, text in pairs)
        channel = DIRECT if options.channel == "direct" else options.channel or ""
        strategy, activations = options.strategy or "", options.activations or ""
        with as_parameter("kv_cache"):
            kv_cache = parse_kv_choice(options.kv_cache or self._usual_kv_cache(model_id, options.replace))
        with as_parameter("engine"):
            engine = parse_engine_choice(options.engine or "auto")
        constraints = Constraints(nodes, exclude, layers, limits, strategy, activations, channel, engine=engine)
        most = options.max_concurrency or options.concurrency or self._settings.max_concurrency
        constraints = replace(constraints, max_concurrency=most)
        if options.experts_on_disk:
            constraints = replace(constraints, disk_experts="last")
        return model_id, workload, constraints.with_kv_choice(kv_cache)

    def _usual_kv_cache(self, model_id: ModelId, replaces: bool) -> str:
        """Return the default KV cache format: this node's setting, or the format in which the model already runs.

        The running format takes precedence, because a different format would cause a second instance to be loaded.
        """
        running = [each.placement for each in self._backend.instances() if each.placement.model_id == model_id]
        if self._settings.kv_cache == "auto" or replaces or not running:
            return self._settings.kv_cache
        return running[0].asked.kv_cache or "auto"

    async def _check_draft(self, model_id: ModelId, draft: str) -> None:
        """Raises BadParameter if the draft model's vocabulary differs from the model's."""
        if not draft:
            return
        small = await self._backend.text_directory(ModelId(draft))
        try:
            large = await self._backend.text_directory(model_id)
        except UnknownModel:  # the target model is not downloaded yet, so there is no vocabulary to compare
            return
        if difference := await trio.to_thread.run_sync(vocabulary_difference, large, small):
            raise BadParameter(
                "draft",
                f"{draft} has another vocabulary than {model_id}: {difference}",
                expected="a smaller model of the same family",
            )


def _shortened(workload: Workload, most_tokens: int) -> Workload:
    """Scale explicit prompt and output lengths down to fit `most_tokens`.

    Both shrink in proportion, so that the planner still sees the same ratio of prefill to decode.
    """
    tokens = workload.prompt_tokens + workload.output_tokens
    if not workload.has_chosen_sizes or tokens <= most_tokens:
        return workload
    output = max(1, workload.output_tokens * most_tokens // tokens)
    return replace(workload, prompt_tokens=max(1, most_tokens - output), output_tokens=output)


def workload_of(placement: Placement) -> Workload:
    return Workload(placement.context_tokens, placement.concurrency, draft=placement.draft)


def query_to_object(query: QueryParams) -> dict[str, Any]:
    """Convert a query to a dict. Lists are written `nodes=a&nodes=b` or `nodes=a,b`; other names may not repeat."""
    value: dict[str, Any] = {}
    for name in query:
        given = query.getlist(name)
        if name in ("nodes", "exclude", "layers", "memory_limits"):
            value[name] = [part for text in given for part in text.split(",") if part]
        elif name == "assume":
            value[name] = given
        elif len(given) > 1:
            raise BadParameter(name, f"'{name}' is given {len(given)} times", expected="once")
        else:
            value[name] = given[0]
    return value


def parse_options(given: dict[str, Any]) -> PlaceOptions:
    return validated(PlaceOptions, without_nulls(given))


def _resolve(backend: Backend, named: Sequence[str], param: str) -> tuple[NodeId, ...]:
    """Convert ids or names of nodes to ids."""
    return tuple(dict.fromkeys(node_named(backend, text, param, may_be_away=param == "exclude") for text in named))


def _resolve_pairs(backend: Backend, given: Sequence[str], param: str) -> list[tuple[NodeId, str]]:
    """Parse `node=value` pairs, and convert the nodes to ids."""
    pairs: list[tuple[NodeId, str]] = []
    for text in given:
        named, equals, value = text.rpartition("=")
        if not equals:
            raise BadParameter(param, f"{text[:128]!r} in '{param}'", expected="node=value, such as ada=12")
        pairs.append((node_named(backend, named, param), value))
    if len({node_id for node_id, _ in pairs}) < len(pairs):
        raise BadParameter(param, f"'{param}' names a node twice", expected="each node once")
    return pairs


async def _parse_model(backend: Backend, text: str, param: str) -> ModelId:
    with as_parameter(param):
        resolved = await model_with_id(backend, text)
        return resolved.model_id if resolved else parse_model_name(text)


def _parse_layers(text: str) -> int:
    # Check the length before calling int(), which would accept megabytes of digits. No model has more than 1024 layers.
    if not (text.isascii() and text.isdigit() and len(text) <= 4 and 1 <= int(text) <= 1024):
        raise BadParameter("layers", f"{text[:32]!r} is not a number of layers from 1 to 1024")
    return int(text)


def parse_download_rate(text: str | None) -> float | None:
    with as_parameter("download_rate"):
        return None if text is None else parse_rate(text)


def _parse_memory(text: str) -> int:
    with as_parameter("memory_limits"):
        return min(parse_bytes(text), 2**63 - 1)


def usual_context(card: ModelCard, settings: Settings) -> int:
    """Return the context length to reserve initially. The reservation later grows with the conversation."""
    return min(settings.context_tokens, context_limit(card))
