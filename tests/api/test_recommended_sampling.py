"""A model samples as its authors recommend, in every protocol and in the terminal."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from meshinfer.api.backend import ModelEntry
from meshinfer.base.ids import ModelId
from meshinfer.cli.conversation.streaming import Dials, Page, ask_model
from meshinfer.models.catalogue import FORMS, KNOWN
from meshinfer.models.modelfile import STORED_KEY
from meshinfer.models.sampling import recommended_sampling
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.records import Sampling
from tests.api.api_server import running
from tests.tools.backend import MODEL_ID, FakeBackend

QWEN = "unsloth/Qwen3.5-9B-GGUF__Q3_K_M"
THINKING = {"temperature": 1.0, "top_p": 0.95, "top_k": 20, "presence_penalty": 1.5}
DIRECT = THINKING | {"temperature": 0.7, "top_p": 0.8}
MESSAGES = [{"role": "user", "content": "Hi"}]
CHAT = "/v1/chat/completions"


class NamedBackend(FakeBackend):
    """Has the tiny model under another id, with this `generation_config.json`."""

    def __init__(self, directory: Path, model_id: str, config: dict[str, Any]) -> None:
        super().__init__(directory)
        self.model_id = ModelId(model_id)
        (directory / "tiny" / "generation_config.json").write_text(json.dumps(config))

    def models(self) -> tuple[ModelEntry, ...]:
        return tuple(replace(each, model_id=self.model_id) for each in super().models())

    async def model_card(self, model_id: ModelId) -> ModelCard:
        return replace(await super().model_card(MODEL_ID), model_id=model_id)

    def sampled(self) -> dict[str, Any]:
        """The last session's sampling, without the seed and default values other than the temperature."""
        sampling = self.requests[-1].sampling
        return dict(asdict(sampling).items() - asdict(Sampling(sampling.seed, temperature=-1)).items())


def test_every_form_in_the_catalogue_has_valid_values():
    for known in KNOWN:
        for each in (known, *FORMS.get(known.alias, ())):
            for thinks in (True, False):
                values = recommended_sampling(each.model_id, {}, thinks=thinks)
                assert bool(values) != known.alias.startswith("smol"), each.model_id
                assert msgspec.convert({"seed": 0, **values}, Sampling) == Sampling(0, **values)


def test_other_quantisations_count_and_other_models_do_not():
    for name in (
        "mlx-community/Qwen3.5-9B-MLX-8bit",
        "unsloth/Qwen3.6-35B-A3B-MTP-GGUF__Q8_0",
        "Qwen3.5-9B-UD-IQ3_XXS",
    ):
        assert recommended_sampling(name, {}) == THINKING
    for name in ("Qwen/Qwen3.5-9B-Base", "Qwen/Qwen3-4B", "ollama/qwen3.5-9b"):
        assert recommended_sampling(name, {}) == {}


async def test_every_protocol_follows_the_mode_of_thinking(tmp_path: Path):
    chat, backend = {"messages": MESSAGES}, NamedBackend(tmp_path, QWEN, {"temperature": 1.0})
    budget = {"max_tokens": 2000, "thinking": {"type": "enabled", "budget_tokens": 1024}}
    async with running(tmp_path, backend=backend) as server:
        for path, body, off in (
            (CHAT, chat, {"chat_template_kwargs": {"enable_thinking": False}}),
            ("/v1/responses", {"input": "Hi"}, {"reasoning": {"effort": "none"}}),
            ("/v1/messages", chat | budget, {"thinking": {"type": "disabled"}}),
            ("/api/chat", chat, {"think": False}),
            ("/api/generate", {"prompt": "Hi"}, {"think": False}),
        ):
            for more, expected in (({}, THINKING), (off, DIRECT)):
                (await server.http("POST", path, json={"model": QWEN, **body, **more})).raise_for_status()
                assert backend.sampled() == expected, path


