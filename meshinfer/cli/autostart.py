"""Provides what a command needs to generate: a running agent, the model's files, and the loaded model."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from rich.text import Text

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import NoAgent, get
from meshinfer.cli.agent_lookup import mesh_model_ids, models_away, update_selected
from meshinfer.cli.background import LOG_NAME, await_others, ensure_agent
from meshinfer.cli.forms import advise_if_slow, with_form
from meshinfer.cli.load import Loader
from meshinfer.cli.model_choice import id_or_name, model_to_get
from meshinfer.cli.models import get_model, pull_by_agent, store_of
from meshinfer.cli.options import DEFAULT_API_URL, home_or_default
from meshinfer.cli.settings_file import settings_of
from meshinfer.cli.stale_agent import warn_of_other_version
from meshinfer.cli.streaming import Dials
from meshinfer.cli.terminal import Steps, err, home_option
from meshinfer.mesh.address_book import AddressBook
from meshinfer.models.catalogue import alias_of, open_alias
from meshinfer.models.pull import is_path
from meshinfer.models.sources.other_stores import find_model, found_models
from meshinfer.transport.home_lock import agent_runs, api_of
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE


def provide_agent(api: str | None, home: Path | None, api_key: str) -> str:
    """The URL of the agent that the options select, as in `agent_lookup`. If none runs, the home's is started."""
    update_selected(api, home)
    if api:
        return api
    place = home_or_default(home).absolute()
    if home is None and not agent_runs(place):
        with suppress(MeshinferError):
            get(DEFAULT_API_URL, api_key, "/node_id")
            warn_of_other_version(DEFAULT_API_URL, api_key)
            return DEFAULT_API_URL
    expects_others = _expects_others(place)
    url, is_new = ensure_agent(place, api_key)
    if is_new:
        _print_started(url, place)
        if expects_others:
            await_others(url, api_key)
    return url


def _expects_others(home: Path) -> bool:
    """Whether the home has met other nodes, or has joined a mesh without having run since."""
    if api_of(home):
        return False
    settings = settings_of(home)
    is_invited = "@" in os.environ.get(JOIN_CODE_VARIABLE, "")
    if settings.peers or settings.mesh_key_file or is_invited or AddressBook(home / "address-book.json").entries():
        return True
    return _has_new_code(home)


def _has_new_code(home: Path) -> bool:
    """Whether the join code was stored after the last start in the background."""
    code, log = home / "join-code", home / LOG_NAME
    return code.exists() and (not log.exists() or log.stat().st_mtime < code.stat().st_mtime)


def _print_started(url: str, home: Path) -> None:
    option = home_option(home)
    err.print("The agent is now running in the background.")
    for label, text in (
        ("Page and API", url),
        ("Add a laptop", f"meshinfer invite{option}"),
        ("Stop it", f"meshinfer leave{option}"),
        ("Log", str(home / LOG_NAME)),
    ):
        err.print(Text(f"  {label:<14}", style="dim") + Text(text), soft_wrap=True)


def provide_model(
    name: str, url: str, api_key: str, home: Path | None, *, must_fit: bool = False, form: str = ""
) -> str:
    """The id of the model that `name` means. If the mesh lacks it, it is pulled to the node at `url`.

    With `must_fit`, a GGUF model that is larger than the mesh's memory is refused before its download. `form` is the form of
    a catalogue's model to pull, instead of the fastest one.

    Raises:
        MeshinferError: the name is unknown or ambiguous, or the pull fails.
    """
    place = home_or_default(home)
    is_own = (api_of(place) or "") == url.replace("//localhost:", "//127.0.0.1:")
    held = mesh_model_ids(url, api_key)
    if name not in held:  # a gap must not start a download
        held += models_away(url, api_key)
    found = (
        {each.name: each.model_id for each in found_models() if not each.problem or each.name == name} if is_own else {}
    )
    what = name if is_path(name) else model_to_get(name, held, found)

    def pull(what: str) -> str:
        if is_own:
            return get_model(what, place, api_key, check_for_update=False, must_fit=must_fit).card.model_id
        if is_path(what):
            raise NoAgent(f"the agent at {url} cannot read {what}", do=f"run `meshinfer pull {what}` on its machine")
        return pull_by_agent(url, api_key, {"model": what})

    if (model := found.get(what, what)) not in held:
        if alias := open_alias(name, what):
            return with_form(alias, pull, url, api_key, home, wanted=form, offers_llama=is_own)
        model = pull(what)
    if is_own:
        advise_if_slow(model, url, api_key, home)
    return model


def model_to_pull(what: str, home: Path | None, api_key: str) -> str:
    """The full name of the model to pull, if `what` is a partial name.

    Raises:
        UnknownModel: it matches several models.
    """
    if is_path(what):
        return what
    if other := find_model(what):  # an alias also finds its forms, among which the pull has yet to choose
        return id_or_name(what) if open_alias(what, id_or_name(what)) and alias_of(other.model_id) else what
    place = home_or_default(home)
    held: list[str] = [each.model_id for each in store_of(home).held()]
    if url := api_of(place):
        held += mesh_model_ids(url, api_key)
    found = found_models()
    taken = {each.model_id for each in found}
    others = [each for each in held if each not in taken or each == what]
    return model_to_get(what, others, [each.name for each in found], prefer_held=False)


def preload(dials: Dials) -> None:
    """Load the model before the first question is typed."""
    with Steps() as steps:
        Loader(dials.url, dials.api_key, dials.model).ready({"model_id": dials.model}, lambda _: True, steps.tell)
