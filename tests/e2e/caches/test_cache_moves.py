"""Real agents take a conversation's KV cache to other cuts and other nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from tests.tools.real_agents.agent_group import HTTP, MODEL, agent_group
from tests.tools.real_agents.machines import OneMachine

PROMPT = " ".join(f"Laptop {number} is ready." for number in range(55))


def computed_tokens(url: str) -> int:
    """The tokens of `PROMPT` that do not come from the prefix cache."""
    request = {"model": MODEL, "messages": [{"role": "user", "content": PROMPT}], "max_tokens": 2}
    usage = HTTP.post(f"{url}/v1/chat/completions", json=request, timeout=180).json()["usage"]
    return usage["prompt_tokens"] - usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)


@pytest.mark.slow
def test_other_cuts_and_a_departure_keep_the_cache(model_store: Path) -> None:
    with agent_group(OneMachine, model_store, 3) as group:
        origin, second, third = (group.agents[f"n{index}"] for index in range(3))
        group.place([origin.node_id, second.node_id])
        assert computed_tokens(origin.url) > 3 * BLOCK_TOKENS
        group.place([second.node_id, third.node_id, origin.node_id])
        assert computed_tokens(origin.url) <= BLOCK_TOKENS
        group.leave("n2")
        assert computed_tokens(origin.url) <= BLOCK_TOKENS