@pytest.mark.parametrize("stored", [{}, {STORED_KEY: {"parameters": {"presence_penalty": 1.5}}}])
async def test_a_request_with_tools_gets_the_values_for_coding(tmp_path: Path, stored: dict[str, Any]):
    backend, coding = (
        NamedBackend(tmp_path, QWEN, {"temperature": 1.0, **stored}),
        {"temperature": 0.6, "top_p": 0.95, "top_k": 20},
    )
    (tmp_path / "tiny" / "chat_template.jinja").write_text(
        "{{ tools | tojson }}{{ messages[0].content }}<tool_call>{{ '' if enable_thinking is false else '<think>' }}"
    )
    chat = {"messages": MESSAGES, "tools": [{"type": "function", "function": {"name": "edit"}}]}
    claude = {"messages": MESSAGES, "max_tokens": 2000, "tools": [{"name": "edit", "input_schema": {"type": "object"}}]}
    async with running(tmp_path, backend=backend) as server:
        for path, body, expected in (
            (CHAT, chat, coding),
            ("/api/chat", chat, coding),
            ("/v1/responses", {"input": "Hi", "tools": [{"type": "function", "name": "edit"}]}, coding),
            ("/v1/messages", claude | {"thinking": {"type": "enabled", "budget_tokens": 1024}}, coding),
            ("/v1/messages", claude, {"temperature": 0.7, "top_p": 0.8, "top_k": 20}),
            (CHAT, chat | {"presence_penalty": 0.5}, coding | {"presence_penalty": 0.5}),
        ):
            (await server.http("POST", path, json={"model": QWEN, **body})).raise_for_status()
            assert backend.sampled() == expected, path


@pytest.mark.parametrize("place", ["openai", "ollama", "modelfile"])
@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        ({"presence_penalty": 0, "repeat_penalty": 1}, {"temperature": 1}),
        ({"temperature": 0}, {"temperature": 0}),
        ({"repeat_last_n": 8}, THINKING | {"repetition_penalty": 1.1, "penalty_last_n": 8}),
    ],
)
async def test_what_the_user_sets_wins(tmp_path: Path, place: str, chosen: dict[str, Any], expected: dict[str, Any]):
    modelfile = {STORED_KEY: {"parameters": chosen}} if place == "modelfile" else {}
    backend = NamedBackend(tmp_path, QWEN, {"top_k": 7, "repetition_penalty": 1.1, **modelfile})
    path, body = {"openai": (CHAT, chosen), "ollama": ("/api/chat", {"options": chosen})}.get(place, (CHAT, {}))
    async with running(tmp_path, backend=backend) as server:
        await server.http("POST", path, json={"model": QWEN, "messages": MESSAGES, **body})
    assert backend.sampled() == expected | {"top_p": 0.95, "top_k": 7}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "config", "prompt_end", "expected"),
    [
        (QWEN, {}, "<think>", THINKING),
        (QWEN, {}, "<think></think>", DIRECT),
        ("me/sampled", {"temperature": 0.5}, "", {"temperature": 0.5}),
        ("me/thinker", {}, "<think>", {"temperature": 0.8, "top_k": 40, "top_p": 0.9}),
        ("me/plain", {}, "", {"temperature": 0}),
        ("smollm2-135m", {"temperature": 0.5}, "", {"temperature": 0}),
    ],
)
async def test_the_terminal_follows_the_model_and_a_pipe_is_repeatable(
    tmp_path: Path, model: str, config: dict[str, Any], prompt_end: str, expected: dict[str, Any]
):
    backend = NamedBackend(tmp_path, model, config)
    (tmp_path / "tiny" / "chat_template.jinja").write_text("{{ messages[0].content }}" + prompt_end)
    async with running(tmp_path, backend=backend) as server:
        for seed in (None, None, 5):
            dials = Dials(server.url, "", model, 4, None, seed, prefers_greedy=True)
            await trio.to_thread.run_sync(ask_model, dials, MESSAGES, Page(lambda _: None))
    first, second, seeded = (request.sampling for request in backend.requests)
    assert (backend.sampled(), seeded.seed) == (expected, 5)
    assert first == second or first.temperature == 0
