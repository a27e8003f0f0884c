"""The simulated networks and agents of `meshinfer simulate`. Start with `cluster.py`.

Tools that only tests and scripts use are in `tests.tools`.
"""
