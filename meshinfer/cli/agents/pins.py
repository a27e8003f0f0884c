"""Resolves the names of pinned models before the mesh is known, for `up --pin` and `config set`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.terminal import err, with_home

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def models_to_pin(home: Path | None, names: Sequence[str]) -> list[ModelId]:
    """Resolve names to model ids. A partial name matches only this node's models, as the mesh is not known yet.

    An unknown name causes a warning but stays in the result, because another node may have that model.

    Raises:
        MeshinferError: a name is invalid or ambiguous.
    """
    if not names:
        return []
    from meshinfer.api.naming.model_names import ModelNames
    from meshinfer.cli.agents.model_choice import meant_among
    from meshinfer.models.catalogue import ALL_KNOWN
    from meshinfer.node.records.files import read_records

    held = _held(home)
    here = ModelNames(held, read_records(home_or_default(home)))
    meant = [meant_among(name, here) for name in names]
    models = list(dict.fromkeys(parse_model_id(each.model_id) for each in meant))
    known = {*held, *(each.model_id for each in ALL_KNOWN), *(each.model_id for each in meant if each.found)}
    for model in models:
        if model not in known:
            warning = (
                f"{model} matches no model of this node or the catalogue, so it pins only a model with exactly this "
                "name. `meshinfer list` shows the names."
            )
            err.print(with_home(warning, home), style="yellow", soft_wrap=True)
    return models


def pins_at_hand(home: Path | None, model_ids: Sequence[ModelId]) -> tuple[ModelId, ...]:
    """Return the pinned model ids without duplicates, preferring locally stored models.

    If a stored model's id equals a catalogue alias, it is pinned instead of the alias's catalogue model, unless that is
    stored too.
    """
    if not model_ids:
        return ()
    from meshinfer.cli.agents.model_choice import id_or_name

    held = _held(home)
    resolved = {id_or_name(own): own for own in held} | {own: own for own in held}
    return tuple(dict.fromkeys(resolved.get(model_id, model_id) for model_id in model_ids))


def _held(home: Path | None) -> list[ModelId]:

    with suppress(BadInput):  # `config set` also works while the settings file is invalid
        return [each.model_id for each in store_of(home).held()]
    return []
