"""GGUF repositories of a hub on loopback: described from the header, and pulled, with the engine in this process."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.describe import describe_model
from meshinfer.engine.mlx.gguf.convert import convert_gguf
from meshinfer.models import engine_jobs
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources import gguf
from meshinfer.models.sources.hub_gguf import gguf_files
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.sources.hub_repository import HubFile
from meshinfer.models.store import ModelStore
from meshinfer_testing.hub_server import HubServer, hub_server
from tests.engine.mlx.gguf.test_convert import TinyGguf, blocks_of
from tests.models.hub_kit import forget_hub_settings, use_hub

MODEL = ModelId("owner/tiny-GGUF")


def files(*names: str) -> list[HubFile]:
    return [HubFile(name, 1, "") for name in names]


@pytest.mark.parametrize(
    ("names", "taken"),
    [
        (("a-q4_k_m.gguf", "a-Q8_0.gguf", "a-Q4_0.gguf", "mmproj-a-F16.gguf"), ["a-q4_k_m.gguf"]),
        (("a-Q4_0_4_4.gguf", "a.F16.gguf", "config.json"), ["a.F16.gguf"]),
        (("a-Q8_0.gguf", "a-Q6_K.gguf", "a-Q3_K_M.gguf", "a-F16.gguf"), ["a-Q6_K.gguf"]),
        (("a.gguf", "README.md"), ["a.gguf"]),
        (("gpt-oss-20b-mxfp4.gguf", "README.md"), ["gpt-oss-20b-mxfp4.gguf"]),
        (("Q8_0/a-Q8_0-00002-of-00002.gguf", "Q8_0/a-Q8_0-00001-of-00002.gguf"),
         ["Q8_0/a-Q8_0-00001-of-00002.gguf", "Q8_0/a-Q8_0-00002-of-00002.gguf"]),
        (("config.json", "model.safetensors", "a-Q4_0.gguf"), []),
    ],
)  # fmt: skip
def test_the_file_with_the_best_4_bits_is_taken(names: tuple[str, ...], taken: list[str]) -> None:
    assert [file.name for file in gguf_files(files(*names), "owner/a")] == taken


def test_a_repository_of_other_types_is_refused() -> None:
    with pytest.raises(BadInput, match=r"types IQ2_XS, IQ3_M; expected one of Q4_K_M"):
        gguf_files(files("a-IQ3_M.gguf", "a-IQ2_XS.gguf"), "owner/a")


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    forget_hub_settings(monkeypatch, tmp_path)

    def convert(source: Path, target: Path, _watch: object, **options: Any) -> None:
        convert_gguf(source, target, keep_blocks=True, **options)

    def describe(directory: Path, model_id: ModelId, _watch: object, digest: str = ""):
        return describe_model(directory, model_id, digest)

    monkeypatch.setattr(engine_jobs, "convert_gguf", convert)
    monkeypatch.setattr(gguf, "convert_gguf", convert)
    monkeypatch.setattr(engine_jobs, "describe", describe)
    tiny = TinyGguf()
    tiny.metadata["tokenizer.chat_template"] = (
        "{{ messages[0].content }}" + " " * 50_000
    )  # a header of several requests
    tiny.kinds = {name: blocks_of(2) for name, shape in tiny.shapes.items() if len(shape) == 2}
    tiny.write(tmp_path / "tiny-Q4_0.gguf")
    with hub_server({MODEL: {"tiny-Q4_0.gguf": tmp_path / "tiny-Q4_0.gguf", "tiny-Q8_0.gguf": b"GGUF"}}) as started:
        use_hub(monkeypatch, started.url)
        yield started


def test_a_gguf_repository_is_described_from_its_header_as_it_will_be(hub: HubServer, tmp_path: Path) -> None:
    found = describe_on_hub(MODEL, ProgressObserver())
    size = (tmp_path / "tiny-Q4_0.gguf").stat().st_size
    assert found.download.file_bytes == size
    assert [span for _, _, span in hub.served] == ["bytes=0-32767", f"bytes=32768-{min(size, 131_072) - 1}"]
    store = ModelStore(tmp_path / "models")
    card = pull(MODEL, store, lambda _: None, describe=engine_jobs.describe).card
    assert found.card.layers == card.layers
    assert found.card.embedding == card.embedding
    assert store.manifest(MODEL).source.startswith(f"hub {MODEL}@")  # type: ignore[union-attr]
    assert not store.manifest(MODEL).hub_source, "the hub does not have the converted files"
    assert not (store.root / ".partial" / "owner--tiny-GGUF").exists()
