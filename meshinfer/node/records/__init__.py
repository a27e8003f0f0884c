"""The mesh's replicated records: models' names, loads and deletions, clients' keys and usage, and the mesh's name.

Start with `registry.py`, which exchanges them with other nodes. `files.py` stores them, also for commands.
"""
