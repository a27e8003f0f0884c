"""The coding agents that `launch` and `connect` know, and the models that suit them.

Each agent is configured through its documented environment variables and arguments. Its own configuration is not changed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from meshinfer.api.clients import AGENT_TIMEOUT_MS, CLAUDE_VARIABLES, OPENCODE_TIMEOUTS, output_limit
from meshinfer.base.errors import BadInput, MeshinferError, UnknownModel
from meshinfer.cli.agent_client import get
from meshinfer.cli.agent_lookup import embedders, mesh_names, usable_context
from meshinfer.cli.terminal import err

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

_CODING_MODELS = {"qwen3-coder-next": 24, "qwen3-coder-30b-a3b": 96, "qwen3.5-9b": 32, "qwen3.5-4b": 32}
"""Models of the catalogue with tool calls and a long context, largest first, with their KiB of KV cache per token."""
_MEMORY_PER_FILE_BYTE = 1.25
"""For the runners, and for the GGUF form, which can be a tenth larger."""


@dataclass(frozen=True, slots=True)
class Served:
    """A loaded model, and the node that serves it."""

    address: str
    key: str
    model: str
    context_tokens: int
    takes_images: bool = False


@dataclass(frozen=True, slots=True)
class Start:
    """What a coding agent is started with."""

    environment: Mapping[str, str]
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CodingAgent:
    program: str
    install: str
    start: Callable[[Served], Start]
    least_context_tokens: int = 32768
    """Its first prompt, what it keeps free, and about 20,000 tokens to work in."""


def _claude(served: Served) -> Start:
    models = ("MODEL", *(f"DEFAULT_{size}_MODEL" for size in ("HAIKU", "SONNET", "OPUS")))
    elsewhere = ("ANTHROPIC_API_KEY", *(f"CLAUDE_CODE_USE_{cloud}" for cloud in ("BEDROCK", "VERTEX", "FOUNDRY")))
    environment = {
        "ANTHROPIC_BASE_URL": served.address,
        **{f"ANTHROPIC_{name}": served.model for name in models},
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(served.context_tokens),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(output_limit(served.context_tokens)),
        **CLAUDE_VARIABLES,
        **dict.fromkeys(elsewhere, ""),
    }
    # Variables in the user's settings.json would replace those of the process. The key stays out of the arguments, which
    # other users of the machine can read.
    return Start({**environment, "ANTHROPIC_AUTH_TOKEN": served.key}, ("--settings", json.dumps({"env": environment})))


def _codex(served: Served) -> Start:
    provider = {
        "name": "meshinfer",
        "base_url": f"{served.address}/v1",
        "env_key": "MESHINFER_API_KEY",
        "wire_api": "responses",
        "stream_idle_timeout_ms": AGENT_TIMEOUT_MS,
    }
    settings = {
        "model": json.dumps(served.model),
        "model_provider": '"meshinfer"',
        "model_context_window": str(served.context_tokens),
        **{f"model_providers.meshinfer.{name}": json.dumps(value) for name, value in provider.items()},
    }
    return Start(
        {"MESHINFER_API_KEY": served.key},
        tuple(word for name, value in settings.items() for word in ("-c", f"{name}={value}")),
    )


def _opencode(served: Served) -> Start:
    model = f"meshinfer/{served.model}"
    limit = {"context": served.context_tokens, "output": output_limit(served.context_tokens)}
    images = {"attachment": True, "modalities": {"input": ["text", "image"], "output": ["text"]}}
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "name": "meshinfer",
        "options": {"baseURL": f"{served.address}/v1", "apiKey": served.key, **OPENCODE_TIMEOUTS},
        "models": {served.model: {"limit": limit, **(images if served.takes_images else {})}},
    }
    configuration = {"model": model, "small_model": model, "provider": {"meshinfer": provider}}
    return Start({"OPENCODE_CONFIG_CONTENT": json.dumps(configuration)})


CODING_AGENTS: Mapping[str, CodingAgent] = {
    "claude": CodingAgent("claude", "npm install -g @anthropic-ai/claude-code", _claude, 65536),
    "codex": CodingAgent("codex", "npm install -g @openai/codex", _codex),
    "opencode": CodingAgent("opencode", "npm install -g opencode-ai", _opencode),
}


def models_to_use(url: str, api_key: str) -> list[str]:
    """The loaded language models, or all of the mesh if none is loaded, or else those of other programs."""
    from meshinfer.models.catalogue import companions_among

    instances = get(url, api_key, "/instance")["instances"]
    others = embedders(url, api_key)
    loaded = {each["model_id"] for each in instances if each["state"] != "broken"} - others
    listed = [] if loaded else get(url, api_key, "/v1/models")["data"]
    found = [each for each in listed if each.get("meshinfer", {}).get("program")]  # only in Ollama or LM Studio
    ids = loaded or {each.get("root", each["id"]) for each in listed if each not in found} - others
    if not ids:
        return sorted(each["id"] for each in found if "completion" in each["meshinfer"]["capabilities"])
    ids = loaded or ids - companions_among(ids)
    names = mesh_names(url, api_key)
    return sorted(name for each in ids for name in (names.listed(each) if names.is_unlisted(each) else [each]))


def warn_of_short_context(agent: CodingAgent, url: str, api_key: str, model: str, context_tokens: int) -> None:
    """If the context is too short for the coding agent, say so, and name a remedy that suits the mesh."""
    least = agent.least_context_tokens
    if context_tokens >= least:
        return
    if (usable_context(url, api_key, model) or 0) >= least:
        remedy = "Leave out --context"
    elif better := _coding_model(url, api_key, least, instead_of=model):
        remedy = f"{better} should fit this mesh: `meshinfer pull {better}`, then add `--model {better}`"
    else:
        remedy = "Free some memory or add a laptop, for a model with a longer context"
    cause = f"A context of {context_tokens} tokens is too short for {agent.program}, which needs {least} for most tasks"
    err.print(f"{cause}. {remedy}.", style="yellow", soft_wrap=True)


def _coding_model(url: str, api_key: str, context_tokens: int, instead_of: str = "") -> str | None:
    """The alias of the largest model for coding agents that the mesh's memory holds with this context."""
    from meshinfer.models.catalogue import FORMS, alias_of

    try:
        nodes = get(url, api_key, "/topology")["nodes"].values()
    except MeshinferError:  # advice must not prevent the start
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
