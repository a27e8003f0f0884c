"""Pulls a model from Ollama's store: its GGUF file and projector, with the settings of its Modelfile."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import msgspec

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.manifest import Manifest
from meshinfer.models.modelfile import PARAMETERS, STORED_KEY
from meshinfer.models.partial_model import PartialModel
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.sources.gguf import take_gguf
from meshinfer.models.sources.local_files import state_of
from meshinfer.models.sources.other_stores import OllamaModel
from meshinfer.wire.model_records import ModelSettings

_SAMPLING = ("temperature", "top_p", "top_k", "min_p")
"""The options that a model can suggest in its `generation_config.json`."""
_SETTINGS = ("system", "params", "messages")
_APPLIED = ("model", "projector", "license", *_SETTINGS)
_NOT_APPLIED = {"template": "template (the chat template of the GGUF file is used)"}
_OWN_TEMPLATE = "{# The model's own template: #}"


@dataclass(frozen=True, slots=True)
class OllamaSource:
    """A model of Ollama, and the id that it gets here."""

    model_id: ModelId
    model: OllamaModel

    def fingerprint(self, watch: ProgressObserver, held: Manifest | None) -> str:
        """See `ChangingSource`."""
        del watch, held
        state = state_of(layer.blob for layer in self.model.layers if layer.kind in _APPLIED and layer.blob.exists())
        # Earlier releases took only some settings, so their copies count as changed.
        return state + self.model.problem + (" settings" if any(map(self.model.blobs, _SETTINGS)) else "")

    def fill(self, staging: PartialModel, watch: ProgressObserver) -> dict[str, str]:
        """Take the model.

        Raises:
            BadInput: it has an adapter, or no engine runs it.
            CorruptModel: one of its files is missing or damaged.
        """
        model = self.model
        if model.problem:
            raise BadInput(
                f"Ollama's {model.name} cannot run here: {model.problem}",
                do="pull the directory or the hub repository that it was made from",
            )
        for layer in model.layers:
            if layer.kind in ("model", *_SETTINGS) and not layer.blob.is_file():
                raise CorruptModel(
                    f"{layer.blob} of Ollama's {model.name} is missing", do=f"`ollama pull {model.name}`"
                )
        staging.begin(f"ollama {model.name}")
        promised = take_gguf(model.blobs("model"), staging, watch, next(iter(model.blobs("projector")), None))
        left_out = [_NOT_APPLIED.get(each.kind, each.kind) for each in model.layers if each.kind not in _APPLIED]
        settings = _settings_of(model)
        left_out += [f"parameter {name}" for name in settings.parameters if name not in PARAMETERS]
        if settings != ModelSettings():
            # Nodes of earlier releases read only the suggested sampling and the template.
            suggested = {name: value for name, value in settings.parameters.items() if name in _SAMPLING}
            file = staging.files / "generation_config.json"
            write_json(file, read_json(file) | suggested | {STORED_KEY: msgspec.to_builtins(settings)})
        if settings.system:
            _set_system_prompt(staging.files, settings.system)
        if left_out:
            staging.notes.append(f"Not applied from the Modelfile of {model.name}: {', '.join(left_out)}.")
        return promised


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
    )


def _set_system_prompt(directory: Path, prompt: str) -> None:
    """Let the chat templates use `prompt` for conversations without a system message."""
    file = directory / "tokenizer_config.json"
    config = read_json(file)
    if not (templates := config.get("chat_template")):
        return
    message = json.dumps({"role": "system", "content": prompt}, ensure_ascii=False)  # also a literal of Jinja

    def with_prompt(template: str) -> str:
        return (
            "{% if not messages or messages[0]['role'] != 'system' %}"
            f"{{% set messages = [{message}] + messages | list %}}{{% endif %}}"
            f"{_OWN_TEMPLATE}{template}"
        )

    config["chat_template"] = (
        with_prompt(templates)
        if isinstance(templates, str)
        else [{**each, "template": with_prompt(each["template"])} for each in templates]
    )
    write_json(file, config)
