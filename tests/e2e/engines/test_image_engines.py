"""Tiny models with M-RoPE or bidirectional images on real agents: the same response whole, split, and after a failover."""

# Needs llama.cpp.
from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.units import GIB
from tests.e2e.command import meshinfer
from tests.e2e.mesh import client
from tests.e2e.vision_mesh import picture, question_about
from tests.engine.llama.tiny_projectors import tiny_projector, write_vision_model
from tests.engine.mlx.vision_models import write_model
from tests.tools.real_agents.agent_group import MODEL, agent_group, instances
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def respond(url: str, colour: str) -> tuple[list[float], float]:
    """The log-probabilities of the response's tokens, and the cached share of the prompt."""
    messages = [question_about(picture("circle", colour), "What is it?")]
    done = client(url).chat.completions.create(
        model=MODEL, messages=messages, temperature=0, max_tokens=12, logprobs=True
    )
    assert done.usage
    assert done.choices[0].logprobs
    logprobs = [each.logprob for each in done.choices[0].logprobs.content or ()]
    details = done.usage.prompt_tokens_details
    return logprobs, (details.cached_tokens or 0) / done.usage.prompt_tokens if details else 0


def written(engine: str, family: str, directory: Path) -> Path:
    """A tiny model with a vision encoder, as `pull` takes it."""
    if engine == "mlx":
        return write_model(directory, family)
    write_vision_model(family, directory)
    tiny_projector(family, directory / "mmproj.gguf", {"clip.vision.image_max_pixels": 96 * 64})
    return directory / "model.gguf"


@pytest.mark.parametrize(
    ("engine", "family", "stages"),
    [("llama", "qwen35", 2), ("llama", "gemma4", 3), ("mlx", "qwen3_5", 2), ("mlx", "gemma4", 2)],
)
def test_a_picture_gets_the_same_response_whole_split_and_after_a_kill(
    engine: str, family: str, stages: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("MESHINFER_THREADS", "1")
    pulled = meshinfer(
        "pull", str(written(engine, family, tmp_path / "source")), "--as", MODEL, home=tmp_path / "home", seconds=300
    )
    assert pulled.returncode == 0, pulled.stderr
    with agent_group(OneMachine, tmp_path / "home" / "models", stages + 1, GIB) as group:
        origin = group.agents[f"n{stages}"]
        group.engines, url = (engine,), origin.url
        group.place(group.node_ids()[stages:])
        whole = pytest.approx(respond(url, "red")[0], abs=1e-3)
        assert respond(url, "blue")[0] != whole
        group.place(group.node_ids()[:stages])
        assert respond(url, "red")[0] == whole
        again, cached = respond(url, "red")
        assert again == whole
        assert cached > 0.7
        (instance,) = instances(origin)
        assert instance["placement"]["vision"]
        assert len(instance["seats"]) == stages
        group.kill(group.name_of(instance["seats"][0]["node_id"]))
        assert respond(url, "red")[0] == whole
