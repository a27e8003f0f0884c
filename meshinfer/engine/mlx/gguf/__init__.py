"""Converts GGUF files for MLX, and computes with their blocks."""
