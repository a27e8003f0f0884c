"""The prefix cache on disk: blocks of KV cache, and the store in which a node keeps them."""
