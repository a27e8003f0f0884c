"""The requests that entered the mesh at this node: channels to the runners, token logs, events for the client.

Start with `service.py`.
"""
