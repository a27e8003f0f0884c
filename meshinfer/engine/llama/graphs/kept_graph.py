"""Changes what llama.cpp keeps with its latest graph, which the C API does not expose.

    llama_context ── gf_res_prev ──▶ llm_graph_result: … t_logits … params.model … params.ubatch ──▶ sequence ids

**The logits.** llama.cpp downloads all rows after each graph. Without its pointer to them, they stay on the device.

**The batch.** If a context has a backend sampler, llama.cpp reuses a graph only for the same sequence ids. `GraphHook` is
such a sampler, but does not depend on the ids. So they are replaced in the kept batch before each step. All other
conditions for reuse still apply.

The layout of these C++ objects must be checked for each new version of llama.cpp. Each link is verified, and a mismatch
costs only speed.
"""

from __future__ import annotations

import ctypes
from typing import Any

from meshinfer.engine.llama.library import lc

_WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
_RESULTS = 13
"""Distance in pointers from `abort_callback_data` to `gf_res_prev` in `llama_context`. Four vectors lie between them."""
_LOGITS = 3
"""Pointer index of `t_logits` in `llm_graph_result`."""
_CONTEXT_WORDS, _RESULT_WORDS = 512, 64
"""How far a member is searched for in `llama_context`, and in `llm_graph_result` or its `params`."""


class _Ubatch(ctypes.Structure):
    """The first members of `llama_ubatch`."""

    _fields_ = (
        *((name, ctypes.c_uint32) for name in ("equal_seqs", "tokens", "seq_tokens", "seqs", "unique_seqs", "axes")),
        ("other_arrays", ctypes.c_void_p * 6),
        ("seq_id", ctypes.POINTER(ctypes.POINTER(ctypes.c_int32))),
    )


class KeptGraph:
    """A context's latest graph. `install` it before the context is created."""

    def __init__(self, model: int) -> None:
        self._model = model
        self._marker = ctypes.c_char()
        self._results: Any = None
        self._sequences: list[int] = []
        self._has_states = lc.llama_model_is_recurrent(model) or lc.llama_model_is_hybrid(model)

    def install(self, parameters: Any) -> None:
        """Mark a known member of the context. Without an abort callback, llama.cpp never uses it."""
        parameters.abort_callback_data = ctypes.addressof(self._marker)

    def locate(self, context: int) -> None:
        if marker := _address_of(ctypes.addressof(self._marker), context, _CONTEXT_WORDS):
            self._results = (ctypes.c_void_p * 4).from_address(marker + _RESULTS * _WORD_BYTES)

    def skip_download(self, logits: int) -> bool:
        """Leave the logits of the graph that is being built on their device. Returns False if that is impossible."""
        for result in filter(None, self._results[:2] if self._results else ()):
            if (member := ctypes.c_void_p.from_address(result + _LOGITS * _WORD_BYTES)).value == logits:
                member.value = None
                return True
        return False

    def adopt(self, sequences: list[int]) -> None:
        """Give the kept batch these sequence ids, one for each token of the next batch."""
        before, self._sequences = self._sequences, sequences
        if sequences != before and len(sequences) == len(before) and (batch := self._batch(before)):
            kept = ctypes.cast(batch.seq_id[0], ctypes.POINTER(ctypes.c_int32 * len(before))).contents
            if kept[:] == before:
                kept[:] = sequences

    def _batch(self, sequences: list[int]) -> Any:
        """Find the kept batch. None for recurrent models, whose graphs address the states of their own sequences."""
        *results, _, active = self._results if self._results and not self._has_states else (None, None)
        if not (active and active in results and (model := _address_of(self._model, active, _RESULT_WORDS))):
            return None
        count = len(sequences)
        for address in range(model, model + _RESULT_WORDS * _WORD_BYTES, _WORD_BYTES):
            batch = _Ubatch.from_address(address)
            if batch.tokens == count == batch.seq_tokens * batch.seqs and batch.unique_seqs == len(set(sequences)):
                return batch if not batch.equal_seqs and batch.axes in {1, 4} and batch.seq_id else None
        return None


def _address_of(value: int, start: int, words: int) -> int:
    """The address of the first pointer from `start` on that equals `value`; 0 if there is none."""
    addresses = range(start, start + words * _WORD_BYTES, _WORD_BYTES)
    return next((each for each in addresses if ctypes.c_void_p.from_address(each).value == value), 0)
