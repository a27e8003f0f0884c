"""Parses the arguments of `--compare` and `--placement`: a saved run, a saved placement, or a placement id."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agent_client import get
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.report import Report, from_json, read_json
from meshinfer.system.terminal import STDIN_PATH

_ID = re.compile(r"[0-9a-f]{6,32}")
"""A placement's id, or its beginning."""

Placement = dict[str, Any]
"""The JSON of a placement, as in previews and in `POST /instance`."""


def is_placement_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def read_side(text: str) -> Report | Placement | str:
    """The saved run or placement in the file `text`, or `text` itself if it is an id.

    Raises:
        BadInput: it is neither.
    """
    path = Path(STDIN_PATH if text == "-" else text)
    if path.exists() and not path.is_dir():  # pipes too
        value = read_json(path)
        if isinstance(value, dict) and "meshinfer_bench" in value:
            return from_json(value, text)
        return _placement_in(value, text)
    if is_placement_id(text):
        return text
    raise BadInput(
        f"{text!r} is neither a file nor a placement id",
        expected="a run saved with `--save`, a file from `meshinfer plan --json`, or an id from `meshinfer plan`",
    )


def _placement_in(value: Any, named: str) -> Placement:
    """A placement by itself, that of a preview, or the best one of a saved plan."""
    if isinstance(value, dict):
        for preview in value.get("previews") or ():
            if preview.get("error") is None and preview.get("placement"):
                return preview["placement"]
        placement = value.get("placement", value)
        if isinstance(placement, dict) and {"model_id", "seats", "context_tokens", "concurrency"} <= placement.keys():
            return placement
    raise BadInput(
        f"{named} contains neither a placement nor a saved run",
        expected="a run saved with `meshinfer bench --save`, or a file from `meshinfer plan --json`",
    )


def placement_named(agent: Agent, model: str, placement_id: str) -> Placement:
    """The placement whose id begins with this: of a running instance, or one that `meshinfer plan MODEL …` has shown.

    Raises:
        BadInput: there is none, or more than one.
    """
    instances = get(agent.url, agent.api_key, "/instance")["instances"]
    previews = get(agent.url, agent.api_key, "/instance/previews", {"model_id": model})["previews"]
    with suppress(MeshinferError):  # an agent of an earlier release
        shown = get(agent.url, agent.api_key, "/instance/previews/latest")["placements"]
        previews += [{"model_id": each["model_id"], "placement": each} for each in shown]
    candidates = [each["placement"] for each in (*instances, *previews) if each["model_id"] == model]
    found = {
        each["placement_id"]: each for each in candidates if each and each["placement_id"].startswith(placement_id)
    }
    if len(found) == 1:
        return next(iter(found.values()))
    raise BadInput(
        f"{len(found) or 'no'} placements of {model} have an id that begins with {placement_id}",
        do=f"`meshinfer plan {model}` shows the ids; the agent that was asked for them knows them until it ends",
    )
