"""Reads GGUF files in place, and computes with their blocks."""
