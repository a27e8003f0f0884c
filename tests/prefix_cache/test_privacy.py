"""A node remembers the rules of its mesh."""

from __future__ import annotations

from pathlib import Path

from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.privacy import FILE_NAME, CachePrivacy
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.cache_rules import CacheRules


def opened(home: Path, mesh_id: str) -> CachePrivacy:
    return CachePrivacy(BlockStore(None), home, CacheLimits(), mesh_id)


def test_the_rules_survive_a_restart_and_are_not_taken_to_another_mesh(tmp_path: Path) -> None:
    opened(tmp_path, "ours").adopt(CacheRules().switched(on=False, now_ms=100))
    assert opened(tmp_path, "ours").state == opened(tmp_path, "").state == "off_for_mesh"
    assert opened(tmp_path, "theirs").rules == CacheRules()


def test_damaged_rules_count_as_off(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(b'{"mesh_id": "ou')
    assert opened(tmp_path, "ours").state == "off_for_mesh"
