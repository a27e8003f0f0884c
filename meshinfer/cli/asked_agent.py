"""Decides to which agent a command sends its requests, and which of the mesh's models it means.

1. The agent that `--api` or MESHINFER_API names.
2. Otherwise the agent of the home, at any address of its API.
3. If no home was named and its agent does not run: the agent at the default address.
"""

from __future__ import annotations

from pathlib import Path

from meshinfer.cli.options import DEFAULT_API_URL, home_or_default

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def agent_url(api: str | None, home: Path | None) -> str:
    """The URL of the agent that the options select.

    Raises:
        NoAgent: a home is named, and its agent does not run or is starting.
    """
    from meshinfer.cli.agent_client import NoAgent
    from meshinfer.transport.home_lock import agent_runs, api_of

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


def mesh_model(url: str, api_key: str, name: str) -> str:
    """The id of the mesh's model that `name` or this part of a name means: `gpt` is `openai-community/gpt2`.

    If the mesh has no such model: the id that `name` stands for.

    Raises:
        NoAgent: there is no agent at `url`.
        UnknownModel: it can mean several models.
    """
    from meshinfer.cli.model_choice import model_among

    return model_among(name, mesh_model_ids(url, api_key))


def mesh_model_ids(url: str, api_key: str) -> list[str]:
    """The ids of the mesh's models.

    Raises:
        NoAgent: there is no agent at `url`.
    """
    from meshinfer.base.errors import MeshinferError
    from meshinfer.cli.agent_client import NoAgent, get

    try:
        return [model["model_id"] for model in get(url, api_key, "/models")["models"]]
    except NoAgent:
        raise
    except MeshinferError:  # the request that follows will say what is wrong
        return []
