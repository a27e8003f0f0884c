"""The process that computes grammar token masks for a runner's sessions: `python -m meshinfer.runner grammar …`.

For each session it tracks the completion's state in the grammar, and computes which tokens may follow. The state
depends only on the tokens, so a completion stays valid after a failover.

Grammars are compiled on a separate thread: a large one takes 0.2 s, and other sessions must continue. llguidance does
not hold the GIL meanwhile.
"""

from __future__ import annotations

import json
import logging
import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from llguidance import LLMatcher, LLTokenizer, TokenizerWrapper

from meshinfer.models.formats.filenames import FORMATS_USED
from meshinfer.system.processes import (
    MessageSocket,
)
from meshinfer.text.grammar.compiler import REPLAYED_TOKENS, limits, with_deep_stack
from meshinfer.text.grammar.response import BEGUN
from meshinfer.text.model import TextModel
from meshinfer.wire.grammar_process import GRAMMAR_ANSWERS, GRAMMAR_ORDERS, Advance, Allowed, Follow, Forget, Unfit
from meshinfer.wire.records import MAX_RECORD_BYTES

log = logging.getLogger(__name__)

IDLE_SECONDS = 3 * 3600.0
"""The grammar process exits after this much idle time, which frees 100 MB or more.

The next request with a grammar restarts it, and is delayed by 1 to 2 s.
"""
_CACHED_GRAMMARS = 4
"""The number of compiled grammars to cache, because clients send the same grammar with each request.

The cache also serves the retry of a request that was cancelled during compilation.
"""


class _GrammarTokenizer:
    """Adapts a model's vocabulary to llguidance's tokenizer interface."""

    bos_token_id = None
    eos_token_id = None
    """None makes llguidance add an EOS token of its own.

    The model's stop tokens cannot serve, because they may also occur inside a grammar, as `<|call|>` does.
    """

    def __init__(self, model: TextModel, size: int) -> None:
        self._encode = model.encode_answer
        texts = [model.token_text(token_id) for token_id in range(size)]
        self.tokens = [data or name.encode() for name, data in texts]
        self.special_token_ids = [token_id for token_id, (name, data) in enumerate(texts) if name and not data]
        self.greedy: LLTokenizer | None = None

    def __call__(self, text: bytes) -> list[int]:
        """Tokenize a text that the grammar forces, as the model's own tokenizer would."""
        token_ids = list(self._encode(text.decode("utf-8", "replace")))
        if self.greedy is None or b"".join(self.tokens[token_id] for token_id in token_ids) == text:
            return token_ids
        # The tokens do not reproduce the text (some tokenizers prepend a space), so tokenize greedily.
        return self.greedy.greedy_tokenize(text.decode("utf-8", "replace"))


def vocabulary_of(model: TextModel, size: int) -> LLTokenizer:
    """Build llguidance's tokenizer from the first `size` tokens of `model`. Takes seconds for large vocabularies."""
    vocabulary = _GrammarTokenizer(model, size)
    vocabulary.greedy = LLTokenizer(TokenizerWrapper(vocabulary))
    return vocabulary.greedy


def split_beginning(order: Follow, vocabulary: LLTokenizer) -> tuple[Follow, list[int]]:
    """The order with a grammar that llguidance reads, and the tokens of the response that are part of the prompt."""
    if not order.grammar.startswith(f'{{"{BEGUN}"'):
        return order, []
    grammar = json.loads(order.grammar)
    parts = ([part] if isinstance(part, int) else vocabulary.greedy_tokenize(part) for part in grammar.pop(BEGUN))
    token_ids = [token_id for part in parts for token_id in part]
    return replace(order, grammar=json.dumps(grammar, ensure_ascii=False)), token_ids


class GrammarFollower:
    """Tracks the grammar state of each completion, and replies to the runner with token masks.

    Replies are also sent from the thread that compiles grammars.
    """

    def __init__(self, vocabulary: LLTokenizer, connection: MessageSocket) -> None:
        self._vocabulary = vocabulary
        self._connection = connection
        self._lock = threading.Lock()
        """Guards `_answers` and sending."""
        self._answers: dict[int, _GrammarState | None] = {}
        """The grammar state of each completion, by its number; None while its grammar is being compiled."""
        self._drafts = deque[Advance]()
        """The draft tokens that still need their masks."""
        self._compiling = ThreadPoolExecutor(1)
        self._compiled = lru_cache(maxsize=_CACHED_GRAMMARS)(self._compile)

    @property
    def is_idle(self) -> bool:
        return not self._answers

    def obey(self, order: Follow | Advance | Forget) -> None:
        match order:
            case Follow(number):
                self._answers[number] = None
                self._compiling.submit(self._begin, order)
            case Advance(is_draft=True):
                self._drafts.append(order)
            case Advance(number):
                if answer := self._answers.get(number):
                    self._send(answer.advance(order))
            case Forget(number):
                with self._lock:
                    self._answers.pop(number, None)

    def compute_ahead(self) -> bool:
        """Compute the mask after one draft token, so that a sampled token never waits for more. False if none is left."""
        if not self._drafts:
            return False
        order = self._drafts.popleft()
        if (answer := self._answers.get(order.number)) and (state := answer.try_draft(order)):
            self._send(state)
            if state.bits and order.token_ids[1:]:
                self._drafts.append(replace(order, index=order.index + 1, token_ids=order.token_ids[1:]))
        return True

    def _compile(self, grammar: str) -> LLMatcher:
        return LLMatcher(self._vocabulary, grammar, limits=limits(), log_level=0)

    def _begin(self, order: Follow) -> None:
        if order.number not in self._answers:
            return
        try:
            order, begun = split_beginning(order, self._vocabulary)
            answer = with_deep_stack(
                lambda: _GrammarState(self._compiled(order.grammar).deep_copy(), self._vocabulary, order, begun)
            )
            state = answer.state()
        except Exception as error:  # noqa: BLE001 - report every error, or the request's origin would wait forever
            log.error("a grammar cannot be used: %s", type(error).__name__)  # noqa: TRY400 - its text quotes the request
            self._send(Unfit(order.number, f"{type(error).__name__}: {error}"[:2048]))
            return
        with self._lock:
            if order.number not in self._answers:
                return
            self._answers[order.number] = answer
        self._send(state)

    def _send(self, message: Allowed | Unfit) -> None:
        with self._lock:
            self._connection.send_bytes(GRAMMAR_ANSWERS.encode(message))


