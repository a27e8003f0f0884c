"""Lets a command take the form of a catalogue's model that suits the mesh, or this machine if no agent runs."""

from __future__ import annotations

import platform
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from meshinfer.base.errors import MeshinferError, MissingExtra
from meshinfer.base.ids import NodeId
from meshinfer.cli.agent_client import NoAgent, get, given, own_node_ids
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.extras import offering_extra
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.terminal import err, printable
from meshinfer.config import Settings
from meshinfer.models.catalogue import FORMS
from meshinfer.models.formats.extras import LLAMA, install_command, installed_extras
from meshinfer.models.forms import ChosenForm, chosen_form, error_of_both, fallback_note, files_at_hand, is_unavailable
from meshinfer.planning.files.model_form import GGUF_FORM, MLX_FORM
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.cpu import usable_cores
from meshinfer.system.hardware.memory import available_bytes, total_bytes
from meshinfer.system.host import gpu_api, has_symbol_interposition
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, MAIN_POOL, RAM_POOL, Device, MemoryPool
from meshinfer.topology.graph import Topology

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import RemarkAnswer

_Result = TypeVar("_Result")
_THIS_MACHINE = NodeId("this machine")


def chosen_forms(url: str | None, api_key: str, home: Path | None, alias: str | None = None) -> dict[str, ChosenForm]:
    """By short name, the form that a pull would take on the mesh at `url`. Empty if that agent's release has no forms."""
    if url:
        try:
            answer = get(url, api_key, "/models/forms", given(model=alias))
            return {each.alias: each for each in msgspec.convert(answer["forms"], list[ChosenForm])}
        except NoAgent:
            pass
        except MeshinferError:
            return {}
    topology, at_hand = Topology.of([own_card(home)], ()), files_at_hand(store_of(home))
    return {each: chosen_form(each, topology, at_hand) for each in ([alias] if alias else FORMS)}


def with_form(
    alias: str,
    action: Callable[[str], _Result],
    url: str | None,
    api_key: str,
    home: Path | None,
    *,
    wanted: str = "",
    offers_llama: bool = False,
    must_fit: bool = False,
    experts_on_disk: bool = False,
) -> _Result:
    """Call `action` with the id of the form that suits the mesh, and with the other one's if the hub refuses that.

    Args:
        alias: a key of `FORMS`.
        action: pulls or plans a model.
        url: of the agent; None if none runs.
        api_key: for the agent.
        home: the value of `--home`.
        wanted: take the form of this name.
        offers_llama: the agent is this machine's, so llama.cpp is offered if it would be many times faster here.
        must_fit: raise NoRoom if no form fits.
        experts_on_disk: take a form whose experts can stay on the disk, if it does not fit otherwise.
    """
    chosen = None if wanted else chosen_forms(url, api_key, home, alias).get(alias)
    if experts_on_disk and not (wanted or (chosen and chosen.suits_disk)):
        chosen, wanted = None, GGUF_FORM
    if chosen and must_fit:
        chosen.require_fit()
    is_slow_here = offers_llama and chosen and chosen.needs_llama and _own_ids(url, api_key) & {*chosen.needs_llama}
    if is_slow_here and _offer_llama(alias, home, api_key):
        chosen = chosen_forms(url, api_key, home, alias).get(alias)
    if chosen is None:
        return action(next(form.model_id for form in FORMS[alias] if form.name == (wanted or MLX_FORM)))
    _tell(chosen.note)
    try:
        return action(chosen.model_id)
    except MeshinferError as first:
        if chosen.fallback_id is None or not is_unavailable(first):
            raise
        _tell(fallback_note(first, chosen.fallback_id))
        try:
            return action(chosen.fallback_id)
        except MeshinferError as second:
            raise error_of_both(first, second) from None


def advise_if_slow(model: str, url: str, api_key: str, home: Path | None) -> None:
    """Before a stored model is loaded with slow MLX on this machine: say what is faster, and offer llama.cpp if that is enough."""
    if not own_card(home).arithmetic.converts_weights:
        return
    remarks: list[RemarkAnswer] = []
    with suppress(MeshinferError):  # the load reports it
        if all(each["model_id"] != model for each in get(url, api_key, "/instance")["instances"]):
            remarks = get(url, api_key, "/instance/previews", {"model_id": model}).get("remarks", [])
    for remark in remarks:
        is_slow_here = remark["has_layers"] and remark["node_id"] in _own_ids(url, api_key)
        if is_slow_here and not (remark.get("needs_llama") and _offer_llama(model, home, api_key)):
            _tell(remark["explanation"])


