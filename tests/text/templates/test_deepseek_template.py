"""DeepSeek-V4 and V4.1 come without a chat template. Ours gives the prompts of DeepSeek's encoder, which mlx-vlm has."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from meshinfer.text.model import TextModel
from meshinfer.text.templates import deepseek_template
from meshinfer.text.templates.chat_template import ChatTemplate
from meshinfer.wire.images import IMAGE_MARK
from tests.tools.text import write_tiny_text

TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Größe 'a' \"b\"", "parameters": {}}}]
CALLS = [
    {"id": str(number), "type": "function", "function": {"name": "weather", "arguments": arguments}}
    for number, arguments in enumerate(({"city": "São Paulo", "days": [1, True]}, {}))
]
QUESTION = {"role": "user", "content": "100 % sure?"}
CONVERSATIONS: list[list[dict[str, Any]]] = [
    [QUESTION],
    [{"role": "system", "content": "Be brief."}, QUESTION, QUESTION],
    [QUESTION, {"role": "assistant", "content": "Yes.", "reasoning_content": "Hm."}, QUESTION],
    [
        QUESTION,
        {"role": "assistant", "content": "I look.", "reasoning_content": "Hm.", "tool_calls": CALLS},
        {"role": "tool", "tool_call_id": "0", "content": "sunny"},
        {"role": "tool", "tool_call_id": "1", "content": "rain"},
        QUESTION,
    ],
]


def model_of(directory: Path, model_type: str, template: str = "") -> TextModel:
    write_tiny_text(directory, chat_template=template)
    (directory / "config.json").write_text(json.dumps({"model_type": model_type}))
    return TextModel.load(directory)


@pytest.mark.parametrize("tools", [None, TOOLS], ids=["plain", "tools"])
@pytest.mark.parametrize("thinks", [False, True])
def test_v4_gets_the_prompts_of_its_encoder(thinks: bool, tools: Any):
    encode = pytest.importorskip("mlx_vlm.models.deepseek_v4.processing_deepseek_v4").encode_deepseek_v4_prompt
    template = ChatTemplate(deepseek_template.deepseek_template("deepseek_v4"), {}, datetime.now)
    for messages in CONVERSATIONS:
        rendered = template.render(messages, tools=tools, template_arguments={"enable_thinking": thinks})
        assert rendered == encode(messages, tools, thinks)


def test_v41_has_a_system_token_an_effort_and_other_tags(tmp_path: Path):
    model = model_of(tmp_path, "deepseek_v41")
    assert model.prompt_text(model.render_chat([QUESTION])) == (
        "<｜begin▁of▁sentence｜><｜System｜>Reasoning Effort: 75 (range 1-100, the higher the value, the more thorough the "
        "reasoning)\n\n<｜User｜>100 % sure?<｜Assistant｜><think>"
    )
    assert model.prompt_text(model.render_chat([QUESTION], template_arguments={"enable_thinking": False})) == (
        "<｜begin▁of▁sentence｜><｜User｜>100 % sure?<｜Assistant｜></think>"
    )
    with_calls = model.prompt_text(model.render_chat(CONVERSATIONS[-1], tools=TOOLS))
    assert '<｜DSML｜ parameter name="city" string="true">São Paulo</｜DSML｜ parameter>\n' in with_calls
    assert with_calls.count("<｜DSML｜") == with_calls.count("<｜DSML｜ ")
    assert (model.call_format.start, model.reasoning_markers) == ("<｜DSML｜ calls>", ("<think>", "</think>"))


def test_without_mlx_vlm_tools_are_described_in_the_models_form(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(deepseek_template, "installed_extras", tuple)
    model = model_of(tmp_path, "deepseek_v4")
    prompt = model.prompt_text(model.render_chat([QUESTION], tools=TOOLS))
    assert '"name": "weather"' in prompt
    assert '<｜DSML｜tool_calls>\n<｜DSML｜invoke name="function_name">' in prompt


def test_a_template_in_the_files_takes_precedence(tmp_path: Path):
    model = model_of(tmp_path, "deepseek_v4", "{{ messages[0].content }}")
    assert model.prompt_text(model.render_chat([QUESTION])) == QUESTION["content"]


def test_an_image_is_a_paragraph_of_its_own(tmp_path: Path):
    model = model_of(tmp_path, "deepseek_v41")
    ids = model.render_chat([{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "What?"}]}])
    at = ids.index(IMAGE_MARK)
    assert model.prompt_text(ids[:at]).endswith("<｜User｜>")
    assert model.prompt_text(ids[at + 1 :]).startswith("\n\nWhat?<｜Assistant｜>")
