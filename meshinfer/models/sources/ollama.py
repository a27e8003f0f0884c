"""Pulls a model from Ollama's store: its GGUF file and projector, with the settings of its Modelfile."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.models.catalogue import instead_of
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.manifest import Manifest
from meshinfer.models.modelfile import (
    OWN_TEMPLATE,
    PARAMETERS,
    RECIPE_FILE,
    RENDERERS,
    STORED_KEY,
    OllamaRecipe,
    is_bare,
    sized_renderer,
)
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.gguf import take_gguf
from meshinfer.models.sources.local_files import blob_digest, state_of
from meshinfer.models.sources.ollama_store import OllamaModel
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_records import ModelSettings

_SAMPLING = ("temperature", "top_p", "top_k", "min_p")
"""The options that a model can suggest in its `generation_config.json`."""
_SETTINGS = ("system", "params", "messages")
_APPLIED = ("model", "projector", "license", *_SETTINGS)
_TEMPLATES = ("prompt", "template")
"""The kinds of manifest layer that hold a template. Early releases of Ollama used "prompt"."""
_BY_FAMILY = {
    "qwen35": "qwen3.5",
    "qwen35moe": "qwen3.5",
    "qwen4exp": "qwen3.8",  # Qwen3.8-Flash-Next. Qwen 4 is recognised by its pre-tokenizer (`text.gguf.templates`).
    "gemma4": "gemma4",
    "gptoss": "harmony",
    "gpt-oss": "harmony",
}
"""The Ollama renderer (built-in chat template) to assume for each model family if a model has no template."""


@dataclass(frozen=True, slots=True)
class OllamaSource:
    """A source that imports a model from Ollama's store under the id `model_id`."""

    model_id: ModelId
    model: OllamaModel

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """A value that changes when the model's blobs, template or settings change. See `ChangingSource`."""
        del watch, held
        state = state_of(layer.blob for layer in self.model.layers if layer.kind in _APPLIED and layer.blob.exists())
        # Include the template and settings (the recipe). Copies from earlier releases lack them, so they are seen as
        # changed and imported again.
        return state + self.model.problem + (f" {digest_hex(recipe)}" if (recipe := _recipe_file(self.model)) else "")

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Put the model's GGUF files, template and settings into `staging`.

        Raises:
            BadInput: it has an adapter, or no engine runs it.
            CorruptModel: one of its files is missing or damaged.
        """
        model = self.model
        if model.problem:
            do = "pull the directory or the hub repository that it was made from"
            if not model.blobs("adapter"):
                size_bytes = sum(layer.size_bytes for layer in model.layers)
                do += f", or {instead_of(model.name, model.config.model_family, size_bytes)}"
            raise BadInput(f"Ollama's {model.name} cannot run here: {model.problem}", do=do)
        for layer in model.layers:
            if layer.kind in ("model", *_SETTINGS, *_TEMPLATES) and not layer.blob.is_file():
                raise CorruptModel(
                    f"{layer.blob} of Ollama's {model.name} is missing", do=f"`ollama pull {model.name}`"
                )
        staging.begin(f"ollama {model.name}")
        promised = take_gguf(model.gguf_parts(), staging, watch, next(iter(model.blobs("projector")), None))
        left_out = [each.kind for each in model.layers if each.kind not in (*_APPLIED, *_TEMPLATES)]
        if recipe := _recipe_file(model):
            (staging.files / RECIPE_FILE).write_bytes(recipe)
            _correct_notes(model, staging)
        settings = _settings_of(model)
        left_out += [f"parameter {name}" for name in settings.parameters if name not in PARAMETERS]
        if settings != ModelSettings():
            # The top-level sampling options and the template's system prompt repeat STORED_KEY. Stored imports have
            # them, and two laptops' imports count as one model only if all files are equal (`versions.are_namesakes`).
            suggested = {name: value for name, value in settings.parameters.items() if name in _SAMPLING}
            file = staging.files / "generation_config.json"
            write_json(file, read_json(file) | suggested | {STORED_KEY: msgspec.to_builtins(settings)})
        if settings.system:
            _set_system_prompt(staging.files, settings.system)
        if left_out:
            staging.notes.append(f"Not applied from the Modelfile of {model.name}: {', '.join(left_out)}.")
        return promised


def is_same_model(model: OllamaModel, info: ModelInfo) -> bool:
    """Whether the stored model `info` has the weights, template and settings of `model`.

    Reads no weights. May raise OSError.
    """
    stored = next((file.sha256 for file in info.files if file.name == RECIPE_FILE), "")
    own = hashlib.sha256(recipe).hexdigest() if (recipe := _recipe_file(model)) else ""
    return stored == own and _has_weights(model, info)


def lacks_recipe(model: OllamaModel, info: ModelInfo, directory: Path) -> bool:
    """Whether the stored model in `directory` is `model`, imported by an earlier release without its template.

    Raises:
        CorruptModel, OSError: either model cannot be read.
    """
    if not (_recipe_file(model) and _has_weights(model, info)):
        return False
    # A stored recipe may still be wrong: release 0.5.0 replaced a pass-through template with the model family's.
    if any(file.name == RECIPE_FILE for file in info.files):
        own, stored = _recipe_of(model), read_json(directory / RECIPE_FILE)
        is_replaced = bool(own.template) and is_bare(own.template) and bool(stored.get("renderer"))
        return is_replaced and stored.get("digest") == own.digest
    settings = msgspec.json.decode(msgspec.json.encode(replace(_settings_of(model), license="")))
    return read_json(directory / "generation_config.json").get(STORED_KEY) in (None, settings)


def _has_weights(model: OllamaModel, info: ModelInfo) -> bool:
    return not model.problem and {file.sha256 for file in info.files}.issuperset(map(blob_digest, model.blobs("model")))


def _recipe_file(model: OllamaModel) -> bytes:
    """The model's `OllamaRecipe` as JSON, or empty bytes if the model has only weights."""
    return b"" if (recipe := _recipe_of(model)) == OllamaRecipe() else msgspec.json.encode(recipe)


