"""Engines, which compute a model's layers. Start with `interface`."""
