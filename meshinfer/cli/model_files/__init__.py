"""Chooses, describes and pulls a model's files for a command. Read `pulling` first."""
