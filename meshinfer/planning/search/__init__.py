"""Searches nodes, their order and the cuts between stages. Read `objective` first, then `placement_search`."""
