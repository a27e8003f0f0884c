"""A real model on three stages copies a passage in long drafts: freely, inside a grammar, and while a stage is killed."""

# Needs llama.cpp.
from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.units import GIB
from tests.engine.llama.faulty_gpu import real_gpu
from tests.tools.real_agents.agent_group import HTTP, MODEL, PLACE_SECONDS, agent_group, instances
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.ci, pytest.mark.gpu]

BEGINNING = "The ferry left the harbour at dawn,"
REST = (
    " carrying bicycles, apples and a sleepy dog. Fog covered the northern islands, so the captain slowed both engines and"
    " rang an old brass bell. Passengers drank coffee near the windows, while gulls followed behind. After two hours the"
    " lighthouse appeared, and children ran outside to count seals on the rocks. Nobody noticed that a violin had been"
    " forgotten under the stairs, until its owner telephoned from a distant village on Thursday evening."
)
REQUEST = {"model": MODEL, "prompt": 2 * f"{BEGINNING}{REST}\n" + BEGINNING, "max_tokens": 170, "temperature": 0}
EXPECTED = f"{REST}\n{BEGINNING}{REST}"


def test_long_drafts_change_no_token(model_store: Path) -> None:
    with agent_group(OneMachine, model_store, 3, 4 * GIB) as group:
        group.engines, group.gpu = ("llama",), real_gpu()
        group.place(group.node_ids())
        url = f"{group.agents['n0'].url}/v1/completions"

        def complete(**more: Any) -> dict[str, Any]:
            return HTTP.post(url, json=REQUEST | more, timeout=PLACE_SECONDS).raise_for_status().json()

        copies = complete(), complete(structured_outputs={"regex": "[A-Za-z ,.\n]+"})
        expected = copies[0]["choices"][0]["text"]
        assert expected == EXPECTED[: max(700, len(expected))]
        assert copies[1]["choices"][0]["text"] == expected
        metrics = HTTP.get(f"{group.agents['n0'].url}/metrics").text
        assert sum(map(float, re.findall(r"^\w*draft_accepted_tokens_total\S* (\S+)$", metrics, re.MULTILINE))) > 240
        # The grammar rejects a draft in its middle.
        text = complete(structured_outputs={"regex": f"{REST[:200]}[0-9]{{3}}"})["choices"][0]["text"]
        assert (text[:-3], text[-3:].isdigit()) == (REST[:200], True)

        (before,), text = instances(group.agents["n0"]), ""
        with HTTP.stream("POST", url, json=REQUEST | {"stream": True}, timeout=PLACE_SECONDS) as response:
            for line in response.raise_for_status().iter_lines():
                text += json.loads(line[6:])["choices"][0]["text"] if line.startswith("data: {") else ""
                if len(text.split()) > 10 and "n1" not in group.killed:
                    group.kill("n1")
        assert text == expected
        assert group.gpu or instances(group.agents["n0"])[0]["epoch"] > before["epoch"]  # a GPU may finish first
