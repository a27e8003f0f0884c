"""The prefix cache on disk: blocks of KV cache and each node's block store. Start with `blocks.py`."""
