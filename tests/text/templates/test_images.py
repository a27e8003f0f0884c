"""A mark stands for all that a chat template writes for an image."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.text.model import TextModel
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.wire.images import IMAGE_MARK
from tests.tools.text import sentencepiece_tokenizer, tiny_tokenizer, write_tiny_text

SPECIAL = ["<image>", "<|vision_start|>", "<|image_pad|>", "<|vision_end|>"]


def _template(parts: str, text: str = "{{ m.content }}") -> str:
    """`parts` writes a content that is a list."""
    return (
        "{% for m in messages %}{{ m.role }}:{% if m.content is string %}" + text + "{% else %}" + parts + "{% endif %}"
        "{% for call in m.tool_calls %}{{ call.function.arguments.values() | join }}{% endfor %}<|im_end|>{% endfor %}"
    )


def _each(image: str, text: str = "{{ p.text }}") -> str:
    return (
        "{% for p in m.content %}{% if p.type == 'image' %}" + image + "{% else %}" + text + "{% endif %}{% endfor %}"
    )


def _model(source: str, tokenizer: Any = None) -> TextModel:
    tokenizer = tokenizer or tiny_tokenizer()
    tokenizer.add_special_tokens(SPECIAL)
    return TextModel(tokenizer, ChatTemplate(source, {}, datetime.now), {}, (), None, "5ec2e7")


def _message(role: str, *parts: str | int) -> dict[str, Any]:
    content = [
        {"type": "text", "text": each} if isinstance(each, str) else {"type": "image", "index": each} for each in parts
    ]
    return {"role": role, "content": content}


def _shown(model: TextModel, *messages: dict[str, Any]) -> str:
    ids = model.render_chat(messages)
    texts = (f"«{each - IMAGE_MARK}»" if each >= IMAGE_MARK else model.prompt_text([each]) for each in ids)
    return "".join(texts).replace("<|im_end|>", "|")


_SMOLVLM = "{{ '' if m.content[0].type == 'image' else ' ' }}" + _each("<image>")
_MOVED = "{% for p in m.content if p.type == 'text' %}{{ p.text }}{% endfor %}" + _each("<image>", "")
_TEMPLATES = {
    "a space before text, as SmolVLM": (_template(_SMOLVLM), "user:«0» a «1»|"),
    "three tokens, as Qwen": (_template(_each("<|vision_start|><|image_pad|><|vision_end|>")), "user:«0» a «1»|"),
    "newlines, as Gemma 4": (_template(_each("{{ '\\n<image>\\n' }}", "{{ p.text | trim }}")), "user:\n«0»\na\n«1»\n|"),
    "only parts": (_template(_each("<image>"), ""), "user:«0» a «1»|"),
    "images last": (_template(_MOVED), "user: a «0»«1»|"),
    "numbered images": (_template(_each("<image>{{ loop.index }}")), "user:«0» a «1»|"),
    "only text parts": (_template(_each("")), "user:«0» a «1»|"),
    "a message for each part, as Inkling": (
        _template(_each("<s><image>", "<s>{{ p.text }}")),
        "user:<s>«0»<s> a <s>«1»|",
    ),
    "prints a list": (_template("{{ m.content }}"), "user:«0» a «1»|"),
    "fails on a list": (_template("{{ m.content + '' }}"), "user:«0» a «1»|"),
}


@pytest.mark.parametrize(("source", "expected"), _TEMPLATES.values(), ids=_TEMPLATES)
def test_the_text_around_images_is_the_templates_own(source: str, expected: str):
    assert _shown(_model(source), _message("user", 0, " a ", 1)) == expected


def test_a_template_sees_whether_a_message_begins_with_an_image():
    assert _shown(_model(_template(_SMOLVLM)), _message("user", "a", 0)) == "user: a«0»|"


@pytest.mark.parametrize("placeholder", ["<image>", "(picture)"])
def test_a_typed_placeholder_stays_text(placeholder: str):
    model = _model(_template(_each(placeholder + "{{ ' ' }}")))
    messages = [_message("user", f"a {placeholder}", 0, placeholder)]
    assert _shown(model, *messages) == f"user:a {placeholder}«0» {placeholder}|"
    assert model.special_ids["<image>"] not in model.render_chat(messages)


@pytest.mark.parametrize("in_result", ["", "{{ raise_exception('no images in results') }}", "{{ p | tojson }}"])
def test_an_image_in_a_result_reaches_the_model_whatever_the_template_does(in_result: str):
    model = _model(_template(_each("{% if m.role == 'user' %}<image> {% else %}" + in_result + "{% endif %}")))
    call = {"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "f", "arguments": {}}}]}
    assert _shown(model, _message("user", 0), call, _message("tool", "b", 1)) == "user:«0» |assistant:|tool:b«1»|"


def test_an_image_is_never_dropped_silently():
    model = _model("{% for m in messages if m.role == 'user' %}{{ m.content }}{% endfor %}")
    assert IMAGE_MARK in model.render_chat([_message("system", 0), _message("user", "a")])
    with pytest.raises(BadInput, match="leaves out a message with an image"):
        model.render_chat([_message("assistant", 0), _message("user", "a")])


def test_text_after_an_image_is_tokenized_as_after_its_token():
    model = _model(_template(_each("<image>")), sentencepiece_tokenizer())
    expected = model.encode_text("user:a<image>b a<|im_end|>", add_special=False)
    marked = tuple(IMAGE_MARK if each == model.special_ids["<image>"] else each for each in expected)
    assert model.render_chat([_message("user", "a", 0, "b a")]) == marked


def test_the_template_of_a_processor_is_used(tmp_path: Path):
    write_tiny_text(tmp_path, chat_template="")
    source = _template(_each("<s> "))
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": source}), encoding="utf-8")
    assert _shown(TextModel.load(tmp_path), _message("user", 0, "a")) == "user:«0» a|"
