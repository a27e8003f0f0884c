"""Where the instances of a model run: the elected planner, and how every node gets an instance for its requests.

Start with `planner_service.py`.
"""
