"""Keeps a coding agent's prompts in the mesh, whatever the user's own settings say.

One module for each program knows the places that can name a provider or a model. Its `conflicts` lists those that name
another one. Its `start` overrides them for one run, through documented variables and arguments, and keeps the other
settings. No file of the user is changed. `launch` refuses to start if a conflict cannot be overridden.
"""
