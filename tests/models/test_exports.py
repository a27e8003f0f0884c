"""A model's way through a folder to another store. Blocks and parts are scaled down, except in the slow test."""

from __future__ import annotations

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, CorruptModel, Refused
from meshinfer.base.ids import ModelId
from meshinfer.models import exports
from meshinfer.models.exports import DESCRIPTION, export_model, read_export
from meshinfer.models.manifest import encode_manifest
from meshinfer.models.progress import Progress, ProgressObserver, Stopped
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.tools.tiny_model import describe_tiny, write_tiny_model

TINY, DRAFT = ModelId("owner/tiny"), ModelId("owner/draft")
WEIGHTS = "model.safetensors"
PART_BYTES = 512


def ignore(_: Progress) -> None: ...


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "CHUNK_BYTES", 64)
    monkeypatch.setattr(exports, "_BLOCK_BYTES", 256)
    monkeypatch.setattr(exports, "_PART_BLOCKS", PART_BYTES // 256)


@pytest.fixture
def source(tmp_path: Path) -> ModelStore:
    store = ModelStore(tmp_path / "source")
    pull(str(write_tiny_model(tmp_path / "Zoë's private", b"\1")), store, ignore, TINY, describe=describe_tiny)
    return store


@pytest.fixture
def target(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "target")


@pytest.fixture
def folder(tmp_path: Path, source: ModelStore) -> Path:
    """An export in parts."""
    assert WEIGHTS in export_model(source, TINY, tmp_path / "a stick", ProgressObserver(), always_cuts=True)
    return tmp_path / "a stick"


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def test_an_import_is_the_same_model_and_needs_no_engine(folder: Path, source: ModelStore, target: ModelStore):
    info, original = pull(str(folder), target, ignore), source.info(TINY)

    target.verify(TINY, deep=True)
    assert original is not None
    assert (info, info.lineage, info.pulled_at_ms) == (original, original.lineage, original.pulled_at_ms)
    assert target.with_index(TINY).index == source.with_index(TINY).index
    assert max(path.stat().st_size for path in folder.glob(f"{WEIGHTS}*")) == PART_BYTES


def test_an_export_is_an_ordinary_model_directory(tmp_path: Path, source: ModelStore, target: ModelStore):
    folder = tmp_path / "whole"
    assert export_model(source, TINY, folder, ProgressObserver()) == []
    assert pull(str(folder / WEIGHTS), target, ignore).card.model_id == TINY
    (folder / DESCRIPTION).unlink()
    assert pull(str(folder), target, ignore, "plain", describe=describe_tiny).files == source.info(TINY).files


def test_an_export_names_no_path_and_no_login(tmp_path: Path, source: ModelStore):
    manifest = replace(source.manifest(TINY), hub="https://anna:hf_secret@mirror.test")
    (source.path(TINY) / "meshinfer.json").write_bytes(encode_manifest(manifest))
    export_model(source, TINY, tmp_path / "out", ProgressObserver())
    written = b"".join(path.read_bytes() for path in (tmp_path / "out").iterdir())
    assert (b"private" in written, b"hf_secret" in written) == (False, False)


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["flipped", "short", "missing"])
def test_every_damaged_file_is_named_and_a_second_export_repairs_it(
    folder: Path, source: ModelStore, tmp_path: Path, fault: str
):
    for number, path in enumerate(sorted(folder.iterdir())):
        if (path.name, fault) == (DESCRIPTION, "missing"):
            continue
        intact, target = path.read_bytes(), ModelStore(tmp_path / f"target-{number}")
        {"flipped": flip, "short": lambda each, at=intact: each.write_bytes(at[:-1]), "missing": Path.unlink}[fault](
            path
        )
        with pytest.raises(CorruptModel, match=f"{path.name} is (damaged|missing)"):
            pull(str(folder), target, ignore)
        assert not target.held()

        export_model(source, TINY, folder, ProgressObserver(), always_cuts=True)
        assert path.read_bytes() == intact
        pull(str(folder), target, ignore)
        target.verify(TINY, deep=True)


def test_an_import_continues_after_the_stick_was_pulled(folder: Path, target: ModelStore):
    away, first_part = folder.with_name("away"), next(folder.glob(f"{WEIGHTS}.part1of*")).name

    def pull_the_stick(_: Progress) -> None:
        staged = target.partial(TINY).files / WEIGHTS
        if staged.exists() and staged.stat().st_size == PART_BYTES and folder.exists():
            shutil.copytree(folder, away)
            shutil.rmtree(folder, ignore_errors=True)

    with pytest.raises(Refused if sys.platform != "win32" else (Refused, CorruptModel)):
        pull(str(folder), target, pull_the_stick)
    (away / first_part).write_bytes(b"it is not read again")
    pull(str(away), target, ignore)
    target.verify(TINY, deep=True)


