"""`api.prompts`: the token ids of texts to continue."""

from __future__ import annotations

import pytest
from tokenizers import processors

from meshinfer.api.dialect import GenerationInput
from meshinfer.api.prompts import tokenised_prompts
from meshinfer.base.ids import ModelId
from meshinfer.text.model import TextModel
from meshinfer_testing.text import tiny_tokenizer


@pytest.mark.parametrize("text", ["hello", "<s>hello"])
def test_text_begins_with_one_bos_token_whether_it_names_it_or_not(text: str):
    tokenizer = tiny_tokenizer()
    bos, hello = tokenizer.token_to_id("<s>"), tokenizer.token_to_id("hello")
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", bos)])
    model = TextModel(tokenizer, None, {}, (), None, "secret")
    ask = GenerationInput(ModelId("fake/tiny"), prompts=(text, (bos, hello)), echo=True)
    by_text, by_ids = tokenised_prompts(ask, model, 300, seed=0, most_tokens=99)
    assert by_text.token_ids == by_ids.token_ids == (bos, hello)
    assert (by_text.echo, by_ids.echo) == (text, "<s>hello")
