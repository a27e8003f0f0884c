"""Encodes long texts without blocking other threads, and rejects oversized prompts before they are fully encoded.

`Tokenizer.encode` holds the GIL for its whole run (2 s for 1 MB), so no other thread of the agent runs
meanwhile. `encode_batch_fast` releases it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from meshinfer.base.errors import BadInput

if TYPE_CHECKING:
    from tokenizers import Tokenizer

PIECE_CHARS = 16 * 1024
"""Chunk size for counting the tokens of a long text. Raising it counts more tokens than a rejection needs."""

PLAUSIBLE_CHARS_PER_TOKEN = 8
"""Texts have 1 to 5 characters per token."""

ANCHOR = "☺"
"""Merges with no other text. Put before a text, it takes the space that SentencePiece writes at the start."""

_CUT_TOKENS = 16
"""A cut between two pieces splits a word, which adds fewer tokens than this."""


class PromptTooLong(BadInput):
    """The prompt cannot fit into the context. It was not encoded whole, so its size is an estimate."""

    code = "context_length_exceeded"

    def __init__(self, tokens: int, most_tokens: int) -> None:
        super().__init__(f"the prompt has about {tokens} tokens", expected=f"at most {most_tokens}")
        self.tokens = tokens
        self.most_tokens = most_tokens


def without_lone_surrogates(text: str) -> str:
    """`text` with U+FFFD for each half of a surrogate pair that lacks the other. UTF-8 cannot encode those."""
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def secret_name(secret: str, token_id: int) -> str:
    """The second name of a special token, which users cannot write (`model`)."""
    return f"\U00100000{secret}{token_id}\U00100001"


def encode(tokenizer: Tokenizer, text: str, *, add_special: bool = False) -> list[int]:
    """The token ids of `text`. `add_special`: with the tokens that the model expects around a text."""
    return tokenizer.encode_batch_fast([text], add_special_tokens=add_special)[0].ids


def refuse_too_long(tokenizer: Tokenizer | Callable[[str], list[int]], text: str, most_tokens: int) -> None:
    """Raise PromptTooLong if `text` certainly has more than `most_tokens`.

    It is counted in pieces, and only as far as needed. Texts of a plausible length are not counted, because encoding
    them takes no longer.
    """
    if len(text) <= PLAUSIBLE_CHARS_PER_TOKEN * most_tokens + PIECE_CHARS:
        return
    tokens, ids_of = 0, tokenizer if callable(tokenizer) else partial(encode, tokenizer)
    for number, start in enumerate(range(0, len(text), PIECE_CHARS), start=1):
        tokens += len(ids_of(text[start : start + PIECE_CHARS]))
        if tokens - number * _CUT_TOKENS > most_tokens:
            read = min(len(text), start + PIECE_CHARS)
            raise PromptTooLong(tokens * len(text) // read, most_tokens)
