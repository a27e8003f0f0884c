"""Messages on the pipe between a runner and its grammar process, which computes token masks.

    runner → process     Follow, then Advance with each token, also a draft token, then Forget
    process → runner     Allowed, before the first token and after each one, or Unfit

Sessions have numbers here, because two origins may use the same session id.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.wire.codec import Registry
from meshinfer.wire.records import MAX_GRAMMAR_CHARS, Position, TokenId
from meshinfer.wire.steps import MAX_DRAFTS

GrammarNumber = Annotated[int, between(1, 2**53)]


@dataclass(frozen=True, slots=True)
class Follow:
    """Compile a grammar and start tracking a completion against it. The fields are those of `UseGrammar`."""

    number: GrammarNumber
    grammar: Annotated[str, sized(1, MAX_GRAMMAR_CHARS)]
    emitted_ids: Annotated[tuple[TokenId, ...], sized(0, 2**22)]
    stop_token_ids: Annotated[tuple[TokenId, ...], sized(0, 64)]


@dataclass(frozen=True, slots=True)
class Advance:
    """Set the tokens of a session's completion from `index` on. Draft tokens that were there are rolled back.

    Each token gets its mask. A draft token that the grammar forbids gets none, and neither do those after it.
    """

    number: GrammarNumber
    index: Position
    token_ids: Annotated[tuple[TokenId, ...], sized(1, MAX_DRAFTS)]
    is_draft: bool = False
    revision: Position = 0
    """Counts the session's rollbacks, so that the masks of rejected draft tokens are recognised."""


@dataclass(frozen=True, slots=True)
class Forget:
    number: GrammarNumber


@dataclass(frozen=True, slots=True)
class Allowed:
    """The mask of tokens that the grammar allows next."""

    number: GrammarNumber
    index: Position
    """The index in the completion of the token to which this mask applies."""
    bits: Annotated[bytes, sized(0, 2**22)]
    """The mask as a bitmap: bit n is set if the grammar allows token id n."""
    revision: Position = 0


@dataclass(frozen=True, slots=True)
class Unfit:
    """Reports that a session's grammar failed, at compilation or during generation."""

    number: GrammarNumber
    what: Annotated[str, sized(0, 2048)]


GRAMMAR_ORDERS = Registry(Follow, Advance, Forget)
GRAMMAR_ANSWERS = Registry(Allowed, Unfit)
