"""Child processes."""

from __future__ import annotations

import os

SECRET_VARIABLES = frozenset({"MESHINFER_JOIN_CODE", "MESHINFER_API_KEY", "HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"})


def without_secrets() -> dict[str, str]:
    """This process's environment without its secrets."""
    return {name: value for name, value in os.environ.items() if name not in SECRET_VARIABLES}
