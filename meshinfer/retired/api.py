"""Retired parts of `api`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Any

from meshinfer.api.generation import Generation, usual_context
from meshinfer.api.naming.model_names import MAX_NAME_CHARACTERS, mesh_name
from meshinfer.base.ids import ModelId
from meshinfer.config import Settings
from meshinfer.planning.model_card import ModelCard
from meshinfer.serving.instances import Instance


def reserved_context(instances: tuple[Instance, ...], card: ModelCard, settings: Settings, prompt_tokens: int) -> int:
    """Number of tokens for prompt and completion together: the reserved context, or the one that would be reserved.

    Broken instances only count if the prompt needs their context, because after a repair it may be smaller.
    """
    ours = [found for found in instances if found.placement.model_id == card.model_id]
    usable = [found for found in ours if found.state != "broken"]
    ready = [found for found in usable if found.state == "ready"]
    reserved = max((one.placement.context_tokens for one in ready or usable), default=usual_context(card, settings))
    if prompt_tokens < reserved:
        return reserved
    return max((one.placement.context_tokens for one in ours), default=reserved)


def with_mesh_name(body: Mapping[str, Any], held: Callable[[], Iterable[ModelId]]) -> Mapping[str, Any]:
    """`body`, with its `model` replaced by an id if the name can only be resolved against this mesh's models."""
    name = body.get("model")
    if not isinstance(name, str) or len(name) > MAX_NAME_CHARACTERS:
        return body
    return {**body, "model": mesh_name(name, held())}


def _in_context(name: str) -> property:
    """An attribute of `Generation` that is now a field of its frozen `context`."""

    def assign(generation: Generation, value: object) -> None:
        generation.context = replace(generation.context, **{name: value})

    return property(attrgetter(f"context.{name}"), assign)


generation_client = _in_context("client")
generation_stores_cache = _in_context("stores_cache")
generation_own_settings = _in_context("own_settings")
generation_given = _in_context("given")
generation_dates = _in_context("dates")
generation_recent_prompts = _in_context("recent_prompts")
generation_told = _in_context("told")
