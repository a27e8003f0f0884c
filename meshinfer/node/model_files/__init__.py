"""Model cards and model files, from this node's store or from a peer.

Start with `files.py`.
"""
