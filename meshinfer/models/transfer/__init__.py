"""Transfers of model files between nodes."""
