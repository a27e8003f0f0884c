"""Builds the card that this node gossips at start-up, and keeps its name, models, transfers and load up to date."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Sequence
from typing import TypedDict

import trio

from meshinfer.base.build import build_version
from meshinfer.base.ids import NodeId, distinct_name, is_called
from meshinfer.base.ticks import own_dormancy
from meshinfer.config import Settings
from meshinfer.machine.facts import MachineFacts
from meshinfer.machine.other_programs import LOOK_SECONDS, OthersLoad, is_news
from meshinfer.machine.usable_memory import offered_bytes
from meshinfer.mesh.mesh import Mesh
from meshinfer.mesh.model_overflow import MODELS_ON_CARD
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.models.formats.extras import installed_extras
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import running_pulls
from meshinfer.models.store import ModelStore
from meshinfer.models.versions import announced_versions, observe_versions
from meshinfer.node.model_files.pulls import Transfers
from meshinfer.system.files import stamp_of
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.memory import available_bytes, total_bytes
from meshinfer.topology.card import HeldModel, HeldPart, ModelVersion, NodeCard, TransferReport
from meshinfer.topology.devices import listed
from meshinfer.topology.graph import quantise

log = logging.getLogger(__name__)

TRANSFERS_ON_CARD = 16
LOOK_AROUND_SECONDS = 2.0
"""Interval for polling this node's model store, transfers and load.

A model that the command line pulls is announced within this time.
"""
RESCAN_SECONDS = 120.0
"""Interval for rescanning the stored models and installed optional packages even if no file has changed.

