"""Pulls a model with progress bars: from other nodes if they have it, otherwise from its original source."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput, FileInUse, MeshinferError, MissingExtra, NoRoom, PeerLost, UnknownModel
from meshinfer.base.ids import NodeId
from meshinfer.cli.agent_client import NoAgent, delete, get, instances_here, stream_lines
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.extras import offering_extra
from meshinfer.cli.output.progress import bars
from meshinfer.cli.output.terminal import err, printable
from meshinfer.transport.home_lock import api_of, make_home

if TYPE_CHECKING:
    from meshinfer.models.progress import Progress
    from meshinfer.models.store import ModelStore
    from meshinfer.topology.card import TransferReport
    from meshinfer.wire.messages import ModelInfo

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

AGENT_LOOKS_SECONDS = 10.0
"""Time limit for the agent to notice a change in its model store. It polls every 2 s, or slower under load."""


def get_model(
    what: str,
    home: Path,
    api_key: str,
    *,
    check_for_update: bool = True,
    as_id: str | None = None,
    wheel: Path | None = None,
    trust_code: bool = False,
    base: str = "",
    must_fit: bool = False,
) -> ModelInfo:
    """Pull a model with a progress bar, and wait until the home's agent lists it. See `models.pull.pull`."""
    from meshinfer.cli.model_files.exporting import restore_names
    from meshinfer.models.catalogue import forms_named, parse_model_name
    from meshinfer.models.companions import missing_companion, pulling_beside
    from meshinfer.models.pull import export_at, pull
    from meshinfer.system.hardware.power import blocking_sleep_assertion

    make_home(home)  # create the home with private permissions; the store would make it world-readable
    store, notes = store_of(home), list[str]()
    _show_licence(what, store)
    export = export_at(what)

    def store_model() -> ModelInfo:
        with blocking_sleep_assertion() if settings_of(home).stay_awake else nullcontext(), bars() as show:
            info = None if as_id or wheel or base else _from_mesh(what, store, api_of(home), api_key, show)
            if info is None:
                options: dict[str, Any] = {"trust_code": trust_code, "base": base, "check_for_update": check_for_update}
                extras, memory_bytes = mesh_offer(api_of(home), api_key)
                options |= {"mesh_extras": extras, "mesh_memory_bytes": memory_bytes if must_fit else 0}
                held = [each.model_id for each in store.held()]
                model_id = parse_model_name(what, held) if forms_named(what) else what
                companion = missing_companion(model_id, settings_of(home), held)
                with pulling_beside(companion, store.root, show, even_if_stored=check_for_update) as progress:
                    fetch = partial(pull, what, store, as_id=as_id, wheel=wheel, notify=notes.append, **options)
                    api = None if as_id or wheel or base or trust_code else api_of(home)
                    info = _downloaded_once(what, fetch, store, api, api_key, progress) if api else fetch(progress)
            elif trust_code:
                store.trust_code(info.card.model_id)
            return info

    try:
        info = offering_extra(lambda: _unloading_if_in_use(store_model, home, api_key), home, api_key)
    except KeyboardInterrupt:
        err.print("Stopped. The same command continues it.", end="")
        raise
    if export:
        notes += restore_names(export, info.card.model_id, home, api_key)
    for note in notes:
        err.print(printable(note), markup=False, soft_wrap=True)
    name = info.card.model_id
    _wait_for_agent(api_of(home), api_key, info)
    if store.info(name) is None and (renamed := store.renamed(name)):
        info = renamed.info
        note = f"Another laptop has a different {name}. This one is {name} here, and {info.card.model_id} everywhere."
        err.print(note, markup=False, soft_wrap=True)
    store.require_trusted(info.card.model_id)
    return info


