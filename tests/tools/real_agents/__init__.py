"""Fault injection and measurements with real agents, for `./scripts/chaos`, benchmarks and tests.

No command imports this package. Start with `agent_group.py`.
"""
