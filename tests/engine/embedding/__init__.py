"""Tests of other directories import the kits of this one. The CPU kernels must be loaded before these import MLX."""

import tests.engine.conftest  # noqa: F401
