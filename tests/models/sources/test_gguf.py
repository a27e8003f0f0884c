"""GGUF models from paths and from a hub on loopback: stored as they are, refused early, and divided into pieces."""

from __future__ import annotations

import json
import os
import shutil
import struct
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from huggingface_hub import constants
from typer.testing import CliRunner

from meshinfer.base.errors import BadInput, CorruptModel, MissingExtra, NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.cli.app import app
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.sources.hub_pieces import HubPieces, contiguous_runs
from meshinfer.models.sources.hub_staging import stage
from meshinfer.models.sources.other_stores import not_stored
from meshinfer.models.staged_files import staged_files
from meshinfer.models.store import ModelStore
from meshinfer.wire.messages import ModelInfo
from tests.engine.llama.tiny_models import tiny_model
from tests.models import gguf_kit
from tests.models.hub_kit import forget_hub_settings, use_home, use_hub
from tests.tools.hub_server import HubServer, hub_server

REPOSITORY, LARGE = ModelId("owner/tiny-GGUF"), ModelId("owner/tiny-GGUF__UD-IQ1_M")
LAYERS = 8


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An architecture that only llama.cpp runs. Its header takes several requests."""
    directory = tmp_path_factory.mktemp("gguf")
    made = tiny_model("qwen3next", directory, layers=LAYERS, chat_template="{{ messages[0].content }}" + " " * 40_000)
    return made.rename(directory / "tiny-Q4_K_M.gguf")


@pytest.fixture(scope="module")
def parts(model: Path) -> list[Path]:
    return gguf_kit.split(model, model.with_name("tiny-UD-IQ1_M.gguf"), 3)


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    forget_hub_settings(monkeypatch, tmp_path)
    use_home(monkeypatch, tmp_path / "user")
    gguf_kit.run_jobs_here(monkeypatch)
    return ModelStore(tmp_path / "models")


@pytest.fixture
def hub(store: ModelStore, model: Path, parts: list[Path], monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    del store
    content = model.read_bytes()
    files = {
        model.name: model,
        **{f"UD-IQ1_M/{part.name}": part for part in parts},
        "tiny-Q8_0.gguf": content[:-100],
        "tiny-Q6_K.gguf": content.replace(b"qwen3next", b"otternext"),
        "mmproj-F16.gguf": b"GGUF",
    }
    with hub_server({REPOSITORY: files}) as started:
        use_hub(monkeypatch, started.url)
        yield started


def get(store: ModelStore, what: object, **options: Any) -> ModelInfo:
    return pull(str(what), store, lambda _: None, describe=gguf_kit.describe, **options)


def contents(store: ModelStore, model_id: ModelId) -> list[bytes]:
    return [file.read_bytes() for file in stored_gguf(store.path(model_id))]


def only_headers_were_read(hub: HubServer) -> bool:
    return all(span.partition("-")[2] for method, _, span in hub.served if method == "GET")


def test_files_are_stored_as_they_are_and_outlive_their_source(
    store: ModelStore, parts: list[Path], tmp_path: Path
) -> None:
    copies = [Path(shutil.copy(part, tmp_path)) for part in parts]
    card = get(store, copies[1]).card
    for copy in copies:
        copy.write_bytes(b"")
    store.verify(card.model_id, deep=True)
    assert contents(store, card.model_id) == [part.read_bytes() for part in parts]
    assert (card.model_id, card.layer_count, card.extra, card.engine_names) == ("tiny-UD-IQ1_M", 8, "llama", ("llama",))
    assert json.loads((store.path(card.model_id) / "meshinfer.json").read_text())["format"] == 2, "releases read only 1"
    other = ModelStore(tmp_path / "other")
    assert get(other, store.path(card.model_id)) == store.info(card.model_id), "a stored model's directory is a source"


def test_quantisations_are_stored_side_by_side_and_once(
    store: ModelStore, hub: HubServer, model: Path, parts: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.hub.clone", Mock(return_value=False))
    planned = describe_on_hub(LARGE, ProgressObserver())
    assert only_headers_were_read(hub)
    assert get(store, f"hf.co/{REPOSITORY}:ud-iq1_m").card == planned.card
    assert get(store, REPOSITORY).card.digest == get(store, model).card.digest, "whatever the source"
    assert contents(store, LARGE) == [part.read_bytes() for part in parts]
    (cached,) = Path(constants.HF_HUB_CACHE).glob(f"*/snapshots/*/UD-IQ1_M/{parts[0].name}")
    assert cached.samefile(stored_gguf(store.path(LARGE))[0])
    assert not_stored(store) == ()
    listed = CliRunner().invoke(app, ["list", "--json", "--home", str(store.root.parent)], env={"MESHINFER_API": ""})
    assert {row["where"][0] for row in json.loads(listed.stdout)} == {"this node"}, "not again from the hub's cache"
    hub.served.clear()
    assert get(store, f"{REPOSITORY}:Q4_K_M").card.model_id == REPOSITORY
    store.remove(LARGE)
    get(store, f"{REPOSITORY}:UD-IQ1_M", check_for_update=False)
    assert hub.served == []
    with pytest.raises(BadInput, match="has no MXFP4, only UD-IQ1_M, Q4_K_M, Q6_K, Q8_0"):
        get(store, f"{REPOSITORY}:MXFP4")


@pytest.mark.parametrize(
    ("tag", "options", "kind", "said"),
    [
        ("Q8_0", {}, CorruptModel, r"^tiny-Q8_0.gguf of owner/tiny-GGUF is cut short: it has [\d,]+ of [\d,]+ bytes"),
        (
            "Q6_K",
            {},
            BadInput,
            r"^tiny-Q6_K.gguf of owner/tiny-GGUF has the architecture 'otternext'.*Update meshinfer",
        ),
        ("Q4_K_M", {"mesh_memory_bytes": 1000}, NoRoom, r"^owner/tiny-GGUF:Q4_K_M needs .* but this mesh has 1000 B"),
        ("Q4_K_M", {}, MissingExtra, r"^owner/tiny-GGUF:Q4_K_M needs llama.cpp, .*meshinfer engine install"),
    ],
)
def test_what_cannot_run_is_refused_before_its_download(
    store: ModelStore,
    hub: HubServer,
    monkeypatch: pytest.MonkeyPatch,
    tag: str,
    options: dict[str, int],
    kind: type[Exception],
    said: str,
) -> None:
    monkeypatch.setattr("meshinfer.models.formats.extras.installed_extras", tuple)
    with pytest.raises(kind, match=said):
        get(store, f"{REPOSITORY}:{tag}", **options)
    assert only_headers_were_read(hub)
    assert store.unfinished() == {}


def test_a_file_that_is_too_large_gets_only_remedies_that_work(store: ModelStore, tmp_path: Path) -> None:
    with pytest.raises(NoRoom, match=r"add a node, or let it run slowly with --experts-on-disk\.$"):
        get(store, tiny_model("qwen35moe", tmp_path), mesh_memory_bytes=1000)


def test_a_node_without_the_extra_stores_the_same_files_for_a_mesh_that_has_it(
    store: ModelStore, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_extra = get(store, model, as_id="one")
    monkeypatch.setattr("meshinfer.models.formats.extras.installed_extras", tuple)
    assert get(store, model, as_id="two", mesh_extras=["llama"]).files == with_extra.files


def test_a_damaged_file_is_noticed_and_repaired(store: ModelStore, model: Path) -> None:
    model_id = get(store, model).card.model_id
    stored_gguf(store.path(model_id))[0].write_bytes(model.read_bytes()[:-64] + b"\xff" * 64)
    with pytest.raises(CorruptModel, match="repairs it"):
        store.verify_pieces(model_id, lambda index: index.pieces, ProgressObserver())
    get(store, model_id)
    assert contents(store, model_id) == [model.read_bytes()]


def test_damage_that_a_link_shares_with_its_source_is_not_called_repaired(store: ModelStore, model: Path) -> None:
    original = Path.home() / ".lmstudio/models/owner/tiny-GGUF" / model.name
    original.parent.mkdir(parents=True)
    original.write_bytes(model.read_bytes() + bytes(2**20))
    model_id, status = get(store, original).card.model_id, original.stat()
    for path in (original, *stored_gguf(store.path(model_id))):  # as a disk fails: the time of modification stays
        with path.open("r+b") as file:
            file.seek(-(2**19), os.SEEK_END)
            file.write(b"rot")
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    with pytest.raises(CorruptModel, match="repairs it"):
        store.verify_pieces(model_id, lambda index: index.pieces, ProgressObserver())
    with pytest.raises(CorruptModel, match="is damaged too"):
        get(store, model_id)
    assert original.stat().st_size == status.st_size


_KEY = struct.pack("<Q1s", 1, b"k")


@pytest.mark.parametrize(
    "beginning",
    [
        struct.pack("<QQ", 2**24, 0),
        struct.pack("<QQ", 0, 2**24),
        struct.pack("<QQ", 0, 1) + _KEY + struct.pack("<IIQ", 9, 9, 2**24),
        struct.pack("<QQ", 0, 1) + _KEY + struct.pack("<IIQIQ", 9, 9, 2**10, 0, 2**24),
    ],
    ids=["tensors", "keys", "arrays", "values"],
)
def test_a_header_of_absurd_size_is_refused(store: ModelStore, tmp_path: Path, beginning: bytes) -> None:
    file = tmp_path / "absurd.gguf"
    file.write_bytes(b"GGUF\3\0\0\0" + beginning)
    os.truncate(file, 2**30)
    with pytest.raises(CorruptModel, match=r"expected at most|larger than any model's"):
        get(store, file)


@pytest.mark.usefixtures("hub")
def test_a_part_gets_only_its_layers_by_ranges_from_the_hub(store: ModelStore, tmp_path: Path) -> None:
    get(store, LARGE)
    whole, manifest = store.with_index(LARGE), store.manifest(LARGE)
    assert whole
    assert manifest
    part = PartStore(tmp_path / "other").begin(whole.info, whole.index)
    with closing(HubPieces([manifest.hub_source], tmp_path)) as source:
        for run in contiguous_runs(whole.index.needed_by(4, 6, LAYERS)):
            assert all(part.write(piece, [data]) for piece, data in source.read(run, lambda _: None))

    for tensor in read_model_header(stored_gguf(part.files)).tensors.values():
        here, real = (root.joinpath(tensor.file.name).read_bytes() for root in (part.files, whole.files))
        expected = real if tensor.name.startswith(("blk.4.", "blk.5.")) else bytes(len(real))
        assert here[tensor.offset : tensor.end] == expected[tensor.offset : tensor.end], tensor.name


@pytest.mark.usefixtures("hub")
def test_spreading_stages_one_file_at_a_time_and_gives_the_index_of_a_pull(store: ModelStore, tmp_path: Path) -> None:
    spreader, parts = ModelStore(tmp_path / "spreader"), PartStore(tmp_path / "spreader")
    stage(LARGE, spreader, (), ProgressObserver())
    info = staged_files(LARGE, spreader, parts, ()).info
    for name in (file.name for file in info.files if file.name.startswith("model")):
        stage(LARGE, spreader, [name], ProgressObserver())
        assert [file.name for file in stored_gguf(spreader.partial(LARGE).files)] == [name]
    get(store, LARGE)
    whole = store.with_index(LARGE)
    assert whole
    assert (info, staged_files(LARGE, spreader, parts, ()).index) == (whole.info, whole.index)
