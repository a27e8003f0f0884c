"""meshinfer: several laptops serve language models together.

The names in `__all__` are the supported Python API (docs/reference/python-api.md). They are imported on first use;
`__init__.pyi` gives their types. Start with `agent/main.py`, the entry point of a node.
"""

# pyright: reportUnsupportedDunderAll=false

import sys
from importlib import import_module

if sys.version_info < (3, 14):  # noqa: UP036 - after `git pull`, a clone still has its old environment
    sys.exit("meshinfer needs Python 3.15 or 3.14. Run ./scripts/install in its clone.")

__all__ = ["Completion", "MeshinferError", "ModelPlan", "Node", "PlannedLayers", "start_node"]
__version__ = "0.12.0"


def __getattr__(name: str) -> object:
    if name in __all__:
        return getattr(import_module("meshinfer.python_api"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
