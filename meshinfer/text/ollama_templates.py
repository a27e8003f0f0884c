"""Chooses the chat templates of a model from Ollama's store.

| the model has             | conversations use                                                                          |
|---------------------------|--------------------------------------------------------------------------------------------|
| a template in Ollama's code | the GGUF file's template, or else that of its family (`family_templates`)                |
| a Go template             | that, as in Ollama. The file's own counts if only it can think, or the Go template is bare |
| both, and gets tools      | the file's, unless the Go template shows tools, calls and results throughout a turn        |
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import msgspec

from meshinfer.base.errors import CorruptModel
from meshinfer.models.modelfile import RECIPE_FILE, RENDERERS, OllamaRecipe, is_bare
from meshinfer.text.family_templates import FAMILY_TEMPLATES
from meshinfer.text.files import TemplateSources, read_object, template_sources
from meshinfer.text.gguf.templates import is_fallback
from meshinfer.text.go_template.chat import GoChatTemplate
from meshinfer.text.tool_calls.rendering import shows_whole_turn


@dataclass(frozen=True, slots=True)
class ChosenTemplates:
    """As `TemplateSources`. A text is a Jinja program."""

    chat: GoChatTemplate | str | None
    tools: str | None = None


def chosen_templates(
    directory: Path, own: TemplateSources, clock: Callable[[], datetime] = datetime.now
) -> ChosenTemplates:
    """The templates of any model. `own` are its Jinja programs. Raises CorruptModel."""
    try:
        recipe = msgspec.convert(read_object(directory / RECIPE_FILE), OllamaRecipe)
    except msgspec.ValidationError as error:
        raise CorruptModel(f"{directory / RECIPE_FILE} is damaged: {error}", do="pull the model again") from error
    jinja = "" if is_fallback(own.chat or "") else own.chat or ""
    if not jinja and recipe.renderer in RENDERERS:
        return ChosenTemplates(FAMILY_TEMPLATES[RENDERERS[recipe.renderer]])
    if recipe.template and not recipe.renderer:
        with suppress(CorruptModel):  # it may need a function of a later Ollama
            go = GoChatTemplate(recipe.template, clock)
            loses_thinking = "enable_thinking" in jinja and not go.thinks
            if not jinja or not (loses_thinking or is_bare(recipe.template)):
                for_tools = own.tools or (jinja if "tools" in jinja else None)
                return ChosenTemplates(go, None if for_tools and shows_whole_turn(go) else for_tools)
    return ChosenTemplates(own.chat, own.tools)


def template_texts(directory: Path) -> tuple[str, str]:
    """The source of a model's chat template, and of the one for tools if it has another one."""
    chosen = chosen_templates(directory, template_sources(directory, read_object(directory / "tokenizer_config.json")))
    return chosen.chat.source if isinstance(chosen.chat, GoChatTemplate) else chosen.chat or "", chosen.tools or ""
