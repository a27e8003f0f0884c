"""Selects the agent that a command talks to, and resolves model names against its mesh.

The agent is chosen in this order:

1. The agent at the address in `--api` or MESHINFER_API.
2. The agent that runs in the home directory, wherever its API listens.
3. The agent at the default address, unless the user has specified a home.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from meshinfer import __version__
from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.cli.agent_client import NoAgent, get
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.options import DEFAULT_API_URL, home_or_default
from meshinfer.transport.home_lock import agent_runs, api_of, models_of

if TYPE_CHECKING:
    from meshinfer.api.naming.model_names import MeantModel, ModelNames
    from meshinfer.models.store import ModelStore

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def agent_url(api: str | None, home: Path | None, *, updates: bool = True) -> str:
    """The URL of the agent that the options select. With `updates`, an outdated agent may be restarted first.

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
            raise NoAgent(f"the agent in {home} is starting", do="try again in a moment")
        raise NoAgent(
            f"no agent answers in {home}",
            do="start one with `meshinfer up`, or name another with --home, --api ADDRESS or MESHINFER_API",
        )
    return found or DEFAULT_API_URL


def update_selected(api: str | None, home: Path | None) -> None:
    """If the options select the home's agent and it runs a different build, restart it or print a warning."""
    place = home_or_default(home)
    own = api_of(place)
    if own and (not api or api.replace("//localhost:", "//127.0.0.1:").rstrip("/") == own):
        from meshinfer.cli.agents.stale_agent import update_agent

        update_agent(place)


def require_updated_agent(url: str, api_key: str, harm: str) -> None:
    """Raise Refused if the agent runs an earlier release. It may give a command another meaning, and do `harm`."""
    from meshinfer.cli.agents.stale_agent import running_version
    from meshinfer.system.kit.contents import release_of

    release, _, digest = running_version(url, api_key).partition("+")
    if digest and release_of(release) < release_of(__version__):  # a simulated agent has no build
        what = f"the agent still runs {release}, which may {harm}"
        raise Refused(what, do="run `meshinfer restart` on its laptop first, or `meshinfer update`")


def mesh_model(url: str, api_key: str, name: str) -> str:
    """Resolve a full or partial name to the id of a model on the mesh: `gpt` gives `openai-community/gpt2`.

    If the mesh has no such model, `name` is resolved as a catalogue or hub name instead.

    Raises:
        NoAgent: there is no agent at `url`.
        UnknownModel: `name` matches several models.
    """
    return meant_model(url, api_key, name).model_id


def meant_model(url: str, api_key: str, name: str) -> MeantModel:
    """Resolve a name like `mesh_model`, but also return the name of a user-defined model."""
    from meshinfer.cli.agents.model_choice import meant_among

    return meant_among(name, mesh_names(url, api_key))


def mesh_names(url: str, api_key: str, more: Iterable[str] = ()) -> ModelNames:
    """Return a name resolver for the mesh's models and the ids in `more`.

    It has no settings for user-defined models.
    """
    import msgspec

    from meshinfer.api.naming.model_names import ModelNames
    from meshinfer.wire.model_records import ModelRecord

    answer = _catalogue(url, api_key)
    held = [*(each["model_id"] for each in answer.get("models", ())), *answer.get("away", ()), *more]
    return ModelNames(held, msgspec.convert(answer.get("names", []), list[ModelRecord]))


def home_names(home: Path | None, api_key: str, stored: Iterable[str]) -> ModelNames:
    """Return a name resolver for the `stored` model ids, and for the mesh's models if the home's agent is running."""
    from meshinfer.api.naming.model_names import ModelNames
    from meshinfer.models.lineage import shared_id
    from meshinfer.node.records.files import read_records
    from meshinfer.wire.model_records import NAMESAKE, ModelRecord

    if url := api_of(place := home_or_default(home)):
        mesh = mesh_names(url, api_key, stored)
        stored, namesakes = mesh.held, [each for each in mesh.records if each.kind == NAMESAKE]
    else:
        renamed = (each.info.card.model_id for each in store_of(home).manifests() if each.keeps_name)
        namesakes = [ModelRecord(NAMESAKE, shared_id(each), each) for each in renamed]
    return ModelNames(stored, [*read_records(place), *namesakes])


