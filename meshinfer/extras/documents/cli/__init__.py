"""Reads the files that a user attaches in the terminal, for `run` and `batch`. Start with `attachments.py`."""
