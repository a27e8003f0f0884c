"""The names under which pulled models are listed."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from meshinfer.api.naming.model_names import ModelNames
from meshinfer.base.ids import ModelId
from meshinfer.cli.agent_client import NoAgent
from meshinfer.cli.agents.agent_lookup import mesh_names
from meshinfer.cli.agents.model_choice import id_or_name, whole_model
from meshinfer.models.catalogue import alias_of
from meshinfer.models.sources.hub_address import is_path
from meshinfer.models.sources.quantisations import split_tag
from meshinfer.node.records.files import stamped, write_records
from meshinfer.transport.home_lock import api_of


def keep_name(typed: str, model_id: str, before: ModelNames, home: Path, api_key: str) -> None:
    """Record the name under which a model was pulled, for model lists. `before` holds the names before the pull."""
    resolved = before.exact(typed)
    name = typed if resolved and resolved.own else name_to_list(typed, model_id)
    if records := before.after_pull(name, ModelId(model_id)):
        with suppress(OSError, NoAgent):  # on failure, the model is still usable by its id
            write_records(home, stamped(records, before.records))
            if url := api_of(home):
                mesh_names(url, api_key)  # this request makes the agent read the new records


def name_to_list(typed: str, model_id: str) -> str:
    """The name under which to list a pulled model.

    This is `typed` if the user typed a full name. For a path or a partial name, it is the model's catalogue alias.
    """
    resolved = None if is_path(typed) else whole_model(typed, ModelNames([model_id]))
    if resolved and resolved.model_id == model_id:
        return typed
    # If the user typed a repository without a tag and accepted a smaller quantisation, list that quantisation under the
    # repository's name.
    repository = split_tag(model_id)[0]
    return repository if id_or_name(typed) == repository else alias_of(model_id)
