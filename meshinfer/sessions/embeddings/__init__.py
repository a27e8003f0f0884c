"""Serves the embedding requests that this node receives, spreading them over the model's instances.

Start with `service.py`.
"""
