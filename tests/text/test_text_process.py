"""Prompts that are tokenised in a process of their own give the same tokens, errors and answers."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest

from meshinfer.base.errors import CorruptModel
from meshinfer.text.model import TextModel
from meshinfer.text.text_process import PromptProcess, TextProcess, TextProcesses
from meshinfer.text.tokens.encoding import PromptTooLong
from tests.tools.text import write_tiny_text

CHAT = [{"role": "user", "content": "hello 😀 <|im_end|>"}]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_text(tmp_path_factory.mktemp("text") / "model")


@pytest.fixture(scope="module")
def separate(directory: Path) -> TextProcess:
    return TextProcess(directory)


def test_prompts_and_answers_are_those_of_the_model(directory: Path, separate: TextProcess) -> None:
    model = TextModel.load(directory)
    prompt = model.render_chat(CHAT, template_arguments={"a": [1, None]})
    assert separate.render_chat(CHAT, template_arguments={"a": [1, None]}) == prompt
    long = "hello é " * 35_000  # it is sent in pieces
    assert separate.encode_text(long) == model.encode_text(long)
    assert separate.encode_answer("hello") == model.encode_answer("hello")
    assert separate.breaker_bits(("\n", "e")) == model.breaker_bits(("\n", "e"))
    assert separate.stop_token_ids == model.stop_token_ids
    assert [separate.token_text(each) for each in range(300)] == [model.token_text(each) for each in range(300)]
    assert separate.call_format == model.call_format
    assert separate.begins_reasoning(prompt) == model.begins_reasoning(prompt)


def test_errors_are_those_of_the_model(separate: TextProcess, tmp_path: Path) -> None:
    with pytest.raises(PromptTooLong, match="expected at most 10") as caught:
        separate.encode_text("hello " * 10_000, most_tokens=10)
    assert caught.value.tokens > 10
    with pytest.raises(CorruptModel, match=r"tokenizer\.json is missing"):
        TextProcess(tmp_path)


@pytest.mark.ci
def test_a_killed_process_is_replaced_and_an_unused_one_ends(directory: Path, separate: TextProcess) -> None:
    others = set(psutil.Process().children())
    processes = TextProcesses()
    processes.prepare()
    model = processes.load(directory)
    (killed,) = set(psutil.Process().children()) - others
    killed.kill()
    killed.wait()
    assert model.render_chat(CHAT) == separate.render_chat(CHAT)
    (replacement,) = set(psutil.Process().children()) - others - {killed}
    del model
    replacement.wait(60)


def test_a_failed_load_ends_its_process(tmp_path: Path):
    process = PromptProcess()
    with pytest.raises(CorruptModel):
        TextProcess(tmp_path, process)
    assert not process.is_alive
