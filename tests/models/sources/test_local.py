"""Models in other programs' stores, sources that change or disappear, adapters' base models, and external disks."""

from __future__ import annotations

import codecs
import errno
import hashlib
import json
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import Any

import hf_xet
import pytest
from huggingface_hub import constants, scan_cache_dir
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store
from jinja2 import Environment
from typer.testing import CliRunner

from meshinfer.api.parameters.model_defaults import stored_settings
from meshinfer.base.errors import BadInput, CorruptModel, Refused, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.cli.app import app
from meshinfer.models import engine_jobs
from meshinfer.models.formats.adapters import ADAPTER, STORED_ADAPTER
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.followed import source_now
from meshinfer.models.sources.other_stores import find_model, found_models, not_stored
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.files import HAS_SYMLINKS, remove_tree, write_atomically
from tests.models.hub_kit import forget_hub_settings, use_home, use_hub
from tests.network_paths import record_network_paths
from tests.tools.hub_server import HubServer, hub_server
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

MINE, REPOSITORY, POCKET = ModelId("own/mine"), ModelId("owner/tiny"), ModelId("ollama/pocket-135m")
WEIGHTS = "model.safetensors"
GGUF = b"GGUF" + (3).to_bytes(4, "little") + bytes(16)
"""A header without tensors. The byte that follows it becomes the weights."""


@pytest.fixture(autouse=True)
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home directory of a user who has no models yet. The engine's jobs, which take seconds, are replaced."""

    def derive(_files: object, target: Path, _watch: object) -> engine_jobs.DerivedFromGguf:
        template = "{% for each in messages %}{{ each.content }}|{% endfor %}"
        (target / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
        for name in ("config.json", "tokenizer.json", "generation_config.json"):
            (target / name).write_text("{}")
        return engine_jobs.DerivedFromGguf("", 1, ())

    forget_hub_settings(monkeypatch, tmp_path)
    use_home(monkeypatch, tmp_path / "user")
    monkeypatch.delenv("OLLAMA_MODELS", raising=False)
    monkeypatch.setattr("meshinfer.models.sources.ollama_store._SERVICE_ROOTS", ())
    monkeypatch.setattr(engine_jobs, "derive_from_gguf", derive)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)
    return tmp_path / "user"


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "models")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return write_tiny_model(tmp_path / "source")


@pytest.fixture
def hub(source: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    with hub_server({REPOSITORY: {path.name: path.read_bytes() for path in source.iterdir()}}) as started:
        use_hub(monkeypatch, started.url)
        yield started


def describe(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
    """A GGUF file gets the card of the tiny model that is filled with its last byte."""
    if not (files := stored_gguf(directory)):
        return describe_tiny(directory, model_id, watch)
    with tempfile.TemporaryDirectory() as temporary:
        return describe_tiny(write_tiny_model(Path(temporary, "tiny"), files[0].read_bytes()[-1:]), model_id, watch)


def get(store: ModelStore, what: object, as_id: str | None = None, **options: Any) -> str:
    """Pull, and return what the user is told."""
    notes: list[str] = []
    pull(str(what), store, lambda _: None, as_id, describe=describe, notify=notes.append, **options)
    return " ".join(notes)


def weights_of(store: ModelStore, model_id: ModelId) -> bytes:
    """The byte of which the stored weights consist."""
    store.verify(model_id, deep=True)
    return next(store.path(model_id).glob("model.*")).read_bytes()[-1:]


def in_ollama(user: Path, name: str = "pocket/135m", **layers: bytes) -> Path:
    root, listed = user / ".ollama" / "models", []
    (root / "blobs").mkdir(parents=True, exist_ok=True)
    for kind, content in {"model": GGUF + b"\1", **layers}.items():
        digest = hashlib.sha256(content).hexdigest()
        (root / "blobs" / f"sha256-{digest}").write_bytes(content)
        listed.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}", "size": 25})
    manifest = root / "manifests" / "registry.ollama.ai" / "library" / name
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"schemaVersion": 2, "layers": listed}))
    return manifest


