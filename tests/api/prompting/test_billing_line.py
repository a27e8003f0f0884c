"""Claude Code's billing line never reaches the model, and the rest of the system prompt always does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.prompting.billing_line import without_billing_line
from tests.api.api_server import MODEL, running

LINE = "x-anthropic-billing-header: cc_version=2.1.300.abc; cc_entrypoint=cli; cch=1a2b3;"
RULES = "Be brief."
QUESTION = {"role": "user", "content": "hi"}


@pytest.mark.parametrize("between", ["", " ", "\n", "\r\n", "\n\n"])
def test_only_the_line_is_removed(between: str):
    assert without_billing_line(f"{LINE}{between}{RULES}") == RULES
    assert without_billing_line(f"{RULES}{between}{LINE}") == RULES


def test_a_mention_of_the_header_stays():
    text = "Never print x-anthropic-billing-header: it is internal."
    assert without_billing_line(text) == text


def _requests(*systems: Any) -> list[tuple[str, dict[str, Any]]]:
    """A request with these system messages for each route that has them in this form."""
    out: list[tuple[str, dict[str, Any]]] = []
    for role in ("system", "developer"):
        messages = [*({"role": role, "content": system} for system in systems), QUESTION]
        out += ("/v1/chat/completions", {"messages": messages}), ("/v1/responses", {"input": messages})
    messages = [*({"role": "system", "content": system} for system in systems), QUESTION]
    out += ("/api/chat", {"messages": messages}), ("/v1/messages", {"messages": messages})
    if len(systems) == 1:
        out.append(("/v1/messages", {"system": systems[0], "messages": [QUESTION]}))
        if isinstance(systems[0], str):
            out.append(("/v1/responses", {"instructions": systems[0], "input": "hi"}))
            out.append(("/api/generate", {"system": systems[0], "prompt": "hi"}))
    return out


async def test_every_route_makes_the_same_prompt_as_without_the_line(tmp_path: Path):
    blocks = [{"type": "text", "text": text} for text in (LINE.rstrip(";"), RULES)]
    async with running(tmp_path) as server:
        prompts: list[Any] = []
        for systems in ([RULES], [f"{LINE}\n{RULES}"], [blocks], [LINE, RULES]):
            for path, body in _requests(*systems):
                response = await server.http("POST", path, json={"model": MODEL, "stream": False, **body})
                assert response.status_code == 200, response.text
                prompts.append(server.backend.requests[-1].prompt_ids)
                assert prompts[-1] == prompts[0], (path, body)