def _recipe_of(model: OllamaModel) -> OllamaRecipe:
    config = model.config
    template = _last_text([blob for kind in _TEMPLATES for blob in model.blobs(kind) if blob.exists()])
    billions = config.model_type.partition(".")[0].removesuffix("B") if config.model_type.endswith("B") else ""
    renderer = config.renderer or ("" if template else _BY_FAMILY.get(config.model_family, ""))
    renderer = sized_renderer(renderer, int(billions) if billions.isdecimal() else 0)
    blobs = [f"{kind} {blob.name}".encode() for kind in ("projector", *_SETTINGS) for blob in model.blobs(kind)]
    return OllamaRecipe("" if renderer else template, renderer, digest_hex(*blobs) if blobs else "")


def _correct_notes(model: OllamaModel, staging: PartialModel) -> None:
    """Update the warning that the GGUF file has no chat template, if Ollama supplies a template for the model."""
    recipe = _recipe_of(model)
    notes = staging.notes
    lacking = [note for note in notes if note in staging.template_notes]
    if lacking and (recipe.template or recipe.renderer in RENDERERS):
        notes.remove(lacking[0])
    elif lacking and recipe.renderer:
        notes.append(
            f"Ollama's built-in template {recipe.renderer} is not available, so thinking and tool calls may be "
            "unreliable. The model's GGUF file on Hugging Face has a template: `meshinfer models search` finds it."
        )


def _last_text(blobs: list[Path]) -> str:
    return blobs[-1].read_bytes().decode("utf-8-sig", "replace") if blobs else ""


class _Message(msgspec.Struct):
    role: str
    content: str = ""


def _settings_of(model: OllamaModel) -> ModelSettings:
    try:
        lists = [msgspec.json.decode(blob.read_bytes(), type=list[_Message]) for blob in model.blobs("messages")]
    except (msgspec.DecodeError, ValueError) as error:
        what = f"the example messages of Ollama's {model.name} are damaged: {error}"
        raise CorruptModel(what, do="create or pull it again in Ollama") from error
    return ModelSettings(
        "".join(blob.read_text(encoding="utf-8-sig", errors="replace") for blob in model.blobs("system")[-1:]),
        {name: value for blob in model.blobs("params") for name, value in read_json(blob).items()},
        tuple((each.role, each.content) for messages in lists for each in messages),
        "\n".join(_last_text([blob]) for blob in model.blobs("license") if blob.exists()),
    )


def _set_system_prompt(directory: Path, prompt: str) -> None:
    """Let the chat templates use `prompt` for conversations without a system message."""
    file = directory / "tokenizer_config.json"
    config = read_json(file)
    if not (templates := config.get("chat_template")):
        return
    # This JSON is also a valid Jinja literal.
    message = json.dumps({"role": "system", "content": prompt}, ensure_ascii=False)

    def with_prompt(template: str) -> str:
        return (
            "{% if not messages or messages[0]['role'] != 'system' %}"
            f"{{% set messages = [{message}] + messages | list %}}{{% endif %}}"
            f"{OWN_TEMPLATE}{template}"
        )

    config["chat_template"] = (
        with_prompt(templates)
        if isinstance(templates, str)
        else [{**each, "template": with_prompt(each["template"])} for each in templates]
    )
    write_json(file, config)
