"""Selects the agent that a command talks to, and resolves model names against its mesh.

1. The agent that `--api` or MESHINFER_API names.
2. Otherwise the agent of the home, at any address of its API.
3. If no home was named and its agent does not run: the agent at the default address.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import NoAgent, get
from meshinfer.cli.options import DEFAULT_API_URL, home_or_default
from meshinfer.transport.home_lock import agent_runs, api_of

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def agent_url(api: str | None, home: Path | None, *, updates: bool = True) -> str:
    """The URL of the agent that the options select. With `updates`, after `update_selected`.

    Raises:
        NoAgent: a home is named, and its agent does not run or is starting.
    """
    if updates:
        update_selected(api, home)
    if api:
        return api
    found = api_of(home_or_default(home))
    if found is None and home is not None:
        if agent_runs(home):
            raise NoAgent(f"the agent in {home} is starting", do="try again when `meshinfer up` has shown its address")
        raise NoAgent(
            f"no agent answers in {home}",
            do="start one with `meshinfer up`, or name another with --home, --api ADDRESS or MESHINFER_API",
        )
    return found or DEFAULT_API_URL


def update_selected(api: str | None, home: Path | None) -> None:
    """If the options select the home's agent and it runs other code, restart it or warn (`stale_agent`)."""
    place = home_or_default(home)
    own = api_of(place)
    if own and (not api or api.replace("//localhost:", "//127.0.0.1:").rstrip("/") == own):
        from meshinfer.cli.stale_agent import update_agent

        update_agent(place)


def mesh_model(url: str, api_key: str, name: str) -> str:
    """The id of the mesh's model that `name` or this part of a name means: `gpt` is `openai-community/gpt2`.

    If the mesh has no such model: the id that `name` stands for.

    Raises:
        NoAgent: there is no agent at `url`.
        UnknownModel: it can mean several models.
    """
    from meshinfer.cli.model_choice import model_among, whole_name
    from meshinfer.models.sources.other_stores import find_model

    held = mesh_model_ids(url, api_key)
    if model := whole_name(name, held):
        return model
    found = find_model(name)  # the agent takes it from the other program's store
    return found.model_id if found else model_among(name, held)


def mesh_model_ids(url: str, api_key: str) -> list[str]:
    """The ids of the mesh's models.

    Raises:
        NoAgent: there is no agent at `url`.
    """
    return [model["model_id"] for model in _models(url, api_key)]


def models_away(url: str, api_key: str) -> list[str]:
    """The ids of the models whose only laptops were lost in the last minutes."""
    return _models(url, api_key, "away")


def usable_context(url: str, api_key: str, model: str) -> int | None:
    """The maximum context of this model on this mesh, in tokens; None if the agent does not report it."""
    return next((each.get("context_length") for each in _models(url, api_key) if each["model_id"] == model), None)


def model_capabilities(url: str, api_key: str) -> dict[str, list[str]]:
    """What each model of the mesh does: `completion`, `vision`, `embedding` or `rerank`. Empty if the agent does not report it."""
    return {each["model_id"]: each.get("capabilities", []) for each in _models(url, api_key)}


def embedders(url: str, api_key: str) -> set[str]:
    """The mesh's embedding models and rerankers, which cannot chat."""
    return {model for model, can in model_capabilities(url, api_key).items() if can and "completion" not in can}


def _models(url: str, api_key: str, field: str = "models") -> list[Any]:
    try:
        return get(url, api_key, "/models").get(field, [])
    except NoAgent:
        raise
    except MeshinferError:  # the next request reports the error
        return []
