"""The seats of this node: promised memory, runner processes, their channels, and their reports on the node's card.

Start with `ledger.py`.
"""
