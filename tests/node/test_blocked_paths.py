"""How long a path counts as blocked after an unanswered dial."""

from __future__ import annotations

from meshinfer.base.ids import NodeId
from meshinfer.node.blocked_paths import BLOCKED_SECONDS, MAX_PATHS, BlockedPaths

A = NodeId("a")


def test_path_is_blocked_for_a_while_after_the_latest_unanswered_dial() -> None:
    paths = BlockedPaths()
    paths.unanswered(A, 1.0)
    paths.unanswered(A, 3.0)
    assert paths.blocked(2.0 + BLOCKED_SECONDS) == {A}
    assert not paths.blocked(3.0 + BLOCKED_SECONDS)


def test_open_channel_clears_the_block() -> None:
    paths = BlockedPaths()
    paths.unanswered(A, 1.0)
    paths.opened(A)
    paths.opened(NodeId("unknown"))
    assert not paths.blocked(1.0)


def test_number_of_blocked_paths_is_bounded() -> None:
    paths = BlockedPaths()
    for index in range(2 * MAX_PATHS):
        paths.unanswered(NodeId(f"n{index}"), index / 100)
    assert paths.blocked(1.0) == {f"n{index}" for index in range(MAX_PATHS, 2 * MAX_PATHS)}
