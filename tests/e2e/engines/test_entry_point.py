"""A node without llama.cpp and mlx-vlm takes requests for models that need them."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import pytest

from meshinfer.text.gguf.files import NEEDS_LLAMA
from tests.e2e.command import meshinfer
from tests.e2e.mesh import HTTP, PLACE_SECONDS, LocalMesh, get, instances, local_mesh
from tests.e2e.test_features import add, chat, post, question
from tests.e2e.vision_mesh import picture, question_about
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.tiny_projectors import write_vision_model
from tests.engine.mlx.vision_models import write_model

SCHEMA = {"type": "object", "properties": {"colour": {"enum": ["red"]}}, "required": ["colour"]}
TOKENIZE = """
import sys, llama_cpp
print(llama_cpp.Llama(sys.argv[1], vocab_only=True, verbose=False).tokenize(sys.stdin.buffer.read(), add_bos=False))
"""
"""In a process of its own: beside MLX, a plain import of the binding gets MLX's `gguf_get_key`, and crashes."""


def hide_extras(directory: Path, patch: pytest.MonkeyPatch) -> None:
    """For the processes that start from now on."""
    for package, module in (("llama_cpp_python", "llama_cpp"), ("mlx_vlm", "mlx_vlm")):
        (directory / f"{package}-0.dist-info").mkdir(parents=True)
        (directory / f"{package}-0.dist-info" / "METADATA").write_text(f"Name: {package}\nVersion: 0\n")
        (directory / f"{module}.py").write_text("raise ModuleNotFoundError(__name__)")
    patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)


@pytest.fixture
def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalMesh]:
    """alpha has the extras and the files, beta has neither. New GGUF files get a vocabulary that only llama.cpp reads."""

    def add_tokenizer_pre(writer: gguf.GGUFWriter, _: str) -> None:
        writer.add_string("tokenizer.ggml.pre", "deepseek-v3")

    monkeypatch.setattr(gguf.GGUFWriter, "add_tokenizer_pre", add_tokenizer_pre)
    for name in ("alpha", "beta"):
        (tmp_path / name / "models").mkdir(parents=True)
    options = (
        "--set",
        "spare_runner=false",
        "--set",
        "standby=false",
        "--no-discovery",
        "--set",
        "listen_host=127.0.0.1",
    )
    with local_mesh(tmp_path, tmp_path / "alpha" / "models", ("alpha",), *options) as started:
        with monkeypatch.context() as patch:
            hide_extras(tmp_path / "hidden", patch)
            beta = started.start("beta", "--peer", started.agents["alpha"].started["addresses"][0])
        started.wait_settled()
        assert get(beta.url, "/topology")["nodes"][beta.node_id]["extras"] == []
        yield started


def add_gguf(mesh: LocalMesh, source: Path) -> str:
    (source / "config.json").unlink()
    model = add(mesh, source)
    assert json.loads((mesh.model_store / model / "tokenizer_config.json").read_bytes())[NEEDS_LLAMA]
    return model


def at_alpha(mesh: LocalMesh, path: str, **body: Any) -> Any:
    return HTTP.post(mesh.url("alpha") + path, json=body, timeout=PLACE_SECONDS).json()


