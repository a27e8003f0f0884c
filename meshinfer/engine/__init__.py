"""Engines, which compute a model's layers."""
