"""A model with recurrent states and a thinking template gets cache hits over HTTP, on three agents."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.sequences import shared_length
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.text.model import TextModel
from tests.e2e.mesh import HTTP, PLACE_SECONDS, local_mesh
from tests.engine.mlx.every_model import write_weights
from tests.tools.text import THINKING_TEMPLATE, write_tiny_text

MODEL = "hybrid"
SYSTEM = {"role": "system", "content": "You answer questions about rivers, in a few plain words. " * 2}
FIRST = [SYSTEM, {"role": "user", "content": "Which river flows through Paris, and how long is it?"}]
SECOND = [*FIRST, {"role": "assistant", "content": "The Seine."}, {"role": "user", "content": "And through Rome?"}]
NEW_CHAT = [SYSTEM, {"role": "user", "content": "Name a delta."}]


def chat(url: str, path: str, messages: list[dict[str, str]], **more: Any) -> Any:
    body = {"model": MODEL, "messages": messages, "temperature": 0, "max_tokens": 8, **more}
    response = HTTP.post(url + path, json=body, timeout=PLACE_SECONDS)
    assert response.status_code == 200, response.text
    return response.json()


@pytest.mark.slow
def test_branches_of_a_chat_report_cached_tokens(tmp_path: Path) -> None:
    source = write_tiny_text(tmp_path / MODEL, chat_template=THINKING_TEMPLATE)
    write_weights(source, "qwen3_5", vocab_size=272)
    text = TextModel.load(source)
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None)

    def least(messages: list[dict[str, str]], earlier: list[dict[str, str]]) -> float:
        return 0.9 * shared_length(text.render_chat(messages), text.render_chat(earlier))

    with local_mesh(tmp_path, tmp_path / "store", ("ada", "bob", "cy"), "--memory", "1GiB", "--no-disk-cache") as mesh:
        url, layers = mesh.url("ada"), {"ada": 2, "bob": 2, "cy": 1}
        uncached: list[Any] = []
        for messages in (SECOND, NEW_CHAT):
            mesh.place("ada", 3, 512, layers, model_id=MODEL, concurrency="2")
            uncached.append(chat(url, "/v1/chat/completions", messages))
            mesh.delete_all("ada")
        mesh.place("ada", 3, 512, layers, model_id=MODEL, concurrency="2")
        uncached.insert(0, chat(url, "/v1/chat/completions", FIRST))
        for messages, expected in zip((FIRST, SECOND, NEW_CHAT), uncached, strict=True):
            response = chat(url, "/v1/chat/completions", messages)
            assert "prompt_tokens_details" not in expected["usage"]
            assert response["usage"]["prompt_tokens_details"]["cached_tokens"] >= least(messages, FIRST)
            assert response["choices"] == expected["choices"]

        third = [*SECOND, {"role": "assistant", "content": "The Tiber."}, {"role": "user", "content": "Thanks."}]
        response = chat(mesh.url("cy"), "/v1/messages", third[1:], system=SYSTEM["content"])
        assert response["usage"]["cache_read_input_tokens"] >= least(third, SECOND)
