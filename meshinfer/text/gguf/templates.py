"""The chat templates of a GGUF file, and a fallback for a file that has none. Pure.

Old files and many of Ollama's lack a template, and some have only the name of a format. The fallback is chosen by that
format name, by Qwen 4's pre-tokenizer, or by the turn markers in the vocabulary. A model with none of these is treated as
a base model, unless its name suggests instruction tuning.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from meshinfer.text.templates.deepseek_template import DEEPSEEK_TYPES
from meshinfer.text.templates.family_templates import FAMILY_TEMPLATES

_KEY = "tokenizer.chat_template"
_OPENING = "{% set around = "
_WRITTEN_AS = "The GGUF file has no chat template, so conversations are written in the {} format."
_TUNED = re.compile(r"instruct|chat|(?<![a-z])it(?![a-z])", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class _Turns:
    """A chat format that wraps each message in a fixed prefix and suffix."""

    name: str
    sign: str
    """A token that only vocabularies of this format have."""
    system: str
    """The form of a system message, with `{}` for its content; empty if the format has no system messages."""
    user: str
    assistant: str
    start: str = ""
    """The tokens before the first message, besides the tokenizer's own start token."""

    def source(self) -> str:
        forms = {"system": self.system, "user": self.user, "assistant": self.assistant}
        around = {role: form.split("{}") for role, form in forms.items() if form}
        return (
            f"{_OPENING}{json.dumps(around, ensure_ascii=False)} %}}{self.start}"
            "{% for message in messages %}"
            "{% if message.role not in around %}{{ raise_exception('it has no role ' ~ message.role) }}{% endif %}"
            "{{ around[message.role] | join(message.content) }}"
            "{% endfor %}"
            "{% if add_generation_prompt %}{{ around.assistant[0].rstrip(' ') }}{% endif %}"
        )


def _by_role(name: str, sign: str, form: str) -> _Turns:
    return _Turns(name, sign, *(form.replace("ROLE", role) for role in ("system", "user", "assistant")))


_CHATML = _by_role("ChatML", "<|im_start|>", "<|im_start|>ROLE\n{}<|im_end|>\n")
_MISTRAL = _Turns("Mistral", "[INST]", "", "[INST] {} [/INST]", " {}</s>")
_FORMATS = (
    _by_role("Phi-4", "<|im_sep|>", "<|im_start|>ROLE<|im_sep|>{}<|im_end|>"),
    _CHATML,
    _by_role("Llama 3", "<|start_header_id|>", "<|start_header_id|>ROLE<|end_header_id|>\n\n{}<|eot_id|>"),
    _by_role("Llama 4", "<|header_start|>", "<|header_start|>ROLE<|header_end|>\n\n{}<|eot|>"),
    _by_role("Granite", "<|start_of_role|>", "<|start_of_role|>ROLE<|end_of_role|>{}<|end_of_text|>\n"),
    _Turns("Gemma 4", "<|turn>", "<|turn>system\n{}<turn|>\n", "<|turn>user\n{}<turn|>\n", "<|turn>model\n{}<turn|>\n"),
    _Turns(
        "Gemma",
        "<start_of_turn>",
        "",
        "<start_of_turn>user\n{}<end_of_turn>\n",
        "<start_of_turn>model\n{}<end_of_turn>\n",
    ),
    _Turns("DeepSeek", "<｜Assistant｜>", "{}", "<｜User｜>{}", "<｜Assistant｜>{}<｜end▁of▁sentence｜>"),
    replace(_by_role("GLM", "<|observation|>", "<|ROLE|>\n{}"), start="[gMASK]<sop>"),
    _by_role("Phi-3", "<|assistant|>", "<|ROLE|>\n{}<|end|>\n"),
    _Turns("Mistral 7", "[SYSTEM_PROMPT]", "[SYSTEM_PROMPT]{}[/SYSTEM_PROMPT]", "[INST]{}[/INST]", "{}</s>"),
    _MISTRAL,
)
"""The fallback chat formats. The first whose `sign` token is in the vocabulary is used."""
_RWKV = _Turns("RWKV World", "", "System: {}\n\n", "User: {}\n\n", "Assistant: {}\n\n")
_BY_NAME = {"chatml": _CHATML, "rwkv-world": _RWKV, "llama2": _MISTRAL}


class TemplateNote(str):
    """A notice to the user that the GGUF file lacks a chat template. It is obsolete if another source supplies one."""

    __slots__ = ()


def chat_templates(metadata: Mapping[str, Any]) -> tuple[str | list[dict[str, str]] | None, tuple[str, ...]]:
    """The setting `chat_template` of tokenizer_config.json, and notes for the user."""
    found = {
        key.removeprefix(_KEY).removeprefix(".") or "default": text
        for key, text in metadata.items()
        if isinstance(text, str) and (key.startswith(f"{_KEY}.") or (key == _KEY and "{" in text))
    }
    if found.keys() - {"default"}:
        return [{"name": name, "template": text} for name, text in found.items()], ()
    if found or metadata.get("general.architecture") in DEEPSEEK_TYPES:
        return found.get("default"), ()
    if metadata.get("tokenizer.ggml.pre") == "qwen4":
        return FAMILY_TEMPLATES["Qwen4"], (TemplateNote(_WRITTEN_AS.format("Qwen 4")),)
    if (form := _fallback(metadata)) is None:
        return None, (TemplateNote("The GGUF file has no chat template, so the model only continues texts."),)
    return form.source(), (TemplateNote(_WRITTEN_AS.format(form.name)),)


def is_fallback(source: str) -> bool:
    """Whether a stored chat template is the fallback that `chat_templates` writes for a file without one."""
    return _OPENING in source


def _fallback(metadata: Mapping[str, Any]) -> _Turns | None:
    name = str(metadata.get(_KEY, ""))
    tokens = frozenset(metadata["tokenizer.ggml.tokens"])
    if form := _BY_NAME.get(name) or next((form for form in _FORMATS if form.sign in tokens), None):
        return form
    if not name and not _TUNED.search(f"{metadata.get('general.name')} {metadata.get('general.finetune')}"):
        return None
    return {"llama": _MISTRAL, "rwkv": _RWKV}.get(str(metadata.get("tokenizer.ggml.model")), _CHATML)
