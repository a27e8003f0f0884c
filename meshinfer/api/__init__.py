"""The HTTP API: generation in the protocols of existing clients, and control of the mesh (`admin`).

Read `inference` first. A protocol's folder converts a request to a `GenerationInput` (`dialect`), and `generation` runs
it on the `backend`. `app` has all routes.
"""