def _unloading_if_in_use(store_model: Callable[[], ModelInfo], home: Path, api_key: str) -> ModelInfo:
    """Call `store_model`. If an idle instance has the model's old files open, unload it and retry.

    Windows cannot replace files that are open.
    """
    try:
        return store_model()
    except FileInUse as error:
        api = api_of(home)
        own = instances_here(api, api_key, error.model_id) if api else []
        is_busy = any(each["state"] != "ready" or any(seat.get("sessions") for seat in each["seats"]) for each in own)
        if not api or not own or is_busy:
            raise
        for instance in own:
            delete(api, api_key, f"/instance/{instance['instance_id']}")
        err.print(f"Unloaded {error.model_id}, so that its files can be replaced.")
    return store_model()


def mesh_offer(api: str | None, api_key: str) -> tuple[set[str], int]:
    """The extras installed on any node, and the mesh's total memory. Empty and 0 if no agent responds."""
    try:
        nodes = list(get(api, api_key, "/topology")["nodes"].values()) if api else []
    except MeshinferError:
        nodes = []
    memory_bytes = 0
    for node in nodes:
        devices = node.get("devices", ())
        memory_bytes += max([node["memory_bytes"], *(each["memory_bytes"] for each in devices if each["shares_ram"])])
        memory_bytes += sum(each["memory_bytes"] for each in devices if not each["shares_ram"])
    return {extra for node in nodes for extra in node.get("extras", ())}, memory_bytes


def pull_by_agent(url: str, api_key: str, body: dict[str, Any]) -> str:
    """Let an agent pull a model, with a progress bar. Returns the model's id."""
    _show_licence(body["model"])
    with bars() as show:
        return _follow_agent(url, api_key, body, show)


def _show_licence(name: str, store: ModelStore | None = None) -> None:
    from meshinfer.models.catalogue import licence_note, parse_model_name

    if (note := licence_note(name)) and not (store and store.info(parse_model_name(name))):
        err.print(note, markup=False, soft_wrap=True)


def _follow_agent(url: str, api_key: str, body: dict[str, Any], show: Callable[[Progress], None]) -> str:
    from meshinfer.models.progress import Progress

    model = body["model"]
    for line in stream_lines(url, api_key, "/models/pull", body):
        model = line.get("model_id", model)
        if "step" in line:
            phase = line.get("phase", "downloading")
            # Other phases show the current step's bytes instead of the whole download's.
            whose = "" if phase in {"downloading", "waiting"} else "step_"
            show(Progress(line["step"], line[f"{whose}done_bytes"], line[f"{whose}total_bytes"], phase))
    return model


def _downloaded_once(
    what: str,
    fetch: Callable[..., ModelInfo],
    store: ModelStore,
    api: str,
    api_key: str,
    show: Callable[[Progress], None],
) -> ModelInfo:
    """Download `what` with `fetch`, unless another node is further along with the same download.

    In that case the agent copies the model from that node, so that the mesh downloads it only once.
    """
    from meshinfer.models.catalogue import parse_model_name
    from meshinfer.models.progress import Stopped, TransferMeter
    from meshinfer.models.sources.hub_address import is_path
    from meshinfer.models.sources.other_stores import find_model
    from meshinfer.node.model_files.single_download import POLL_SECONDS, leading_node

    try:
        model_id, own_id = parse_model_name(what), get(api, api_key, "/node_id")
    except MeshinferError:
        return fetch(show)
    if is_path(what) or store.info(model_id) or find_model(what):
        return fetch(show)
    meter, is_behind, has_ended = TransferMeter(), threading.Event(), threading.Event()
    own = meter.report(model_id)

    def note(moment: Progress) -> None:
        nonlocal own
        meter.measure(moment, time.monotonic())
        own = meter.report(model_id)
        show(moment)

    def watch_others() -> None:  # in a thread, so that a busy agent does not slow the download
        while not has_ended.wait(2 * POLL_SECONDS):
            if leading_node(own_id, own, _transfers_elsewhere(model_id, own_id, api, api_key)):
                is_behind.set()

    if not leading_node(own_id, None, _transfers_elsewhere(model_id, own_id, api, api_key)):
        threading.Thread(target=watch_others, name="other downloads", daemon=True).start()
        try:
            return fetch(note, should_stop=is_behind.is_set)
        except Stopped:
            if not is_behind.is_set():
                raise
        finally:
            has_ended.set()
    try:
        _follow_agent(api, api_key, {"model": model_id}, show)
    except (BadInput, UnknownModel, PeerLost, NoAgent) as error:
        # Fall back to downloading here, because the agent may lack this shell's token or proxy.
        err.print(f"Not copied from the mesh: {error}", markup=False)
    return store.info(model_id) or fetch(show)


