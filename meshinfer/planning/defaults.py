"""The default size of a model's KV cache pool, for both the settings and the planner.

This module imports nothing, because every command loads the settings.
"""

DEFAULT_CONTEXT_TOKENS = 4096
"""The tokens of KV cache that a model reserves at first for each slot. The pool grows when a conversation needs more."""
DEFAULT_CONCURRENCY = 4
"""The number of slots, which is how many sessions run at once."""
DEFAULT_MAX_CONCURRENCY = 32
"""Limit up to which slots are added while requests wait. With more, a CPU takes seconds for each token."""
