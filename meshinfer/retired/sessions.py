"""Retired parts of `serving.sessions`."""

LESS_ROOM_SECONDS = 6.0
