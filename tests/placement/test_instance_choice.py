"""The next turn of a chat goes to the instance that has read the first one."""

from __future__ import annotations

import pytest

from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.placement import instance_choice as warm_instances
from meshinfer.placement.instance_choice import BLOCK_TOKENS, WarmInstances

MODEL, OTHER_MODEL = ModelId("a/b"), ModelId("a/c")
ONE, TWO = InstanceId("1" * 16), InstanceId("2" * 16)
CHAT = tuple(range(3 * BLOCK_TOKENS + 5))


def test_the_longest_beginning_counts() -> None:
    warm = WarmInstances()
    assert warm.find(MODEL, CHAT) is None
    warm.remember(MODEL, CHAT[: 2 * BLOCK_TOKENS], TWO)
    warm.remember(MODEL, CHAT[:BLOCK_TOKENS], ONE)
    assert warm.find(MODEL, CHAT) == TWO
    assert warm.find(MODEL, CHAT[: 2 * BLOCK_TOKENS - 1]) == ONE
    assert warm.find(MODEL, CHAT[: BLOCK_TOKENS - 1]) is None
    assert warm.find(MODEL, (9, *CHAT)) is None
    assert warm.find(OTHER_MODEL, CHAT) is None


def test_the_oldest_beginnings_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warm_instances, "MOST_BLOCKS", 3)
    warm = WarmInstances()
    warm.remember(MODEL, CHAT, ONE)
    warm.remember(MODEL, CHAT[1:], TWO)
    assert (warm.find(MODEL, CHAT), warm.find(MODEL, CHAT[1:])) == (None, TWO)
