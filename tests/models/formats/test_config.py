"""The longest context that a config gives."""

from __future__ import annotations

from typing import Any

import pytest

from meshinfer.models.formats.config import longest_context

YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}


@pytest.mark.parametrize(
    ("config", "tokens"),
    [
        ({"max_position_embeddings": 4096}, 4096),
        ({"n_positions": 1024, "n_ctx": 1024}, 1024),
        ({"max_position_embeddings": 32768, "rope_scaling": YARN}, 131072),
        ({"max_position_embeddings": 262144, "rope_scaling": YARN}, 262144),
        ({"max_position_embeddings": 32768, "rope_parameters": YARN}, 131072),
        ({"max_position_embeddings": 32768, "rope_scaling": {"type": "yarn", "factor": 4}}, 131072),
        ({"text_config": {"max_position_embeddings": 32768, "rope_scaling": YARN}}, 131072),
        ({"max_position_embeddings": 8192, "rope_scaling": {"type": "linear", "factor": 2.0}}, 8192),
        ({"max_position_embeddings": 8192, "rope_scaling": {"rope_type": "default", "factor": 4.0}}, 8192),
        ({"max_position_embeddings": 8192, "rope_scaling": {"rope_type": "yarn", "factor": "many"}}, 8192),
        ({"max_position_embeddings": 8192, "rope_scaling": "yarn"}, 8192),
        ({"max_position_embeddings": True}, 0),
        ({}, 0),
    ],
)
def test_the_longest_context(config: dict[str, Any], tokens: int) -> None:
    assert longest_context(config) == tokens
