"""Finds, starts and ends agents for commands, and asks them for models and instances. Read `agent_lookup` first."""
