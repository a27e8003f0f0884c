"""A GGUF model's multi-token prediction head on its last stage (`engine.interface.drafting.MtpHead`).

For each session, the head keeps the model's final hidden states of a window of the latest tokens. Entry i of the window's
KV cache is computed from the hidden state of token i and the embedding of token i+1. Entries of draft tokens come from the
head's own outputs, and are dropped at once. When the window is full, its older half is discarded and the KV entries of
the newer half are recomputed.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import numpy as np

from meshinfer.base.sequences import shared_length
from meshinfer.engine.cpu_sampling import draft_sample
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.drafting import DraftRequest
from meshinfer.engine.interface.sampling import Sample
from meshinfer.engine.llama.drafting.mtp_context import Entries, MtpContext
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.pending_array import Floats, PendingLogits
from meshinfer.planning.capacity.offload_memory import MTP_CHUNK_TOKENS
from meshinfer.planning.model_card import MTP_SESSIONS, MTP_SHARED_WINDOW_TOKENS, MTP_WINDOW_TOKENS

_GPU_WIDTH = 4
"""On a GPU, each prediction computes this many of the latest entries, new or not.

That covers the entries of three accepted tokens, so that one graph serves all calls, and CUDA can capture it.
"""


class _Window:
    """One session's hidden states, and its sequence in the head's KV cache."""

    def __init__(self, context: MtpContext, sequence: int, tokens: int, width: int) -> None:
        self._context, self.sequence, self.session = context, sequence, -1
        self.hidden = np.empty((tokens, width), np.float32)
        """Row i is the model's final hidden state for `tokens[i]`. Later rows are unused."""
        self.start = 0
        """Position in the session of the first of `tokens`."""
        self.tokens: list[int] = []
        self.entries: list[int] = []
        """For each entry of the KV cache, the token whose embedding it was computed from."""

    def held(self, tokens: Sequence[int], position: int) -> list[int]:
        """The tokens before `position` whose hidden states are stored: in the same session, or after a cache hit."""
        held = list(tokens[self.start : position]) if position - self.start <= len(self.tokens) else []
        return held if held == self.tokens[: len(held)] else []

    def follow(self, tokens: Sequence[int], hidden: Floats) -> None:
        size = len(self.hidden)
        hidden = hidden[-(size // 2) :]
        position = len(tokens) - len(hidden)
        if held := self.held(tokens, position):
            self.truncate(shared_length(self.entries, [*held[1:], tokens[position]]))
        else:
            self.start = position
            self.truncate(0)
        if len(held) + len(hidden) > size:
            dropped = len(held) + len(hidden) - size // 2
            self.hidden[: len(held) - dropped] = self.hidden[dropped : len(held)]
            self.start, held = self.start + dropped, held[dropped:]
            self.truncate(0)
        self.tokens = [*held, *tokens[position:]]
        self.hidden[len(held) : len(self.tokens)] = hidden
        # Cache only the tokens before this step: the step's own tokens may include rejected draft tokens.
        if len(held) - len(self.entries) >= MTP_CHUNK_TOKENS:
            self.extend(self.tokens, len(held))

    def extend(self, tokens: Sequence[int], end: int) -> None:
        """Extend the KV cache to `end` entries. `tokens` must begin at position `start`."""
        first = len(self.entries)
        self._context.extend(Entries(self.sequence, first, tokens[first + 1 : end + 1], self.hidden[first:end]))
        self.entries += tokens[first + 1 : end + 1]

    def truncate(self, entries: int) -> None:
        if len(self.entries) > entries:
            self._context.truncate(self.sequence, entries)
            del self.entries[entries:]


@dataclass(slots=True)
class _Draft:
    request: DraftRequest
    window: _Window
    tokens: list[int]
    """Those of the window, and the draft tokens so far."""
    outputs: list[Floats] = field(default_factory=list[Floats])
    """The head's own hidden states, which stand in for the model's after the accepted tokens."""
    samples: list[Sample] = field(default_factory=list[Sample])
    is_done: bool = False

    def latest_entries(self, count: int) -> Entries:
        """Bring the KV cache up to the last `count` entries, and return those."""
        end, known = len(self.tokens) - 1, len(self.tokens) - 1 - len(self.samples)
        first, window = end - count, self.window
        window.truncate(first)
        window.extend(self.tokens, first)
        window.entries += self.tokens[first + 1 :]
        hidden = [window.hidden[at] if at < known else self.outputs[at - known] for at in range(first, end)]
        return Entries(window.sequence, first, self.tokens[first + 1 :], np.array(hidden))

    def add(self, logits: PendingLogits, output: Floats) -> None:
        given = self.request.input_after([each.token_id for each in self.samples])
        sample = draft_sample(given, logits.shape[1], lambda: logits.row(0), logits.candidates(0))
        if sample.token_id not in self.request.stops:
            self.samples.append(sample)
            self.tokens.append(sample.token_id)
            self.outputs.append(output)
        self.is_done = sample.token_id in self.request.stops or len(self.samples) == self.request.most


class LlamaMtpHead:
    """Proposes draft tokens with the MTP head that was loaded with `layers`.

    Raises:
        OutOfMemory: an allocation failed.
    """

    def __init__(self, layers: LayerRange) -> None:
        self._context, self._width = MtpContext(layers), _GPU_WIDTH if layers.gpus else 1
        sizes = MTP_WINDOW_TOKENS, *[MTP_SHARED_WINDOW_TOKENS] * (MTP_SESSIONS - 1)
        self._windows = [_Window(self._context, *each, layers.final_width) for each in enumerate(sizes)]
        self._latest: dict[int, Array] = {}
        self._running: Collection[int] = ()

    @property
    def size_bytes(self) -> int:
        """Memory of the head's buffers. Its weights count towards the stage."""
        return sum(each.hidden.nbytes for each in self._windows) + self._context.buffer_bytes

    def close(self) -> None:
        self._context.close()

    def take(self, sessions: Sequence[int], hidden: Array, running: Collection[int], threads: int) -> None:
        """Store a step's hidden states, (rows, length, width), for `follow`. The head takes the step's thread count."""
        self._latest, self._running = {session: hidden[row] for row, session in enumerate(sessions)}, running
        self._context.use_threads(threads)

    def forget(self) -> None:
        for window in self._windows:
            self._context.truncate(window.sequence, 0)
            window.tokens, window.entries = [], []

    def follow(self, tokens: Sequence[int], session: int = 0) -> None:
        if (hidden := self._latest.pop(session, None)) is None:
            return
        if (window := self._window_of(session)) is None:
            free = [each for each in self._windows if each.session not in self._running]
            if not free:
                return
            # A session that runs alone gets the first window, which is the largest.
            hits = (each for each in free if len(self._running) > 1 and each.held(tokens, len(tokens) - len(hidden)))
            window = next(hits, free[0])
        window.session = session
        window.follow(tokens, np.asarray(hidden))

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        drafts: dict[int, _Draft] = {}
        for request in requests:
            window = self._window_of(request.session)
            if window and len(window.entries) < request.accepted - window.start <= len(window.tokens):
                drafts[request.session] = _Draft(request, window, request.tokens(window.start))
        while active := sorted(
            (each for each in drafts.values() if not each.is_done), key=lambda it: it.window.sequence
        ):
            width = min(self._width, *(len(each.tokens) - 1 for each in active))
            logits, outputs = self._context.predict([each.latest_entries(width) for each in active])
            for row, draft in enumerate(active):
                draft.add(logits[row : row + 1], outputs[row])
        for draft in drafts.values():
            draft.window.truncate(draft.request.accepted - draft.window.start)
        return [drafts[each.session].samples if each.session in drafts else [] for each in requests]

    def _window_of(self, session: int) -> _Window | None:
        return next((each for each in self._windows if each.session == session), None)
