"""Connects to the agent that runs a batch, and builds the part of the request that all rows share."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from meshinfer.base.errors import BadInput, MeshinferError, NoChatTemplate
from meshinfer.cli.agent_client import given, post
from meshinfer.cli.agents.agent_lookup import embedders
from meshinfer.cli.conversation.streaming import Dials, reserve, with_default_sampling
from meshinfer.cli.engine.extras import offering_extra
from meshinfer.cli.options import (
    home_or_default,
)
from meshinfer.cli.output.terminal import home_option
from meshinfer.extras.batches.cli.submission import BatchApi
from meshinfer.system.terminal import command_line
from meshinfer.transport.home_lock import api_of

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


@dataclass(frozen=True)
class BatchMesh:
    """The agent that the options select."""

    url: str
    api_key: str
    api: str | None
    home: Path | None

    @classmethod
    def provided(cls, api: str | None, home: Path | None, api_key: str) -> BatchMesh:
        """Select the agent, and start it if none runs."""
        from meshinfer.cli.conversation.autostart import provide_agent

        return cls(provide_agent(api, home, api_key), api_key, api, home)

    def batches(self) -> BatchApi:
        return BatchApi(self.api or api_of(home_or_default(self.home)) or self.url, self.api_key)

    def command(self, verb: str, batch_id: str) -> str:
        where = f" --api {command_line(self.api)}" if self.api else ""
        return f"meshinfer batch {verb} {batch_id}{where}{home_option(self.home)}"


def prepared_model(dials: Dials, mesh: BatchMesh) -> Dials:
    """Resolve or pull the model, and load it if the agent is ours. So this raises what would fail every row."""
    from meshinfer.cli.conversation.autostart import preload, provide_model

    engines: dict[str, Any] = {}
    use_disk = None if mesh.api else lambda: engines.update(experts_on_disk=True)
    model = provide_model(dials.model, mesh.url, mesh.api_key, mesh.home, must_fit=True, use_disk=use_disk)
    dials = replace(dials, model=model)
    remedy = "choose a chat model from `meshinfer models list`"
    if model in embedders(mesh.url, mesh.api_key):
        raise BadInput(f"{model} does not generate text", do=remedy)
    try:
        body = {"model": model, "messages": [{"role": "user", "content": "?"}]}
        post(mesh.url, mesh.api_key, "/v1/messages/count_tokens", body)
    except NoChatTemplate as error:
        raise BadInput(f"{model} has no chat template", do=remedy) from error
    except MeshinferError:
        pass  # the batch waits for what is only missing now, such as a laptop with the model's files

    def load() -> None:
        if engines:
            reserve(dials, None, None, None, engines)
        preload(dials, is_optional=True)

    if not mesh.api:
        offering_extra(load, home_or_default(mesh.home), mesh.api_key)
    return dials


def common_request(dials: Dials, system: str | None, schema: dict[str, Any] | None) -> dict[str, Any]:
    """Build the chat request that all rows share. It lacks only the row's own message."""
    dials = with_default_sampling(dials) if dials.temperature is None else dials
    body: dict[str, Any] = {
        "model": dials.model,
        "messages": [{"role": "system", "content": system}] if system else [],
        **given(max_completion_tokens=dials.max_tokens, temperature=dials.temperature, seed=dials.seed),
        **dials.options,
    }
    if schema is not None:
        # Without `strict`, a violation of a keyword that no grammar enforces would be only a warning.
        named = {"name": "row", "schema": schema, "strict": True}
        body["response_format"] = {"type": "json_schema", "json_schema": named}
    return body


def preface_for(schema: dict[str, Any] | None) -> str:
    """The text that precedes each prompt."""
    if schema is None:
        return ""
    # A grammar does not tell the model what the properties mean, so the prompt includes the schema. It comes first, so
    # that all rows share it in the prefix cache.
    return f"Respond with JSON that matches this schema: {json.dumps(schema, ensure_ascii=False)}\n\n"
