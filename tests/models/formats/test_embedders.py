"""What a model's files say about its pooling, and how they reach the store."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.formats.embedders import DenseLayer, EmbedderSettings, embedder_settings
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.store import ModelStore
from tests.engine.embedding.references import write_json, write_tiny
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server
from tests.tools.tiny_model import describe_tiny

BERT = {"model_type": "bert", "max_position_embeddings": 512}
QWEN = {"model_type": "qwen3", "max_position_embeddings": 32768, "architectures": ["Qwen3ForCausalLM"]}


def modules(*kinds: str) -> list[dict[str, str]]:
    return [
        {"type": f"sentence_transformers.{kind}", "path": f"{n}_{kind}"}
        for n, kind in enumerate(("Transformer", *kinds))
    ]


def settings_of(directory: Path, name: str, files: dict[str, Any]) -> EmbedderSettings | None:
    for file, content in files.items():
        write_json(directory / f"{file}.json", content)
    return embedder_settings(directory, name)


@pytest.mark.parametrize(
    ("name", "files", "expected"),
    [
        ("a/b", {"config": BERT}, EmbedderSettings("embed", ("mean",), 512)),
        ("a/b", {"config": BERT | {"model_type": "roberta"}}, EmbedderSettings("embed", ("mean",), 510)),
        (
            "a/b",
            {"config": BERT, "tokenizer_config": {"model_max_length": 10**30}},
            EmbedderSettings("embed", ("mean",), 512),
        ),
        (
            "a/bge-small",
            {
                "config": BERT,
                "modules": modules("Pooling"),
                "1_Pooling.config": {"pooling_mode": "max"},
                "sentence_bert_config": {"max_seq_length": 128},
                "tokenizer_config": {"model_max_length": 256},
            },
            EmbedderSettings("embed", ("max",), 128),
        ),
        (
            "a/bge-small-4bit",
            {"config": BERT, "modules": modules("Pooling", "Normalize")},
            EmbedderSettings("embed", ("cls",), 512, is_normalised=True),
        ),
        (
            "a/Qwen3-Embedding-8bit",
            {"config": QWEN},
            EmbedderSettings("embed", ("lasttoken",), 8192, is_normalised=True),
        ),
        ("a/Qwen3-Reranker", {"config": QWEN}, EmbedderSettings("rerank", ("lasttoken",), 8192, "yes_no")),
        (
            "a/b",
            {"config": QWEN, "modules": modules("LogitScore")},
            EmbedderSettings("rerank", ("lasttoken",), 8192, "yes_no"),
        ),
        ("embedding-lab/Qwen3-4B", {"config": QWEN}, None),
        ("bartowski/rerank-lab_Qwen3-4B", {"config": QWEN}, None),
        ("a/Qwen3-4B-untied-embeddings", {"config": QWEN}, None),
    ],
)
def test_settings_follow_from_the_files(name: str, files: dict[str, Any], expected: Any, tmp_path: Path) -> None:
    assert settings_of(tmp_path, name, files) == expected


@pytest.mark.parametrize(
    ("files", "sentence"),
    [
        ({"modules": modules("SpladePooling")}, "steps that are not implemented: Transformer, SpladePooling"),
        ({"modules": modules("Dense")}, "steps that are not implemented"),
        ({"modules": {"a": 1}}, "is not a list of modules"),
        ({"modules": modules("Pooling", "Dense")}, "lacks the settings of its Dense layer"),
        ({"modules": modules("Pooling"), "1_Pooling.config": {"pooling_mode": "median"}}, "pooling is"),
        ({"config": BERT | {"architectures": ["BertForSequenceClassification"]}}, "a classifier with 2 labels"),
    ],
)
def test_what_is_not_implemented_is_named(files: dict[str, Any], sentence: str, tmp_path: Path) -> None:
    with pytest.raises((BadInput, CorruptModel), match=sentence):
        settings_of(tmp_path, "a/b", {"config": BERT} | files)


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, bytes]:
    forget_hub_settings(monkeypatch, tmp_path)
    source = write_tiny(tmp_path / "source", "bert-dense")
    files = {path.relative_to(source).as_posix(): path.read_bytes() for path in source.rglob("*.*")}
    return files | dict.fromkeys(
        ("onnx/model.onnx", "onnx/config.json", "pytorch_model.bin", "2_Dense/pytorch_model.bin"), b"x"
    )


def test_a_pull_takes_the_folders_of_modules(
    repository: dict[str, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)  # takes seconds
    notes: list[str] = []
    stores = [ModelStore(tmp_path / name) for name in ("from-hub", "from-cache")]
    with hub_server({"owner/tiny": repository}) as hub:
        use_hub(monkeypatch, hub.url)
        info = pull("owner/tiny", stores[0], lambda _: None, describe=describe_tiny, notify=notes.append)
        cached = pull("owner/tiny", stores[1], lambda _: None, describe=describe_tiny, check_for_update=False)
    assert {file.name for file in info.files} == {
        "1_Pooling.config.json", "2_Dense.config.json", "2_Dense.model.safetensors", "config.json", "model.safetensors",
        "modules.json", "tokenizer.json",
    }  # fmt: skip
    assert (cached.files, notes) == (info.files, [])
    dense = DenseLayer("2_Dense.model.safetensors", 32, 24, has_tanh=True)
    settings = embedder_settings(stores[0].path(info.card.model_id))
    assert settings == EmbedderSettings("embed", ("cls",), 48, dense=(dense,), is_normalised=True)


@pytest.mark.slow
def test_a_plan_needs_no_download(
    repository: dict[str, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with hub_server({"owner/tiny": repository}) as hub:
        use_hub(monkeypatch, hub.url)
        card = describe_on_hub(ModelId("owner/tiny"), ProgressObserver()).card
        assert card == pull("owner/tiny", ModelStore(tmp_path / "models"), lambda _: None).card
    assert card.embedder is not None
    assert card.embedder.dimensions == 24
