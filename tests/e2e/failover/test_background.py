"""Real agents continue a background response and its conversation when the laptops that were asked are lost."""

from __future__ import annotations

import json
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.mesh import client
from tests.tools.real_agents.agent_group import MODEL, agent_group, wait_for
from tests.tools.real_agents.machines import OneMachine

pytestmark = pytest.mark.posix("it suspends an agent")

SCHEMA = {
    "type": "object",
    "properties": {"colours": {"type": "array", "items": {"enum": ["red", "green"]}, "minItems": 30, "maxItems": 30}},
    "required": ["colours"],
}
QUESTION: dict[str, Any] = {
    "model": MODEL,
    "input": "List colours.",
    "text": {"format": {"type": "json_schema", "name": "colours", "schema": SCHEMA, "strict": True}},
}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_format_and_its_conversation_outlive_one_laptop_after_another(model_store: Path) -> None:
    with agent_group(OneMachine, model_store, 3) as group:
        group.place(group.node_ids()[:2])
        last, second, first = (client(agent.url) for agent in group.agents.values())
        with first.responses.create(**QUESTION, background=True, stream=True) as stream:
            events = list(islice(stream, 20))
            group.stop("n2")
        response_id = events[0].response.id
        events += second.responses.retrieve(response_id, stream=True, starting_after=events[-1].sequence_number)
        assert [each.sequence_number for each in events] == list(range(len(events)))
        text = "".join(each.delta for each in events if each.type == "response.output_text.delta")
        assert len(json.loads(text)["colours"]) == 30
        assert "continues at this node" in "".join(line for _, line in group.story(0))

        group.wake("n2")
        group.wait_settled()
        wait_for("the first laptop has yielded", 60, lambda: first.responses.retrieve(response_id).output_text == text)
        group.kill("n2")
        assert last.responses.retrieve(response_id).output_text == text
        group.kill("n1")
        following = last.responses.create(
            model=MODEL, input="Thanks.", previous_response_id=response_id, max_output_tokens=1
        )
        # Compare with the same conversation sent in full. The first response's token count would not do, because
        # sampled text can have fewer tokens when it is tokenized again.
        turns = (("user", QUESTION["input"]), ("assistant", text), ("user", "Thanks."))
        explicit = last.responses.create(
            model=MODEL, input=[{"role": role, "content": content} for role, content in turns], max_output_tokens=1
        )
        assert following.usage.input_tokens == explicit.usage.input_tokens
