"""What cannot run is refused from its headers, with and without llama.cpp, and a companion is not taken for the model."""

from __future__ import annotations

import json
import shutil
from collections.abc import Generator
from contextlib import closing
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine import gguf_model
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.migrations.gguf_text import correct
from meshinfer.models.digests import sha256_of
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.filenames import GGUF_VOCABULARY, TOKENIZER
from meshinfer.models.formats.gguf import GgufHeader, read_header, stored_gguf
from meshinfer.models.formats.gguf_architectures import LLAMA_ARCHITECTURES, with_known_pre_tokenizer
from meshinfer.models.formats.gguf_names import NAMES_FILE
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.text.gguf.files import write_text_files
from tests.engine.llama.known_names import names_in_source
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.llama.tiny_recipes import RECIPES
from tests.models import gguf_kit
from tests.models.gguf_kit import edited
from tests.models.hub_kit import forget_hub_settings, use_home, use_hub
from tests.tools.hub_server import HubServer, hub_server
from tests.tools.large_model import llama_on_hub

REPOSITORY, TABLE, PRE = "owner/tiny-GGUF", "per_layer_token_embd.weight", "tokenizer.ggml.pre"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_model("qwen4exp", tmp_path_factory.mktemp("gguf"))


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    use_home(monkeypatch, tmp_path / "user")
    gguf_kit.run_jobs_here(monkeypatch)
    return ModelStore(tmp_path / "models")


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    forget_hub_settings(monkeypatch, tmp_path)
    with hub_server({REPOSITORY: {}}) as started:
        use_hub(monkeypatch, started.url)
        yield started


def get(store: ModelStore, what: object) -> tuple[Path, str]:
    """The pulled model's directory, and the pull's notes."""
    notes: list[str] = []
    info = pull(str(what), store, lambda _: None, describe=gguf_kit.describe, notify=notes.append)
    return store.path(info.card.model_id), " ".join(notes)


def only_headers_were_read(hub: HubServer) -> bool:
    spans = [span for method, name, span in hub.served if method == "GET" and name.endswith((".gguf", ".safetensors"))]
    return all(span.partition("-")[2] for span in spans)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("changes", "extras", "reason"),
    [
        ({PRE: "otter"}, (), "pre-tokenizer 'otter'"),
        ({"tokenizer.ggml.model": "otter"}, (), "the tokenizer 'otter'"),
        ({"output.weight": "blk.0.otter.weight"}, (), "tensor 'blk.0.otter.weight'"),
        ({TABLE: None}, (), "lacks its n-gram table"),
        ({"blk.0.ffn_down_exps.weight": None}, ("llama",), "ffn_down_exps"),
        ({"output.weight": "position_embd.weight"}, ("llama",), "wrong number of tensors"),
    ],
)
def test_a_gguf_model_is_refused_before_its_download(
    store: ModelStore,
    hub: HubServer,
    model: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    changes: dict[str, str | None],
    extras: tuple[str, ...],
    reason: str,
) -> None:
    monkeypatch.setattr(gguf_model, "installed_extras", lambda: extras)
    hub.repositories[REPOSITORY]["tiny-Q4_K_M.gguf"] = edited(model, tmp_path / "edited.gguf", changes).read_bytes()
    with pytest.raises(BadInput, match=reason):
        get(store, REPOSITORY)
    assert only_headers_were_read(hub)
    assert not store.unfinished()


@pytest.mark.ci
def test_safetensors_are_refused_before_their_download(hub: HubServer, tmp_path: Path) -> None:
    files = hub.repositories["owner/large"] = llama_on_hub()
    files["config.json"] = json.dumps(json.loads(files["config.json"]) | {"num_hidden_layers": 1}).encode()
    store = ModelStore(tmp_path / "models")
    with pytest.raises(CorruptModel, match="owner/large cannot be built"):
        pull("owner/large", store, lambda _: None)
    assert only_headers_were_read(hub)
    assert not store.unfinished()


