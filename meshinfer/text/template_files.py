"""Finds a model's chat template, which may be in one of several files.

A file of its own comes before a setting, as in transformers. A model may have several templates by name: `tool_use` is
for conversations with tools, `default` for the others.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from meshinfer.text.files import read_object, read_text

OTHER_TEMPLATES = "additional_chat_templates"
"""The folder in which transformers keeps all named templates but the default one."""


@dataclass(frozen=True, slots=True)
class TemplateSources:
    """The Jinja programs of one model."""

    chat: str | None
    tools: str | None
    """For conversations with tools; None if `chat` covers them."""


def template_sources(directory: Path, tokenizer_config: Mapping[str, Any]) -> TemplateSources:
    """The chat templates of the model in `directory`.

    Raises:
        CorruptModel: a file is unreadable or malformed.
    """
    found = _by_name(tokenizer_config.get("chat_template"))
    if not found:
        found = _by_name(read_object(directory / "chat_template.json").get("chat_template"))
    own_file = read_text(directory / "chat_template.jinja")
    if own_file:
        found = {"default": own_file}
    tools = read_text(directory / OTHER_TEMPLATES / "tool_use.jinja") or found.get("tool_use")
    # A model may name its only template otherwise.
    chat = found.get("default") or next((source for name, source in found.items() if name != "tool_use"), None)
    return TemplateSources(chat or tools, tools)


def _by_name(setting: Any) -> dict[str, str]:
    if isinstance(setting, str):
        setting = {"default": setting}
    if isinstance(setting, list):  # [{"name": …, "template": …}]
        entries = [cast("dict[str, Any]", entry) for entry in cast("list[Any]", setting) if isinstance(entry, dict)]
        setting = {entry.get("name"): entry.get("template") for entry in entries}
    if not isinstance(setting, dict):
        return {}
    named = cast("dict[Any, Any]", setting)
    # A template that was copied from a file may have its byte order mark.
    return {
        str(name): source.removeprefix("\ufeff") for name, source in named.items() if isinstance(source, str) and source
    }
