"""Both layouts of Ollama's store, and stores that cannot be read."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.models.manifest import files_digest
from meshinfer.models.modelfile import RECIPE_FILE
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import follow
from meshinfer.models.sources.followed import source_now
from meshinfer.models.sources.ollama import is_same_model, lacks_recipe
from meshinfer.models.sources.ollama_store import ollama_models, read_ollama_manifest
from meshinfer.models.sources.other_stores import find_model, found_models, not_stored
from meshinfer.models.store import ModelStore
from meshinfer.system.files import symlink
from tests.models.sources.test_local import GGUF, POCKET, describe, get, in_ollama, store, user, weights_of

__all__ = ["store", "user"]


def blob(root: Path, content: bytes) -> Path:
    path = root / "blobs" / f"sha256-{hashlib.sha256(content).hexdigest()}"
    path.write_bytes(content)
    return path


def in_second_tree(manifest: Path, content: bytes = b"", name: str = "ollama.com/library/pocket/135m") -> Path:
    """Move a manifest as Ollama 0.40 does."""
    root = manifest.parents[4]
    path, target = root / "manifests-v2" / name, blob(root, content or manifest.read_bytes())
    path.parent.mkdir(parents=True, exist_ok=True)
    if not symlink(Path(os.path.relpath(target, path.parent)), path):
        shutil.copy(target, path)
    manifest.unlink()
    return path


def followed(store: ModelStore) -> Any:
    return store.manifest(POCKET).provenance.follows


def test_a_followed_model_moves_to_the_second_tree(user: Path, store: ModelStore) -> None:
    in_ollama(user)
    get(store, POCKET, check_for_update=False)
    distinct_id = find_model("pocket:135m").distinct_id
    path = in_second_tree(in_ollama(user, model=GGUF + b"\2"))
    in_ollama(user, model=GGUF + b"\3")  # the second tree takes precedence
    assert [(each.name, each.path, each.distinct_id) for each in found_models()] == [("pocket:135m", path, distinct_id)]
    follow(POCKET, store, ProgressObserver(), describe=describe)
    assert (weights_of(store, POCKET), not_stored(store)) == (b"\2", ())
    get(store, "ollama.com/library/pocket:135m")
    assert [each.model_id for each in store.held()] == [POCKET]


def test_a_list_means_its_best_entry_that_is_present(user: Path) -> None:
    root = user / ".ollama" / "models"
    own, converted = (json.loads(in_ollama(user, model=GGUF + fill).read_bytes()) for fill in (b"\1", b"\2"))
    entries = [
        {"runner": "mlx", "format": "safetensors", "digest": f"sha256:{'0' * 64}"},
        {"runner": "ggml", "format": "gguf", **own},
        {"runner": "llamacpp", "digest": blob(root, json.dumps(converted).encode()).name.replace("-", ":")},
    ]
    in_second_tree(in_ollama(user), json.dumps({"manifests": entries}).encode(), "host%3A5000/me/pocket/latest")
    in_ollama(user, f"llamacpp/{'a' * 64}")
    for fill in (b"\2", b"\1"):
        (model,) = ollama_models()
        assert (model.name, model.blobs("model")[0].read_bytes()) == ("host:5000/me/pocket:latest", GGUF + fill)
        model.blobs("model")[0].unlink()


def _empty_store(root: Path, _manifest: Path) -> None:
    root.rename(root.with_name("unmounted"))
    for name in ("blobs", "manifests"):
        (root / name).mkdir(parents=True)


def _unreadable(_root: Path, manifest: Path) -> None:
    """Even for root, unlike with permissions."""
    shutil.rmtree(manifest.parent)
    manifest.parent.touch()


DAMAGE: dict[str, Callable[[Path, Path], object]] = {
    "missing disk": lambda root, _: shutil.rmtree(root),
    "empty store in its place": _empty_store,
    "no manifests": lambda root, _: shutil.rmtree(root / "manifests"),
    "third tree": lambda root, manifest: manifest.rename(root / "manifests-v3"),
    "deeper tree": lambda _, manifest: manifest.rename(manifest.parents[2] / "index"),
    "cut manifest": lambda _, manifest: manifest.write_bytes(b'{"layers": [{'),
    "unknown manifest": lambda _, manifest: manifest.write_bytes(b'{"parts": []}'),
    "unreadable folder": _unreadable,
    "link without its blob": lambda _, manifest: in_second_tree(manifest).resolve().write_bytes(b""),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_store_that_cannot_be_read_counts_as_unchanged(user: Path, store: ModelStore, damage: str) -> None:
    manifest = in_ollama(user)
    get(store, POCKET, check_for_update=False)
    DAMAGE[damage](manifest.parents[4], manifest)
    assert source_now(followed(store)) == followed(store)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_removal_counts_beside_unknown_files_once_the_blobs_are_gone(
    user: Path, store: ModelStore, is_copy: bool
) -> None:
    other = in_second_tree(in_ollama(user, model=GGUF + b"\2"), name="ollama.com/library/other/latest")
    if is_copy:
        Path(shutil.copy(other, user / "copy")).replace(other)
    manifest = in_ollama(user)
    get(store, POCKET, check_for_update=False)
    (manifest.parents[4] / "notes.txt").touch()
    manifest.unlink()
    assert source_now(followed(store)) == followed(store)
    blob(manifest.parents[4], GGUF + b"\1").unlink()
    assert source_now(followed(store)) is None


@pytest.mark.parametrize("kind", ["model", "system", "template", "params", "messages"])
def test_any_difference_makes_another_model(user: Path, store: ModelStore, kind: str) -> None:
    layers = {"system": b"a", "template": b"{{ .Prompt }}", "params": b"{}", "messages": b"[]", "model": GGUF + b"\1"}
    manifest = in_ollama(user, **layers)
    get(store, POCKET)
    assert is_same_model(read_ollama_manifest(manifest), store.info(POCKET))
    in_ollama(user, **layers | {kind: layers[kind] + b" "})
    assert not is_same_model(read_ollama_manifest(manifest), store.info(POCKET))


def test_an_import_has_the_files_that_release_0_9_0_stored(user: Path, store: ModelStore) -> None:
    """With other files, the imports of two laptops would be different models, and one would be renamed."""
    in_ollama(user, system=b"Be brief.", template=b"{{ .Prompt }}!", params=b'{"temperature": 0.25, "stop": ["x"]}')
    get(store, POCKET)
    assert files_digest(store.info(POCKET).files) == "00429aa3382228d0"


def test_a_bare_template_that_was_replaced_by_the_familys_comes_back(user: Path, store: ModelStore) -> None:
    model = read_ollama_manifest(in_ollama(user, template=b"{{ .Prompt }}"))
    get(store, POCKET)
    assert not lacks_recipe(model, store.info(POCKET), store.path(POCKET))
    (store.path(POCKET) / RECIPE_FILE).write_text('{"template":"","renderer":"qwen3.5","digest":""}')
    assert lacks_recipe(model, store.info(POCKET), store.path(POCKET))


def test_a_copy_without_a_recipe_gets_one_only_from_its_unchanged_source(user: Path, store: ModelStore) -> None:
    manifest = in_ollama(user, system=b"a", template=b"{{ .Prompt }}!", license=b"MIT")
    get(store, POCKET)
    info, directory = store.info(POCKET), store.path(POCKET)
    assert not lacks_recipe(read_ollama_manifest(manifest), info, directory)
    info = replace(info, files=tuple(file for file in info.files if file.name != RECIPE_FILE))
    config = directory / "generation_config.json"
    config.write_bytes(config.read_bytes().replace(b"MIT", b""))  # earlier releases stored no licence
    assert lacks_recipe(read_ollama_manifest(manifest), info, directory)
    in_ollama(user, system=b"b", template=b"{{ .Prompt }}!")
    assert not lacks_recipe(read_ollama_manifest(manifest), info, directory)
