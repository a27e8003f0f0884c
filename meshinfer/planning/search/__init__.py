"""Searches for the best nodes, their pipeline order, and the layers at which to split the model.

Start with `objective.py`, then read `placement_search.py`.
"""
