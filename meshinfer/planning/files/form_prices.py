"""Predicts the time of a coding agent's turn for one format and quantisation of a model, before its download. Pure.

The planner places the model as a load would, with all its fallbacks. That takes up to half a second, so `least_seconds` first
gives a lower bound that needs no search.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf

from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.capacity.pool_sizes import context_limit, fits_in_some_order, longest_context
from meshinfer.planning.capacity.room import AGENT_TOKENS
from meshinfer.planning.costs.cost import StageSpeed, decode_time, prefill_time
from meshinfer.planning.costs.drafts import LEAST_SHARE
from meshinfer.planning.costs.measured import node_rates
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.devices.engines import engines_on, free_for, usable_devices
from meshinfer.planning.files.expected_mesh import can_install, linked, prepared_for, with_extra
from meshinfer.planning.files.model_form import ModelForm
from meshinfer.planning.model_card import ModelCard, with_kv_format, with_vision, without_mtp
from meshinfer.planning.planner import best_plan
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT
from meshinfer.topology.placement import Placement

TURN = Workload(prompt_tokens=2000, output_tokens=300, cached_tokens=8000, has_chosen_sizes=True)
"""The reference request for comparing a model's formats and quantisations: a coding agent's turn.

On a Mac, its prefill and its decode take about equally long.
"""
SHORT_TURN = replace(TURN, prompt_tokens=500, output_tokens=75)
"""The reference request `TURN`, cut to one prefill chunk. Several would make the placement search ten times slower."""
_ROOMS = AGENT_TOKENS, AGENT_TOKENS // 4
"""Context lengths by which a model's formats are ranked for KV headroom: a coding agent's and a long chat's."""
_ALWAYS_PLANNED_NODES = 4
_AMPLE = 1.6
"""Bytes of memory per byte of weights with which a model certainly fits, even if MLX converts its weights."""
_GROUP_RTT_SECONDS = 1.5e-3
"""Tensor parallelism is tried only if some link has a round-trip time below this."""


@dataclass(frozen=True, slots=True)
class DeviceTime:
    """The time of the reference request `TURN` with the whole model on one device, ignoring memory limits."""

    prefill_seconds: float
    decode_seconds: float
    usable_bytes: int

    @property
    def seconds(self) -> float:
        return self.prefill_seconds + self.decode_seconds


def fastest_device(node: NodeCard, card: ModelCard) -> DeviceTime:
    """The time of the reference request `TURN` on the node's fastest engine and device.

    `node` must come from `prepared_for`. The time is infinite if the node cannot run the model.
    """
    stored = with_kv_format(card, DEFAULT_KV_FORMAT)

    def timed(device: EngineDevice) -> DeviceTime:
        rates = node_rates(node, card, device)
        work, stage = (
            model_work(stored, device.arithmetic),
            StageSpeed(0, card.layer_count, (rates.layers,), heads=(rates.head,)),
        )
        prefill = prefill_time(work, stage, TURN.prompt_tokens, TURN.cached_tokens + TURN.prompt_tokens / 2)
        decode = decode_time(work, stage, 1, TURN.cached_tokens + TURN.prompt_tokens)
        return DeviceTime(prefill.seconds, TURN.output_tokens * decode.seconds, node.usable_bytes(device.pool))

    return min(map(timed, usable_devices(node, card)), key=lambda each: each.seconds, default=DeviceTime(inf, inf, 0))


def turn_seconds(placement: Placement, mesh: Topology, card: ModelCard) -> float:
    """The predicted time of `TURN`, with the gain of the placement's MTP head."""
    turn = predict_placement(placement, mesh, card, TURN)
    return turn.ttft_seconds + TURN.output_tokens * turn.tpot_seconds / turn.draft_gain


