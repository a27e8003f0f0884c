"""Memory planning: a seat's needs, the KV pool's size, and fallbacks for scarce memory. Start with `memory.py`."""
