"""Models of mlx-vlm on real agents: each node fetches its layers, and the prefix cache and a failover keep the text."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.command import meshinfer
from tests.e2e.mesh import MODEL, ask, client, local_mesh
from tests.engine.mlx.vlm_models import write_model
from tests.real_ollama import reference_model
from tests.tools.text import write_tiny_text

pytest.importorskip("mlx_vlm")

QUESTION = "Which river flows through the capital of France, and how long is it?"
FIRST_LAYERS = {"qwen4_moe": 1, "qwen4_exp": 1, "deepseek_v41": 4, "mistral5": 2}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", FIRST_LAYERS)
def test_a_split_model_answers_as_one_node_does(tmp_path: Path, name: str) -> None:
    """The second node gets a layer with n-gram tables. DeepSeek's hashes are derived from the tokenizer there."""
    source = write_tiny_text(tmp_path / "source")
    write_model(source, name, bits=4, vocab_size=266, engram_compressed_vocab_size=236)
    (source / "engram_token_map.json").unlink(missing_ok=True)
    check_split(tmp_path, source, FIRST_LAYERS[name])


# Needs llama.cpp.
@pytest.mark.parametrize("name", ["qwen4_moe"])
def test_a_converted_model_answers_as_one_node_does(tmp_path: Path, name: str) -> None:
    check_split(tmp_path, reference_model(name) / "llama" / "model.gguf", FIRST_LAYERS[name])


def check_split(tmp_path: Path, source: Path, first_layers: int) -> None:
    pulled = meshinfer("pull", str(source), "--as", MODEL, "--json", home=tmp_path / "alpha", seconds=300)
    assert pulled.returncode == 0, pulled.stderr
    layers = {"alpha": first_layers, "beta": json.loads(pulled.stdout)["layers"] - first_layers}
    (tmp_path / "beta" / "models").mkdir(parents=True)
    with local_mesh(tmp_path, tmp_path / "alpha" / "models", ("alpha", "beta")) as mesh:
        mesh.place("alpha", nodes=2, layers=layers)
        answer = ask(mesh.url("beta"), QUESTION)
        again = client(mesh.url("beta")).chat.completions.create(
            model=MODEL, messages=[{"role": "user", "content": QUESTION}], temperature=0, max_tokens=24
        )
        assert answer
        assert again.choices[0].message.content == answer
        assert again.usage
        assert again.usage.prompt_tokens_details
        assert (again.usage.prompt_tokens_details.cached_tokens or 0) >= again.usage.prompt_tokens // 2
        mesh.agents["beta"].kill()
        assert ask(mesh.url("alpha"), QUESTION) == answer
