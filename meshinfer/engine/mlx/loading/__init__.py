"""Finds a model's structure and card, and loads the layers of one seat. Read `loader` first."""
