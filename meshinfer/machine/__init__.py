"""Measures this machine: memory, cores, battery, other programs' load, and how fast it runs layers.

Start with `facts.py`.
"""
