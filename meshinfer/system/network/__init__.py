"""Sockets, network adapters, and what blocks the local network. Read `sockets` first."""
