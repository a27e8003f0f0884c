"""The input of `llama_decode`."""

from __future__ import annotations

import ctypes
from typing import Any

from meshinfer.engine.llama.graphs.rope_input import SECTIONS
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.pending_array import Floats


class TokenBatch:
    """A `llama_batch` that is filled from Python lists.

    NumPy would be slower: after a step, the processor's caches are cold, and each NumPy call takes 10 µs.
    """

    def __init__(self, most_tokens: int) -> None:
        self._ids, self._positions, self._sequences = ((ctypes.c_int32 * most_tokens)() for _ in range(3))
        self._has_logits = (ctypes.c_int8 * most_tokens)()
        first, pointer = ctypes.addressof(self._sequences), ctypes.POINTER(ctypes.c_int32)
        lists = (ctypes.c_void_p * most_tokens)(*range(first, first + ctypes.sizeof(self._sequences), 4))
        self.starts: dict[int, int] = {}
        """The first position of each sequence."""
        self.outputs = 0
        """How many tokens get logits."""
        self.fields = lc.llama_batch(
            token=self._ids,
            pos=self._positions,
            n_seq_id=(ctypes.c_int32 * most_tokens)(*[1] * most_tokens),
            seq_id=ctypes.cast(lists, ctypes.POINTER(pointer)),
            logits=self._has_logits,
        )

    @property
    def size(self) -> int:
        return self.fields.n_tokens

    @property
    def sequences(self) -> list[int]:
        return self._sequences[: self.size]

    def clear(self) -> None:
        self.fields.n_tokens = self.outputs = 0
        self.starts.clear()

    def replace_ids(self, ids: list[int]) -> None:
        self._ids[: len(ids)] = ids

    def add(self, sequence: int, position: int, ids: list[int], with_logits: int) -> None:
        """Append tokens of one sequence. The last `with_logits` of them get logits."""
        place, count = slice(self.size, self.size + len(ids)), len(ids)
        self._ids[place], self._sequences[place] = ids, [sequence] * count
        self._positions[place] = range(position, position + count)
        self._has_logits[place] = [0] * (count - with_logits) + [1] * with_logits
        self.fields.n_tokens += count
        self.outputs += with_logits
        self.starts.setdefault(sequence, position)

    def with_features(self, features: Floats) -> Any:
        """Return a `llama_batch` with `features` in place of the token ids.

        The positions are repeated, because with M-RoPE llama.cpp reads four coordinates for each token.
        """
        fields, size = self.fields, self.size
        return lc.llama_batch(
            n_tokens=size,
            embd=features.ctypes.data_as(ctypes.POINTER(ctypes.c_float)),
            pos=(ctypes.c_int32 * (SECTIONS * size))(*self._positions[:size] * SECTIONS),
            n_seq_id=fields.n_seq_id,
            seq_id=fields.seq_id,
            logits=fields.logits,
        )
