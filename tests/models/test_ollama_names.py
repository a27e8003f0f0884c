"""`models.ollama_names`, and what the API and the command line make of such names."""

from __future__ import annotations

import pytest

from meshinfer.api.naming.model_names import mesh_name
from meshinfer.base.errors import BadInput, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.models.catalogue import parse_model_name
from meshinfer.models.ollama_names import models_named

HELD = [
    ModelId(f"mlx-community/{name}")
    for name in (
        "Meta-Llama-3-8B-Instruct-4bit",
        "Llama-3.2-1B-Instruct-8bit",
        "Llama-3.2-3B-Instruct-4bit",
        "Qwen2.5-7B-Instruct-4bit",
        "Qwen2.5-Coder-7B-Instruct-bf16",
        "Qwen3-4B-Thinking-2507-4bit",
        "Qwen3-30B-A3B-4bit",
        "gpt-oss-20b-MXFP4-Q8",
        "Mistral-7B-Instruct-v0.3-4bit",
    )
]


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("llama3", "Meta-Llama-3-8B-Instruct-4bit"),
        ("llama3.2:1b", "Llama-3.2-1B-Instruct-8bit"),
        ("LLAMA3.2:3b", "Llama-3.2-3B-Instruct-4bit"),
        ("qwen2.5:7b", "Qwen2.5-7B-Instruct-4bit"),
        ("qwen2.5-coder:latest", "Qwen2.5-Coder-7B-Instruct-bf16"),
        ("qwen3:30b", "Qwen3-30B-A3B-4bit"),
        ("gpt-oss:20b", "gpt-oss-20b-MXFP4-Q8"),
        ("mistral", "Mistral-7B-Instruct-v0.3-4bit"),
        ("Mistral-7B-Instruct-v0.3-4bit", "Mistral-7B-Instruct-v0.3-4bit"),
    ],
)
def test_a_name_of_ollama_means_the_model_of_that_family_and_size(name: str, model: str):
    assert models_named(name, HELD) == [f"mlx-community/{model}"]
    assert parse_model_name(mesh_name(name, HELD)) == f"mlx-community/{model}"


def test_a_model_that_is_here_is_found_in_other_letters():
    for model in HELD:
        assert parse_model_name(mesh_name(model.upper(), HELD)) == model


@pytest.mark.parametrize("name", ["llama", "qwen3:4b", "qwen3:8b", "llama3.2:70b", "", ":latest", "nobody/llama3.2:1b"])
def test_other_models_are_not_taken_for_it(name: str):
    assert mesh_name(name, HELD) == name


def test_a_name_for_several_models_is_refused_with_their_names():
    with pytest.raises(UnknownModel, match=r"Llama-3\.2-1B.* or .*Llama-3\.2-3B"):
        mesh_name("llama3.2", HELD)


def test_names_that_every_part_of_the_api_understands_stay_as_they_are():
    for name in [*HELD, *(f"{model}:latest" for model in HELD)]:
        assert mesh_name(name, HELD) == name
        assert parse_model_name(name) in HELD


@pytest.mark.parametrize(
    "name", ["llama3.2:1b", "llama-3.2-1b:latest", "hf.co/mlx-community/Llama-3.2-1B-Instruct-4bit"]
)
def test_models_with_a_short_name_are_known_by_ollamas_name_too(name: str):
    assert parse_model_name(name) == "mlx-community/Llama-3.2-1B-Instruct-4bit"


def test_an_unknown_tag_is_an_error():
    with pytest.raises(BadInput, match="is not a model id"):
        parse_model_name("llama3.2:90b-vision")
