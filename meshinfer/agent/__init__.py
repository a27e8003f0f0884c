"""The agent: the process that every laptop runs. It assembles the packages below it, and decides little itself.

Start with `main.py`, which starts and stops the parts. `parts.py` and `services.py` build them, and `backend.py` offers
them to the HTTP API.
"""