@pytest.mark.ci
@pytest.mark.not_wine("the cross-compiled llama.cpp has no mtmd")
def test_a_node_without_llama_cpp_serves_all_protocols(mesh: LocalMesh, tmp_path: Path) -> None:
    model = add_gguf(mesh, write_vision_model("gemma3", tmp_path / "seeing"))
    long = " ".join(map(str, random.Random(0).sample(range(10**6), 50_000))) + " a cafe\u0301 家"  # several chunks
    reference = [sys.executable, "-c", TOKENIZE, tmp_path / "seeing" / "model.gguf"]
    ids = post(mesh, "/tokenize", model=model, content=long)["tokens"]
    assert ids == json.loads(subprocess.check_output(reference, input=long.encode()))
    assert post(mesh, "/detokenize", model=model, tokens=ids[-9:])["content"].endswith("e\u0301 家")

    asked = {"model": model, "temperature": 0, "max_tokens": 12}
    seeing = question_about(picture("circle", "red"), "What is it?")
    there = at_alpha(mesh, "/v1/chat/completions", messages=[seeing], **asked)
    assert chat(mesh, model, seeing)["choices"] == there["choices"]
    tool = {"name": "paint", "input_schema": SCHEMA}
    forced = {"tools": [tool], "tool_choice": {"type": "tool", "name": "paint"}, "max_tokens": 200}
    called = post(mesh, "/v1/messages", messages=[question(5)], **asked | forced)
    assert called["content"][0]["input"] == {"colour": "red"}
    structured = post(mesh, "/api/chat", model=model, messages=[question(5)], format=SCHEMA, stream=False)
    assert json.loads(structured["message"]["content"]) == {"colour": "red"}
    assert post(mesh, "/v1/responses", model=model, input="Hi", max_output_tokens=16)["usage"]["output_tokens"]
    refused = HTTP.post(mesh.url("beta") + "/v1/completions", json={**asked, "prompt": long}, timeout=PLACE_SECONDS)
    assert refused.json()["error"]["code"] == "context_length_exceeded"


@pytest.mark.slow
def test_it_serves_embeddings_mlx_images_and_run(mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    embedder = add_gguf(mesh, write_gguf_model("qwen3", tmp_path / "embedder", keys={"pooling_type": 3}))
    asked = {"model": embedder, "input": ["A kettle."]}
    assert post(mesh, "/v1/embeddings", **asked)["data"] == at_alpha(mesh, "/v1/embeddings", **asked)["data"]
    model = add(mesh, write_model(tmp_path / "seeing", "qwen3_5"))
    red, blue = (question_about(picture("circle", colour), "What is it?") for colour in ("red", "blue"))
    assert chat(mesh, model, red)["choices"] != chat(mesh, model, blue)["choices"]
    talker = add_gguf(mesh, write_gguf_model("llama", tmp_path / "talker"))
    hide_extras(tmp_path / "hidden from run", monkeypatch)
    done = meshinfer("run", talker, "Hi", "--format", json.dumps(SCHEMA), home=mesh.agents["beta"].home)
    assert json.loads(done.stdout) == {"colour": "red"}, done.stderr


@pytest.mark.slow
def test_a_response_and_the_next_prompt_survive_the_tokenizing_node(mesh: LocalMesh, tmp_path: Path) -> None:
    mesh.start("gamma", "--peer", mesh.agents["alpha"].started["addresses"][0])
    mesh.wait_settled()
    model = add_gguf(mesh, write_gguf_model("llama", tmp_path / "talker", keys={"context_length": 4096}))
    before = chat(mesh, model, question(5))["choices"]
    ((seat,),) = (each["seats"] for each in instances(mesh.url("beta")))
    first = mesh.names_by_id()[seat["node_id"]]
    (second,) = {"alpha", "gamma"} - {first}
    url, asked = mesh.url("beta") + "/v1/chat/completions", {"model": model, "messages": [question(5)]}
    long = {"max_tokens": 400, "ignore_eos": True, "stream": True, "stream_options": {"include_usage": True}}
    with HTTP.stream("POST", url, json=asked | long, timeout=PLACE_SECONDS) as response:
        events = (json.loads(line[5:]) for line in response.iter_lines() if line.startswith("data: {"))
        next(event for event in events if event["choices"][0]["delta"].get("content"))
        mesh.agents[first].kill()
        assert [*events][-1]["usage"]["completion_tokens"] == 400
    assert "was interrupted" in mesh.agents["beta"].log()
    assert chat(mesh, model, question(5))["choices"] == before

    mesh.agents[second].kill()
    refused = HTTP.post(url, json=asked, timeout=PLACE_SECONDS)
    assert (refused.status_code, second in refused.text) == (503, True), refused.text
