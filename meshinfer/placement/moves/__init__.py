"""Changes to an instance that works: it grows, or moves to better nodes.

Start with `gate.py`, which decides when an instance may move. `pool_growth` and `slot_growth` follow demand instead.
"""
