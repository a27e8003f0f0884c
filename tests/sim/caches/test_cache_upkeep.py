"""An agent deletes blocks that are too old, and those of weights that were replaced."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import trio
from trio.testing import MockClock

from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.node.cache_upkeep import TRIM_SECONDS, TRIMS_PER_EXPIRY
from meshinfer.topology.card import ModelVersion
from tests.prefix_cache.store_kit import KIND, conversation, put_chain


async def test_blocks_survive_a_restart_until_they_are_too_old(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with Cluster(Random(1), settings={"disk_cache_seconds": 100.0}).running(1) as cluster:
        put_chain(cluster.nodes[0].block_store, conversation(1))
        cluster.kill(cluster.nodes[0])
        store = (await cluster.restart(cluster.nodes[0])).block_store
        assert store.usage()
        await trio.sleep(TRIM_SECONDS * (TRIMS_PER_EXPIRY + 1))
        assert not store.usage()


async def test_a_pull_on_any_node_deletes_the_blocks_of_the_old_weights(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with Cluster(Random(1)).running(2) as cluster:
        puller, store = cluster.nodes[0], cluster.nodes[1].block_store
        for kind in (KIND, replace(KIND, model_digest="e" * 64)):
            put_chain(store, conversation(1), kind=kind)
        puller.services.this_node.update_card(versions=(ModelVersion(KIND.model_id, "e" * 16, "files", 1),))
        await trio.sleep(2 * TRIM_SECONDS)
        assert store.models() == [(KIND.model_id, "e" * 64)]
