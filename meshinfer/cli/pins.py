"""The names of pinned models, for `up --pin` and `config set pinned_models`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId, parse_model_id
from meshinfer.cli.hints import with_home
from meshinfer.cli.terminal import err

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def models_to_pin(home: Path | None, names: Sequence[str]) -> list[ModelId]:
    """The ids of these models. A partial name matches only this node's models, since the mesh is not known yet.

    Prints a warning for each unknown name. It is kept, because another node may have that model.

    Raises:
        MeshinferError: a name is invalid or ambiguous.
    """
    if not names:
        return []
    from meshinfer.cli.model_choice import id_or_name, model_among
    from meshinfer.models.catalogue import KNOWN

    held = _held(home)
    models = list(dict.fromkeys(parse_model_id(model_among(id_or_name(name), held)) for name in names))
    known = {*held, *(each.model_id for each in KNOWN)}
    for model in models:
        if model not in known:
            warning = (
                f"{model} matches no model of this node or the catalogue, so it pins only a model with exactly this "
                "name. `meshinfer list` shows the names."
            )
            err.print(with_home(warning, home), style="yellow", soft_wrap=True)
    return models


def _held(home: Path | None) -> list[ModelId]:
    from meshinfer.cli.models import store_of

    with suppress(BadInput):  # `config set` also works while the settings file has a mistake
        return [each.model_id for each in store_of(home).held()]
    return []
