"""A drafter is never taken for its model, files of 1 or 2 bits are chosen and offered, and unknown models are refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.models.formats.gguf import GgufTensor, GgufValueType, encode_header
from meshinfer.models.formats.gguf_architectures import is_companion_file
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.choice import _model_at  # pyright: ignore[reportPrivateUsage]
from meshinfer.models.sources.hub_gguf import gguf_files, smaller_quantisations
from meshinfer.models.sources.hub_repository import HubRepository
from meshinfer.models.sources.other_stores import found_models
from meshinfer.models.sources.quantisations import chosen_files
from meshinfer.models.store import ModelStore
from tests.models.hub_kit import use_hub
from tests.models.sources.test_gguf import get, store
from tests.tools.hub_server import hub_server

__all__ = ["store"]

REPOSITORY = ModelId("maker/Bonsai-27B-gguf")
BONSAI = ("Bonsai-27B-F16.gguf", "Bonsai-27B-Q1_0.gguf", "Bonsai-27B-dspark-Q4_1.gguf")


def write(path: Path, architecture: str, floats: int = 8) -> Path:
    tensors = [GgufTensor("blk.0.attn_norm.weight", 0, (floats,), Path(), 0)]
    header, offsets = encode_header({"general.architecture": (architecture, (GgufValueType.STRING,))}, tensors)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(header.ljust(offsets[-1], b"\0"))
    return path


@pytest.mark.parametrize(
    ("names", "taken"),
    [
        (BONSAI, "Bonsai-27B-Q1_0.gguf"),
        (("a-F16.gguf", "a-Q2_0.gguf", "a-Q2_0_g64.gguf", "a-PQ2_0.gguf"), "a-Q2_0_g64.gguf"),
        (("a-BF16.gguf", "a-TQ1_0.gguf", "a-TQ2_0.gguf"), "a-TQ2_0.gguf"),
        (("a-UD-TQ1_0.gguf", "a-UD-IQ1_M.gguf", "a-Q3_K_M.gguf"), "a-Q3_K_M.gguf"),
        (("a-Q8_0.gguf", "a-Q1_0.gguf"), "a-Q8_0.gguf"),
        (("a-Q8_0.gguf", "a-DFlash2-Q4_K_M.gguf", "a.Eagle3.Q4_0.gguf", "dspark-a-Q4_0.gguf"), "a-Q8_0.gguf"),
        (("a-Q8_0.gguf", "draft/a-Q4_K_M.gguf", "a_drafter_Q4_0.gguf"), "a-Q8_0.gguf"),
        (("a-DSpark-Q8_0.gguf", "a-DSpark-Q4_K_M.gguf"), "a-DSpark-Q4_K_M.gguf"),
        (("a-Flash-Q4_0.gguf", "a-Q8_0.gguf"), "a-Flash-Q4_0.gguf"),
    ],
)
def test_the_default_file_is_the_model_in_its_best_quantisation(names: tuple[str, ...], taken: str):
    assert chosen_files(names, "", "o/a") == [taken]


def test_a_drafter_does_not_answer_to_its_quantisation():
    with pytest.raises(BadInput, match=r"has no Q4_1, only Q1_0, F16"):
        chosen_files(BONSAI, "Q4_1", REPOSITORY)


@pytest.mark.parametrize("architecture", ["dspark", "dflash2", "deepseek4_mtp_support", "qwen35-assistant"])
def test_a_folder_means_its_model_whatever_the_drafter_is_called(architecture: str, tmp_path: Path):
    model, drafter = write(tmp_path / "b.gguf", "llama"), write(tmp_path / "a.gguf", architecture)
    assert (is_companion_file(model), is_companion_file(drafter)) == (False, True)
    assert _model_at(tmp_path, by_name=False) == model


@pytest.mark.usefixtures("store")
def test_other_stores_list_no_drafters():
    folder = Path.home() / ".lmstudio" / "models" / "maker"
    write(folder / "a-GGUF" / "a-Q4_0.gguf", "llama")
    write(folder / "a-GGUF" / "a-assistant-Q4_0.gguf", "gemma4-assistant")
    write(folder / "b-GGUF" / "b-dspark-Q4_1.gguf", "dspark")
    write(folder / "c-GGUF" / "c-DSpark-Q2_K.gguf", "deepseek4")
    (folder / "d").mkdir()
    (folder / "d" / "config.json").write_bytes(b'{"model_type": "qwen3", "architectures": ["DFlashDraftModel"]}')
    for name in ("tokenizer.json", "model.safetensors"):
        (folder / "d" / name).touch()
    assert [each.name for each in found_models()] == ["maker/a-GGUF:Q4_0", "maker/c-GGUF:Q2_K"]


@pytest.mark.usefixtures("store")
def test_the_hub_offers_1_and_2_bits_but_no_drafter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    sizes = {"Q8_0": 800, "Q2_K": 200, "IQ1_M": 96, "dspark-Q4_1": 8, "helper-Q4_0": 8}
    files = {
        (name := f"Bonsai-27B-{kind}.gguf"): write(tmp_path / name, "llama" if size > 8 else "dspark", size)
        for kind, size in sizes.items()
    }
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        repository, watch = HubRepository(REPOSITORY), ProgressObserver()
        revision, listed = repository.list_files(watch)
        assert [file.name for file in gguf_files(listed, REPOSITORY)] == ["Bonsai-27B-Q8_0.gguf"]
        smaller = smaller_quantisations(repository, revision, listed, watch)
    assert [each.model_id for each in smaller] == [f"{REPOSITORY}__Q2_K", f"{REPOSITORY}__IQ1_M"]


@pytest.mark.parametrize("architecture", ["hy_v4_flash", "nemochonk"])
def test_a_model_for_a_newer_llama_cpp_is_refused_before_its_download(
    architecture: str, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    file = write(tmp_path / "Bonsai-27B-Q4_K_M.gguf", architecture)
    monkeypatch.delattr(HubRepository, "fetch")
    with hub_server({REPOSITORY: {file.name: file}}) as hub:
        use_hub(monkeypatch, hub.url)
        with pytest.raises(BadInput, match=f"'{architecture}', which needs a newer llama.cpp"):
            get(store, REPOSITORY)
