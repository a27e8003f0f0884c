"""The store under Windows' rules for names, paths, holes and open files. Most tests run on every system."""

from __future__ import annotations

import errno
import hashlib
import os
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, FileInUse, NoRoom, ProtocolError, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.model_files.pulling import get_model
from meshinfer.models import disk, engine_jobs, parts
from meshinfer.models.disk import disk_errors
from meshinfer.models.formats.config import write_json
from meshinfer.models.manifest import check_info
from meshinfer.models.parts import PartStore
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.store import ModelStore
from meshinfer.system import files, host
from meshinfer.transport.home_lock import note_api, one_agent
from meshinfer.wire.messages import ModelFile, ModelInfo
from tests.cli.scripted_agent import scripted_agent
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.models.layers_kit import TINY, Node
from tests.system.files_kit import held_briefly, held_for_good
from tests.tools.hub_server import hub_server
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

WEIGHTS = "model.safetensors"
PULL_UNTIL_KILLED = """
import os, sys
from pathlib import Path
from meshinfer.models import engine_jobs
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
engine_jobs.check_runs = lambda directory, watch: None
def show(moment):
    if moment.done_bytes >= 2 * 2**20:
        os.kill(os.getpid(), 9)
# A custom `describe` skips the check of the headers, which this stand-in for a model would fail.
pull("owner/tiny", ModelStore(Path(sys.argv[1])), show, describe=lambda *_: None)
"""


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    forget_hub_settings(monkeypatch, tmp_path)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)
    return ModelStore(tmp_path / "Zoë Müller 模型 [1]" / "models")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return write_tiny_model(tmp_path / "My Models (é)")


@pytest.fixture
def windows_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "is_windows", lambda: True)


def get(store: ModelStore, what: object, as_id: str | None = TINY) -> ModelInfo:
    return pull(str(what), store, lambda _: None, as_id, describe=describe_tiny)


def files_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def stored_byte(store: ModelStore) -> bytes:
    store.verify(TINY, deep=True)
    return (store.path(TINY) / WEIGHTS).read_bytes()[-1:]


