"""A fake backend for tests of the HTTP API: an agent without a mesh, deterministic, with failures on request.

The token at position p depends only on the prompt, the seed and p, so equal requests get equal answers.
`FakeBackend.script` controls the next requests: a given answer, a failure before or after some tokens, a load that waits
for an event, silence. The tokenizer is that of `tests.tools.text`, with real files. Placements, instances and refusals are real
values.

Not modelled: memory that changes over time, changing links, longer prefill for longer prompts.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import trio

from meshinfer.api.admin.recent_warnings import Warned
from meshinfer.api.backend import Deleted, MemberEntry, ModelEntry, RunnerEntry
from meshinfer.api.batch_needs import BatchNeeds
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, NoRoom, UnknownInstance, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId, digest_hex, instance_id_for
from meshinfer.base.units import GIB, MIB, format_bytes
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.models.catalogue import not_in_mesh
from meshinfer.models.progress import Progress
from meshinfer.node.cache_control import CacheReports
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.pulls import Pulls
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.records.usage import UsageCounts
from meshinfer.planning.changes import Change, FurtherLaptop
from meshinfer.planning.model_card import LayerCard, ModelCard, TensorBytes, VisionCard
from meshinfer.planning.plan import MeshLosses, ModelLayers, NodeLoss, Plan, Preview, Refusal, SeatMemory
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.prefix_cache.blocks import BlockNames, CacheKind, KvBlock, chat_salt, chat_tag
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.privacy import CachePrivacy
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.idle_prefill import IdlePrefill
from meshinfer.sessions.loading import Load
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.topology.card import NodeCard, SeatReport
from meshinfer.topology.devices import listed, main_device
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.codec import PROTOCOL_VERSION
from meshinfer.wire.dropouts import Dropout
from meshinfer.wire.images import ImageLayout, ImageRun
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.layer_check import CheckReply
from meshinfer.wire.logs import LogPage, LogQuery
from meshinfer.wire.messages import HubModel, Place
from meshinfer.wire.model_copies import CopiesReport, DeletionReports
from meshinfer.wire.requests import Finished, Generated, GenerateRequest, GenerationFailed, Waiting
from meshinfer.wire.roster import Roster, RosterEntry
from meshinfer.wire.trial import DropReply, SoftwareVersions
from meshinfer.wire.wifi import WifiReport
from tests.tools.text import CHAT_TEMPLATE, tiny_tokenizer, write_tiny_text

MODEL_ID = ModelId("fake/tiny")
NODE_IDS = (NodeId("12D3KooWFakeA"), NodeId("12D3KooWFakeB"), NodeId("12D3KooWFakeC"))
_LAYERS = 6
_CHAT_TEMPLATE = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}{# </think> #}" + CHAT_TEMPLATE
"""It shows the names of tools. Answers may have reasoning between `<think>` and `</think>`."""
_HEARTBEAT_SECONDS = 0.02
"""Interval of the heartbeats of a waiting request."""


@dataclass(frozen=True)
class Script:
    """How requests are answered."""

    answer: str | None = None
    """The whole answer; None: 24 tokens that look random."""
    fail: MeshinferError | None = None
    fail_after_tokens: int = 0
    """Number of tokens before `fail` is raised."""
    load: trio.Event | None = None
    """The first token waits for this event, with heartbeats until then."""
    silent_after_tokens: int | None = None
    """Number of tokens after which nothing more is sent, not even heartbeats."""
    pace: trio.Event | None = None
    """All tokens after the first wait for this event, with heartbeats until then."""
    cached_tokens: int = 0
    """Number of prompt tokens that were not computed."""
    pause: Literal["loading", "repairing"] = "loading"
    """The phase in the heartbeats of `pace`."""
    waits_for: str = ""
    """The node that those heartbeats name."""


@dataclass
class FakePause:
    """Implements `api.backend.NodePause`."""

    until: float = 0.0
    needed_by: list[ModelId] = field(default_factory=list[ModelId])
    handed_over: list[NodeId] = field(default_factory=list[NodeId])

    @property
    def is_paused(self) -> bool:
        return time.time() < self.until

    async def pause(self, seconds: float) -> None:
        self.until = time.time() + seconds

    async def resume(self) -> None:
        self.until = 0.0

    async def ask_to_hand_over(self, node: NodeId) -> None:
        self.handed_over.append(node)

    async def models_needing(self, machine: NodeId, *, takes_files: bool = False) -> list[ModelId]:
        del machine, takes_files
        return self.needed_by


@dataclass
class FakeRoster:
    """Implements `api.backend.MeshRoster`."""

    roster: Roster
    is_outcast: bool = False

    def check_may_remove(self) -> None:
        """This node was never removed."""

    async def remove(self, nodes: Collection[NodeId]) -> frozenset[NodeId]:
        self.roster = replace(self.roster.without(nodes), code="new")
        return frozenset(each.node_id for each in self.roster.members) & {*NODE_IDS}


class FakeBackend:
    """Implements `api.backend.Backend`. Must be used inside trio; `directory` is for the model's files."""

    def __init__(self, directory: Path, *, node_memory_bytes: int = GIB, script: Script | None = None) -> None:
        self.script = script or Script()
        self.running: dict[SessionId, trio.CancelScope] = {}
        """The sessions that have not ended."""
        self.requests: list[GenerateRequest] = []
        """All requests in the order of their arrival."""
        self.idle_prefills = deque[IdlePrefill](maxlen=1)
        self.unready = ""
        """Why the backend is not ready; empty if it is."""
        self.missing: list[MemberEntry] = []
        self.interrupted: list[Interruption] = []
        """Nodes that are not alive."""
        self.context_tokens: int | None = None
        """The longest conversation that the mesh's memory holds; None: the model's limit."""
        self.remembered: list[Place] = []
        self.warned: list[Warned] = []
        self.keep_alive: dict[ModelId, float] = {}
        """For how long clients want idle models to stay, in seconds."""
        self._idle = trio.Event()
        self._idle.set()
        self._tokenizer = tiny_tokenizer()
        self._card = _model_card(self._tokenizer.get_vocab_size())
        self._text_directory = write_tiny_text(directory / "tiny", chat_template=_CHAT_TEMPLATE)
        self._instances: dict[InstanceId, Instance] = {}
        self._topology = _topology(node_memory_bytes)
        self._stored: dict[ModelId, tuple[NodeId, ...]] = {MODEL_ID: NODE_IDS[:2]}
        """The nodes that have each model's files."""
        self.pulls = Pulls(self._get)
        """Its `run` has to run for pulls."""
        self.cache = FakeCaches(self, directory)
        self.registry = ModelRegistry()
        self.usage = UsageCounts(self.registry, NODE_IDS[0])
        self.pausing = FakePause()
        self.detached, self.batches = DetachedRequests(), DetachedRequests()
        self.batch_needs = BatchNeeds()
        members = (RosterEntry(card.node_id, card.name, protocol=PROTOCOL_VERSION) for card in self._topology.nodes)
        self.roster: FakeRoster | None = FakeRoster(Roster("first", tuple(members)))

    # --- state of the mesh ----------------------------------------------------------------------

    @property
    def node_id(self) -> NodeId:
        return NODE_IDS[0]

    def topology(self) -> Topology:
        return self._topology

    def set_card(self, node_id: NodeId, **changes: Any) -> None:
        """Change fields of a node's card. An unknown node joins, with a card like the first one's."""
        card = replace(self._topology.by_id.get(node_id, self._topology.nodes[0]), node_id=node_id, **changes)
        others = [other for other in self._topology.nodes if other.node_id != node_id]
        self._topology = Topology.of([*others, card], self._topology.links)

    def instances(self) -> tuple[Instance, ...]:
        return tuple(self._instances[key] for key in sorted(self._instances))

    def models(self) -> tuple[ModelEntry, ...]:
        states = {instance.placement.model_id: instance.state for instance in self._instances.values()}
        return tuple(
            ModelEntry(model_id, self._card.digest, 12 * MIB, nodes, states.get(model_id, ""))
            for model_id, nodes in self._stored.items()
        )

    def runners(self) -> tuple[RunnerEntry, ...]:
        return ()

    def away(self) -> dict[NodeId, str]:
        return {each.node_id: each.name for each in self.members() if each.node_id not in self._topology.by_id}

    def dropouts(self) -> list[Dropout]:
        return []

    async def read_log(self, node_id: NodeId, query: LogQuery) -> LogPage:
        return LogPage((), 0)

    def members(self) -> tuple[MemberEntry, ...]:
        return tuple(self.missing)

    def interruptions(self) -> Sequence[Interruption]:
        return tuple(self.interrupted)

    def warnings(self) -> tuple[Warned, ...]:
        return tuple(self.warned)

    def join_code(self) -> str | None:
        return "visor-bagel-tulip-mango-cedar-otter"

    async def model_card(self, model_id: ModelId) -> ModelCard:
        await trio.lowlevel.checkpoint()
        if model_id != MODEL_ID:
            raise not_in_mesh(model_id, (MODEL_ID,))
        return self._card

    async def hub_model(self, model_id: ModelId) -> HubModel:
        await trio.lowlevel.checkpoint()
        raise UnknownModel(f"the hub has no {model_id}")

    async def card_for_plan(self, model_id: ModelId) -> ModelCard:
        return await self.model_card(model_id)

    async def usable_context(self, model_id: ModelId) -> int:
        card = await self.model_card(model_id)
        return self.context_tokens or card.max_context_tokens

    async def context_with_absent(self, model_id: ModelId) -> tuple[int, list[str]]:
        del model_id
        return 0, []

    async def context_obstacle(self, model_id: ModelId, tokens: int) -> NoRoom | None:
        del model_id, tokens
        return None

    async def check_wifi(self) -> list[WifiReport]:
        return []

    async def check_layers(self, instance_id: InstanceId, node_id: NodeId) -> CheckReply:
        del instance_id, node_id
        return CheckReply(())

    async def versions(self, node_id: NodeId) -> SoftwareVersions:
        del node_id
        return SoftwareVersions("", "", "")

    async def drop_stage(self, instance_id: InstanceId, node_id: NodeId) -> DropReply:
        del instance_id, node_id
        return DropReply(has_moved=False)

    async def text_directory(self, model_id: ModelId) -> Path:
        await self.model_card(model_id)
        return self._text_directory

    async def fetch(self, model_id: ModelId, progress: Callable[[int, int], None]) -> None:
        await self.model_card(model_id)
        progress(6 * MIB, 12 * MIB)
        if self.script.fail:
            raise self.script.fail

    async def take(self, model_id: ModelId) -> None:
        await self.fetch(model_id, lambda _done, _total: None)

    async def _get(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        """Half of the model arrives at once; then come the script's failure, or its `load` and the other half."""
        await trio.lowlevel.checkpoint()
        if self.node_id in self._stored.get(model_id, ()):
            return
        progress(Progress(f"downloading {model_id}", 6 * MIB, 12 * MIB))
        if self.script.fail:
            raise self.script.fail
        if self.script.load is not None:
            await self.script.load.wait()
        self._stored[model_id] = (self.node_id,)

    async def cancel_pull(self, model_id: ModelId, node_id: NodeId) -> bool:
        """Other nodes pull what their cards say."""
        if node_id == self.node_id:
            return await self.pulls.cancel(model_id)
        transfers = self._topology.by_id[node_id].transfers
        self.set_card(node_id, transfers=tuple(each for each in transfers if each.model_id != model_id))
        return any(each.model_id == model_id for each in transfers)

    async def remove_model(self, model_id: ModelId) -> None:
        await trio.lowlevel.checkpoint()
        if self.node_id not in self._stored.get(model_id, ()):
            raise UnknownModel(f"no model {model_id} on this node")
        del self._stored[model_id]

    async def delete_copies(self, model_id: ModelId) -> DeletionReports:
        """Other nodes report that they keep theirs."""
        others = [self._topology.called(node) for node in self._stored.get(model_id, ()) if node != self.node_id]
        await self.remove_model(model_id)
        here = self._topology.called(self.node_id), CopiesReport(deletes=True)
        return [here, *((name, CopiesReport(keeps_model=True)) for name in others)]

    async def claim(self, model_id: ModelId) -> None:
        del model_id

    async def wait_until_current(self, model_id: ModelId) -> bool:
        del model_id
        return False

    async def ready(self) -> tuple[bool, str]:
        await trio.lowlevel.checkpoint()
        return not self.unready, self.unready

    # --- placing --------------------------------------------------------------------------------

    async def with_losses(self, preview: Preview, assumed: Sequence[Change]) -> Preview:
        del assumed
        return preview

    def absent_laptops(self) -> list[FurtherLaptop]:
        return []

    async def previews(self, place: Place, assumed: Sequence[Change] = ()) -> Preview:
        """One candidate per number of nodes, fewest nodes first."""
        del assumed
        model_id, workload, constraints = place.model_id, place.workload, place.constraints
        card = await self.model_card(model_id)
        allowed = [
            node
            for node in self._topology.nodes
            if (not constraints.nodes or node.node_id in constraints.nodes) and node.node_id not in constraints.exclude
        ]
        plans: list[Plan] = []
        refusals: list[Refusal] = []
        for count in range(1, len(allowed) + 1):
            placement = _placement(card, tuple(node.node_id for node in allowed[:count]), workload)
            memory = tuple(_seat_memory(card, seat, workload, self._topology) for seat in placement.seats)
            short = [seat for seat in memory if seat.shortfall_bytes]
            nodes = placement.node_ids
            if short:
                lacks = f"{short[0].node_id} lacks {format_bytes(short[0].shortfall_bytes)}"
                refusals.append(Refusal("pipeline", DIRECT, nodes, "memory", lacks, memory))
            else:
                plans.append(Plan(placement, memory, self._topology.digest, 0.001 * (count - 1), "memory", "fits"))
        return Preview(tuple(plans), tuple(refusals))

    async def losses(self) -> MeshLosses:
        """As if the first node had the only copy of some layers, and a node with a layer of another model had left."""
        await trio.lowlevel.checkpoint()
        loss = NodeLoss(self.node_id, (ModelLayers(MODEL_ID, ((0, 2), (4, 5))),), ())
        return MeshLosses((loss,), (ModelLayers(ModelId("fake/spread"), ((3, 4),)),))

    async def place(self, place: Place) -> Instance:
        placement = place.placement
        if placement is None:
            preview = await self.previews(place)
            if not preview.plans:
                why = "; ".join(refusal.explanation for refusal in preview.refusals)
                raise NoRoom(f"{place.model_id} has no place: {why}", do="free memory or add a node")
            placement = preview.plans[0].placement
        placement = replace(placement, mtp=False, vision=False)  # as the planner does for a model without them
        unknown = [node_id for node_id in placement.node_ids if node_id not in self._topology.by_id]
        if unknown:
            raise NoRoom(f"node {unknown[0]} is not here", do="ask for new previews")
        replicas = sum(each.placement.model_id == placement.model_id for each in self._instances.values())
        instance_id = instance_id_for(placement.model_id, 0 if place.replaces else replicas)
        reports = tuple(
            SeatReport(instance_id, 1, placement.placement_id, index, "ready", 1.0, MIB, MIB)
            for index in range(len(placement.seats))
        )
        self._instances[instance_id] = Instance(instance_id, 1, placement, "ready", 1.0, reports)
        return self._instances[instance_id]

    async def load(self, load: Load) -> None:
        if load.place:
            load.instance = await load.place(load.request)

    async def remember(self, place: Place) -> None:
        await trio.lowlevel.checkpoint()
        self.remembered.append(place)

    async def forget(self, model_id: ModelId) -> bool:
        await trio.lowlevel.checkpoint()
        before, self.remembered = self.remembered, [each for each in self.remembered if each.model_id != model_id]
        return before != self.remembered

    async def delete(self, instance_id: InstanceId) -> Deleted:
        await trio.lowlevel.checkpoint()
        instance = self._instances.pop(instance_id, None)
        if instance is None:
            raise UnknownInstance(f"no instance {instance_id}", do="GET /instance lists them")
        return Deleted(instance_id, dict.fromkeys(instance.placement.node_ids, MIB), ())

    async def seconds_until_unload(self, instance: Instance) -> float:
        del instance
        await trio.lowlevel.checkpoint()
        return float("inf")

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        await trio.lowlevel.checkpoint()
        self.keep_alive[model_id] = seconds

    # --- generating -----------------------------------------------------------------------------

    def take_images(self, takes: bool = True) -> None:
        """Give the model a vision encoder, or remove it."""
        vision = VisionCard("mlx", TensorBytes(packed_bytes=MIB), MIB, 10**9, 20)
        self._card = replace(self._card, vision=vision if takes else None)

    async def image_layouts(
        self, model_id: ModelId, workload: Workload, sizes: Sequence[tuple[int, int]], priority: int, key_id: str
    ) -> Sequence[ImageLayout]:
        """An image has a token for every 64 pixels of its width, between `[` and `]`. It waits for the script's `load`."""
        del workload, priority, key_id
        assert (await self.model_card(model_id)).vision
        if self.script.load is not None:
            await self.script.load.wait()
        begin, end = self._tokenizer.encode("[]").ids
        counts = (-(-width // 64) for width, _ in sizes)
        return [ImageLayout((begin, *(0,) * count, end), (ImageRun(1, count, 0),)) for count in counts]

    @asynccontextmanager
    async def generate(self, request: GenerateRequest) -> AsyncGenerator[EventStream]:
        self.requests.append(request)
        events, scope = EventStream(0), trio.CancelScope()
        self.running[request.session_id] = scope
        if self._idle.is_set():
            self._idle = trio.Event()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._answer, request, self.script, events, scope)
                try:
                    yield events
                finally:
                    scope.cancel()
        finally:
            del self.running[request.session_id]
            if not self.running:
                self._idle.set()

    def prefill_when_idle(self, prefill: IdlePrefill) -> None:
        self.idle_prefills.append(prefill)

    def drop_idle_prefills(self, model_id: ModelId) -> None:
        del model_id
        self.idle_prefills.clear()

    async def cancel(self, session_id: SessionId) -> bool:
        await trio.lowlevel.checkpoint()
        scope = self.running.get(session_id)
        if scope is not None:
            scope.cancel()
        return scope is not None

    async def wait_idle(self) -> None:
        """Wait until no session runs."""
        await self._idle.wait()

    async def _answer(
        self, request: GenerateRequest, script: Script, events: EventStream, scope: trio.CancelScope
    ) -> None:
        error: MeshinferError | None = GenerationFailed("the request was cancelled")
        with scope:
            try:
                with trio.fail_after(request.deadline_seconds or math.inf):
                    await self._speak(request, script, events)
                error = None
            except MeshinferError as failure:
                error = failure
            except trio.TooSlowError:
                error = DeadlineExceeded(f"the request took longer than {request.deadline_seconds} s")
        events.end(error)

    async def _speak(self, request: GenerateRequest, script: Script, events: EventStream) -> None:
        if script.load is not None:
            await self._wait_with_heartbeats(script.load, "loading", events)
        if not self._instances:
            await self.place(Place(request.model_id, request.workload, Constraints()))
        tokens = self._tokens(request, script)
        first = len(request.emitted_ids)
        for index, token_id in enumerate(tokens[first : request.max_new_tokens], first):
            if script.silent_after_tokens == index:
                await trio.sleep_forever()
            if script.fail is not None and script.fail_after_tokens == index:
                raise script.fail
            if index > 0 and script.pace is not None:
                await self._wait_with_heartbeats(script.pace, script.pause, events, script.waits_for)
            await events.send(self._generated(request, index, token_id))
        if script.fail is not None:
            raise script.fail
        reason = "stop" if len(tokens) <= request.max_new_tokens else "length"
        await events.send(Finished(reason, NODE_IDS))

    async def _wait_with_heartbeats(
        self, event: trio.Event, phase: Literal["loading", "repairing"], events: EventStream, waits_for: str = ""
    ) -> None:
        while not event.is_set():
            await events.send(Waiting(phase, 0.5, waits_for))
            with trio.move_on_after(_HEARTBEAT_SECONDS):
                await event.wait()

    def _tokens(self, request: GenerateRequest, script: Script) -> list[int]:
        """The whole answer, including its stop token."""
        if script.answer is not None:
            ids = self._tokenizer.encode(script.answer, add_special_tokens=False).ids
        else:
            seed = request.sampling.seed if request.sampling.temperature > 0 else -1
            # Printable ASCII: ids 0 to 93 of the byte alphabet, and the merged words.
            choices = [*range(94), *range(256, 263)]
            ids = [choices[_random_number(request.prompt_ids, seed, position) % len(choices)] for position in range(24)]
        return [*ids, *request.stop_token_ids[:1]]

    def _generated(self, request: GenerateRequest, index: int, token_id: int) -> Generated:
        wanted = request.sampling.top_logprobs
        cached_tokens = 0 if index else self.script.cached_tokens
        if wanted < 0:
            return Generated(index, token_id, cached_tokens=cached_tokens, node_ids=NODE_IDS)
        others = tuple((position, -float(position + 1)) for position in range(wanted))
        ids = request.prompt_ids if request.scores_prompt and not index else ()
        scores = tuple(Generated(at - len(ids), each, -0.5 if at else None, others) for at, each in enumerate(ids))
        logprob = -0.25 * (1 + index % 4)
        return Generated(index, token_id, logprob, others, cached_tokens, NODE_IDS, prompt_scores=scores)


class FakeCaches:
    """Implements `api.backend.MeshCaches`, with a real store in memory for each node."""

    def __init__(self, backend: FakeBackend, directory: Path) -> None:
        self._backend = backend
        self.failures: dict[NodeId, MeshinferError] = {}
        """Of calls to these nodes."""
        self.stores = {node: BlockStore(None) for node in NODE_IDS}
        self._nodes = {
            node: CachePrivacy(store, directory / node, CacheLimits()) for node, store in self.stores.items()
        }

    def fill(self, node: NodeId, model_id: ModelId = MODEL_ID, salt: str = "") -> None:
        """Store a block of about 1 MiB."""
        name = BlockNames([1, 2, 3], salt).name(3)
        assert self.stores[node].put(KvBlock(CacheKind(model_id, model_id, "mlx", "f16"), name, 0, [bytes(MIB)]))

    async def reports(self, nodes: Collection[NodeId]) -> CacheReports:
        await trio.lowlevel.checkpoint()
        return {node: self.failures.get(node) or self._nodes[node].report() for node in nodes if node in self._nodes}

    async def clear(self, model_id: str, node: NodeId | None) -> CacheReports:
        if node is None:
            return await self._decide(self._nodes[NODE_IDS[0]].rules.cleared(model_id, 1))
        self._nodes[node].clear(model_id)
        return await self.reports((node,))

    async def clear_chat(self, key_id: str, cache_id: str) -> None:
        await self._decide(
            self._nodes[NODE_IDS[0]].rules.without_chat(chat_tag(chat_salt(key_id, cache_id)), key_id, 1)
        )

    async def switch_mesh(self, *, on: bool) -> CacheReports:
        return await self._decide(self._nodes[NODE_IDS[0]].rules.switched(on=on, now_ms=1))

    async def switch_node(self, *, on: bool) -> CacheReports:
        self._nodes[NODE_IDS[0]].switch(on=on)
        return await self.reports(NODE_IDS[:1])

    async def _decide(self, rules: CacheRules) -> CacheReports:
        for node in self._nodes.keys() - self.failures.keys():
            self._nodes[node].adopt(rules)
            self._backend.set_card(node, cache_rules=rules)
        return await self.reports(NODE_IDS)


def _random_number(prompt_ids: tuple[int, ...], seed: int, position: int) -> int:
    return int(digest_hex(repr((prompt_ids, seed, position)).encode(), length_bytes=4), 16)


def _model_card(vocab_size: int) -> ModelCard:
    weights = TensorBytes(packed_bytes=2 * MIB)
    return ModelCard(
        model_id=MODEL_ID,
        digest=digest_hex(b"fake/tiny"),
        model_type="tiny",
        hidden_size=64,
        vocab_size=vocab_size,
        max_context_tokens=4096,
        layers=(LayerCard(weights, kv_elements_per_token=128),) * _LAYERS,
        cut_points=tuple(range(1, _LAYERS)),
        embedding=weights,
        head=TensorBytes(),
        tied_embeddings=True,
        activation_elements_per_token=64,
        float_bytes_per_element=2,
    )


def _topology(memory_bytes: int) -> Topology:
    cards = [
        NodeCard(
            node_id=node_id,
            incarnation=1,
            version=1,
            name=f"laptop-{index}",
            agent_version="0",
            addresses=(f"192.0.2.{index + 1}:4001",),
            api_url="",
            platform="fake",
            devices=listed([main_device("cpu", Arithmetic.AS_STORED, "fake")]),
            cpu_cores=4,
            memory_total_bytes=2 * memory_bytes,
            memory_usable_bytes=memory_bytes,
            memory_promised_bytes=0,
            runner_overhead_bytes=0,
            load=0.1,
        )
        for index, node_id in enumerate(NODE_IDS)
    ]
    links = [Link(a, b, rtt_seconds=0.002) for a in NODE_IDS for b in NODE_IDS if a != b]
    return Topology.of(cards, links)


def _placement(card: ModelCard, node_ids: tuple[NodeId, ...], workload: Workload) -> Placement:
    cuts = [round(_LAYERS * index / len(node_ids)) for index in range(len(node_ids) + 1)]
    return Placement(
        model_id=card.model_id,
        model_digest=card.digest,
        layer_count=card.layer_count,
        strategy="pipeline",
        channel=DIRECT,
        context_tokens=workload.context_tokens,
        concurrency=workload.concurrency,
        seats=tuple(Seat(node, start, end) for node, start, end in zip(node_ids, cuts, cuts[1:], strict=False)),
        draft=workload.draft,
    )


def _seat_memory(card: ModelCard, seat: Seat, workload: Workload, topology: Topology) -> SeatMemory:
    return SeatMemory(
        node_id=seat.node_id,
        weight_bytes=card.weight_bytes(seat.start, seat.end, False),
        cache_bytes=card.cache_bytes(seat.start, seat.end, workload.context_tokens, workload.concurrency, False),
        activation_bytes=0,
        overhead_bytes=0,
        free_bytes=topology.by_id[seat.node_id].memory_free_bytes,
    )
