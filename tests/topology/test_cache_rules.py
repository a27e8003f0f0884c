"""The mesh's switch and clears converge without a leader, and in doubt towards privacy."""

from __future__ import annotations

from functools import reduce
from itertools import permutations

from meshinfer.topology.cache_rules import ALL_MODELS, MOST_CHATS, MOST_CLEARS, CacheRules


def test_on_undoes_only_the_off_that_it_has_seen() -> None:
    off = CacheRules().switched(on=False, now_ms=100)
    on, off_elsewhere = off.switched(on=True, now_ms=900), CacheRules().switched(on=False, now_ms=200)
    assert not on.merged(off).is_off
    assert on.merged(off_elsewhere).is_off


def test_a_node_whose_clock_is_behind_can_switch_off_and_clear() -> None:
    before = CacheRules().switched(on=False, now_ms=10**12).switched(on=True, now_ms=10**12)
    after = before.switched(on=False, now_ms=5).merged(before)
    assert after.is_off
    assert after.clears_since(before) == [ALL_MODELS]


def test_the_order_of_merges_does_not_matter_and_a_clear_of_everything_is_never_dropped() -> None:
    def many(owner: str) -> CacheRules:
        return reduce(lambda rules, n: rules.cleared(f"{owner}/{n}", 10 + n), range(MOST_CLEARS), CacheRules())

    sides = many("a"), many("b"), CacheRules().cleared(ALL_MODELS, 1)
    (merged,) = {reduce(CacheRules.merged, order) for order in permutations(sides)}
    assert len(merged.clears) == MOST_CLEARS
    assert merged.clears[0] == (ALL_MODELS, 1)


def test_one_key_cannot_push_the_chat_of_another_off_the_list() -> None:
    def many(first: int) -> CacheRules:
        tags = (each.to_bytes(8) for each in range(first, first + MOST_CHATS))
        return reduce(lambda rules, tag: rules.without_chat(tag, "busy", 10), tags, CacheRules())

    sides = many(0), many(40), CacheRules().without_chat(b"the chat", "other", 1)
    (merged,) = {reduce(CacheRules.merged, order) for order in permutations(sides)}
    assert len(merged.chats) == MOST_CHATS
    assert b"the chat" in [tag for tag, _, _ in merged.chats]
    assert merged.has_same_clears(CacheRules())