@pytest.mark.ci
def test_an_interrupted_export_is_refused_until_it_is_continued(tmp_path: Path, source: ModelStore, target: ModelStore):
    folder = tmp_path / "out"
    with pytest.raises(Stopped):
        export_model(source, TINY, folder, ProgressObserver(should_stop=(folder / WEIGHTS).exists))
    with pytest.raises(CorruptModel, match="is unfinished"):
        pull(str(folder), target, ignore)
    assert (exports.holds_other_files(folder, TINY), exports.holds_other_files(folder, DRAFT)) == (False, True)

    export_model(source, TINY, folder, ProgressObserver())
    assert pull(str(folder), target, ignore) == source.info(TINY)


@pytest.mark.posix("a resource limit stands for FAT32")
def test_a_disk_that_refuses_a_large_file_gets_parts(tmp_path: Path, source: ModelStore, target: ModelStore):
    import resource

    def limit_the_weights(_: Progress) -> None:
        is_at_weights = any(tmp_path.glob(f"fat/{WEIGHTS}*")) and not (tmp_path / "fat" / "tokenizer.json").exists()
        resource.setrlimit(resource.RLIMIT_FSIZE, (PART_BYTES + 100 if is_at_weights else before[0], before[1]))

    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    try:
        cut = export_model(source, TINY, tmp_path / "fat", ProgressObserver(limit_the_weights))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert cut == [WEIGHTS]
    assert pull(str(tmp_path / "fat"), target, ignore) == source.info(TINY)


def test_a_damaged_model_is_not_exported(tmp_path: Path, source: ModelStore):
    flip(source.path(TINY) / WEIGHTS)
    with pytest.raises(CorruptModel, match=f"{WEIGHTS} is damaged"):
        export_model(source, TINY, tmp_path / "out", ProgressObserver())
    with pytest.raises(CorruptModel, match="is unfinished"):
        read_export(tmp_path / "out")


def test_the_draft_model_goes_along_and_its_damage_costs_only_itself(
    tmp_path: Path, source: ModelStore, target: ModelStore
):
    pull(str(write_tiny_model(tmp_path / "small", b"\2")), source, ignore, DRAFT, describe=describe_tiny)
    export_model(source, TINY, folder := tmp_path / "out", ProgressObserver(), draft=DRAFT)
    flip(folder / "draft" / WEIGHTS)
    pull(str(folder), target, ignore, notify=(notes := list[str]()).append)
    assert [each.model_id for each in target.held()] == [TINY]
    assert "without its draft model" in notes[0]

    flip(folder / "draft" / WEIGHTS)
    pull(str(folder), target, ignore)
    assert target.held() == source.held()


def test_an_import_replaces_a_version_but_not_another_model(
    folder: Path, tmp_path: Path, source: ModelStore, target: ModelStore
):
    pull(str(write_tiny_model(tmp_path / "other", b"\3")), target, ignore, TINY, describe=describe_tiny)
    with pytest.raises(BadInput, match="is here already"):
        pull(str(folder), target, ignore)
    assert pull(str(folder), target, ignore, "owner/second").card.model_id == "owner/second"

    pull(str(write_tiny_model(tmp_path / "Zoë's private", b"\4")), source, ignore, TINY, describe=describe_tiny)
    later = source.info(TINY)
    assert pull(str(folder), source, ignore).pulled_at_ms > later.pulled_at_ms
    assert source.info(TINY).files == read_export(folder).manifest.info.files != later.files


def test_an_exported_models_code_is_not_trusted(tmp_path: Path, target: ModelStore):
    directory, source = write_tiny_model(tmp_path / "coded"), ModelStore(tmp_path / "trusting")
    config = json.loads((directory / "config.json").read_text(encoding="utf-8")) | {"model_file": "own.py"}
    (directory / "config.json").write_text(json.dumps(config), encoding="utf-8")
    (directory / "own.py").write_text("", encoding="utf-8")
    pull(str(directory), source, ignore, TINY, describe=describe_tiny, trust_code=True)
    export_model(source, TINY, tmp_path / "out", ProgressObserver())

    pull(str(tmp_path / "out"), target, ignore)
    with pytest.raises(BadInput, match="trust-code"):
        target.require_trusted(TINY)


def test_a_request_from_the_network_reads_no_export(folder: Path, target: ModelStore):
    with pytest.raises(BadInput, match="is a path"):
        pull(str(folder), target, ignore, local=False)