@pytest.mark.windows
async def test_a_killed_pull_continues_in_any_home_and_a_second_node_stores_only_its_layer(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shapes = {f"model.layers.{layer}.mlp.up_proj.weight": (1024, 1024) for layer in range(2)}
    header = safetensors_bytes(shapes)[: -8 * MIB]
    content = header + b"\n\r\n\x1a" * (2 * MIB)  # what text mode would change
    with hub_server({TINY: files_of(source) | {WEIGHTS: content}}) as hub:
        use_hub(monkeypatch, hub.url)
        hub.hold_at = 3 * MIB
        command, variables = [sys.executable, "-c", PULL_UNTIL_KILLED, store.root], {"HF_ENDPOINT": hub.url}
        assert abs(subprocess.run(command, env=os.environ | variables, check=False).returncode) == 9  # noqa: ASYNC221
        assert store.held() == ()
        hub.served.clear()
        info = get(store, TINY, None)
        (span,) = (span for method, name, span in hub.served if method == "GET" and name.endswith(WEIGHTS))
        assert int(span.removeprefix("bytes=").partition("-")[0]) > MIB
    assert ModelFile(WEIGHTS, len(content), hashlib.sha256(content).hexdigest()) in info.files

    nodes: dict[NodeId, Node] = {}
    anna, ben = Node("anna", store.root, nodes), Node("ben", store.root.with_name("José's models"), nodes)
    try:
        part = await ben.fetch(info, 1, 2)
    finally:
        anna.server.close()
        ben.server.close()
    part.sync()
    assert (part.files / WEIGHTS).read_bytes() == header + bytes(4 * MIB) + content[-4 * MIB :]
    assert 4 * MIB <= files.allocated_bytes(part.files / WEIGHTS) < 4.5 * MIB
    assert 4 * MIB < ben.store.unfinished()[TINY] < 4.5 * MIB


def test_derived_files_have_the_same_bytes_on_every_system(tmp_path: Path) -> None:
    write_json(tmp_path / "config.json", {"a": 1})
    assert (tmp_path / "config.json").read_bytes() == b'{\n  "a": 1\n}'


# --- names ----------------------------------------------------------------------------------------


@pytest.mark.usefixtures("windows_names")
def test_ids_that_windows_reserves_are_stored_apart(store: ModelStore, source: Path) -> None:
    ids = ["con.v1/tiny", "nul", "tiny", "tiny."]
    for model_id in ids:
        get(store, source, model_id)
    assert [model.model_id for model in store.held()] == ids
    store.remove(ModelId("tiny."))
    store.verify(ModelId("tiny"), deep=True)


@pytest.mark.posix("Windows never stored these names")
def test_other_systems_keep_such_names(store: ModelStore, source: Path) -> None:
    (source / "aux.json").write_text("{}", encoding="utf-8")
    get(store, source, "nul")
    assert (store.root / "nul" / "aux.json").is_file()


@pytest.mark.usefixtures("windows_names")
def test_a_peer_cannot_name_a_device_a_stream_or_a_drive(store: ModelStore, source: Path) -> None:
    info = get(store, source)
    for name in ("aux.json", "NUL .txt", "con.py", "a.json:b.json", "C:a.json", "..\\a.json", "a.json.", "Config.json"):
        with pytest.raises(ProtocolError):
            check_info(replace(info, files=(*info.files, ModelFile(name, 1, "0" * 64))), TINY)


@pytest.mark.usefixtures("windows_names")
def test_such_files_of_a_hub_are_left_out_and_two_spellings_are_refused(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    odd = dict.fromkeys(["aux.json", "a:b.json", "..\\up.json"], b"{}")
    twins = {"vocab.txt": b"one", "Vocab.txt": b"other"}
    with hub_server({TINY: files_of(source) | odd, "owner/twins": files_of(source) | twins}) as hub:
        use_hub(monkeypatch, hub.url)
        with pytest.raises(BadInput, match="one file on Windows"):
            get(store, "owner/twins", None)
        assert WEIGHTS not in hub.names_got()
        assert {file.name for file in get(store, TINY, None).files} == files_of(source).keys()


@pytest.mark.usefixtures("windows_names")
@pytest.mark.parametrize("what", ["C:\\x.gguf", "C:/models/x", "\\\\?\\C:\\x", ".\\x", "owner\\name"])
def test_a_windows_path_is_no_repository_and_is_not_read_for_the_network(store: ModelStore, what: str) -> None:
    assert is_path(what)
    with pytest.raises(BadInput, match="is a path"):
        pull(what, store, lambda _: None, local=False)


@pytest.mark.windows
def test_every_spelling_of_a_directory_is_the_same_source(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = get(store, source)
    monkeypatch.chdir(source.parent)
    for what in (source.as_posix(), f".\\{source.name}\\", f'{source}"', str(source).upper(), TINY):
        assert get(store, what).files == info.files


@pytest.mark.usefixtures("windows_names")
def test_quotes_that_a_shell_leaves_are_no_part_of_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHINFER_HOME", f'"{tmp_path}"')
    monkeypatch.setenv("MESHINFER_MODELS", f'{tmp_path / "My Models"}"')
    settings = settings_of(None)
    assert (settings.home, settings.models_path) == (tmp_path, tmp_path / "My Models")


# --- disks ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("windows_error", "kind"), [(39, NoRoom), (1295, NoRoom), (21, Refused), (32, FileInUse)])
def test_errors_of_windows_get_their_advice(tmp_path: Path, windows_error: int, kind: type[Exception]) -> None:
    error = OSError(errno.EACCES, "as Python reports it")
    error.winerror = windows_error
    with pytest.raises(kind), disk_errors(tmp_path):
        raise error


def test_a_disk_without_holes_needs_no_further_room_for_pieces(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    get(store, source)
    whole = store.with_index(TINY)
    monkeypatch.setattr(parts, "resize", lambda path, size: path.write_bytes(os.urandom(size)))
    part = PartStore(store.root).begin(whole.info, whole.index)
    assert part.disk_bytes(part.index.pieces) == 0


def test_finding_a_part_touches_no_part_of_another_model(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """File access is slow on Windows, and the event loop looks up every model of the mesh."""
    stored = PartStore(store.root)
    for model_id in (TINY, ModelId(f"{TINY}2")):
        get(store, source, model_id)
        whole = store.with_index(model_id)
        stored.begin(whole.info, whole.index)
    touched: list[Path] = []
    monkeypatch.setattr(parts, "_last_use", lambda path: touched.append(path.parent) or 1.0)
    found = stored.find(TINY)
    assert found.info.card.model_id == TINY
    assert set(touched) == {found.root}


def test_remains_of_a_part_are_deleted_on_request_and_for_room(store: ModelStore) -> None:
    remains = store.root / ".parts" / "owner--tiny@0123456789abcdef"
    files.write_atomically(remains / "files" / WEIGHTS, b"x")
    store.remove(TINY)
    assert not remains.exists()
    files.write_atomically(remains / "files" / WEIGHTS, b"x")
    with pytest.raises(NoRoom):
        PartStore(store.root).evict_to_fit(2**62, "a huge model", ())
    assert not remains.exists()


# --- open files -----------------------------------------------------------------------------------


@pytest.mark.parametrize("held", ["owner--tiny", "files"], ids=["old version", "new version"])
def test_an_update_that_an_open_file_prevents_loses_neither_version(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch, held: str
) -> None:
    def move_unless_held(directory: Path, target: Path) -> None:
        """Wine, unlike Windows, renames a directory with open files."""
        if directory.name == held:
            raise OSError(errno.EBUSY, "it is open in another process", str(directory))
        files.move(directory, target)

    get(store, source)
    (source / WEIGHTS).write_bytes(safetensors_bytes(fill=b"\5"))
    with monkeypatch.context() as patch:
        patch.setattr(disk, "move", move_unless_held)
        with pytest.raises(FileInUse, match=r"is in use\. `meshinfer unload owner/tiny`"):
            get(store, source)
    assert stored_byte(store) == b"\0"
    assert (store.partial(TINY).files / WEIGHTS).read_bytes()[-1:] == b"\5"
    get(store, source)
    assert stored_byte(store) == b"\5"


@pytest.mark.parametrize(
    ("node_id", "sessions", "unloads"), [("here", 0, True), ("here", 1, False), ("other", 0, False)]
)
def test_the_command_unloads_an_idle_model_whose_files_it_cannot_replace(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch, node_id: str, sessions: int, unloads: bool
) -> None:
    def is_unloaded() -> bool:
        return ("/instance/abc", None) in agent.asked

    def move_unless_loaded(directory: Path, target: Path) -> None:
        if not is_unloaded():
            raise OSError(errno.EBUSY, "it is open in another process", str(directory))
        files.move(directory, target)

    get(store, source)
    (source / WEIGHTS).write_bytes(safetensors_bytes(fill=b"\5"))
    monkeypatch.setattr(disk, "move", move_unless_loaded)
    monkeypatch.setattr("meshinfer.models.pull.pull", partial(pull, describe=describe_tiny))
    home, seats = store.root.parent, [{"node_id": node_id, "sessions": sessions}]
    with scripted_agent() as agent, one_agent(home):
        note_api(home, agent.url)
        agent.says("/node_id", "here")
        agent.says("/topology", {"nodes": {}})
        agent.says(
            "/instance", {"instances": [{"instance_id": "abc", "model_id": TINY, "state": "ready", "seats": seats}]}
        )
        agent.says("/instance/abc", {})
        with nullcontext() if unloads else pytest.raises(FileInUse):
            get_model(str(source), home, "", as_id=TINY)
    assert (is_unloaded(), stored_byte(store)) == (unloads, b"\5" if unloads else b"\0")


@pytest.mark.windows
def test_a_removal_names_an_open_file_and_is_completed_later(
    store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    get(store, source)
    with held_for_good(store.path(TINY) / WEIGHTS, monkeypatch), pytest.raises(FileInUse):
        store.remove(TINY)
    store.remove(TINY)
    assert list(store.root.rglob(WEIGHTS)) == []


@pytest.mark.windows
def test_a_pull_waits_for_a_scanner(store: ModelStore, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = get(store, source)
    with held_briefly(store.path(TINY) / "meshinfer.json", monkeypatch):
        assert get(store, source).pulled_at_ms > before.pulled_at_ms
