"""Models whose chat template is a function of mlx-lm get the same prompt as in mlx-lm, without importing MLX."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from mlx_lm.tokenizer_utils import load

from meshinfer.text.model import TextModel
from meshinfer.text.templates.mlx_lm_files import tokenizer_defaults
from tests.tools.text import tiny_tokenizer

TOOLS = [{"type": "function", "function": {"name": "f", "description": "d", "parameters": {"type": "object"}}}]
CALL = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"a": 1}'}}
CONVERSATIONS = [
    [{"role": "user", "content": "hello"}],
    [
        {"role": "system", "content": "be kind"},
        {"role": "user", "content": "hello"},
        {"role": "assistant", "content": "é", "reasoning_content": "hm"},
        {"role": "user", "content": "the"},
    ],
    [
        {"role": "system", "content": "be kind"},
        {"role": "user", "content": "hello"},
        {"role": "assistant", "content": "", "tool_calls": [CALL]},
        {"role": "tool", "content": "42"},
    ],
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("deepseek")
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens(["<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>", "<｜User｜>", "<｜Assistant｜>"])
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save(str(directory / "tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template_type": "deepseek_v32"}
    (directory / "tokenizer_config.json").write_text(json.dumps(config))
    (directory / "config.json").write_text(json.dumps({"model_type": "deepseek_v32"}))
    return directory


@pytest.mark.parametrize("tools", [None, TOOLS])
@pytest.mark.parametrize("messages", CONVERSATIONS)
def test_prompts_are_those_of_mlx_lm(directory: Path, messages: list[dict[str, object]], tools: object):
    if tools and messages[0]["role"] != "system":  # mlx-lm forgets the tools then
        messages = [{"role": "system", "content": ""}, *messages]
    expected = load(directory).apply_chat_template(messages, tools=tools, add_generation_prompt=True)
    assert list(TextModel.load(directory).render_chat(messages, tools=tools)) == expected


def test_settings_of_mlx_lm_are_read_from_its_source():
    assert tokenizer_defaults("muse_spark")["eos_token_ids"] == [200001, 200008]
    assert tokenizer_defaults("llama") == {}
    assert tokenizer_defaults("../escape") == {}


@pytest.mark.ci
def test_a_function_as_template_does_not_load_mlx(directory: Path):
    program = (
        "import sys; from pathlib import Path; from meshinfer.text.model import TextModel\n"
        "TextModel.load(Path(sys.argv[1])).render_chat([{'role': 'user', 'content': 'x'}])\n"
        "assert 'mlx.core' not in sys.modules and 'mlx_lm' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, str(directory)], check=True)