class Candidate:
    """One way to run a model's MLX or GGUF files, with or without installing an engine. Times are predicted lazily.

    Args:
        form: the model's files.
        topology: the idle nodes.
        installs: whether nodes are assumed to install the optional package `ModelForm.useful_extra`.
        least_tokens: the context that must fit.
        engine: restricts placements to this engine, unless empty.
        equipped: the same files with `installs=True`. That placement is reused if it needs no installation.
    """

    def __init__(
        self,
        form: ModelForm,
        topology: Topology,
        *,
        installs: bool,
        least_tokens: int,
        engine: str,
        equipped: Candidate | None = None,
    ) -> None:
        self.form, self.installs, self._topology, self._engine = form, installs, topology, engine
        self._equipped = equipped
        self._card = card = with_vision(form.card, wanted=False)
        self._weight_bytes = card.least_weight_bytes
        self._ample_bytes = _AMPLE * self._weight_bytes + GIB
        self._least_tokens = min(least_tokens, context_limit(card))
        nodes = (with_extra(node, form.useful_extra) if installs else node for node in topology.nodes)
        self._nodes = [prepared_for(node, card) for node in nodes if engines_on(node, card)]

    @property
    def may_draft(self) -> bool:
        """Whether a placement of these files may use an MTP head."""
        return bool(self._card.any_head) and self.fits_memory and any(node.uses_mtp for node in self._nodes)

    @cached_property
    def fits_memory(self) -> bool:
        return self._holds(self._least_tokens, Constraints(engine=self._engine), self._nodes)

    def holds(self, tokens: int) -> bool:
        """Whether a conversation of `tokens`, capped at the model's context limit, fits."""
        return self._holds(tokens, self._constraints, self._nodes)

    @property
    def device_seconds(self) -> float:
        """The time of the reference request `TURN` on the fastest device, ignoring memory limits."""
        return min((each.seconds for each in self._times.values()), default=inf)

    @cached_property
    def least_seconds(self) -> float:
        """A lower bound on the predicted request time `seconds`, computed without a placement search."""
        if not self._nodes or not (self.fits_memory or any(layer.experts for layer in self._card.layers)):
            return inf
        times = [self._times[node.node_id] for node in self._mesh.nodes]
        prefill, decode = (
            1 / sum(1 / each.prefill_seconds for each in times),
            min(each.decode_seconds for each in times),
        )
        if self._may_group(self._mesh):
            decode = 1 / sum(1 / each.decode_seconds for each in times)
        elif self.fits_memory:
            stages = self._filled(lambda each: each.prefill_seconds)
            prefill = max(prefill, sum(stages) / len(times))
            decode = sum(self._filled(lambda each: each.decode_seconds))
        return prefill + decode * (LEAST_SHARE if self.may_draft else 1)

    @cached_property
    def placement(self) -> Placement | None:
        """The placement that loading the model would choose. Experts stay on disk only if it does not fit otherwise."""
        if (other := self._equipped) and other.fits_memory == self.fits_memory and not other.seat_installers:
            return other.placement
        plans = map(best_plan, self._queries()) if self.least_seconds < inf else ()
        return next((plan.placement for plan in plans if plan), None)

    @cached_property
    def seconds(self) -> float:
        """The predicted time of the reference request `TURN`. Infinite if the model cannot be placed."""
        return turn_seconds(self.placement, self._mesh, self._card) if self.placement else inf

    @cached_property
    def room(self) -> int:
        """A score for context headroom: how many of the context lengths in `_ROOMS` fit into memory."""
        return self._room_on(self._nodes)

    @cached_property
    def installers(self) -> tuple[NodeId, ...]:
        """The nodes that must install the optional package, to run their seats or to fit the longer contexts."""
        needed = self.seat_installers
        for node in self._mesh.nodes if self.installs else ():
            if node.node_id not in needed and can_install(self._topology.by_id[node.node_id], self.form.useful_extra):
                if self._room_on(self._after_installation(needed)) >= self.room:
                    break
                needed += (node.node_id,)
        return needed

    def _room_on(self, nodes: Sequence[NodeCard]) -> int:
        fitting = (at for at, tokens in enumerate(_ROOMS) if self._holds(tokens, self._constraints, nodes))
        return len(_ROOMS) - next(fitting, len(_ROOMS))

    def _after_installation(self, installers: Sequence[NodeId]) -> list[NodeCard]:
        extra = self.form.useful_extra
        return [with_extra(node, extra) if node.node_id in installers else node for node in self._topology.nodes]

    @property
    def seat_installers(self) -> tuple[NodeId, ...]:
        """The nodes that must install the optional package, such as llama.cpp, to run their seats."""
        if not (self.installs and (placement := self.placement)):
            return ()
        seats = (seat for seat in placement.seats if self._card.extra or placement.profile_of(seat).extra)
        users = sorted({seat.node_id for seat in seats})
        return tuple(each for each in users if can_install(self._topology.by_id[each], self.form.useful_extra))

    def tokens_per_second(self) -> float:
        """The decode rate in a short chat without speculation, as `meshinfer plan` shows it."""
        assert self.placement is not None
        return predict_placement(self.placement, self._mesh, self._card, Workload()).tokens_per_second_alone

    def context_tokens(self) -> int:
        """The longest conversation that fits once the nodes in `installers` have installed the optional package."""
        nodes, limit = self._after_installation(self.installers), context_limit(self._card)
        if self._holds(limit, self._constraints, nodes):
            return limit
        return max(
            self._least_tokens, longest_context(self._card, nodes, PREFILL_CHUNK_TOKENS, "q8", self._constraints)
        )

    @property
    def _constraints(self) -> Constraints:
        return Constraints(engine=self._engine, disk_experts="" if self.fits_memory else "now")

    def _holds(self, tokens: int, constraints: Constraints, nodes: Sequence[NodeCard]) -> bool:
        card, tokens = self._card, min(tokens, context_limit(self._card))
        if not constraints.disk_experts and sum(free_for(node, card) for node in nodes) < self._weight_bytes:
            return False
        return fits_in_some_order(card, tokens, nodes, PREFILL_CHUNK_TOKENS, "q8", constraints)

    def _may_group(self, mesh: Topology) -> bool:
        return bool(self._card.tensor_degrees) and any(each.rtt_seconds < _GROUP_RTT_SECONDS for each in mesh.links)

    def _filled(self, seconds: Callable[[DeviceTime], float]) -> list[float]:
        """Optimistic time of each stage, if nodes are filled fastest first and use all their memory for weights."""
        left, stages = 1.0, list[float]()
        for node in sorted(self._mesh.nodes, key=lambda node: seconds(self._times[node.node_id])):
            share = min(left, free_for(node, self._card) / self._weight_bytes)
            stages.append(share * seconds(self._times[node.node_id]))
            left -= share
        return stages

    def _queries(self) -> Iterator[PlanQuery]:
        """Yield the queries to try: the default KV pool, then one slot, then one slot with an 8-bit KV cache."""
        usual = replace(SHORT_TURN, context_tokens=self._least_tokens)
        card = self._card if self._may_group(self._mesh) else replace(self._card, tensor_degrees=())
        if not self.fits_memory:
            card = without_mtp(card)
        for workload, kv_cache in (usual, ""), (least := replace(usual, concurrency=1), ""), (least, "q8"):
            yield PlanQuery(self._mesh, card, workload, replace(self._constraints, kv_cache=kv_cache))

    @cached_property
    def _times(self) -> dict[NodeId, DeviceTime]:
        return {node.node_id: fastest_device(node, self._card) for node in self._nodes}

    @cached_property
    def _mesh(self) -> Topology:
        mesh = linked(nodes := self._useful_nodes(), self._topology)
        is_alone = self._times[nodes[0].node_id].usable_bytes >= self._ample_bytes and not self._may_group(mesh)
        return Topology.of(nodes[:1], ()) if is_alone else mesh

    def _useful_nodes(self) -> Sequence[NodeCard]:
        """Shortlist the fastest nodes that together have ample memory, plus a node that holds the model alone.

        Planning the whole catalogue on all nodes of a large mesh would take minutes.
        """
        rooms = {node.node_id: free_for(node, self._card) - node.runner_overhead_bytes for node in self._nodes}
        nodes = sorted(self._nodes, key=lambda node: (self._times[node.node_id].seconds, -rooms[node.node_id]))
        count = _ALWAYS_PLANNED_NODES
        while count < len(nodes) and sum(rooms[node.node_id] for node in nodes[:count]) < self._ample_bytes:
            count += 1
        return nodes[:count] + [node for node in nodes[count:] if rooms[node.node_id] >= self._ample_bytes][:1]
