"""Keeps a coding agent's prompts in the mesh, whatever the user's own settings say.

Each coding agent has a module with two functions. `conflicts` lists the user's settings that select another provider or
model. `start` overrides those settings for one run, through documented variables and arguments, and keeps the rest. The
user's files are never changed. `launch` refuses to start if a conflict cannot be overridden.

Start with `coding_agents.py`.
"""
