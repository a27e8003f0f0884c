"""What a deletion frees in one home and in the hub's cache, and how a taken model follows its source."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants, scan_cache_dir
from typer.testing import CliRunner

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.cli.app import app
from meshinfer.models.hidden_copies import hide_copies, reveal_copies
from meshinfer.models.hub_copies import LEDGER
from meshinfer.models.manifest import FOR_SEAT
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import follow
from meshinfer.models.sources.followed import source_now
from meshinfer.models.store import ModelStore
from meshinfer.node.records.files import read_records
from meshinfer.system.files import remove_tree
from tests.models.sources import test_local as local
from tests.models.sources.test_local import (
    GGUF,
    POCKET,
    REPOSITORY,
    WEIGHTS,
    adapter_files,
    describe,
    files_of,
    get,
    in_hub_cache,
    in_ollama,
    weights_of,
    write,
)
from tests.tools.hub_server import REVISION, HubServer
from tests.tools.tiny_model import safetensors_bytes

user, store, source, hub = local.user, local.store, local.source, local.hub


def rm(store: ModelStore, name: str) -> str:
    result = CliRunner().invoke(app, ["rm", name, "--home", str(store.root.parent)])
    assert result.exit_code == 0, result.output
    return result.stderr


def cached() -> dict[str, bytes]:
    root = Path(constants.HF_HUB_CACHE)
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if not path.is_dir()}


@pytest.mark.ci
@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("may_link", [True, False])
def test_our_copy_in_the_hubs_cache_goes_with_its_last_model(
    store: ModelStore, may_link: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not may_link:
        monkeypatch.setattr("meshinfer.models.sources.hub.HAS_SYMLINKS", False)
    get(store, REPOSITORY)
    get(store, REPOSITORY, "own/twin")
    assert "as part of own/twin" in rm(store, REPOSITORY)
    assert cached()
    assert rm(store, "own/twin") == "Deleted own/twin.\n"
    assert not any(Path(constants.HF_HUB_CACHE).iterdir())


def test_a_replaced_version_leaves_the_cache(store: ModelStore, hub: HubServer) -> None:
    get(store, REPOSITORY)
    old = hub.repositories[REPOSITORY][WEIGHTS]
    hub.repositories[REPOSITORY][WEIGHTS], hub.revision = safetensors_bytes(fill=b"\5"), "b" * 40
    get(store, REPOSITORY)
    assert old not in cached().values()
    (repository,) = scan_cache_dir(constants.HF_HUB_CACHE).repos
    assert [each.commit_hash for each in repository.revisions] == [hub.revision]
    rm(store, REPOSITORY)
    assert not cached()


def test_one_quantisation_is_deleted_beside_others(store: ModelStore, hub: HubServer) -> None:
    hub.repositories["owner/gguf"] = {"tiny-Q8_0.gguf": GGUF + b"\1", "tiny-Q4_0.gguf": GGUF + b"\2"}
    get(store, "owner/gguf:Q8_0")
    get(store, "owner/gguf:Q4_0")
    in_hub_cache("owner/gguf", {"tiny-Q6_K.gguf": GGUF + b"\3"}, REVISION)
    assert "Still" not in rm(store, "owner/gguf:Q8_0")
    assert {each[-1] for each in cached().values() if each.startswith(GGUF)} == {2, 3}


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("revision", [REVISION, "a" * 40])
def test_the_cache_of_another_program_is_left_as_it_was(store: ModelStore, source: Path, revision: str) -> None:
    in_hub_cache(REPOSITORY, files_of(source), revision)
    before = cached()
    get(store, REPOSITORY)
    assert "cache rm model/owner/tiny" in rm(store, REPOSITORY)
    assert cached() == before


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("case", ["completed by another program", "earlier release", "damaged ledger"])
def test_a_copy_that_may_not_be_only_ours_stays(store: ModelStore, case: str) -> None:
    get(store, REPOSITORY)
    if case == "earlier release":
        (store.root / LEDGER).unlink()
    elif case == "damaged ledger":
        (store.root / LEDGER).write_bytes(b"[\xff")
    else:
        in_hub_cache(REPOSITORY, {"README.md": b"theirs"}, REVISION)
    before = cached()
    assert "cache rm model/owner/tiny" in rm(store, REPOSITORY)
    assert cached() == before


@pytest.mark.ci
@pytest.mark.parametrize("pulls", [("one", "two"), ("tiny", "one", "two"), ("one", "tiny", "two")])
def test_a_base_goes_with_its_last_adapter_unless_it_was_pulled(
    store: ModelStore, hub: HubServer, pulls: tuple[str, ...]
) -> None:
    hub.repositories["owner/one"] = hub.repositories["owner/two"] = dict(adapter_files(REPOSITORY))
    for name in pulls:
        get(store, f"owner/{name}")
    rm(store, "owner/one")
    assert store.info(REPOSITORY)
    rm(store, "owner/two")
    assert bool(store.held()) == bool(cached()) == ("tiny" in pulls)


def test_only_automatic_copies_are_deleted_for_another_node(user: Path, store: ModelStore) -> None:
    for name in ("taken", "pulled"):
        in_ollama(user, f"{name}/1b")
        get(store, f"{name}:1b", check_for_update=False)
    get(store, "pulled:1b")
    get(store, "pulled:1b", check_for_update=False)
    store.partial(REPOSITORY).begin("hub owner/tiny@main")
    for model_id in (*(each.model_id for each in store.held()), REPOSITORY):
        store.remove_automatic(model_id, lambda _: True)
    assert [each.model_id for each in store.held()] == ["ollama/pulled-1b"]
    assert list(store.unfinished()) == [REPOSITORY]


def test_automatic_copies_are_hidden_from_another_mesh_and_return(user: Path, store: ModelStore) -> None:
    for name in ("copied", "pulled"):
        in_ollama(user, f"{name}/1b")
        get(store, f"{name}:1b")
    manifest = store.path(ModelId("ollama/copied-1b")) / "meshinfer.json"
    manifest.write_text(manifest.read_text().replace('"reason": ""', f'"reason": "{FOR_SEAT}"'))
    hide_copies(store, "first")
    assert [each.model_id for each in store.held()] == ["ollama/pulled-1b"]
    reveal_copies(store, "second")
    assert len(store.held()) == 1
    reveal_copies(store, "first")
    assert [each.model_id for each in store.held()] == ["ollama/copied-1b", "ollama/pulled-1b"]


def test_a_later_pull_beats_the_tombstone_despite_a_wrong_clock(user: Path, store: ModelStore) -> None:
    in_ollama(user)
    store.observe_pull_time(2**50)
    get(store, "pocket:135m")
    first = store.info(POCKET)
    assert "`ollama rm pocket:135m`" in rm(store, "pocket:135m")
    get(store, "pocket:135m")
    (tombstone,) = (each for each in read_records(store.root.parent) if each.kind == "deletion")
    assert first.pulled_at_ms < tombstone.at_ms < store.info(POCKET).pulled_at_ms


@pytest.mark.parametrize("program", ["ollama", "studio", "studio gguf", "cache", "cache gguf"])
def test_a_taken_model_follows_its_program(
    user: Path, store: ModelStore, source: Path, hub: HubServer, program: str
) -> None:
    def publish(fill: bytes) -> Path:
        """Returns what the program deletes with the model."""
        if program == "ollama":
            return in_ollama(user, model=GGUF + fill).parent
        files = files_of(source) | {WEIGHTS: safetensors_bytes(fill=fill)}
        files = {"tiny-Q8_0.gguf": GGUF + fill} if "gguf" in program else files
        if "cache" in program:
            return in_hub_cache(REPOSITORY, files, fill.hex() * 20).parents[1]
        remove_tree(user / ".lmstudio/models" / REPOSITORY)
        return write(user / ".lmstudio/models" / REPOSITORY, files)

    model_id: ModelId = POCKET if program == "ollama" else REPOSITORY
    publish(b"\1")
    get(store, model_id, check_for_update=False)
    theirs = publish(b"\2")
    known = store.manifest(model_id).provenance.follows
    assert source_now(known) != known
    follow(model_id, store, ProgressObserver(), describe=describe)
    known = store.manifest(model_id).provenance.follows
    assert source_now(known) == known
    assert (weights_of(store, model_id), hub.served) == (b"\2", [])
    shutil.rmtree(theirs)
    assert source_now(known) is None
    shutil.rmtree(known.root)
    assert source_now(known) == known, "its disk may be disconnected"


def test_an_incomplete_revision_replaces_nothing(store: ModelStore, source: Path, hub: HubServer) -> None:
    in_hub_cache(REPOSITORY, files_of(source))
    get(store, REPOSITORY, check_for_update=False)
    known = store.manifest(REPOSITORY).provenance.follows
    in_hub_cache(REPOSITORY, {"README.md": b"new"}, "b" * 40)
    assert source_now(known) == known
    in_hub_cache(REPOSITORY, {"config.json": files_of(source)["config.json"]}, "b" * 40)
    with pytest.raises(MeshinferError):
        follow(REPOSITORY, store, ProgressObserver(), describe=describe)
    assert (weights_of(store, REPOSITORY), hub.served, store.unfinished()) == (b"\0", [], {})