def in_hub_cache(repository: str, files: dict[str, bytes], revision: str = "a" * 40, *, uses_xet: bool = True) -> Path:
    """With Xet, which is the default, the hub's library moves each download of weights into its shared store."""
    root = Path(constants.HF_HUB_CACHE) / f"models--{repository.replace('/', '--')}"
    for directory in ("blobs", "refs", f"snapshots/{revision}"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        blob = root / "blobs" / hashlib.sha256(content).hexdigest()
        if HAS_SYMLINKS:
            if not blob.exists():
                blob.write_bytes(content)
            (root / "snapshots" / revision / name).symlink_to(f"../../blobs/{blob.name}")
            if uses_xet and name.endswith((".safetensors", ".gguf")) and not blob.is_symlink():
                xet_hash = hf_xet.hash_files([str(blob)])[0].hash
                assert publish_blob_to_shared_store(
                    blob_path=str(blob), xet_hash=xet_hash, cache_dir=root.parent, expected_size=len(content)
                )
        else:
            (root / "snapshots" / revision / name).write_bytes(content)
    (root / "refs" / "main").write_text(revision)
    return root / "snapshots" / revision


def files_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def adapter_files(base: str, **options: Any) -> dict[str, bytes]:
    config = {"peft_type": "LORA", "lora_alpha": 16, "base_model_name_or_path": base, **options}
    tensors = safetensors_bytes({"lora_A.weight": (2, 8)})
    return {"adapter_config.json": json.dumps(config).encode(), "adapter_model.safetensors": tensors}


def write(directory: Path, files: dict[str, bytes]) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return directory


# --- other programs' stores -----------------------------------------------------------------------


def test_ollamas_folder_comes_from_its_windows_app_or_from_a_quoted_variable(
    user: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, disks = user / "AppData" / "Local" / "Ollama" / "db.sqlite", [tmp_path / "Zoë #1", tmp_path / "D E"]
    for disk, name in zip(disks, ("app/1b", "variable/1b"), strict=True):
        in_ollama(disk, name)
    monkeypatch.setenv("OLLAMA_MODELS", f'"{disks[1] / ".ollama" / "models"}"')
    write(settings.parent, {settings.name: b"not a database"})
    assert [model.name for model in found_models()] == ["variable:1b"]
    settings.unlink()
    with closing(sqlite3.connect(settings)) as database:
        database.execute("CREATE TABLE settings AS SELECT ? AS models", [str(disks[0] / ".ollama" / "models")])
    assert [model.name for model in found_models()] == ["app:1b", "variable:1b"]


def test_models_of_other_programs_are_listed(user: Path, source: Path, tmp_path: Path) -> None:
    in_ollama(user).with_name("broken").write_text("{")
    shutil.copytree(source, user / ".lmstudio/models/studio/Tiny-MLX")
    write(user / ".lmstudio/models/studio/Tiny-GGUF", {"tiny-Q8_0.gguf": GGUF, "mmproj-F16.gguf": GGUF})
    in_hub_cache(REPOSITORY, files_of(source))
    in_hub_cache("owner/only-tokenizer", {"tokenizer.json": b"{}"})
    in_hub_cache("owner/encoder", files_of(source) | {"config.json": b'{"model_type": "martian"}'})

    assert [(model.name, model.model_id, model.program) for model in found_models()] == [
        ("pocket:135m", POCKET, "Ollama"),
        ("studio/Tiny-GGUF:Q8_0", "studio/Tiny-GGUF__Q8_0", "LM Studio"),
        ("studio/Tiny-MLX", "studio/Tiny-MLX", "LM Studio"),
        (REPOSITORY, REPOSITORY, "Hugging Face cache"),
    ]
    listed = CliRunner().invoke(
        app, ["models", "list", "--home", str(tmp_path / "home"), "--api", "http://127.0.0.1:1"]
    )
    assert "pocket:135m" in listed.stdout
    assert "in LM Studio" in listed.stdout


@pytest.mark.parametrize("form", ["name", "id", "manifest", "blob"])
def test_a_model_of_ollama_is_taken_and_outlives_ollama_rm(
    user: Path, store: ModelStore, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.local_files.clone", lambda source, target: False)
    manifest = in_ollama(user)
    (blob,) = (user / ".ollama/models/blobs").iterdir()
    get(store, {"name": "pocket:135m", "id": POCKET, "manifest": manifest, "blob": blob}[form])
    assert blob.read_bytes() == GGUF + b"\1"
    assert blob.samefile(store.path(POCKET) / "model.gguf")
    assert not_stored(store) == ()
    in_ollama(user, model=GGUF + b"\2")
    assert "has changed" in get(store, "pocket:135m")
    shutil.rmtree(user / ".ollama")
    assert "stays as it is stored" in get(store, "pocket:135m")
    assert weights_of(store, POCKET) == b"\2"


def test_an_alias_does_not_mean_a_model_of_ollama(user: Path) -> None:
    in_ollama(user, "qwen3/8b")
    assert find_model("qwen3:8b") is not None
    assert find_model("qwen3-8b") is None


def test_a_gguf_file_in_the_hubs_cache_is_followed_to_its_next_revision(
    store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    in_hub_cache("owner/gguf", {"tiny-Q8_0.gguf": GGUF + b"\3"})
    get(store, "owner/gguf")
    in_hub_cache("owner/gguf", {"tiny-Q8_0.gguf": GGUF + b"\4"}, "b" * 40)
    os.utime(Path(constants.HF_HUB_CACHE, "models--owner--gguf/refs/main"), (2**32, 2**32))  # the clock may be coarse
    get(store, "owner/gguf")
    assert weights_of(store, ModelId("owner/gguf")) == b"\4"


def test_a_quantisation_in_lm_studio_is_found_by_its_tag(user: Path, store: ModelStore) -> None:
    write(user / ".lmstudio/models/studio/Tiny", {"tiny-Q8_0.gguf": GGUF + b"\1", "tiny-UD-Q4_K_XL.gguf": GGUF + b"\2"})
    for name in ("studio/tiny:q8_0", "studio/Tiny:Q4_K_XL", "studio/Tiny"):
        get(store, name)
    found = {model.model_id: weights_of(store, model.model_id) for model in store.held()}
    assert found == {"studio/Tiny__Q8_0": b"\1", "studio/Tiny__Q4_K_XL": b"\2", "studio/Tiny": b"\2"}


def test_a_modelfile_is_applied_or_named(user: Path, store: ModelStore) -> None:
    prompt = 'Be "brief" {{ é }} \\n\n%}'
    in_ollama(user, system=prompt.encode(), params=b'{"temperature": 0.1, "mirostat": 2}', projector=b"p")
    notes = get(store, "pocket:135m")
    assert "its projector is damaged" in notes
    assert "pocket:135m: parameter mirostat" in notes
    template = json.loads((store.path(POCKET) / "tokenizer_config.json").read_text())["chat_template"]
    render = Environment(autoescape=False).from_string(template).render
    assert render(messages=[{"role": "user", "content": "Hi"}]) == f"{prompt}|Hi|"
    assert render(messages=[{"role": "system", "content": "Own"}]) == "Own|"
    assert json.loads((store.path(POCKET) / "generation_config.json").read_text())["temperature"] == 0.1
    assert stored_settings(store.path(POCKET)).system == prompt
    in_ollama(user, "tuned/latest", adapter=b"a")
    with pytest.raises(BadInput, match="LoRA adapter in GGUF format"):
        get(store, "tuned")


def test_the_hubs_cache_is_used_without_a_download_or_a_copy(
    store: ModelStore, source: Path, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.local_files.clone", lambda source, target: False)
    snapshot = in_hub_cache(REPOSITORY, files_of(source) | {WEIGHTS: safetensors_bytes(fill=b"\7")})
    get(store, REPOSITORY, check_for_update=False)
    assert hub.served == []
    assert (store.path(REPOSITORY) / WEIGHTS).samefile(snapshot / WEIGHTS)
    (snapshot / "config.json").write_text("edited in place")
    shutil.rmtree(constants.HF_HUB_CACHE)
    assert weights_of(store, REPOSITORY) == b"\7"


@pytest.mark.posix("only links name a file's digest")
@pytest.mark.parametrize("uses_xet", [True, False])
@pytest.mark.parametrize("name", [WEIGHTS, "tiny-Q8_0.gguf"])
def test_a_download_of_the_hubs_library_is_verified_and_followed(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch, name: str, uses_xet: bool
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr("meshinfer.models.sources.local_files.clone", lambda source, target: False)
    files = files_of(source) if name == WEIGHTS else {name: GGUF + b"\3"}
    theirs = in_hub_cache(REPOSITORY, files, uses_xet=uses_xet) / name
    get(store, REPOSITORY, check_for_update=False)
    assert next(store.path(REPOSITORY).glob("model.*")).samefile(theirs)
    follows = store.manifest(REPOSITORY).provenance.follows
    assert source_now(follows) == follows

    scan_cache_dir(constants.HF_HUB_CACHE).delete_revisions("a" * 40).execute()  # as `hf cache rm`
    assert source_now(follows) is None
    store.verify(REPOSITORY, deep=True)

    store.remove(REPOSITORY)
    in_hub_cache(REPOSITORY, files, uses_xet=uses_xet)
    theirs.chmod(0o644)
    theirs.write_bytes(files[name][:-1] + b"\7")
    with pytest.raises(CorruptModel, match="sha256"):
        get(store, REPOSITORY)


def test_a_file_of_the_hubs_cache_is_taken_by_its_real_path(store: ModelStore) -> None:
    file = in_hub_cache("owner/gguf", {"tiny-Q8_0.gguf": GGUF + b"\3"}) / "tiny-Q8_0.gguf"
    get(store, file.resolve(), MINE)
    assert weights_of(store, MINE) == b"\3"


def test_a_pull_restores_deleted_weights_in_the_hubs_cache(store: ModelStore, source: Path, hub: HubServer) -> None:
    file = in_hub_cache(REPOSITORY, files_of(source), hub.revision) / WEIGHTS
    file.resolve().unlink()
    get(store, REPOSITORY)
    assert file.read_bytes() == (source / WEIGHTS).read_bytes()


def test_a_model_of_lm_studio_is_used_without_a_copy_and_outlives_its_folder(
    user: Path, store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.local_files.clone", lambda source, target: False)
    theirs, model_id = shutil.copytree(source, user / ".lmstudio/models/studio/Tiny-MLX"), ModelId("studio/Tiny-MLX")
    get(store, model_id, check_for_update=False)
    assert (store.path(model_id) / WEIGHTS).samefile(theirs / WEIGHTS)
    shutil.rmtree(theirs)
    assert (store.path(model_id) / WEIGHTS).read_bytes() == (source / WEIGHTS).read_bytes()


def test_files_are_recognised_by_their_content(store: ModelStore, source: Path, tmp_path: Path) -> None:
    snapshot = in_hub_cache("owner/gguf", {"tiny-Q8_0.gguf": GGUF + b"\3"})
    get(store, snapshot / "tiny-Q8_0.gguf")
    get(store, write(tmp_path / "folder", {"download.bin": GGUF + b"\4"}))
    (source / WEIGHTS).rename(source / "weights.00")
    get(store, source.rename(tmp_path / "old.gguf") / "weights.00")
    found = {model.model_id: weights_of(store, model.model_id) for model in store.held()}
    assert found == {"tiny-Q8_0": b"\3", "download": b"\4", "old.gguf": b"\0"}
    assert find_model("hf.co/owner/gguf") is not None


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_text_files_from_windows_give_the_same_model(store: ModelStore, source: Path, encoding: str) -> None:
    (source / "merges.txt").write_text("a b\nc d\n")
    get(store, source, "plain")
    for path in source.iterdir():
        if path.name != WEIGHTS:
            path.write_text(path.read_text(), encoding=encoding, newline="\r\n")
    get(store, source, "windows")
    assert store.info(ModelId("windows")).files == store.info(ModelId("plain")).files
    assert (source / "config.json").read_bytes().startswith((codecs.BOM_UTF8, codecs.BOM_UTF16))


# --- sources that change --------------------------------------------------------------------------


def test_nothing_that_happens_to_a_source_changes_the_store(store: ModelStore, source: Path) -> None:
    get(store, source, MINE)
    for path in source.iterdir():
        os.truncate(path, 1)
        path.chmod(0)
    assert weights_of(store, MINE) == b"\0"
    with pytest.raises((CorruptModel, BadInput)):
        get(store, MINE)
    remove_tree(source)
    assert f"its source {source} is not there" in get(store, source, MINE)
    assert weights_of(store, MINE) == b"\0"


def test_a_changed_directory_replaces_the_model_and_an_unchanged_one_is_not_read(
    store: ModelStore, source: Path
) -> None:
    get(store, source, MINE)
    before = (source / WEIGHTS).stat()
    (source / WEIGHTS).write_bytes(safetensors_bytes(fill=b"\5"))
    os.utime(source / WEIGHTS, ns=(before.st_atime_ns, before.st_mtime_ns))
    (source / "chat_template.jinja").unlink()
    assert "has changed" in get(store, MINE)
    assert weights_of(store, MINE) == b"\5"
    assert not (store.path(MINE) / "chat_template.jinja").exists()
    os.utime(store.path(MINE) / "meshinfer.json", (2**32, 2**32))  # later than its files, also with a coarse clock
    seen: list[Progress] = []
    pull(MINE, store, seen.append)
    assert seen == []


def test_a_model_that_an_earlier_release_linked_becomes_independent(store: ModelStore, source: Path) -> None:
    get(store, source, MINE)
    file = store.path(MINE) / "meshinfer.json"
    manifest = json.loads(file.read_bytes())
    del manifest["provenance"], manifest["info"]["pulled_at_ms"], manifest["info"]["repository"]
    file.write_text(json.dumps(manifest))
    (store.path(MINE) / WEIGHTS).unlink()
    (store.path(MINE) / WEIGHTS).hardlink_to(source / WEIGHTS)
    assert get(store, MINE) == ""
    os.truncate(source / WEIGHTS, 0)
    assert weights_of(store, MINE) == b"\0"


def test_a_replacement_that_was_killed_between_its_renames_loses_nothing(store: ModelStore, source: Path) -> None:
    get(store, source, MINE)
    store.partial(MINE).root.mkdir()
    store.path(MINE).rename(store.partial(MINE).root / "replaced")
    remove_tree(source)
    get(store, source, MINE)
    assert weights_of(store, MINE) == b"\0"


def test_a_new_revision_downloads_only_changed_weights(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(revision: str, name: str, content: bytes) -> str:
        shutil.rmtree(constants.HF_HUB_CACHE, ignore_errors=True)
        hub.repositories[REPOSITORY][name], hub.revision = content, revision * 40
        hub.served.clear()
        return get(store, REPOSITORY)

    get(store, REPOSITORY)
    assert (publish("1", "README.md", b"new"), hub.served) == ("", [])
    assert "has changed" in publish("2", "chat_template.jinja", b"fixed")
    assert WEIGHTS not in hub.names_got()
    publish("3", WEIGHTS, safetensors_bytes(fill=b"\6"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "stays as it is stored" in get(store, REPOSITORY)
    assert weights_of(store, REPOSITORY) == b"\6"


def test_weights_that_were_changed_through_the_hubs_cache_are_noticed_and_repaired(
    store: ModelStore, hub: HubServer
) -> None:
    del hub
    get(store, REPOSITORY)
    for file in (*Path(constants.HF_HUB_CACHE).glob(f"*/snapshots/*/{WEIGHTS}"), store.path(REPOSITORY) / WEIGHTS):
        file.write_bytes(safetensors_bytes(fill=b"\x08"))
    with pytest.raises(CorruptModel, match="repairs it"):
        store.verify_pieces(REPOSITORY, lambda index: index.pieces, ProgressObserver())
    assert "is repaired" in get(store, REPOSITORY)
    assert weights_of(store, REPOSITORY) == b"\0"


# --- adapters -------------------------------------------------------------------------------------


def test_an_adapter_on_the_hub_brings_its_base_model_and_its_template(store: ModelStore, hub: HubServer) -> None:
    hub.repositories["owner/lora"] = {**adapter_files(REPOSITORY), "chat_template.jinja": b"own"}
    assert f"is applied to {REPOSITORY}" in get(store, "owner/lora")
    tuned = store.path(ModelId("owner/lora"))
    assert ADAPTER in json.loads((tuned / "config.json").read_text())
    assert (tuned / "chat_template.jinja").read_text() == "own"
    assert get(store, "owner/lora") == ""
    assert weights_of(store, REPOSITORY) == b"\0", "the base model is unchanged"
    store.remove(REPOSITORY)
    assert weights_of(store, ModelId("owner/lora")) == b"\0"


def test_an_adapter_beside_the_weights_on_the_hub_is_applied(store: ModelStore, hub: HubServer) -> None:
    hub.repositories[REPOSITORY].update(adapter_files("gone"))
    assert "is applied to the weights beside it" in get(store, REPOSITORY)
    assert (store.path(REPOSITORY) / STORED_ADAPTER).exists()
    assert store.manifest(REPOSITORY).hub_source == "", "the hub does not have these files"


def test_only_the_user_may_name_a_base_on_the_network(
    store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (adapter := tmp_path / "lora").mkdir()
    for name, content in adapter_files(base := "//nas.invalid/models/base").items():
        (adapter / name).write_bytes(content)
    opened = record_network_paths(monkeypatch, tmp_path)
    for chosen in ("", base):
        with pytest.raises(UnknownModel, match="--base"):
            get(store, adapter, base=chosen)
        assert bool(opened) == bool(chosen)


def test_an_adapter_from_the_hub_cannot_name_a_directory_here(store: ModelStore, hub: HubServer, source: Path) -> None:
    hub.repositories["owner/lora"] = dict(adapter_files(str(source)))
    with pytest.raises(UnknownModel, match="--base"):
        get(store, "owner/lora")
    get(store, "owner/lora", base=str(source))
    (source / WEIGHTS).write_bytes(safetensors_bytes(fill=b"\2"))
    assert "has changed" in get(store, "owner/lora")


def test_adapters_that_are_not_applied_are_named(store: ModelStore, source: Path, tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="IA3"):
        get(store, write(tmp_path / "other", adapter_files(str(source), peft_type="IA3")))
    write(source / "adapters", adapter_files(str(source)))
    (source / "extra.safetensors").write_bytes(safetensors_bytes())
    assert "Not used: adapters/adapter_model.safetensors, extra.safetensors" in get(store, source)


# --- external disks -------------------------------------------------------------------------------


@pytest.mark.parametrize("leaves_mount_point", [False, True])
def test_a_missing_disk_gets_no_files_and_its_models_return(
    tmp_path: Path, source: Path, caplog: pytest.LogCaptureFixture, leaves_mount_point: bool
) -> None:
    home, disk = tmp_path / "home", tmp_path / "disk"
    store, parts = ModelStore(disk, home), PartStore(disk, home)
    get(store, source, MINE)
    whole = store.with_index(MINE)
    disk.rename(tmp_path / "unplugged")
    if leaves_mount_point:
        write(disk, {"NOT_MOUNTED": b""})

    assert (store.held(), store.held(), parts.free_bytes(())) == ((), (), 0)
    assert caplog.text.count("is missing") == 1
    for write_to_it in (lambda: get(store, source, MINE), lambda: parts.begin(whole.info, whole.index)):
        with pytest.raises(Refused, match="Connect its disk"):
            write_to_it()
    assert [path.name for path in disk.glob("*")] == ["NOT_MOUNTED"] * leaves_mount_point
    shutil.rmtree(disk, ignore_errors=True)
    (tmp_path / "unplugged").rename(disk)
    assert [model.model_id for model in store.held()] == [MINE]


@pytest.mark.posix("replaces flock")
def test_a_disk_without_links_and_locks_can_be_used(
    store: ModelStore, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import fcntl

    flock, refused = fcntl.flock, list[int]()

    def no_link(*_: object) -> None:
        raise OSError(errno.EPERM, "no links")

    def flock_elsewhere(descriptor: int, operation: int) -> None:
        if any(os.path.samestat(os.fstat(descriptor), path.stat()) for path in store.root.glob(".locks/*")):
            refused.append(descriptor)
            raise OSError(errno.ENOLCK, "no locks")
        flock(descriptor, operation)

    monkeypatch.setattr(os, "link", no_link)
    monkeypatch.setattr(fcntl, "flock", flock_elsewhere)
    get(store, source, MINE)
    (source / "chat_template.jinja").write_text("fixed")
    get(store, MINE)
    assert refused
    assert weights_of(store, MINE) == b"\0"
    assert [write_atomically(tmp_path / "key", key, replace=False) for key in (b"1", b"2")] == [True, False]
    assert (tmp_path / "key").read_bytes() == b"1"


def test_two_names_of_ollama_never_share_an_id(user: Path, store: ModelStore):
    in_ollama(user, "pocket-135m/latest", model=GGUF + b"\2")
    get(store, "pocket-135m:latest")
    in_ollama(user, "pocket/135m", model=GGUF + b"\3", params=b'{"stop": ["x"]}')
    get(store, "pocket:135m")

    found = find_model("pocket:135m")
    assert found is not None
    assert (weights_of(store, POCKET), weights_of(store, found.model_id)) == (b"\2", b"\3")
    assert stored_settings(store.path(found.model_id)).parameters == {"stop": ["x"]}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("beside", "template", "note"),
    [
        ({"chat_template.jinja": b"\xef\xbb\xbfa\r\nb", "tiny-F16.gguf": GGUF}, "a\nb", "is chat_template.jinja"),
        ({"Chat_Template.jinja.txt": b"a"}, "a", "is Chat_Template.jinja.txt"),
        ({"tiny-Q8_0.jinja": b"a", "chat_template.jinja": b"b", "other.gguf": GGUF}, "a", "Not used: chat_template"),
        ({"chat_template.jinja": b"a", "other.gguf": GGUF}, None, "save one as tiny-Q8_0.jinja"),
        ({"generation_config.json": b'{"top_k": 1}'}, None, "Not used: generation_config.json"),
        ({"chat_template.jinja": b"\n"}, None, "which is empty"),
    ],
)
def test_a_template_beside_a_gguf_file_applies_or_is_named(
    tmp_path: Path, store: ModelStore, beside: dict[str, bytes], template: str | None, note: str
) -> None:
    write(tmp_path / "folder", {"tiny-Q8_0.gguf": GGUF + b"\1"})
    get(store, tmp_path / "folder" / "tiny-Q8_0.gguf", MINE)
    write(tmp_path / "folder", beside)
    assert note in get(store, tmp_path / "folder" / "tiny-Q8_0.gguf", MINE)
    stored = store.path(MINE) / "chat_template.jinja"
    assert (stored.read_text() if stored.exists() else None) == template


def test_a_broken_template_is_refused_and_the_model_stays(tmp_path: Path, store: ModelStore) -> None:
    write(tmp_path / "folder", {"tiny.gguf": GGUF + b"\1"})
    get(store, tmp_path / "folder" / "tiny.gguf", MINE)
    write(tmp_path / "folder", {"tiny.jinja": b"\n{% if %}"})
    with pytest.raises(BadInput, match=r"tiny\.jinja: .*line 2"):
        get(store, tmp_path / "folder" / "tiny.gguf", MINE)
    assert weights_of(store, MINE) == b"\1"


def test_ollamas_blob_brings_its_projector_but_no_settings(
    user: Path, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.gguf.accepts_projector", lambda *_: True)
    blobs = in_ollama(user, system=b"Ahoy", projector=GGUF + b"\7").parents[4] / "blobs"
    get(store, next(each for each in blobs.iterdir() if each.read_bytes() == GGUF + b"\1"), MINE)
    assert (store.path(MINE) / "mmproj.gguf").read_bytes() == GGUF + b"\7"
    assert "Ahoy" not in "".join(each.read_text() for each in store.path(MINE).glob("*_config.json"))
