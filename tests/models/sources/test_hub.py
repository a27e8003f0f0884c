"""Pulls from a hub repository, with a small hub on loopback."""

from __future__ import annotations

import json
import os
import select
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import ClassVar

import httpx
import huggingface_hub
import pytest
from huggingface_hub import constants, snapshot_download

from meshinfer.base.errors import BadInput, MeshinferError, NoRoom, PeerLost, UnknownModel
from meshinfer.base.units import MIB
from meshinfer.models import engine_jobs
from meshinfer.models.formats.filenames import is_text_file
from meshinfer.models.progress import Progress
from meshinfer.models.pull import pull
from meshinfer.models.sources import http_download as downloads
from meshinfer.models.sources.hub_pieces import HubPieces
from meshinfer.models.store import ModelStore
from meshinfer.text.files import template_sources
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import PAGE, REVISION, HubServer, Reply, hub_server
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

REPOSITORY = "owner/tiny"
MODEL_FILES = {"chat_template.jinja", "config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"}

# Prints "reached" when the given number of bytes has arrived, and then waits to be killed.
PULL_UNTIL = """
import sys, time
from pathlib import Path
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.tools.tiny_model import describe_tiny
def show(moment):
    if moment.done_bytes >= int(sys.argv[3]):
        print("reached", flush=True)
        time.sleep(60)
pull(sys.argv[1], ModelStore(Path(sys.argv[2])), show, describe=describe_tiny)
"""


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore(tmp_path / "models")


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[HubServer]:
    directory = write_tiny_model(tmp_path / "repository")
    (directory / "model.safetensors").write_bytes(safetensors_bytes({"w": (1024, 1024)}))
    for name in ("modeling.py", "README.md", "consolidated.safetensors", "pytorch_model.bin"):
        (directory / name).write_text("x")
    files = {path.name: path.read_bytes() for path in directory.iterdir()} | {"original/params.json": b"{}"}
    forget_hub_settings(monkeypatch, tmp_path)
    monkeypatch.setattr(downloads, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(engine_jobs, "check_runs", lambda directory, watch: None)  # takes seconds
    with hub_server({REPOSITORY: files}) as started:
        use_hub(monkeypatch, started.url)
        yield started


def get(store: ModelStore, what: str = REPOSITORY) -> list[Progress]:
    seen: list[Progress] = []
    pull(what, store, seen.append, describe=describe_tiny)
    return seen


def snapshot(tmp_path: Path) -> Path:
    return tmp_path / "hf" / "models--owner--tiny" / "snapshots" / REVISION


# --- what is fetched ------------------------------------------------------------------------------


@pytest.mark.parametrize("sizes", [True, False])
def test_only_model_files_of_one_revision_are_fetched(store: ModelStore, hub: HubServer, sizes: bool) -> None:
    hub.sizes = sizes
    seen = get(store)
    assert max(moment.done_bytes for moment in seen) >= len(hub.repositories[REPOSITORY]["model.safetensors"])
    store.verify(REPOSITORY, deep=True)
    assert store.manifest(REPOSITORY).source == f"hub {REPOSITORY}@{REVISION}"
    assert hub.names_got() == MODEL_FILES


def test_a_mirror_that_tells_no_sizes_at_all_can_be_used(store: ModelStore, hub: HubServer) -> None:
    hub.sizes = hub.lengths = False
    get(store)
    store.verify(REPOSITORY, deep=True)
    assert (store.path(REPOSITORY) / "config.json").read_bytes() == hub.repositories[REPOSITORY]["config.json"]


def test_a_file_that_the_hub_refuses_to_send_whole_is_fetched_in_ranges(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.max_answer_bytes = MIB
    monkeypatch.setattr(downloads, "MAX_RANGE_BYTES", MIB)
    assert len(hub.repositories[REPOSITORY]["model.safetensors"]) > 2 * MIB
    get(store)
    store.verify(REPOSITORY, deep=True)


@pytest.mark.ci
@pytest.mark.parametrize("fault", [None, "cut", PAGE, Reply(429)])
def test_a_large_file_arrives_over_several_connections(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, fault: Reply | str | None
) -> None:
    together, turns = threading.Barrier(4, timeout=60), iter(range(4))

    def next_of(_: HubServer, _replies: list[Reply]) -> Reply | None:
        has_begun = "model.safetensors" in hub.names_got()
        if has_begun and next(turns, None) is not None and together.wait() == 1:
            hub.cut_at = 1000 if fault == "cut" else 0
            return fault if isinstance(fault, Reply) else None
        return None

    get(store)  # so that the next pull requests only weights
    files, hub.revision = hub.repositories[REPOSITORY], "f00d" * 10
    files["model.safetensors"] = weights = files["model.safetensors"][: -3 * MIB] + os.urandom(3 * MIB)
    hub.served.clear()
    monkeypatch.setattr("meshinfer.models.sources.hub_repository._LARGE_BYTES", MIB)
    monkeypatch.setattr(downloads, "BLOCK_BYTES", MIB // 2)
    monkeypatch.setattr(HubServer, "next_of", next_of)
    get(store)
    assert (next(turns, None), together.broken) == (None, False)
    assert (store.path(REPOSITORY) / "model.safetensors").read_bytes() == weights


def test_an_address_of_the_hub_can_be_pulled(store: ModelStore, hub: HubServer) -> None:
    get(store, "https://huggingface.co/owner/tiny")
    assert store.info(REPOSITORY) is not None


def test_other_programs_find_the_files_in_the_hubs_cache(
    tmp_path: Path, store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.hub.clone", lambda source, target: False)
    get(store)
    directory = Path(snapshot_download(REPOSITORY, local_files_only=True))
    assert directory == snapshot(tmp_path)
    for name in MODEL_FILES:
        assert (directory / name).read_bytes() == (store.path(REPOSITORY) / name).read_bytes()
        assert (directory / name).samefile(store.path(REPOSITORY) / name) is (name == "model.safetensors")
    store.remove(REPOSITORY)
    hub.served.clear()
    get(store)
    assert hub.served == []


def test_a_damaged_file_in_the_hubs_cache_is_downloaded_again(
    tmp_path: Path, store: ModelStore, hub: HubServer
) -> None:
    get(store)
    store.remove(REPOSITORY)
    cached = next(snapshot(tmp_path).glob("*.safetensors"))
    original = cached.read_bytes()
    cached.write_bytes(original[:-6] + b"damage")
    get(store)
    assert (store.path(REPOSITORY) / cached.name).read_bytes() == original


def test_a_cache_that_cannot_be_used_is_no_error(tmp_path: Path, store: ModelStore, hub: HubServer) -> None:
    (tmp_path / "hf").write_text("not a directory")
    get(store)
    store.verify(REPOSITORY, deep=True)


def test_files_in_the_hubs_cache_are_not_downloaded_again(
    tmp_path: Path, store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in MODEL_FILES:
        snapshot(tmp_path).mkdir(parents=True, exist_ok=True)
        (snapshot(tmp_path) / name).write_bytes(hub.repositories[REPOSITORY][name])
    reference = snapshot(tmp_path).parent.parent / "refs" / "main"
    reference.parent.mkdir()
    reference.write_text(REVISION)
    get(store)
    assert hub.served == []
    store.remove(REPOSITORY)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    get(store)
    assert store.manifest(REPOSITORY).source == f"hub {REPOSITORY}@{REVISION}"


def test_remote_code_is_refused_before_the_weights_are_fetched(store: ModelStore, hub: HubServer) -> None:
    hub.repositories[REPOSITORY]["config.json"] = json.dumps(
        {"model_type": "martian", "auto_map": {"A": "m.M"}}
    ).encode()
    with pytest.raises(BadInput, match="auto_map"):
        get(store)
    assert hub.names_got() == {"config.json"}
    assert store.unfinished() == {}


def test_code_of_a_repository_is_fetched_only_if_it_is_trusted(
    store: ModelStore, hub: HubServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.repositories[REPOSITORY]["config.json"] = b'{"model_type": "own", "model_file": "modeling.py"}'
    with pytest.raises(BadInput, match=rf"modeling\.py.*`meshinfer models pull {REPOSITORY} --trust-code`"):
        get(store)
    assert hub.names_got() == {"config.json"}
    pull(REPOSITORY, store, lambda _: None, describe=describe_tiny, trust_code=True)
    assert hub.names_got() == {*MODEL_FILES, "modeling.py"}
    store.require_trusted(REPOSITORY)

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    again = ModelStore(tmp_path / "again")
    pull(REPOSITORY, again, lambda _: None, describe=describe_tiny, trust_code=True)
    again.require_trusted(REPOSITORY)


def test_a_model_that_cannot_run_here_is_refused_before_the_weights_are_fetched(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(directory: Path, _watch: object) -> None:
        raise BadInput(f"{json.loads((directory / 'config.json').read_text())['model_type']} cannot compute here")

    monkeypatch.setattr(engine_jobs, "check_runs", refuse)
    with pytest.raises(BadInput, match="llama cannot compute here"):
        get(store)
    assert hub.names_got() == {"config.json"}
    assert store.unfinished() == {}


def test_a_tokenizer_that_cannot_be_converted_is_refused_before_the_weights_are_fetched(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(directory: Path, _watch: object) -> None:
        raise BadInput(f"{(directory / 'tokenizer.model').read_text()} cannot be converted")

    monkeypatch.setattr(engine_jobs, "complete_tokenizer", refuse)
    files = hub.repositories[REPOSITORY]
    del files["tokenizer.json"]
    files["tokenizer.model"] = b"rubbish"
    with pytest.raises(BadInput, match="rubbish cannot be converted"):
        get(store)
    assert hub.names_got() == MODEL_FILES - {"tokenizer.json", "model.safetensors"} | {"tokenizer.model"}
    assert store.unfinished() == {}


def test_a_model_larger_than_the_mesh_is_refused_before_its_weights(store: ModelStore, hub: HubServer) -> None:
    with pytest.raises(NoRoom, match="but this mesh has"):
        pull(REPOSITORY, store, lambda _: None, mesh_memory_bytes=MIB)
    assert (hub.names_got(), store.unfinished()) == ({"config.json"}, {})


def test_leftover_weights_are_not_fetched_and_templates_are(store: ModelStore, hub: HubServer) -> None:
    index = {"weight_map": {"w": "model.safetensors"}}
    more = {
        "model.safetensors.index.json": json.dumps(index).encode(),
        "model-00001-of-00002.safetensors": b"leftover",
        "additional_chat_templates/tool_use.jinja": b"{{ tools }}",
    }
    hub.repositories[REPOSITORY].update(more)
    get(store)
    assert hub.names_got() == MODEL_FILES | more.keys() - {"model-00001-of-00002.safetensors"}
    assert (store.path(REPOSITORY) / "additional_chat_templates/tool_use.jinja").read_text() == "{{ tools }}"


def test_a_repository_without_usable_weights_is_refused_by_its_names(store: ModelStore, hub: HubServer) -> None:
    files = hub.repositories[REPOSITORY]
    del files["model.safetensors"]
    with pytest.raises(BadInput, match=r"pytorch_model\.bin"):
        get(store)
    hub.repositories[REPOSITORY] = {"mmproj-F16.gguf": b"GGUF"}
    with pytest.raises(BadInput, match="has no model in GGUF format"):
        get(store)
    assert hub.served == []


# --- interruptions --------------------------------------------------------------------------------


@pytest.mark.ci
def test_a_killed_pull_is_resumed(tmp_path: Path, store: ModelStore, hub: HubServer) -> None:
    hub.hold_at = 3 * MIB
    process = subprocess.Popen(
        [sys.executable, "-c", PULL_UNTIL, REPOSITORY, tmp_path / "models", str(2 * MIB)],
        env={**os.environ, "HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "reached\n"
    process.kill()
    process.communicate()
    hub.go_on.set()
    assert store.held() == ()
    hub.served.clear()
    get(store)
    spans = [span for method, name, span in hub.served if (method, name) == ("GET", "model.safetensors")]
    assert len(spans) == 1
    assert int(spans[0].removeprefix("bytes=").rstrip("-")) >= MIB
    assert "tokenizer.json" not in hub.names_got()
    store.verify(REPOSITORY, deep=True)


@pytest.mark.parametrize("is_revised", [False, True])
def test_a_stopped_pull_is_resumed(store: ModelStore, hub: HubServer, is_revised: bool) -> None:
    seen: list[Progress] = []

    def stop() -> bool:
        return bool(seen) and seen[-1].done_bytes >= MIB

    hub.hold_at = 3 * MIB
    with pytest.raises(MeshinferError, match="stopped while"):
        pull(REPOSITORY, store, seen.append, should_stop=stop, describe=describe_tiny)
    hub.go_on.set()
    assert store.unfinished()[REPOSITORY] >= MIB
    if is_revised:
        hub.revision = "f00d" * 10
        hub.repositories[REPOSITORY]["chat_template.jinja"] = b"{{ messages }}"
    get(store)
    assert [span for _, name, span in hub.served if name == "model.safetensors"][-1]


def test_an_interrupted_pull_starts_again_if_the_revision_has_changed(store: ModelStore, hub: HubServer) -> None:
    seen: list[Progress] = []
    hub.hold_at = 3 * MIB
    with pytest.raises(MeshinferError, match="stopped while"):
        pull(
            REPOSITORY,
            store,
            seen.append,
            should_stop=lambda: any(moment.done_bytes >= MIB for moment in seen),
            describe=describe_tiny,
        )
    hub.go_on.set()
    hub.revision = "f00d" * 10
    hub.repositories[REPOSITORY]["model.safetensors"] = changed = safetensors_bytes({"w": (1024, 1024)}, fill=b"\5")
    hub.served.clear()
    get(store)
    assert [span for _, name, span in hub.served if name == "model.safetensors"] == [""], "from the beginning"
    assert (store.path(REPOSITORY) / "model.safetensors").read_bytes() == changed


@pytest.mark.parametrize("sizes", [True, False])
def test_a_broken_connection_is_resumed_automatically(store: ModelStore, hub: HubServer, sizes: bool) -> None:
    hub.cut_at, hub.sizes = 2_000_000, sizes
    get(store)
    store.verify(REPOSITORY, deep=True)


@pytest.mark.parametrize("returns", [True, False])
def test_a_download_waits_a_day_for_the_network(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, returns: bool
) -> None:
    def next_of(_: HubServer, _replies: list[Reply]) -> Reply | None:
        return outage.pop() if outage and not hub.cut_at else None

    hour = Reply(503, {"Retry-After": "3600"})
    outage, hub.cut_at = [PAGE, hour] * (12 if returns else 25), 2_000_000
    monkeypatch.setattr("meshinfer.models.sources.hub_repository._DOWNLOADS_AT_ONCE", 1)
    monkeypatch.setattr(HubServer, "next_of", next_of)
    monkeypatch.setattr(downloads, "pause", lambda *_: None)
    if not returns:
        with pytest.raises(PeerLost, match="does not send"):
            get(store)
        outage.clear()
    get(store)
    assert not outage
    store.verify(REPOSITORY, deep=True)


@pytest.mark.ci
@pytest.mark.parametrize(
    "replies",
    [[Reply(200, body=b"no line")], [Reply(511)], [Reply(403, PAGE.headers)], [Reply(302, {"Location": "?"})] * 21],
)
def test_the_answers_of_a_router_cost_no_bytes(
    tmp_path: Path, hub: HubServer, monkeypatch: pytest.MonkeyPatch, replies: list[Reply]
) -> None:
    weights, half, reasons = hub.repositories[REPOSITORY]["model.safetensors"], tmp_path / "half", set[str]()
    half.write_bytes(weights[:1000])
    hub.once, hub.files = True, replies * downloads.TRIES
    monkeypatch.setattr(downloads, "pause", lambda *_: None)
    with downloads.open_client() as client:
        url = f"{hub.url}/{REPOSITORY}/resolve/main/model.safetensors"
        downloads.download_one(client, url, half, None, lambda _, reason: reasons.add(reason[:7]))
    assert half.read_bytes() == weights
    assert ([span for *_, span in hub.served], reasons) == (["bytes=1000-"], {"", "waiting"})


@pytest.mark.parametrize("is_local", [False, True], ids=["hub", "directory"])
@pytest.mark.parametrize("name", ["chat_template.jinja", "chat_template.json"])
def test_a_template_in_tokenizer_compat_is_used(
    store: ModelStore, hub: HubServer, tmp_path: Path, name: str, is_local: bool
) -> None:
    files, checkpoint = hub.repositories[REPOSITORY], tmp_path / "checkpoint"
    template = files.pop("chat_template.jinja").decode()
    text = template if name.endswith("jinja") else json.dumps({"chat_template": template})
    files |= {f"tokenizer-compat/{name}": text.encode(), "tokenizer-compat/tokenizer.json": b"{}"}
    for each, content in files.items():
        (checkpoint / each).parent.mkdir(parents=True, exist_ok=True)
        (checkpoint / each).write_bytes(content)
    get(store, str(checkpoint) if is_local else REPOSITORY)
    (stored,) = store.root.rglob("tokenizer-compat*")
    assert is_text_file(stored.name), "origins fetch it"
    assert template_sources(stored.parent, {}).chat == template_sources(checkpoint, {}).chat == template
    assert template_sources(stored.parent, {"chat_template": "own"}).chat == "own"


@pytest.mark.parametrize("is_local", [False, True], ids=["hub", "directory"])
def test_the_tokenizer_in_tokenizer_compat_replaces_one_that_needs_code(
    store: ModelStore, hub: HubServer, tmp_path: Path, is_local: bool
) -> None:
    files, checkpoint = hub.repositories[REPOSITORY], tmp_path / "checkpoint"
    moved = {name: files.pop(name) for name in ("tokenizer.json", "tokenizer_config.json")}
    files |= {f"tokenizer-compat/{name}": content for name, content in moved.items()}
    files["tokenizer_config.json"] = json.dumps({"auto_map": {"AutoTokenizer": ["modeling.Native", None]}}).encode()
    for each, content in files.items():
        (checkpoint / each).parent.mkdir(parents=True, exist_ok=True)
        (checkpoint / each).write_bytes(content)
    info = pull(str(checkpoint) if is_local else REPOSITORY, store, lambda _: None, describe=describe_tiny)
    assert {file.name for file in info.files} == MODEL_FILES
    assert {name: (store.path(info.card.model_id) / name).read_bytes() for name in moved} == moved


TO_CDN = Reply(302, {"Location": "?signature=1"})
DENIED = Reply(403, {"Content-Type": "application/xml"}, b"<Error><Code>AccessDenied</Code></Error>")


@pytest.mark.parametrize("replies", [[TO_CDN, DENIED], [TO_CDN, Reply(403)], [DENIED]], ids=["XML", "empty", "mirror"])
def test_a_brief_403_of_the_cdn_ends_no_pull(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, replies: list[Reply]
) -> None:
    monkeypatch.setattr("meshinfer.models.sources.hub_repository._DOWNLOADS_AT_ONCE", 1)
    monkeypatch.setattr(downloads, "pause", lambda *_: None)
    hub.once, hub.files = True, replies * (downloads.TRIES + 1)
    get(store)
    assert not hub.files
    store.verify(REPOSITORY, deep=True)


@pytest.mark.parametrize(
    ("have_bytes", "seconds"), [(0, downloads.DENIED_SECONDS[0]), (9, downloads.DENIED_SECONDS[1])]
)
def test_a_lasting_403_of_the_cdn_ends_the_download(
    tmp_path: Path, hub: HubServer, monkeypatch: pytest.MonkeyPatch, have_bytes: int, seconds: float
) -> None:
    half, pauses = tmp_path / "half", list[float]()
    half.write_bytes(bytes(have_bytes))
    hub.once, hub.files = True, [TO_CDN, DENIED] * 100
    monkeypatch.setattr(downloads, "pause", lambda each, _: pauses.append(each))
    with downloads.open_client() as client, pytest.raises(httpx.HTTPStatusError, match="403"):
        downloads.download_one(client, f"{hub.url}/{REPOSITORY}/resolve/main/model.safetensors", half, None, print)
    assert sum(pauses[:-1]) < seconds <= sum(pauses)
    assert half.stat().st_size == have_bytes


@pytest.mark.parametrize("reply", [None, Reply(403), Reply(451), Reply(503), PAGE])
def test_a_blocked_cdn_is_named(
    tmp_path: Path, store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, reply: Reply | None
) -> None:
    monkeypatch.setattr(downloads, "pause", lambda *_: None)
    with hub_server(hub.repositories) as cdn:
        address = cdn.url.replace("127.0.0.1", "localhost")
        if reply:
            cdn.files = [reply]
        else:  # no connection comes about, because the server speaks no TLS
            address = address.replace("http:", "https:")
        hub.files = [Reply(302, {"Location": f"{address}/{REPOSITORY}/resolve/{REVISION}/model.safetensors"})]
        with pytest.raises(PeerLost, match=r"(?s)^localhost .*proxy"):
            get(store)
        pieces = HubPieces([f"{hub.url} {REPOSITORY}@{REVISION}"], tmp_path)
        with closing(pieces), pytest.raises(PeerLost, match=r"^localhost "):
            pieces.connect("model.safetensors")


def test_a_pull_waits_as_long_as_the_rate_limit_says(store: ModelStore, hub: HubServer) -> None:
    hub.once = True
    hub.lists = [Reply(429, {"RateLimit": '"api";r=0;t=0'})]
    hub.files = [Reply(429, {"Retry-After": "0"}), Reply(503, {"Retry-After": "0"})]
    assert any("rate limit is reached" in moment.what for moment in get(store))
    store.verify(REPOSITORY, deep=True)


def test_the_wait_is_read_from_the_headers() -> None:
    assert downloads.asked_pause(httpx.Headers({"ratelimit": '"resolvers";r=0;t=55'}), 1.0) == 56.0
    assert downloads.asked_pause(httpx.Headers({"RateLimit": '"resolvers";r=7;t=55'}), 1.0) == 1.0
    assert downloads.asked_pause(httpx.Headers({"Retry-After": "3", "RateLimit": '"a";r=0;t=55'}), 1.0) == 3.0
    dates = {"Date": "Thu, 24 Dec 2026 01:59:30 GMT", "Retry-After": "Thu, 24 Dec 2026 02:00:10 GMT"}
    assert downloads.asked_pause(httpx.Headers(dates), 1.0) == 40.0
    assert downloads.asked_pause(httpx.Headers({"Retry-After": "soon", "RateLimit": '"a";r=0;t=55'}), 1.0) == 56.0


# --- answers that need an explanation -------------------------------------------------------------

LIMIT = Reply(429, {"RateLimit": '"resolvers";r=0;t=900'})
LOOP = Reply(302, {"Location": "config.json"})
ANSWERS: dict[str, tuple[str, Reply, str, type[MeshinferError], str]] = {
    "expired token, public model": (
        "lists",
        Reply(401),
        "hf_old",
        BadInput,
        r"token of HF_TOKEN.*expired.*Unset HF_TOKEN",
    ),
    "expired token, file": ("files", Reply(401), "hf_old", BadInput, r"token of HF_TOKEN.*expired.*Unset HF_TOKEN"),
    "private or unknown": ("lists", Reply(401), "", UnknownModel, r"or it is private.*HF_TOKEN"),
    "quota": (
        "files",
        Reply(402, {"X-Error-Message": "Quota exceeded."}),
        "",
        BadInput,
        r"Quota exceeded.*settings/billing",
    ),
    "gated": (
        "files",
        Reply(403, {"X-Error-Code": "GatedRepo"}),
        "",
        BadInput,
        r"gated.*accept the terms.*HF_TOKEN|Accept",
    ),
    "forbidden": ("files", Reply(403, {"X-Error-Message": "No scope"}), "hf_x", BadInput, r"No scope.*another token"),
    "filter": (
        "lists",
        Reply(403, {}, b"Games are blocked."),
        "",
        BadInput,
        r"\(Games are blocked\): a proxy or mirror",
    ),
    "proxy login": ("lists", Reply(407), "", BadInput, r"proxy.*HTTPS_PROXY="),
    "long rate limit, list": ("lists", LIMIT, "", PeerLost, r"rate limit is reached.*in 901 s"),
    "long rate limit, file": ("files", LIMIT, "", PeerLost, r"rate limit is reached.*in 901 s"),
    "login page, list": ("lists", PAGE, "", PeerLost, r"web page.*in a browser"),
    "login page, file": ("files", PAGE, "", PeerLost, r"web page.*in a browser"),
    "redirect loop, file": ("files", LOOP, "", PeerLost, r"redirects.*HF_ENDPOINT"),
    "redirect loop, list": ("lists", Reply(302, {"Location": "tiny"}), "", PeerLost, r"redirects.*HF_ENDPOINT"),
    "other JSON": ("lists", Reply(200, {}, b"[1]"), "", PeerLost, r"does not respond like the hub.*HF_ENDPOINT"),
    "teapot": ("lists", Reply(418), "", PeerLost, r"returns HTTP 418.*pull from a directory"),
    "file is gone": ("files", Reply(404, {"X-Error-Code": "EntryNotFound"}), "", PeerLost, r"404"),
}


@pytest.mark.ci
@pytest.mark.parametrize("sizes", [True, False])
@pytest.mark.parametrize("case", ANSWERS)
def test_each_answer_has_a_sentence_with_a_remedy(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, case: str, sizes: bool
) -> None:
    requests, reply, token, kind, text = ANSWERS[case]
    hub.sizes = sizes
    setattr(hub, requests, [reply])
    if token:
        monkeypatch.setenv("HF_TOKEN", token)
    with pytest.raises(kind, match=text) as error:
        get(store)
    assert "\n" not in str(error.value)
    assert not token or token not in str(error.value)
    assert store.unfinished() == {}, "nothing has arrived, so nothing is half pulled"


def test_an_expired_login_is_named(tmp_path: Path, store: ModelStore, hub: HubServer) -> None:
    (tmp_path / "token").write_text("hf_old")
    hub.lists = [Reply(401)]
    with pytest.raises(BadInput, match=r"hf auth login`: it is wrong or expired.*hf auth logout"):
        get(store)


def test_the_token_opens_gated_repositories(store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.token = "hf_secret"
    with pytest.raises(BadInput, match="gated"):
        get(store)
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    get(store)


def test_an_unknown_repository_has_its_own_error(store: ModelStore, hub: HubServer) -> None:
    with pytest.raises(UnknownModel, match="no repository owner/none"):
        get(store, "owner/none")


@pytest.mark.parametrize(
    ("name", "value", "kind", "text"),
    [
        ("ALL_PROXY", "ftp://127.0.0.1", BadInput, "HTTPS_PROXY"),
        ("SSL_CERT_FILE", "/nowhere/ca.pem", BadInput, "SSL_CERT_FILE"),
        ("HF_TOKEN", "hf_ключ", BadInput, "token"),
    ],
)
def test_an_unusable_setting_is_named(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, name: str, value: str, kind: type, text: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(kind, match=text):
        get(store)


class SocksProxy(socketserver.BaseRequestHandler):
    """As of `ssh -D`, for one request at a time (RFC 1928)."""

    asked: ClassVar[list[int]] = []

    def handle(self) -> None:
        self.request.recv(256)
        self.request.sendall(b"\5\0")
        request = self.request.recv(256)
        assert request[:4] == b"\5\1\0\1", "a connection to an IPv4 address"
        port = int.from_bytes(request[8:10], "big")
        self.asked.append(port)
        with socket.create_connection(("127.0.0.1", port)) as there:
            self.request.sendall(b"\5\0\0\1" + bytes(6))
            ends = {self.request: there, there: self.request}
            while True:
                for one in select.select([*ends], [], [])[0]:
                    if not (data := one.recv(65536)):
                        return
                    ends[one].sendall(data)


def test_a_socks_proxy_is_used(store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    hub.repositories[REPOSITORY]["model.safetensors"] = safetensors_bytes()
    huggingface_hub.close_session()  # it keeps the proxies of its first request
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), SocksProxy) as proxy:
        proxy.daemon_threads = True
        thread = threading.Thread(target=proxy.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        monkeypatch.setenv("ALL_PROXY", f"socks5://127.0.0.1:{proxy.server_address[1]}")
        try:
            get(store)
        finally:
            huggingface_hub.close_session()
            proxy.shutdown()
            thread.join()
    store.verify(REPOSITORY, deep=True)
    assert {*SocksProxy.asked} == {int(hub.url.rpartition(":")[2])}


@pytest.mark.parametrize("url", ["127.0.0.1", "http://[127.0.0.1", "closed"])
def test_a_hub_that_cannot_be_reached_is_named(
    store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, url: str
) -> None:
    if url == "closed":
        with socket.create_server(("127.0.0.1", 0)) as closed:
            url = f"http://127.0.0.1:{closed.getsockname()[1]}"
    use_hub(monkeypatch, url)
    with pytest.raises(PeerLost, match="HF_ENDPOINT"):
        get(store)
    assert store.unfinished() == {}, "nothing is half pulled"


@pytest.mark.parametrize("half", [False, True])
def test_offline_mode_is_respected_and_named(
    tmp_path: Path, store: ModelStore, hub: HubServer, monkeypatch: pytest.MonkeyPatch, half: bool
) -> None:
    if half:
        get(store)
        store.remove(REPOSITORY)
        (snapshot(tmp_path) / "model.safetensors").resolve().unlink()
        hub.served.clear()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(PeerLost, match=r"HF_HUB_OFFLINE is set.*Unset HF_HUB_OFFLINE"):
        get(store)
    assert hub.served == []
    assert store.unfinished() == {}
