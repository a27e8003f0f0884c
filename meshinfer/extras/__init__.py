"""Features that build on the core. The core does not import them.

They plug in at two places: `api.py` adds their routes to the HTTP API, and `cli/app.py` lists their commands.
"""