class _GrammarState:
    """One completion and its state in the grammar."""

    def __init__(self, matcher: LLMatcher, vocabulary: LLTokenizer, order: Follow, begun: Sequence[int] = ()) -> None:
        self._number, self._grammar = order.number, order.grammar
        self._token_ids, self._begun = [*begun, *order.emitted_ids], len(begun)
        self._stop_token_ids = order.stop_token_ids
        self._matcher, self._vocabulary, self._end = matcher, vocabulary, vocabulary.eos_token
        self._revision, self._bits = 0, b""
        self._rolls_back = True
        """llguidance cannot roll back rules with `stop` or `max_tokens`. Drafts then keep a `_copy` with its length."""
        self._copy: tuple[LLMatcher, int] | None = None
        self._replay()

    def advance(self, order: Advance) -> Allowed | Unfit:
        """Follow the order's first token, after dropping the draft tokens from its position on."""
        self._revision, kept = order.revision, self._begun + order.index
        if (rejected := len(self._token_ids) - kept) > 0:
            del self._token_ids[kept:]
            if self._copy:
                self._matcher, length = self._copy
                self._matcher.consume_tokens(self._token_ids[length:])
            elif not self._matcher.rollback(rejected):
                self._rolls_back = False
                with_deep_stack(self._renew)
        self._copy = self._copy if order.is_draft else None
        self._matcher.consume_token(order.token_ids[0])
        self._token_ids.append(order.token_ids[0])
        return self.state()

    def try_draft(self, order: Advance) -> Allowed | None:
        """The mask after a draft token. None if the grammar forbids it, or the draft has been rejected meanwhile."""
        if order.revision < self._revision or not self._allows(order.token_ids[0]):
            return None
        if not (self._rolls_back or self._copy):
            self._copy = self._matcher.deep_copy(), len(self._token_ids)
        # A draft token that leads nowhere fails the session only if it is sampled.
        state = self.advance(order)
        return state if isinstance(state, Allowed) else Allowed(self._number, order.index + 1, b"", self._revision)

    def _allows(self, token_id: int) -> bool:
        byte = self._bits[token_id // 8 : token_id // 8 + 1]
        return bool(byte and byte[0] >> token_id % 8 & 1) and token_id not in self._stop_token_ids

    def _renew(self) -> None:
        """Replay the response in a new matcher, because llguidance never frees a matcher's accumulated lexer states."""
        budget = limits(len(self._vocabulary.decode_bytes(self._token_ids)))
        self._matcher = LLMatcher(self._vocabulary, self._grammar, limits=budget, log_level=0)
        self._replay()

    def _replay(self) -> None:
        for start in range(0, len(self._token_ids), REPLAYED_TOKENS):
            self._matcher.compute_bitmask()
            self._matcher.consume_tokens(self._token_ids[start : start + REPLAYED_TOKENS])

    def state(self) -> Allowed | Unfit:
        bits = bytearray(self._matcher.compute_bitmask())
        # Retry with a new matcher in case the budget ran out; any other error will recur.
        if self._matcher.is_error() and self._token_ids:
            with_deep_stack(self._renew)
            bits = bytearray(self._matcher.compute_bitmask())
        if self._matcher.is_error():
            return Unfit(self._number, self._matcher.get_error()[:2048])
        bits[self._end // 8] &= ~(1 << self._end % 8)
        if self._matcher.is_accepting():
            for token_id in self._stop_token_ids:
                if token_id < self._end:
                    bits[token_id // 8] |= 1 << token_id % 8
        if not any(bits):
            return Unfit(self._number, "no token of the model can continue the response in this grammar")
        self._bits = bytes(bits)
        return Allowed(self._number, len(self._token_ids) - self._begun, self._bits, self._revision)


def follow_grammars(connection: MessageSocket, directory: Path, vocabulary_size: int) -> None:
    """Serve the runner at the other end of `connection` until it is gone, or has had no grammar for a while."""
    follower = GrammarFollower(vocabulary_of(TextModel.load(directory), vocabulary_size), connection)
    connection.send_bytes(b"ready")
    try:
        while connection.poll(IDLE_SECONDS) or not follower.is_idle:
            order = GRAMMAR_ORDERS.decode(connection.recv_bytes(), MAX_RECORD_BYTES)
            follower.obey(order)
            if isinstance(order, Follow):
                with suppress(OSError):  # a failure, as on a full disk, only delays the next grammar process's start
                    (directory / FORMATS_USED).touch()
            while not connection.poll() and follower.compute_ahead():
                pass
    except EOFError, OSError:
        log.debug("the runner is gone")
