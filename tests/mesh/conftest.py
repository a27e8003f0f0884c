from tests.transport.conftest import nodes

__all__ = ["nodes"]