def _transfers_elsewhere(model_id: str, own_id: str, api: str, api_key: str) -> dict[NodeId, TransferReport]:
    """The transfers of a model to other machines. Empty if the agent does not respond."""
    import msgspec

    from meshinfer.topology.card import TransferReport

    with suppress(MeshinferError):
        return {
            NodeId(node_id): msgspec.convert(each, TransferReport)
            for node_id, node in get(api, api_key, "/topology")["nodes"].items()
            for each in node.get("transfers", ())
            if each["model_id"] == model_id and node_id != own_id and not node.get("main_node_id")
        }
    return {}


def _from_mesh(
    what: str, store: ModelStore, api: str | None, api_key: str, show: Callable[[Progress], None]
) -> ModelInfo | None:
    """Have this home's agent copy the model from other nodes. Returns None if nothing was copied.

    That is the case if no agent runs, no other node has the model, or the copy fails. An earlier copy is replaced only
    if the mesh has a newer version.
    """
    from meshinfer.api.naming.model_names import ModelNames
    from meshinfer.cli.agents.model_choice import whole_model
    from meshinfer.models.progress import Progress
    from meshinfer.models.sources.hub_address import is_path

    if api is None or is_path(what):
        return None
    try:
        held = {model["model_id"] for model in get(api, api_key, "/models")["models"]}
    except MeshinferError as error:
        err.print(f"Not copied from the mesh: {error}", markup=False)
        return None
    if (resolved := whole_model(what, ModelNames(held))) is None:
        return None
    stored = store.manifest(model_id := resolved.model_id)
    if model_id not in held or (stored and not stored.source.startswith("peer ")):
        return None
    try:
        for line in stream_lines(api, api_key, "/models/pull" if stored else "/models/fetch", {"model": model_id}):
            if "done_bytes" in line:
                show(Progress(f"copying {model_id} from the mesh", line["done_bytes"], line["total_bytes"]))
    except NoRoom, MissingExtra, FileInUse:
        raise  # a download from the hub would fail in the same way
    except MeshinferError as error:
        err.print(f"Not copied from the mesh: {error}", markup=False)
        return None
    info = store.info(model_id)
    if stored and info and info.files != stored.info.files:
        err.print(f"A newer version of {model_id} replaces the stored one.", markup=False)
        return info
    return None if stored else info


def _wait_for_agent(api: str | None, api_key: str, info: ModelInfo) -> None:
    """Wait until this home's agent has noticed a new model in its store, and has renamed it if its id is taken.

    The agent polls every two seconds. Until then the mesh would refuse requests for a new model.
    """
    from meshinfer.models.lineage import distinct_id

    if api is None:
        return
    model_ids = info.card.model_id, distinct_id(info.card.model_id, info.lineage)
    deadline = time.monotonic() + AGENT_LOOKS_SECONDS
    try:
        own = get(api, api_key, "/node_id")

        def is_offered() -> bool:
            return any(
                each["model_id"] in model_ids and own in each["node_ids"] and each.get("digest") == info.card.digest
                for each in get(api, api_key, "/models")["models"]
            )

        while time.monotonic() < deadline:
            if is_offered():
                get(api, api_key, f"/v1/models/{info.card.model_id}")  # blocks until any renaming is complete
                return
            time.sleep(0.1)
    except MeshinferError:
        return  # the agent has exited or requires a key; the model is stored anyway
