"""Provides what a command needs to generate: a running agent, the model's files, and the loaded model."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path

from rich.text import Text

from meshinfer.base.errors import Forbidden, MeshinferError
from meshinfer.cli.agent_client import NoAgent, get
from meshinfer.cli.agents.agent_lookup import home_names, mesh_names, store_of, update_selected, weights_of
from meshinfer.cli.agents.background import LOG_NAME, await_others, ensure_agent
from meshinfer.cli.agents.instances import Loader
from meshinfer.cli.agents.model_choice import id_or_name, model_to_get, name_to_get
from meshinfer.cli.agents.stale_agent import warn_of_other_version
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.cli.model_files.forms import advise_if_slow, with_form
from meshinfer.cli.model_files.pulled_names import keep_name, name_to_list
from meshinfer.cli.model_files.pulling import get_model, pull_by_agent
from meshinfer.cli.options import DEFAULT_API_URL, home_or_default
from meshinfer.cli.output.terminal import Steps, err, home_option
from meshinfer.mesh.address_book import AddressBook
from meshinfer.models.catalogue import alias_of, is_alias, open_alias
from meshinfer.models.ollama_names import is_of_ollama
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.sources.other_stores import find_model, found_models
from meshinfer.transport.home_lock import agent_runs, api_of
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE


def provide_agent(api: str | None, home: Path | None, api_key: str) -> str:
    """The URL of the agent that `--api` or `--home` selects. Starts a background agent in the home if none runs."""
    update_selected(api, home)
    if api:
        return api
    place = home_or_default(home).absolute()
    if home is None and not agent_runs(place):
        with suppress(MeshinferError):
            get(DEFAULT_API_URL, api_key, "/instance")  # another account's agent answers this too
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
    """Whether an agent about to start should expect peers: some are configured or known, or the join code is new."""
    if api_of(home):
        return False
    settings = settings_of(home)
    is_invited = "@" in os.environ.get(JOIN_CODE_VARIABLE, "")
    if settings.peers or settings.mesh_key_file or is_invited or AddressBook(home / "address-book.json").entries():
        return True
    return _has_new_code(home)


def _has_new_code(home: Path) -> bool:
    """Whether the join code file is newer than the background agent's log, so that no such agent has used it yet."""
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


def is_home_agent(url: str, home: Path | None) -> bool:
    return (api_of(home_or_default(home)) or "") == url.replace("//localhost:", "//127.0.0.1:")


def provide_model(
    name: str,
    url: str,
    api_key: str,
    home: Path | None,
    *,
    must_fit: bool = False,
    form: str = "",
    experts_on_disk: bool = False,
    use_disk: Callable[[], None] | None = None,
) -> str:
    """Resolve `name` to a model id or the name of a user-defined model.

    Missing weights are pulled to the node at `url`.

    With `must_fit`, a model that is larger than the mesh's memory is refused before its download. `form` selects the
    format of a catalogue model, instead of the fastest format. With `experts_on_disk`, the model need not fit in
    memory. With `use_disk`, a user at a terminal is offered a smaller quantisation or experts on disk; `use_disk` is
    called if the user chooses the disk.

    Raises:
        MeshinferError: the name is unknown or ambiguous, or the pull fails.
    """
    place = home_or_default(home)
    is_own, names = is_home_agent(url, home), mesh_names(url, api_key)
    found = (
        {each.name: each.model_id for each in found_models() if not each.problem or each.name == name} if is_own else {}
    )
    what = name if is_path(name) else name_to_get(name, names, found)
    resolved = None if is_path(name) else names.exact(what)
    what = resolved.model_id if resolved else what

    def accept_disk() -> None:
        nonlocal must_fit
        must_fit = False
        if use_disk:
            use_disk()

    def pull(what: str) -> str:
        if is_own:
            model_id = get_model(what, place, api_key, check_for_update=False, must_fit=must_fit).card.model_id
            keep_name(what if what in found else name, model_id, names, place, api_key)
            return model_id
        if is_path(what):
            raise NoAgent(f"the agent at {url} cannot read {what}", do=f"run `meshinfer pull {what}` on its machine")
        return pull_by_agent(url, api_key, {"model": what, "listed_as": name_to_list(name, what)})

    model = what if resolved else found.get(what, what)
    if model not in names.held or (names.is_unlisted(model) and not (resolved and resolved.own)):
        if not resolved and (alias := open_alias(name, what) or (what if must_fit and is_download(what) else "")):
            fit = {"must_fit": not experts_on_disk, "experts_on_disk": experts_on_disk, "asks": use_disk is not None}
            return with_form(
                alias, pull, url, api_key, home, wanted=form, offers_llama=is_own, use_disk=accept_disk, **fit
            )
        model = pull(what)
    if is_own:
        advise_if_slow(model, url, api_key, home, None if experts_on_disk else use_disk, form)
    return resolved.name if resolved else model


def is_download(what: str) -> bool:
    """Whether `what` is a hub repository that must be downloaded, because no other local program has a copy."""
    return "/" in what and not is_path(what) and not is_of_ollama(what) and find_model(what) is None


def model_to_pull(what: str, home: Path | None, api_key: str) -> str:
    """Expand a partial model name to the full name to pull. A path is returned unchanged.

    Raises:
        UnknownModel: it matches several models.
    """
    if is_path(what):
        return what
    names = home_names(home, api_key, [each.model_id for each in store_of(home).held()])
    if (resolved := names.exact(what)) and (resolved.own or not (is_alias(what) or "/" in what)):
        return resolved.model_id
    # Another program may store one format of a catalogue model. Resolve the alias through the catalogue anyway, so that
    # the pull can choose among all formats.
    if other := find_model(what):
        return id_or_name(what) if open_alias(what, id_or_name(what)) and alias_of(other.model_id) else what
    found = found_models()
    taken = {each.model_id for each in found}
    others = [each for each in names.held if each not in taken or each == what]
    return model_to_get(what, others, [each.name for each in found], prefer_held=False)


def preload(dials: Dials, *, is_optional: bool = False) -> None:
    """Load the model before the first question. A guest may not: if `is_optional`, that question then loads it."""
    with Steps() as steps, suppress(Forbidden) if is_optional else nullcontext():
        model_id = weights_of(dials.url, dials.api_key, dials.model)
        Loader(dials.url, dials.api_key, model_id).ready({"model_id": model_id}, lambda _: True, steps.tell)
