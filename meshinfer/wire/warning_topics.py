"""Topics of a node's warnings. Code decides by the topic; the text is only for users."""

from __future__ import annotations

from enum import StrEnum


class WarningTopic(StrEnum):
    """Values of `NodeCard.warning_topic`, and of `topic` in a log record."""

    LAN_ACCESS = "LAN access"
    FIREWALL = "firewall"
    NO_PATH = "no path"
    BLOCKED_RUNNER = "blocked runner"
    REMOVED = "removed"
    KEY_COPY = "key copy"
    MESH_NAME = "mesh name"
    STALLED_LINK = "stalled link"
    SMALL_PACKETS = "small packets"
    STORED_FILES = "stored files"
    ONE_COPY = "one copy"
    SEALED_BATCHES = "sealed batches"
    SEALED_RESPONSES = "sealed responses"
    UNSAVED_RESPONSES = "unsaved responses"


NETWORK_TOPICS = (WarningTopic.LAN_ACCESS, WarningTopic.FIREWALL, WarningTopic.NO_PATH, WarningTopic.STALLED_LINK)
"""The warning topics that explain why a node cannot reach any other node."""
LASTING_TOPICS = (
    *NETWORK_TOPICS,
    WarningTopic.MESH_NAME,
    WarningTopic.SMALL_PACKETS,
    WarningTopic.ONE_COPY,
    WarningTopic.SEALED_BATCHES,
    WarningTopic.SEALED_RESPONSES,
    WarningTopic.UNSAVED_RESPONSES,
)
"""Warnings that stay on a node's card while their cause lasts. Trust the card for these: the log may be outdated."""
