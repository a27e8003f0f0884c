"""Creates prompts with an exact number of tokens, for measurements. Pure.

Tokens are random, so that prompts share no prefix which a cache could reuse. The same seed gives the same prompt.
Special tokens are excluded, because a model may treat the text after them differently.
"""

from __future__ import annotations

import random

from meshinfer.api.dialect import ExactPrompt
from meshinfer.api.errors import BadParameter
from meshinfer.text.interface import TextSide


def exact_prompt_ids(prompt: ExactPrompt, model: TextSide, vocab_size: int, seed: int) -> tuple[int, ...]:
    """The token ids of `prompt`. Call this in a thread, because it takes a millisecond per thousand tokens.

    Raises:
        BadParameter: a given id is not in the vocabulary.
    """
    for token_id in prompt.token_ids:
        if token_id >= vocab_size:
            raise BadParameter(
                "prompt_ids", f"'prompt_ids' has token {token_id}", expected=f"token ids below {vocab_size}"
            )
    return prompt.token_ids or _random_ids(prompt.random_tokens, model, min(vocab_size, model.vocab_size), seed)


def _random_ids(count: int, model: TextSide, vocab_size: int, seed: int) -> tuple[int, ...]:
    dice = random.Random(seed)  # noqa: S311 - for a repeatable prompt, not a secret
    ids: list[int] = []
    while len(ids) < count:
        token_id = dice.randrange(vocab_size)
        _, data = model.token_text(token_id)
        if data:  # special tokens have none
            ids.append(token_id)
    return tuple(ids)
