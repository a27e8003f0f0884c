from tests.e2e.conftest import model_store

__all__ = ["model_store"]