def weights_of(url: str, api_key: str, model: str) -> str:
    """Return the id of the weights that a resolved model name uses.

    The id differs from the name for a user-defined model, or if two models share that name.
    """
    return _own_models(_catalogue(url, api_key)).get(model, model)


def own_parameters(url: str, api_key: str, model: str) -> dict[str, Any]:
    """The parameters of a model's Modelfile."""
    return model_defaults(url, api_key, model).get("parameters", {})


def model_defaults(url: str, api_key: str, model: str) -> dict[str, Any]:
    """A model's `parameters`, its recommended `sampling`, and whether it `thinks`, as far as the agent reports them."""
    with suppress(MeshinferError):  # if the agent is failing, the command's next request reports that
        return get(url, api_key, f"/v1/models/{quote(model)}").get("meshinfer", {})
    return {}


def mesh_model_ids(url: str, api_key: str) -> list[str]:
    """The ids of the mesh's models.

    Raises:
        NoAgent: there is no agent at `url`.
    """
    return [model["model_id"] for model in _catalogue(url, api_key).get("models", ())]


def in_other_programs(url: str, api_key: str) -> list[dict[str, Any]]:
    """The entries of `/v1/models` that only Ollama or LM Studio holds. Such a model is imported on first use."""
    with suppress(MeshinferError):  # if the agent is failing, the command's next request reports that
        return [each for each in get(url, api_key, "/v1/models")["data"] if each.get("meshinfer", {}).get("program")]
    return []


def running_batches(url: str, api_key: str) -> list[dict[str, Any]]:
    """The mesh's running batches. Those of others have handles in place of their ids."""
    with suppress(MeshinferError):  # they are unknown while the node has not met the others yet
        return get(url, api_key, "/v1/batches", {"limit": 10_000, "max_ended": 0, "others": True})["data"]
    return []


def usable_context(url: str, api_key: str, model: str) -> int | None:
    """The maximum context of this model on this mesh, in tokens; None if the agent does not report it."""
    return _by_name(url, api_key).get(model, {}).get("context_length")


def model_capabilities(url: str, api_key: str) -> dict[str, list[str]]:
    """What each model of the mesh does: `completion`, `vision`, `embedding` or `rerank`. Empty if the agent does not report it."""
    return {name: each.get("capabilities", []) for name, each in _by_name(url, api_key).items()}


def embedders(url: str, api_key: str) -> set[str]:
    """The mesh's embedding models and rerankers, which cannot chat."""
    return {model for model, can in model_capabilities(url, api_key).items() if can and "completion" not in can}


def _by_name(url: str, api_key: str) -> dict[str, Any]:
    """The `/models` entries, keyed both by model id and by the names of user-defined models."""
    answer = _catalogue(url, api_key)
    by_id = {each["model_id"]: each for each in answer.get("models", ())}
    return by_id | {name: by_id[model] for name, model in _own_models(answer).items() if model in by_id}


def _own_models(answer: Any) -> dict[str, str]:
    own = (each for each in answer.get("names", ()) if each["kind"] in ("own", "namesake"))
    return {each["key"]: each["model_id"] for each in own if each["model_id"]}


def _catalogue(url: str, api_key: str) -> Any:
    try:
        return get(url, api_key, "/models")
    except NoAgent:
        raise
    except MeshinferError:  # if the agent is failing, the command's next request reports that
        return {}


def store_of(home: Path | None) -> ModelStore:
    """The model store of a home: that of its running agent, or else the one in its settings."""
    from meshinfer.models.store import ModelStore

    settings = settings_of(home)
    return ModelStore(models_of(settings.home) or settings.models_path, settings.home)
