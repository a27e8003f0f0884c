"""Routed experts that stay on the disk. Read `expert_cache` first."""
