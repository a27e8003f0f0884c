"""Copies the prefix cache between nodes, so that a failover need not prefill again. Start with `exchange.py`."""
