"""Shared prefill: idle nodes compute the first layers of a long prompt, and the instance's own node decodes alone.

Start with `sharing.py`.
"""
