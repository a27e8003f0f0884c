"""What the services of one node share: its view of the mesh, its records, its model files and its log.

Start with `this_node.py`, which every service receives.
"""
