"""Most tests here run the MLX engine."""

from tests.engine.conftest import free_models, smollm2

__all__ = ["free_models", "smollm2"]
