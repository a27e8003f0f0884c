"""A question's prompt ends where the visible answer begins."""

from __future__ import annotations

from pathlib import Path

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from meshinfer.api.decisions.prompt import AnswerStart, with_question
from meshinfer.api.dialect import GenerationInput
from meshinfer.api.parameters.request_fields import reasoning_arguments
from meshinfer.api.prompting.prompts import tokenised_prompts
from meshinfer.base.ids import ModelId
from meshinfer.text.model import TextModel
from tests.tools.real_templates import real_text_model
from tests.tools.text import write_tiny_text

ENDINGS = {
    "meta-llama-Llama-3.1-8B-Instruct": "assistant<|end_header_id|>\n\n",
    "Qwen-Qwen3-0.6B": "assistant\n<think>\n\n</think>\n\n",
    "MiniMax-M2": "ai\n<think>\n\n</think>\n\n",
    "google-gemma-4-31B-it": "model\n<|channel>thought\n<channel|>",
    "openai-gpt-oss-120b": "assistant<|channel|>final<|message|>",
    "muse-spark": "assistant to=user<|message|>",
    "thinkingmachines-Inkling": "<|message_model|><|content_text|>",
    "upstage-Solar-Open-100B": "assistant<|content|>",
}


def started(model: TextModel) -> tuple[str, AnswerStart]:
    state = ({"role": "user", "content": "a"},)
    request = GenerationInput(ModelId("any"), state, template_arguments=reasoning_arguments(False, "none"))
    (prompt,) = tokenised_prompts(with_question(request, "b"), model, model.vocab_size, 0, 10_000)
    start = AnswerStart.of(model, prompt.token_ids)
    return model.prompt_text(start.applied(prompt.token_ids)), start


@pytest.mark.parametrize("template", ENDINGS)
def test_no_reasoning_can_follow(template: str) -> None:
    assert started(real_text_model(template))[0].endswith(ENDINGS[template])


def test_a_space_before_the_answer_belongs_to_the_label(tmp_path: Path) -> None:
    write_tiny_text(
        tmp_path, chat_template="{% for each in messages %}{{ each.role }}: {{ each.content }}\n{% endfor %}"
    )
    merges = [("Ġ", chr(letter)) for letter in range(ord("A"), ord("Z") + 1)]
    pieces = [*map("".join, merges), *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({piece: index for index, piece in enumerate(pieces)}, merges))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    prompt, start = started(TextModel.load(tmp_path))
    assert prompt.endswith("assistant:")
    assert start.label_ids["A"] == tokenizer.token_to_id("ĠA")
