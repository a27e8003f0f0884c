"""A GGUF model is pulled with its image projector, from the hub, a folder or Ollama. One that it cannot use is left out."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models import engine_jobs
from meshinfer.models.formats.filenames import PROJECTOR
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.projector import Projector, chosen_projector
from meshinfer.models.manifest import has_projector
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import bytes_in, pieces_in
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources import hub_gguf
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.sources.hub_staging import stage
from meshinfer.models.staged_files import staged_files
from meshinfer.models.store import ModelStore
from tests.engine.llama.test_blocks import slow
from tests.engine.llama.tiny_projectors import tiny_projector, write_vision_model
from tests.models.hub_kit import use_hub
from tests.models.sources.test_gguf import get, only_headers_were_read, store
from tests.models.sources.test_local import in_ollama
from tests.tools.hub_server import hub_server

__all__ = ["store"]

REPOSITORY, WEIGHTS = ModelId("owner/tiny-GGUF"), "tiny-Q4_K_M.gguf"


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    directory = write_vision_model("qwen35", tmp_path_factory.mktemp("gguf"))
    return {WEIGHTS: directory / "model.gguf", "mmproj-F16.gguf": directory / PROJECTOR}


@pytest.mark.parametrize(
    ("names", "others", "chosen"),
    [
        ("mmproj-F32.gguf mmproj-BF16.gguf mmproj-F16.gguf mmproj-Q8_0.gguf", "", "mmproj-F16.gguf"),
        ("mmproj-model-f32.gguf mmproj-model-Q8_0.gguf", "gemma-3-4b-it-UD-Q8_K_XL.gguf", "mmproj-model-Q8_0.gguf"),
        ("mmproj-gemma-3-12b-it-f16.gguf gemma-3-4b-it.mmproj-Q8_0.gguf", "", "gemma-3-4b-it.mmproj-Q8_0.gguf"),
        ("mmproj-F16.gguf", "llama-Q8_0.gguf", None),
        ("mmproj-F16.gguf mmproj-gemma-3-4b-f32.gguf", "llama-Q8_0.gguf", "mmproj-gemma-3-4b-f32.gguf"),
        ("mmproj-gemma-3-4b-it-tuned-f16.gguf", "gemma-3-4b-it-tuned-Q8_0.gguf", None),
        ("README.md mmproj-F16.gguf.part", "", None),
    ],
)
def test_the_projector_is_chosen_by_name_and_type(names: str, others: str, chosen: str | None) -> None:
    assert chosen_projector(names.split(), "gemma-3-4b-it-Q4_K_M.gguf", others.split()) == chosen


def test_an_embedding_model_takes_no_projector(files: dict[str, Path]) -> None:
    model, projector = read_header(files[WEIGHTS]), Projector(read_header(files["mmproj-F16.gguf"]))
    assert not projector.refusal(model)
    assert "embeddings" in projector.refusal(replace(model, metadata={**model.metadata, "qwen35.pooling_type": 3}))


@pytest.mark.ci
def test_a_plan_knows_the_projector_and_only_its_spans_have_its_tensors(
    store: ModelStore, files: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        planned = describe_on_hub(REPOSITORY, ProgressObserver()).card
        assert only_headers_were_read(hub)
        stage(REPOSITORY, store, [PROJECTOR], ProgressObserver())
        staged = staged_files(REPOSITORY, store, PartStore(store.root), [PROJECTOR])
        info = get(store, REPOSITORY)
    whole = store.with_index(REPOSITORY)
    assert whole
    assert info.card == planned == staged.info.card
    assert staged.index.merged(whole.index) == whole.index
    assert planned.vision
    own = pieces_in(whole.index, planned.vision.spans)
    assert bytes_in(own) >= planned.vision.weights.float_bytes > 0
    assert set(own).isdisjoint(whole.index.needed_by(0, planned.layer_count, planned.layer_count))
    assert store.renew(REPOSITORY, engine_jobs.describe, ProgressObserver()).card == planned
    assert get(store, store.path(REPOSITORY), as_id="copy").files == info.files


def test_a_second_pull_adds_the_projector_without_the_weights(
    store: ModelStore, files: dict[str, Path], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    notes: list[str] = []
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        with monkeypatch.context() as earlier:
            earlier.setattr(hub_gguf, "chosen_projector", lambda *_: None)  # pyright: ignore[reportUnknownLambdaType]
            before = get(store, REPOSITORY)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "empty"))
        hub.served.clear()
        after = get(store, REPOSITORY, notify=notes.append)
        whole = [path for method, path, span in hub.served if method == "GET" and not span.partition("-")[2]]
        assert [path.rpartition("/")[2] for path in whole] == ["mmproj-F16.gguf"]
        hub.served.clear()
        assert get(store, REPOSITORY).files == after.files
        assert not [path for method, path, _ in hub.served if method == "GET"]
    assert (before.card.vision, bool(after.card.vision)) == (None, True)
    assert before.card.digest != after.card.digest, "nodes with and without it hold different versions"
    assert notes == [f"{REPOSITORY} now has its image projector."]


def test_the_projector_beside_a_file_or_in_ollama_is_taken(store: ModelStore, files: dict[str, Path]) -> None:
    folder = Path.home() / ".lmstudio/models/studio/tiny-GGUF"
    folder.mkdir(parents=True)
    for name, file in files.items():
        shutil.copy(file, folder / name)
    model, projector = (file.read_bytes() for file in files.values())
    in_ollama(Path.home(), model=model, projector=projector)
    for what in (folder / WEIGHTS, "pocket:135m"):
        card = get(store, what).card
        assert card.vision
        assert (store.path(card.model_id) / PROJECTOR).read_bytes() == projector


@pytest.mark.parametrize(
    ("metadata", "said"),
    [
        slow({"clip.has_vision_encoder": False}, "has no vision encoder"),
        ({"clip.vision.projection_dim": 96}, "belongs to another model"),
        slow({"clip.projector_type": "otter"}, "has the type 'otter', which this version of llama.cpp does not know"),
        slow(None, "is damaged or incomplete"),
    ],
)
def test_a_projector_that_cannot_be_used_is_left_out_with_a_note(
    store: ModelStore, files: dict[str, Path], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, metadata: Any, said: str
) -> None:
    content, notes = tiny_projector("qwen35", tmp_path / PROJECTOR, metadata).read_bytes(), list[str]()
    with hub_server({REPOSITORY: {**files, "mmproj-F16.gguf": content if metadata else content[:-999]}}) as hub:
        use_hub(monkeypatch, hub.url)
        info = get(store, REPOSITORY, notify=notes.append)
        assert get(store, REPOSITORY, notify=notes.append).files == info.files
    assert (info.card.vision, has_projector(info)) == (None, False)
    assert notes == [f"The model takes no images: mmproj-F16.gguf {said}."]
