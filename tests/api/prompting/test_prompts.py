"""`api.prompting.prompts`: the token ids of texts to continue, and of images."""

from __future__ import annotations

import pytest
from tokenizers import processors

from meshinfer.api.dialect import GenerationInput
from meshinfer.api.images.parts import ImageSource
from meshinfer.api.prompting.prompts import tokenised_prompts
from meshinfer.base.ids import ModelId
from meshinfer.text.model import TextModel
from meshinfer.wire.images import FIRST_IMAGE_ID, Image, ImageLayout, ImageRun
from tests.tools.text import tiny_tokenizer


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


@pytest.mark.parametrize(
    ("edge", "prompt", "expected"),
    [("\n\n", "a\n||\nb", "a\n\n\n|\n\n\n\n|\n\n\nb"), ("<s>", "a<s>||b", "a<s>|<s><s>|<s>b")],
    ids=["newlines merge", "a marker is not doubled"],
)
def test_the_edges_of_an_image_are_tokenized_with_their_neighbours(edge: str, prompt: str, expected: str):
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens(["\n" * count for count in (2, 3, 4)])
    model = TextModel(tokenizer, None, {}, (), None, "secret")
    layout = ImageLayout(model.encode_text(f"{edge}|{edge}"), (ImageRun(1, 1, 0),))
    content = tuple(filter(None, (part for text in prompt.split("|") for part in (ImageSource("", ""), text))))[1:]
    ask = GenerationInput(ModelId("fake/tiny"), messages=({"role": "user", "content": content},), is_raw=True)
    (made,) = tokenised_prompts(ask, model, 300, 0, 99, images=[(Image(bytes(32), 1, 1, b"."), layout)] * 2)
    bar = tokenizer.token_to_id("|")
    assert tuple(bar if each >= FIRST_IMAGE_ID else each for each in made.token_ids) == model.encode_text(expected)
    assert [made.token_ids[image.start + 1] >= FIRST_IMAGE_ID for image in made.images] == [True, True]
