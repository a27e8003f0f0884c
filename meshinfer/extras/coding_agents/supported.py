"""The coding agents that `launch` and `connect` support, and the models that suit them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from meshinfer.base.errors import BadInput, MeshinferError, Refused, UnknownModel
from meshinfer.base.ids import ModelId
from meshinfer.cli.agent_client import get, post
from meshinfer.cli.agents.agent_lookup import embedders, mesh_names, usable_context
from meshinfer.cli.output.terminal import err
from meshinfer.extras.coding_agents import claude, codex, opencode, pi
from meshinfer.extras.coding_agents.places import Conflict, Invocation, Served, Start, proxies

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

_CODING_MODELS = {"qwen3-coder-next": 24, "qwen3-coder-30b-a3b": 96, "qwen3.5-9b": 32, "qwen3.5-4b": 32}
"""KiB of KV cache per token for each model that is recommended for coding agents, largest model first.

All are in the catalogue, and support tool calls and a long context.
"""
_MEMORY_PER_FILE_BYTE = 1.25
"""Memory needed per byte of model file. The margin covers the runners and GGUF files, which can be 10 % larger."""
_LEAST_RESPONSE_TOKENS = 1024
"""The room that a first request needs beside its prompt, for a task and a short response."""


@dataclass(frozen=True, slots=True)
class CodingAgent:
    program: str
    install: str
    start: Callable[[Served, Invocation], Start]
    own_conflicts: Callable[[Served, Invocation], Iterable[Conflict]]
    first_prompt_tokens: int
    """The size of its first request in an empty project."""
    least_context_tokens: int = 32768
    """Minimum useful context: the initial prompt, the tokens that the program reserves, and about 20,000 more."""
    shorter_prompts: Mapping[str, int] = field(default_factory=dict[str, int])
    """`first_prompt_tokens` with each argument that lowers it."""

    def prompt_tokens(self, user: Invocation) -> int:
        return min([self.first_prompt_tokens, *filter(None, map(self.shorter_prompts.get, user.arguments))])

    def conflicts(self, served: Served, user: Invocation) -> list[Conflict]:
        """The user's settings that select another provider or model, or route requests through a proxy."""
        found = [Conflict(name, "the environment") for name in proxies(served, user.environment)]
        return list(dict.fromkeys([*self.own_conflicts(served, user), *found]))


CODING_AGENTS: Mapping[str, CodingAgent] = {
    "claude": CodingAgent(
        "claude",
        "npm install -g @anthropic-ai/claude-code",
        claude.start,
        claude.conflicts,
        12_000,
        65536,
        {"--bare": 1200},
    ),
    "codex": CodingAgent("codex", "npm install -g @openai/codex", codex.start, codex.conflicts, 10_000),
    "opencode": CodingAgent("opencode", "npm install -g opencode-ai", opencode.start, opencode.conflicts, 8000),
    # pi needs 65,536 tokens, because it reserves 16,384 and never compacts the latest 20,000.
    "pi": CodingAgent("pi", "npm install -g @earendil-works/pi-coding-agent", pi.start, pi.conflicts, 2000, 65536),
}


def models_to_use(url: str, api_key: str) -> list[str]:
    """The language models that a coding agent could use.

    The result is the first non-empty group: loaded models, models stored in the mesh, or other programs' models.
    """
    from meshinfer.models.catalogue import companions_among

    instances = get(url, api_key, "/instance")["instances"]
    others = embedders(url, api_key)
    loaded = {each["model_id"] for each in instances if each["state"] != "broken"} - others
    listed = [] if loaded else get(url, api_key, "/v1/models")["data"]
    # Models that only Ollama or LM Studio stores.
    found = [each for each in listed if each["meshinfer"].get("program")]
    ids = loaded or {each["root"] for each in listed if each not in found} - others
    if not ids:
        return sorted(each["id"] for each in found if "completion" in each["meshinfer"]["capabilities"])
    ids = loaded or ids - companions_among(ids)
    names = mesh_names(url, api_key)
    return sorted(name for each in ids for name in (names.listed(ModelId(each)) if names.is_unlisted(each) else [each]))


def warn_of_short_context(agent: CodingAgent, url: str, api_key: str, model: str, context_tokens: int) -> None:
    """If the context is too short for the coding agent, say so, and name a remedy that suits the mesh."""
    least = agent.least_context_tokens
    if context_tokens >= least:
        return
    has_more = (usable_context(url, api_key, model) or 0) >= least
    remedy = "leave out --context" if has_more else _other_model(agent, url, api_key, model)
    cause = f"A context of {context_tokens} tokens is too short for {agent.program}, which needs {least} for most tasks"
    err.print(str(MeshinferError(cause, do=remedy)), style="yellow", soft_wrap=True)


def require_able_model(agent: CodingAgent, served: Served, user: Invocation, api_key: str) -> None:
    """Raise Refused if the model calls no tools, or if its context cannot hold the coding agent's first request."""
    url, model, capabilities = served.address, served.model, ["tools"]
    with suppress(MeshinferError):  # the load reports what is wrong with the model
        capabilities = post(url, api_key, "/api/show", {"model": model})["capabilities"]
    needed = agent.prompt_tokens(user) + _LEAST_RESPONSE_TOKENS
    if "tools" not in capabilities:
        what, has_more = f"{model} was not trained to call tools, without which {agent.program} cannot work", False
    elif served.context_tokens < needed:
        what = f"{agent.program}'s first request needs {needed} tokens, but the context has {served.context_tokens}"
        has_more = (usable_context(url, api_key, model) or 0) >= needed
    else:
        return
    remedy = "leave out --context" if has_more else _other_model(agent, url, api_key, model)
    raise Refused(what, do=f"{remedy}; --anyway starts it as it is")


def _other_model(agent: CodingAgent, url: str, api_key: str, model: str) -> str:
    if better := _coding_model(url, api_key, agent.least_context_tokens, instead_of=model):
        return f"take {better}, which should fit this mesh: `meshinfer pull {better}`, then add `--model {better}`"
    return f"free some memory or add a laptop, for a model such as {[*_CODING_MODELS][-1]} with a long context"


def _coding_model(url: str, api_key: str, context_tokens: int, instead_of: str = "") -> str | None:
    """The alias of the largest coding model that fits the mesh's memory with `context_tokens`, or None."""
    from meshinfer.models.catalogue import FORMS, alias_of

    try:
        nodes = get(url, api_key, "/topology")["nodes"].values()
    except MeshinferError:  # a failure to give advice must not prevent the launch
        return None
    memory_bytes = sum(node["memory_bytes"] for node in nodes if not (node["leaving"] or node.get("paused")))
    for alias, cache_kib in _CODING_MODELS.items():
        needed_bytes = FORMS[alias][0].size_bytes * _MEMORY_PER_FILE_BYTE + cache_kib * 1024 * context_tokens
        if needed_bytes <= memory_bytes and alias != alias_of(instead_of):
            return alias
    return None


def only_model(url: str, api_key: str, agent: CodingAgent) -> str:
    found = models_to_use(url, api_key)
    if not found:
        alias = _coding_model(url, api_key, agent.least_context_tokens) or [*_CODING_MODELS][-1]
        raise UnknownModel("the mesh has no model", do=f"get one, for example with `meshinfer pull {alias}`")
    if len(found) > 1:
        raise BadInput("several models could be used", expected=f"--model with one of {', '.join(found)}")
    return found[0]
