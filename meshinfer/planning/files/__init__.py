"""Model files: which nodes have which layers, and which format to download. Start with `downloads.py`."""