@pytest.mark.ci
@pytest.mark.parametrize("name", ["tiny-PLE-Q4_K_M.gguf", "rows-Q4_K_M.gguf"])
def test_a_table_is_not_taken_for_the_model(
    store: ModelStore, hub: HubServer, model: Path, tmp_path: Path, name: str
) -> None:
    (folder := tmp_path / "folder").mkdir()
    shutil.copy(model, folder / "tiny-Q8_0.gguf")
    table = edited(model, folder / name, dict.fromkeys(read_header(model).shapes.keys() - {TABLE}))
    hub.repositories[REPOSITORY] |= {file.name: file.read_bytes() for file in folder.iterdir()}
    with pytest.raises(BadInput, match="has no Q4_K_M, only Q8_0"):
        get(store, f"{REPOSITORY}:Q4_K_M")
    with pytest.raises(BadInput, match="is the n-gram table"):
        get(store, table)
    for source in (REPOSITORY, folder):
        assert (get(store, source)[0] / "model.gguf").read_bytes() == model.read_bytes()


def test_a_model_that_is_named_like_a_table_is_taken(store: ModelStore, hub: HubServer, model: Path) -> None:
    hub.repositories[REPOSITORY] |= {"tiny-PLE-Q4_0.gguf": model.read_bytes(), "tiny-Q8_0.gguf": b"GGUF"}
    assert stored_gguf(get(store, f"{REPOSITORY}:Q4_0")[0])


def test_the_pull_names_what_it_ignores_and_the_model_loads(store: ModelStore, model: Path, tmp_path: Path) -> None:
    directory, notes = get(store, edited(model, tmp_path / "new.gguf", {PRE: "qwen4", "qwen4exp.otter": "on"}))
    assert "ignores the file's settings 'qwen4exp.otter'" in notes
    with closing(load_range(directory, 0, RECIPES["qwen4exp"].layers)) as whole:
        assert whole.is_last


def test_a_qwen_4_that_was_stored_with_another_tokenizer_is_corrected(
    store: ModelStore, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_as_qwen_3_5(header: GgufHeader, directory: Path) -> tuple[str, ...]:
        return write_text_files(with_known_pre_tokenizer(header), directory)

    with monkeypatch.context() as earlier:
        earlier.setattr("meshinfer.engine.gguf_model.write_text_files", write_as_qwen_3_5)
        directory, _ = get(store, edited(model, tmp_path / "new.gguf", {PRE: "qwen4"}))
    (stored,) = store.held()
    assert [correct(store, stored.model_id, ProgressObserver()) for _ in range(2)] == [True, False]
    assert read_json(directory / TOKENIZER)["model"]["ignore_merges"]
    assert read_header(directory / GGUF_VOCABULARY).metadata[PRE] == "qwen4"


def test_a_conversion_without_sparse_attention_is_named(store: ModelStore, tmp_path: Path) -> None:
    file = tiny_model("qwen4exp", tmp_path, layers=4, keys={"attention.compress_ratios": [0] * 4})
    assert "turns sparse attention off" in get(store, file)[1]


def test_ollamas_model_may_have_several_parts(
    store: ModelStore, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, parts = tmp_path / "ollama", gguf_kit.split(model, tmp_path / "tiny.gguf", 2)
    monkeypatch.setenv("OLLAMA_MODELS", str(root))
    manifest, layers = root / "manifests/registry.ollama.ai/library/parted/latest", []
    manifest.parent.mkdir(parents=True)
    (root / "blobs").mkdir()
    for part in reversed(parts):
        digest = sha256_of(part, ProgressObserver())
        shutil.copy(part, root / "blobs" / f"sha256-{digest}")
        layers.append({"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"})
    manifest.write_text(json.dumps({"layers": layers}), encoding="utf-8")
    stored = stored_gguf(get(store, "parted:latest")[0])
    assert [file.read_bytes() for file in stored] == [part.read_bytes() for part in parts]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in RECIPES if name.partition("+")[0] in LLAMA_ARCHITECTURES])
def test_no_model_that_runs_is_refused(name: str, tmp_path: Path) -> None:
    assert gguf_model.derive_files([tiny_model(name, tmp_path)], tmp_path)[2] == ()


@pytest.mark.slow
def test_the_known_names_are_those_of_the_pinned_llama_cpp() -> None:
    assert json.loads(NAMES_FILE.read_bytes()) == names_in_source(), "run `python -m tests.engine.llama.known_names`"
