"""A block store returns what it was given, for any cuts, and stays within its limits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshinfer.base.ids import ModelId
from meshinfer.prefix_cache.blocks import BlockNames, KvBlock
from meshinfer.prefix_cache.index import ModelUsage
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.store import BlockStore
from tests import examples
from tests.prefix_cache.store_kit import BLOCK_BYTES, KIND, LAYERS, Clock, block, conversation, put_chain, reach
from tests.tools.damaged_blocks import damage_block

FIRST = conversation(1).name(128)
OTHER_MODEL = replace(KIND, model_id=ModelId("owner/other"), model_digest="e" * 64)


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture(params=["disk", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[BlockStore]:
    with closing(BlockStore(tmp_path / "cache" if request.param == "disk" else None, clock)) as store:
        yield store


def limit_to(store: BlockStore, blocks: int) -> None:
    store.set_limits(CacheLimits(max_bytes=blocks * BLOCK_BYTES))


def test_layers_are_gathered_from_other_cuts_and_stored_once(store: BlockStore) -> None:
    assert store.put(block(FIRST, range(1, 3)))
    assert not store.has(KIND, FIRST, LAYERS)
    assert store.read(KIND, FIRST, LAYERS) is None
    assert store.put(block(FIRST))
    assert store.has(KIND, FIRST, LAYERS)
    assert store.read(KIND, FIRST, range(2, 4)) == block(FIRST, range(2, 4))
    assert store.usage() == [ModelUsage(KIND.model_id, BLOCK_BYTES, 1, 0, 1000.0)]


def test_payloads_may_be_empty(store: BlockStore) -> None:
    hybrid = KvBlock(KIND, FIRST, 0, [b"", b"keys", b""])
    assert store.put(hybrid)
    assert store.read(KIND, FIRST, range(3)) == hybrid


@pytest.mark.parametrize("change", [{"model_digest": "0"}, {"engine": "llama"}, {"format": "q8"}, {"ranks": 2}])
def test_a_block_of_another_kind_is_not_found(store: BlockStore, change: dict[str, object]) -> None:
    store.put(block(FIRST))
    assert store.read(replace(KIND, **change), FIRST, LAYERS) is None


def test_ends_are_those_of_whole_chains_of_this_input(store: BlockStore) -> None:
    names = conversation(1)
    other = BlockNames([*names.tokens[:130], 2, 2])
    snapshots = [names.name(end, with_state=True) for end in (200, 256, 500)]
    for name in (*names.chain(300), names.name(512), other.name(132), *snapshots):
        store.put(block(name))
    assert store.ends(KIND, LAYERS, names, with_state=False) == [128, 256, 300]
    assert store.ends(KIND, LAYERS, names, with_state=True) == [200, 256]
    assert store.ends(KIND, LAYERS, BlockNames(names.tokens[:299]), with_state=False) == [128, 256]
    assert store.ends(KIND, range(5), names, with_state=False) == []


def test_entries_continue_after_a_serial(store: BlockStore) -> None:
    put_chain(store, conversation(1, 3))
    put_chain(store, conversation(1, 3), range(4, 6))
    first, second = store.entries(KIND.model_digest, range(3, 4), most=2)
    (third,) = store.entries(KIND.model_digest, range(3, 4), after=second.serial)
    assert [each.name.end for each in (first, second, third)] == [128, 256, 384]


def test_the_least_recently_used_chain_shrinks_from_its_end(store: BlockStore, clock: Clock) -> None:
    limit_to(store, 8)
    used, unused, new = conversation(1, 4), conversation(2, 4), conversation(3, 3)
    for names in (used, unused):
        put_chain(store, names)
        clock.now += 1
    store.touch(KIND, [used.name(512)])
    assert all(put_chain(store, new))
    assert [reach(store, names) for names in (used, unused, new)] == [4, 1, 3]


def test_a_chain_larger_than_the_store_keeps_its_beginning(store: BlockStore) -> None:
    limit_to(store, 3)
    assert put_chain(store, conversation(1, 6)) == [True] * 3 + [False] * 3
    assert reach(store, conversation(1)) == 3


def test_a_block_that_cannot_fit_evicts_nothing(store: BlockStore) -> None:
    limit_to(store, 2)
    store.put(block(FIRST))
    assert not store.put(block(conversation(2).name(128), range(12)))
    assert store.read(KIND, FIRST, LAYERS) == block(FIRST)


@settings(max_examples=examples(30), deadline=None)
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(2, 7), st.integers(0, 2), st.integers(0, 1)), max_size=8))
def test_eviction_leaves_no_tail_without_its_beginning(chains: list[tuple[int, int, int, int]]) -> None:
    store = BlockStore(None, clock := Clock())
    limit_to(store, 5)
    for number, blocks, shared, stage in chains:
        clock.now += 1
        put_chain(store, conversation(number, blocks, shared), range(4 * stage, 4 * stage + 4))
        entries = store.entries(KIND.model_digest, range(8))
        stored = {(each.name.digest, each.layers) for each in entries}
        assert all(not each.name.parent or (each.name.parent, each.layers) in stored for each in entries)
        assert store.size_bytes == len(entries) * BLOCK_BYTES <= 5 * BLOCK_BYTES


def test_old_blocks_expire_unless_a_newer_one_continues_them(store: BlockStore, clock: Clock) -> None:
    store.set_limits(CacheLimits(max_age_seconds=100))
    old, new = conversation(1, 5, shared=2), conversation(2, 3, shared=2)
    put_chain(store, old)
    clock.now += 60
    store.put(block(new.name(384)))
    clock.now += 60
    store.expire()
    assert (reach(store, old), reach(store, new)) == (2, 3)
    clock.now += 60
    store.expire()
    assert store.usage() == []


def test_blocks_expire_after_the_clock_was_set_back(store: BlockStore, clock: Clock) -> None:
    store.put(block(FIRST))
    clock.now = 0
    store.set_limits(CacheLimits(max_age_seconds=100))
    clock.now = 101
    store.expire()
    assert store.usage() == []


def test_each_layer_keeps_the_latest_two_of_a_series_and_what_others_need(store: BlockStore) -> None:
    names = conversation(1)
    for end in (10, 20, 30, 40, 50):
        for layers in (range(2), range(2, 4))[: 1 if end == 50 else 2]:
            store.put(block(names.name(end, with_state=True), layers, series="session"))
        if end == 10:
            store.put(block(names.name(end, with_state=True)))
    assert store.ends(KIND, range(2), names, with_state=True) == [10, 40, 50]
    assert store.ends(KIND, range(2, 4), names, with_state=True) == [10, 30, 40]


def test_a_copy_keeps_its_age_and_evicts_nothing_newer(store: BlockStore) -> None:
    limit_to(store, 1)
    assert store.put(block(FIRST), used_at=500)
    store.touch(KIND, [FIRST], used_at=400)
    assert store.usage()[0].used_at == 500
    assert not store.put(block(conversation(2).name(128)), used_at=499)
    assert store.put(block(conversation(2).name(128)), used_at=501)


def test_clearing_a_model_keeps_the_others_and_refuses_blocks_in_flight(store: BlockStore) -> None:
    store.put(block(FIRST))
    store.put(block(FIRST, kind=OTHER_MODEL))
    for freed_bytes in (BLOCK_BYTES, 0):
        began = store.cleared_at(KIND.model_id)
        assert store.clear(KIND.model_id) == freed_bytes
        assert not store.put(block(FIRST), cleared_at=began)
        assert not store.put(block(FIRST), used_at=999)
    assert store.models() == [(OTHER_MODEL.model_id, OTHER_MODEL.model_digest)]
    assert store.put(block(FIRST), cleared_at=store.cleared_at(KIND.model_id))


def test_switching_off_deletes_everything_until_it_is_on_again(store: BlockStore) -> None:
    store.put(block(FIRST))
    store.set_limits(CacheLimits(enabled=False))
    assert not store.put(block(FIRST))
    store.set_limits(CacheLimits())
    assert not store.has(KIND, FIRST, LAYERS)
    assert store.put(block(FIRST))


@pytest.mark.parametrize("damage", ["lost", "empty", "truncated", "extended", "header", "length", "payload", "swapped"])
def test_a_damaged_block_is_deleted_and_can_be_stored_again(store: BlockStore, damage: str) -> None:
    put_chain(store, conversation(1, 2))
    first, second = store.entries(KIND.model_digest, LAYERS)
    of_second: list[bytes] = []
    damage_block(store, second, lambda content: of_second.append(content) or content)
    changes = {
        "lost": lambda _: None,
        "empty": lambda _: b"",
        "truncated": lambda content: content[:-1],
        "extended": lambda content: content + b"\0",
        "header": lambda content: b"X" + content[1:],
        "length": lambda content: content[:8] + b"\xff" * 8 + content[16:],
        "payload": lambda content: content[:-1] + bytes([content[-1] ^ 1]),
        "swapped": lambda _: of_second[0],
    }
    damage_block(store, first, changes[damage])
    assert store.read(KIND, FIRST, LAYERS) is None
    assert reach(store, conversation(1)) == 0
    assert store.put(block(FIRST))
    assert store.read(KIND, FIRST, LAYERS) == block(FIRST)
    assert reach(store, conversation(1)) == 2


def test_hidden_blocks_are_found_only_in_their_mesh(store: BlockStore) -> None:
    for number, mesh_id in enumerate(("home", "club"), 1):
        put_chain(store, conversation(number))
        store.hide(mesh_id)
    assert store.read(KIND, FIRST, LAYERS) is None
    assert store.entries(KIND.model_digest, LAYERS) == store.usage() == store.models() == []
    store.clear(keeps_hidden=True)
    assert store.put(block(FIRST, range(1, 3)))

    store.reveal("home", lambda _: False)
    assert [reach(store, conversation(number)) for number in (1, 2)] == [8, 0]
    assert store.read(KIND, FIRST, LAYERS) == block(FIRST)
    store.clear()
    assert store.size_bytes == 0


def test_hidden_blocks_are_evicted_and_expire(store: BlockStore, clock: Clock) -> None:
    store.set_limits(CacheLimits(max_bytes=10 * BLOCK_BYTES, max_age_seconds=100))
    put_chain(store, conversation(1))
    store.hide("home")
    clock.now += 60
    assert all(put_chain(store, conversation(2)))
    assert store.size_bytes == 10 * BLOCK_BYTES
    clock.now += 60
    store.expire()
    assert (store.size_bytes, reach(store, conversation(2))) == (8 * BLOCK_BYTES, 8)