This recovers from an earlier scan that failed to read a file.
"""


def first_card(
    node_id: NodeId, name: str, settings: Settings, machine: MachineFacts, store: ModelStore, parts: PartStore
) -> NodeCard:
    return NodeCard(
        node_id=node_id,
        incarnation=0,
        version=0,
        name=name[:128],
        agent_version=build_version(),
        addresses=(),
        api_url="",
        platform=machine.platform,
        devices=listed([machine.main_device]),
        cpu_cores=machine.cpu_cores,
        memory_total_bytes=machine.memory_total_bytes,
        memory_usable_bytes=machine.memory_usable_bytes,
        memory_promised_bytes=0,
        runner_overhead_bytes=settings.runner_overhead_bytes,
        prefill_chunk_tokens=min(settings.prefill_chunk_tokens, 65536),
        extras=installed_extras(),
        engines=settings.offered_engines(installed_extras()),
        speculates=settings.speculative_decoding,
        uses_mtp=settings.mtp and settings.speculative_decoding,
        expert_cache_bytes=min(settings.expert_cache_bytes, 2**53),
        fails_over_to_disk=settings.failover_to_disk,
        disk_total_bytes=parts.disk_bytes(),
        helps=() if settings.shared_prefill else None,
        idle_ram_bytes=_offered_ram_bytes(settings) if machine.is_discrete else 0,
        idle_gpu_bytes=None if nvidia.CPU in settings.gpus else machine.idle_gpu_bytes,
        load=0.0,
        **_scan_models(store, parts),
    )


def _offered_ram_bytes(settings: Settings) -> int:
    limit = int(settings.memory_limit_share * total_bytes()) or settings.memory_limit_bytes
    return offered_bytes(available_bytes(), total_bytes(), limit, settings.memory_reserve, follows=True)


class _StoredModels(TypedDict):
    models: tuple[HeldModel, ...]
    parts: tuple[HeldPart, ...]
    rank_parts: tuple[HeldPart, ...]
    versions: tuple[ModelVersion, ...]


def _scan_models(store: ModelStore, parts: PartStore) -> _StoredModels:
    """Return the card fields that describe the completely and the partly stored models. Blocks on disk I/O."""
    # List models before versions, so that a model stored concurrently is never announced without its version.
    held = store.held()
    return {
        "models": held,
        "parts": _parts_beside(held, parts.announced_parts()),
        "rank_parts": _parts_beside(held, parts.announced_rank_parts()),
        "versions": announced_versions(store, parts),
    }


async def announce_models(own_card: OwnCard, store: ModelStore, parts: PartStore) -> None:
    """Rescan the stored models and update the card at once, for the nodes that are waiting for a model."""
    async with own_card.changing_models():
        own_card.update(**await trio.to_thread.run_sync(_scan_models, store, parts))


def _parts_beside(held: tuple[HeldModel, ...], parts: tuple[HeldPart, ...]) -> tuple[HeldPart, ...]:
    """Return the partial copies to list on the card, omitting models that this node stores completely."""
    whole = {(model.model_id, model.digest) for model in held}
    return tuple(part for part in parts if (part.model_id, part.digest) not in whole)[:MODELS_ON_CARD]


async def refresh_card(
    own_card: OwnCard, store: ModelStore, parts: PartStore, transfers: Transfers, mesh: Mesh
) -> None:
    """Keep the card up to date with outside changes: models on disk, optional packages, and the machine's load."""
    others, polled_at = OthersLoad(), -math.inf  # the first card's sample was brief, so replace it soon
    scanned, scanned_at = None, trio.current_time()

    def poll(card: NodeCard, nodes: Sequence[NodeCard]) -> tuple[object, tuple[TransferReport, ...], int]:
        observe_versions(store, nodes)
        # Read the downloads before the model store, so that the card lists a model before dropping its download.
        pulls = running_pulls(store.root)
        of_parts = [(it.info, it.layers(), it.of_ranks(), it.size_bytes, it.is_share) for it in parts.all()]
        state = store.stamp(), of_parts, stamp_of(sys.path), card.models, card.parts, card.rank_parts
        return state, pulls, parts.free_bytes({each.model_digest for each in card.placements})

    while True:
        await own_dormancy().sleep_to_refresh(LOOK_AROUND_SECONDS)
        state, noted, free_bytes = await trio.to_thread.run_sync(poll, own_card.card, mesh.topology().nodes)
        own_card.update(disk_free_bytes=int(quantise(free_bytes)))
        if state != scanned or trio.current_time() >= scanned_at + RESCAN_SECONDS:
            scanned, scanned_at = state, trio.current_time()
            await announce_models(own_card, store, parts)
            own_card.update(extras=await trio.to_thread.run_sync(installed_extras))
        of_commands = (each for each in noted if not transfers.is_stopping(each.model_id))
        reports = {report.model_id: report for report in (*of_commands, *transfers.reports())}
        own_card.update(transfers=tuple(reports.values())[:TRANSFERS_ON_CARD])
        if trio.current_time() >= polled_at + LOOK_SECONDS:
            polled_at = trio.current_time()
            load = await trio.to_thread.run_sync(others.look)
            if others.is_starved:
                mesh.note_starved()
            if is_news(own_card.card, load):
                own_card.update(load=load)


async def keep_name_distinct(own_card: OwnCard, mesh: Mesh, roster: RosterKeeper | None) -> None:
    """Append the end of this node's id to its name while another member has the same name.

    An offline member causes a clash only if its name has such a suffix too. The suffix therefore stays while the other
    laptop sleeps, but this laptop's own earlier identity does not trigger a rename.
    """
    own, watch = own_card.card, mesh.changes()
    while True:
        members = roster.roster.members if roster else ()
        others = (*mesh.topology().nodes, *(each for each in members if each.name.casefold() != own.name.casefold()))
        has_twin = any(each.node_id != own.node_id and is_called(own.name, each.node_id, each.name) for each in others)
        name = distinct_name(own.name, own.node_id) if has_twin else own.name
        if name != own_card.card.name:
            own_card.update(name=name)
            log.info("this laptop is now called %s; `meshinfer config set name NAME` renames it", name)
        await watch.changed()