def _offer_llama(model: str, home: Path | None, api_key: str) -> bool:
    """Offer its installation in a terminal. Returns whether it is installed then."""
    why = f"llama.cpp would run {model} many times faster on this machine"
    if not own_card(home).arithmetic.converts_weights:
        why = f"{model} fits only with llama.cpp on this machine"

    def require() -> None:
        if LLAMA not in installed_extras():
            raise MissingExtra(why, do=f"run `{install_command(LLAMA)}`")

    try:
        offering_extra(require, home_or_default(home), api_key)
    except MeshinferError as error:
        if error.what != why:  # the installation has failed, and the model still runs without it
            _tell(str(error))
        return False
    return True


def _own_ids(url: str | None, api_key: str) -> set[str]:
    with suppress(NoAgent):
        return set(own_node_ids(url, api_key)) if url else {_THIS_MACHINE}
    return {_THIS_MACHINE}


def _tell(note: str) -> None:
    if note:
        err.print(printable(note), markup=False, soft_wrap=True)


def own_card(home: Path | None) -> NodeCard:
    """The card that this machine's agent would probably have. No engine is asked: that can take half a minute."""
    settings, extras = settings_of(home), installed_extras()
    engines, uses_gpus = settings.offered_engines(extras), nvidia.CPU not in settings.gpus
    has_gpu, total = gpu_api() == "metal" or (uses_gpus and bool(nvidia.cuda_build())), total_bytes()
    devices: list[Device] = []
    if LLAMA in engines:
        from meshinfer.cli.engine.install import installed_backend  # noqa: PLC0415 - slow, and rarely needed

        devices = [Device(CPU_DEVICE, "", CPU_DEVICE, total, shares_ram=True)]
        if uses_gpus and installed_backend() not in {None, "cpu"}:  # a GPU's build is installed only if it finds one
            devices.append(Device("GPU", "", "", total, shares_ram=True))
    card = NodeCard(
        node_id=_THIS_MACHINE,
        incarnation=0,
        version=0,
        name=_THIS_MACHINE,
        agent_version="",
        addresses=(),
        api_url="",
        platform=platform.system(),
        accelerator="",
        cpu_cores=usable_cores(),
        memory_total_bytes=total,
        memory_usable_bytes=settings.memory_limit_bytes or int(available_bytes() * (1 - settings.memory_reserve)),
        memory_promised_bytes=0,
        runner_overhead_bytes=settings.runner_overhead_bytes,
        computes_float32=not has_gpu,
        keeps_weights=not has_gpu and has_symbol_interposition(),  # which the CPU kernels need
        load=0.0,
        models=store_of(home).held(),
        engines=engines,
        extras=extras,
        kv_formats=True,
        reads_gguf=True,
        fails_over_to_disk=settings.failover_to_disk,
        devices=tuple(devices),
    )
    return _with_vram(card, settings) if card.has_discrete_gpu or len(devices) > 1 else card


def _with_vram(card: NodeCard, settings: Settings) -> NodeCard:
    """A card that shows only the RAM, with the NVIDIA GPUs as one device."""
    try:
        gpus = nvidia.choose_gpus(settings.gpus).used if card.has_discrete_gpu else nvidia.list_gpus()
    except nvidia.NoDriver:
        return card
    total, free = sum(gpu.total_bytes for gpu in gpus), sum(gpu.free_bytes for gpu in gpus)
    if not total:
        return card
    usable = min(int(free * (1 - settings.memory_reserve)), settings.memory_limit_bytes or total)
    if card.has_discrete_gpu:  # MLX's memory is the main pool
        cpu_pool, gpu_pool = RAM_POOL, MAIN_POOL
        further = MemoryPool(RAM_POOL, card.memory_total_bytes, card.memory_usable_bytes)
        card = replace(card, memory_total_bytes=total, memory_usable_bytes=usable, idle_ram_bytes=further.usable_bytes)
    else:
        cpu_pool, gpu_pool, further = MAIN_POOL, "GPU", MemoryPool("GPU", total, usable)
    gpu = Device("GPU", "", "", total, shares_ram=False, pool=gpu_pool)
    devices = tuple(replace(each, pool=cpu_pool) if each.is_cpu else gpu for each in card.devices)
    return replace(card, devices=devices, pools=(further,) if devices else ())
