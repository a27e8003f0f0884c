"""Chooses the model format that suits the mesh, or this machine if no agent runs.

The user is asked first if that format needs an installation, fewer bits or disk reads.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import typer

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.base.ids import ModelId
from meshinfer.cli.agent_client import NoAgent, get, given, own_node_ids
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.engine.extras import EXTRA_NAMES, add_extra, can_ask
from meshinfer.cli.model_files.machine_card import own_card
from meshinfer.cli.model_files.model_fit import THIS_MACHINE
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.progress import waiting_text
from meshinfer.cli.output.terminal import err, printable
from meshinfer.models.catalogue import CHOICES, FORMS
from meshinfer.models.formats.extras import LLAMA, install_command, installed_extras
from meshinfer.models.forms import (
    ChosenForm,
    chosen_form,
    chosen_on_hub,
    error_of_both,
    fallback_note,
    files_at_hand,
    is_unavailable,
    listed_form,
)
from meshinfer.planning.failover.disk_repair import LEAST_TOKENS_PER_SECOND
from meshinfer.planning.files.form_choice import WORTH_REMINDING
from meshinfer.planning.files.model_form import GGUF_FORM, MLX_FORM
from meshinfer.topology.engines import PROFILES
from meshinfer.topology.graph import Topology

_WHAT_FITS = "`meshinfer models list` shows what fits"
_ENGINE_FOR = {each.form: each.name for each in PROFILES.values()}


def chosen_forms(
    url: str | None,
    api_key: str,
    home: Path | None,
    alias: str | None = None,
    engine: str = "",
    experts_on_disk: bool = False,
    brief: bool = False,
) -> dict[str, ChosenForm]:
    """Map each alias to the model format that a pull would choose. Empty if the agent at `url` returns an error.

    `alias` limits the result to one model. It may also be a hub repository or the id of a stored model. With `brief`,
    the choice is made by `listed_form`, for the short model list.
    """
    if url:
        try:
            query = given(
                model=alias, engine=engine or None, experts_on_disk=experts_on_disk or None, brief=brief or None
            )
            answer = get(url, api_key, "/models/forms", query)
            return {alias or each.alias: each for each in msgspec.convert(answer["forms"], list[ChosenForm])}
        except NoAgent:
            pass
        except MeshinferError:  # the pull or the load reports what is wrong with the model
            return {}
    topology = Topology.of([own_card(home)], ())
    if alias and alias not in CHOICES:
        return _chosen_on_hub(ModelId(alias), topology, engine)
    at_hand, aliases = files_at_hand(store_of(home)), [alias] if alias else CHOICES
    choose = listed_form if brief else partial(chosen_form, engine=engine, experts_on_disk=experts_on_disk)
    return {each: choose(each, topology, at_hand) for each in aliases}


def _chosen_on_hub(model_id: ModelId, topology: Topology, engine: str) -> dict[str, ChosenForm]:
    from meshinfer.models.progress import ProgressObserver  # noqa: PLC0415
    from meshinfer.models.sources.hub_headers import describe_on_hub  # noqa: PLC0415 - the hub's library is slow to import

    with suppress(MeshinferError):  # the pull reports any error later
        if chosen := chosen_on_hub(model_id, topology, lambda each: describe_on_hub(each, ProgressObserver()), engine):
            return {model_id: chosen}
    return {}


def with_form[Result](
    alias: str,
    action: Callable[[str], Result],
    url: str | None,
    api_key: str,
    home: Path | None,
    *,
    wanted: str = "",
    offers_llama: bool = False,
    must_fit: bool = False,
    experts_on_disk: bool = False,
    asks: bool = False,
    use_disk: Callable[[], None] | None = None,
    predicts: bool = False,
) -> Result:
    """Call `action` with the id of the best model format for the mesh, or of a fallback if that is unavailable.

    Args:
        alias: a key of `FORMS`, or the id of a repository of the hub.
        action: pulls or plans a model.
        url: the agent's URL; None if none runs.
        api_key: the agent's API key.
        home: the value of `--home`.
        wanted: the name of the format to use, or empty for the best one.
        offers_llama: offer to install a missing extra. Set it only if the agent runs on this machine.
        must_fit: raise NoRoom if no format runs, or if it needs consent and no user can be asked.
        experts_on_disk: the user has already allowed experts on disk.
        asks: ask a user at a terminal about trade-offs too, such as fewer bits, and not only about installations.
        use_disk: is called if the user accepts experts on the disk.
        predicts: `action` prints a prediction, so the note has none.
    """

    def choose() -> ChosenForm | None:
        with err.status(f"planning {printable(alias)} …"):
            found = chosen_forms(url, api_key, home, alias, _ENGINE_FOR.get(wanted, ""), experts_on_disk).get(alias)
        # A stored model is returned whatever the options are.
        suits = found and wanted in {"", found.form} and (found.suits_disk or not experts_on_disk)
        return found if suits else None

    if (chosen := choose()) is None:
        name = wanted or (GGUF_FORM if experts_on_disk else MLX_FORM)
        return action(next((form.model_id for form in FORMS.get(alias, ()) if form.name == name), alias))
    # A user who has already allowed experts on disk is asked only about installing an extra.
    is_open = chosen.needs_llama or chosen.needs_vlm or (chosen.offer and not experts_on_disk)
    extra = _extra_for_here(chosen, url, api_key) if is_open and offers_llama else ""
    if not is_open and chosen.from_disk:
        _print_note(chosen.note)
    elif is_open and can_ask() and (asks or (extra and not chosen.is_compromise)):
        chosen = _as_user_decides(chosen, extra, choose, home, api_key)
        if chosen.from_disk and use_disk:
            use_disk()
    else:
        if must_fit or (asks and experts_on_disk and chosen.runs is False):
            chosen.require_fit()
        chosen = chosen.unasked()
        _print_note(" ".join(chosen.note.replace(chosen.figures, "").split()) if predicts else chosen.note)
    try:
        return action(chosen.model_id)
    except MeshinferError as first:
        if chosen.fallback_id is None or not is_unavailable(first):
            raise
        _print_note(fallback_note(first, chosen.fallback_id))
        try:
            return action(chosen.fallback_id)
        except MeshinferError as second:
            raise error_of_both(first, second) from None


def _as_user_decides(
    offered: ChosenForm, extra: str, choose: Callable[[], ChosenForm | None], home: Path | None, api_key: str
) -> ChosenForm:
    """Ask the user to accept the `offered` model format, and return the format to pull.

    If the user accepts, `extra` is installed. Raises Refused if the user declines the download.
    """
    unasked = offered.unasked()
    runs_without = bool(offered.gain) and (unasked != offered or not offered.extra)
    if extra and runs_without and not offered.is_compromise:
        is_accepted = _confirm(offered, extra, f"Install {EXTRA_NAMES[extra]} here before the download?")
    elif _confirm(
        offered, extra, f"Install {EXTRA_NAMES[extra]} here and download the model?" if extra else "Download it?"
    ):
        is_accepted = True
    else:
        usual = " or ".join(f"`{offered.alias}:{form.name}`" for form in FORMS.get(offered.alias, ()))
        do = f"to choose the files yourself, pull {usual}" if usual else _WHAT_FITS
        raise Refused("nothing was downloaded", do=do)
    if not extra:
        return offered
    if is_accepted and _install(extra, home, api_key, is_needed=not runs_without):
        # Choose again: the new engine's devices may favour a model format that needs no consent.
        return again if (again := choose()) and not (again.offer or again.refusal) else offered
    _print_note(f"Going on without {EXTRA_NAMES[extra]}. `{install_command(extra)}` adds it later.")
    return unasked


def advise_if_slow(
    model: str, url: str, api_key: str, home: Path | None, use_disk: Callable[[], None] | None = None, wanted: str = ""
) -> None:
    """Before a stored model is loaded, offer to install an extra that it needs or that would speed it up.

    If there is nothing to offer, print the planner's advice on a faster format. With `use_disk`, reading experts from
    disk is offered too. `use_disk` and `wanted` have the same meaning as in `with_form`.
    """
    try:
        loaded = get(url, api_key, "/instance")
    except MeshinferError:  # loading the model reports the error later
        return
    if any(each["model_id"] == model for each in loaded["instances"]) or waiting_text(
        model, loaded.get("waiting_for", ())
    ):
        return
    chosen = chosen_forms(url, api_key, home, model, _ENGINE_FOR.get(wanted, "")).get(model) if can_ask() else None
    if chosen and chosen.offer and not 0 < chosen.gain < WORTH_REMINDING and (use_disk or not chosen.from_disk):
        _offer_for_stored(chosen, _extra_for_here(chosen, url, api_key), home, api_key, use_disk)
    elif (own := own_card(home)).main_device.arithmetic.converts_weights or own.idle_gpu_bytes is not None:
        with suppress(MeshinferError):
            for remark in get(url, api_key, "/instance/previews", {"model_id": model}).get("remarks", []):
                if remark["has_layers"] and remark["node_id"] in _own_ids(url, api_key):
                    _print_note(remark["explanation"])


def _offer_for_stored(
    chosen: ChosenForm, extra: str, home: Path | None, api_key: str, use_disk: Callable[[], None] | None
) -> None:
    if not (extra or chosen.from_disk):
        _print_note(chosen.offer)
    elif _confirm(chosen, extra, f"Install {EXTRA_NAMES[extra]} here?" if extra else "Run it from the disk?"):
        is_equipped = not extra or _install(extra, home, api_key, is_needed=not chosen.gain)
        if is_equipped and chosen.from_disk and use_disk:
            use_disk()
    elif not chosen.gain:
        raise Refused(f"{chosen.alias} was not loaded", do=_WHAT_FITS)


def _confirm(chosen: ChosenForm, extra: str, question: str) -> bool:
    _print_note(chosen.offer or chosen.note)
    if extra == LLAMA:
        _print_note("If no prebuilt llama.cpp suits this machine, it is compiled, which takes some minutes.")
    return typer.confirm(printable(question), default=chosen.tokens_per_second >= LEAST_TOKENS_PER_SECOND, err=True)


def _extra_for_here(chosen: ChosenForm, url: str | None, api_key: str) -> str:
    """The extra that must be installed on this machine for the chosen format, or an empty string.

    It may be needed to run this machine's layers, or to pull the model and read its tokenizer.
    """
    extra = chosen.extra or (LLAMA if _own_ids(url, api_key) & {*chosen.needs_llama} else "")
    return extra if extra in EXTRA_NAMES and extra not in installed_extras() else ""


def _install(extra: str, home: Path | None, api_key: str, *, is_needed: bool) -> bool:
    """Install an extra, and return whether that worked. A failure is raised if `is_needed`, and otherwise printed."""
    try:
        add_extra(extra, home_or_default(home), api_key)
    except MeshinferError as error:
        if is_needed:
            raise
        _print_note(str(error))
        return False
    return True


def _own_ids(url: str | None, api_key: str) -> set[str]:
    with suppress(NoAgent):
        return set(own_node_ids(url, api_key)) if url else {THIS_MACHINE}
    return {THIS_MACHINE}


def _print_note(note: str) -> None:
    if note:
        err.print(printable(note), markup=False, soft_wrap=True)
