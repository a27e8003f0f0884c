"""Lets the mesh download a model once: a second pull waits for the first, then copies the files from that laptop.

Gossip announces transfers some seconds late, so two downloads can both start. The one with less progress is then
cancelled. If the leading laptop leaves, stops its pull or cannot reach the hub, a waiting laptop takes over. That
laptop resumes from the data on its own disk.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.nurseries import alongside
from meshinfer.base.polling import wait_until
from meshinfer.models.progress import Progress
from meshinfer.models.sources.other_stores import find_model
from meshinfer.node.model_files.pulls import Get, Transfer
from meshinfer.topology.card import TransferReport
from meshinfer.topology.graph import Topology

POLL_SECONDS = 1.0
_GOSSIP_SECONDS = 8.0
"""Maximum gossip delay for another node's progress report, or for the announcement of a finished download."""
_OUTAGE_SECONDS = 60.0
"""How long this node waits for another node's download of the model while that node cannot reach Hugging Face.

Lowering it makes a short outage start a second download.
"""


def leading_node(
    own_id: str, own: TransferReport | None, others: Mapping[NodeId, TransferReport], *, breaks_ties: bool = True
) -> NodeId | None:
    """Return the node whose download this node should wait for, if any.

    If two downloads have made about equal progress, the node with the lower id leads.

    `own` is this node's progress, or None if its download has not started. The function has no side effects.
    """

    def leads(node: NodeId) -> bool:
        if own is None:
            return True
        lead_bytes = others[node].done_bytes - own.done_bytes
        margin = max(own.total_bytes / 50, _GOSSIP_SECONDS * max(own.bytes_per_second, others[node].bytes_per_second))
        if node > own_id:
            return lead_bytes > margin
        return lead_bytes >= -margin if breaks_ties else lead_bytes > 0

    if own and 0 < own.total_bytes <= own.done_bytes:
        return None
    active = (node for node, report in others.items() if report.phase != "waiting" and leads(node))
    return max(active, key=lambda node: others[node].done_bytes, default=None)


class SingleDownload:
    """Wraps a download function, so that this node waits if another laptop is downloading the same model."""

    def __init__(self, node_id: NodeId, topology: Callable[[], Topology], get: Get) -> None:
        self._node_id, self._topology, self._get = node_id, topology, get

    async def get(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        # Laptops that share a store on a network disk report each other's pulls as their own, which looks like a tie.
        # So give way to a download with equal progress only once.
        breaks_ties = True
        is_at_hand = self._transfers(model_id) and await trio.to_thread.run_sync(find_model, model_id)
        while not (is_at_hand or self._is_stored(model_id, in_part=True)):
            await self._follow(model_id, progress)
            if await self._lead(model_id, progress, breaks_ties=breaks_ties):
                return
            breaks_ties = False
        await self._get(model_id, progress)

    async def _follow(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        """Report the progress of another laptop's download until the model is stored or the download stops."""
        leader, seen_at = None, 0.0
        while not self._is_stored(model_id):
            others = self._transfers(model_id)
            if active := leading_node(self._node_id, None, others):
                leader, seen_at, report = active, trio.current_time(), others[active]
                share = f" ({report.done_bytes / report.total_bytes:.0%})" if report.total_bytes else ""
                progress(
                    Progress(f"waiting for the download on {self._topology().called(leader)}{share}", 0, 0, "waiting")
                )
            allowed_seconds = _OUTAGE_SECONDS if leader in others else _GOSSIP_SECONDS
            if leader is None or trio.current_time() >= seen_at + allowed_seconds:
                return
            await trio.sleep(POLL_SECONDS)

    async def _lead(self, model_id: ModelId, progress: Callable[[Progress], None], *, breaks_ties: bool) -> bool:
        """Download the model. Returns False if that was cancelled in favour of another laptop's download."""
        own = Transfer(model_id)

        def note(moment: Progress) -> None:
            own.note(moment)
            progress(moment)

        def is_behind() -> bool:
            leader = leading_node(self._node_id, own.report(), self._transfers(model_id), breaks_ties=breaks_ties)
            return leader is not None and not self._is_stored(model_id, in_part=True)

        async def give_way(scope: trio.CancelScope) -> None:
            await wait_until(is_behind, POLL_SECONDS)
            scope.cancel()

        async with alongside(give_way):
            await self._get(model_id, note)
            return True
        return False

    def _is_stored(self, model_id: ModelId, *, in_part: bool = False) -> bool:
        nodes = self._topology().nodes
        held = ((*node.models, *node.parts, *node.rank_parts) if in_part else node.models for node in nodes)
        return any(each.model_id == model_id for models in held for each in models)

    def _transfers(self, model_id: ModelId) -> dict[NodeId, TransferReport]:
        """Return the running transfers of the model on other machines.

        The nodes of additional GPUs are skipped, because they repeat their main node's reports.
        """
        topology = self._topology()
        own = topology.by_id.get(self._node_id)
        here = own.machine_id if own else self._node_id
        nodes = (node for node in topology.nodes if node.node_id != here and not (node.main_node_id or node.leaving))
        return {node.node_id: each for node in nodes for each in node.transfers if each.model_id == model_id}
