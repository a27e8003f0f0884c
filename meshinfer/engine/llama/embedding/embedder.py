"""Runs an embedding model or a reranker (`engine.interface.encoders.Embedder`). llama.cpp does pooling and projection.

Each input of a step is a separate sequence. llama.cpp accepts no token type ids, so all tokens have type 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

import numpy as np

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.embedder_steps import plan_steps
from meshinfer.engine.interface.arrays import MemoryReading
from meshinfer.engine.llama.embedding.embedder_card import STEP_TOKENS, graph_tokens
from meshinfer.engine.llama.ggml import new_context
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.library import check_results, decode_error, failure, lc, logged_lines
from meshinfer.engine.llama.loading.describe import card_of
from meshinfer.engine.llama.token_batch import TokenBatch
from meshinfer.models.formats.gguf_architectures import Pooling, gguf_pooling
from meshinfer.system.hardware.cpu import thread_count
from meshinfer.system.hardware.memory import resident_bytes
from meshinfer.wire.embeddings import EmbedderInput

_SEQUENCES = 64
_LEAST = 1e-30


class LlamaEmbedder:
    """Runs an embedding model or a reranker. Raises OutOfMemory if its context cannot be allocated."""

    def __init__(self, layers: LayerRange) -> None:
        card, self._pooling = card_of(layers.header, ModelId("model"), ""), gguf_pooling(layers.header)
        if card.embedder is None:
            raise CorruptModel("the model generates text", expected="an embedding model or a reranker")
        self.vocab_size, self.max_tokens = card.vocab_size, card.max_context_tokens
        self.dimensions = card.embedder.dimensions
        self._layers = layers
        self._width: int = lc.llama_model_n_cls_out(layers.model) if self._pooling is Pooling.RANK else self.dimensions
        parameters = lc.llama_context_default_params()
        parameters.n_ctx = parameters.n_batch = max(STEP_TOKENS, self.max_tokens)
        parameters.n_ubatch, parameters.n_seq_max = graph_tokens(layers.header), _SEQUENCES
        parameters.n_threads = parameters.n_threads_batch = thread_count()
        parameters.embeddings, parameters.pooling_type = True, self._pooling
        parameters.kv_unified, parameters.no_perf = True, True
        with ExitStack() as resources, logged_lines():
            self._context = new_context(layers.model, parameters, resources)
            self._resources = resources.pop_all()
        self._batch = TokenBatch(parameters.n_batch)

    def close(self) -> None:
        self._resources.close()
        self._layers.close()

    def read_memory(self) -> MemoryReading:
        weights = self._layers.weight_bytes
        return MemoryReading(active=weights, cached=0, resident=resident_bytes(), peak=weights)

    def embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        rows = np.empty((len(inputs), self._width), "<f4")
        for step in plan_steps(
            [len(each.token_ids) for each in inputs], STEP_TOKENS, pads=False, most_inputs=_SEQUENCES
        ):
            self._compute([inputs[index] for index in step])
            for sequence, index in enumerate(step):
                rows[index] = np.ctypeslib.as_array(
                    lc.llama_get_embeddings_seq(self._context, sequence), (self._width,)
                )
        if self._pooling is not Pooling.RANK:
            return (rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), _LEAST)).tobytes()
        # Qwen3 rerankers output the probabilities of "yes" and "no". The score is their log ratio.
        if self._width == 2 and self._layers.header.architecture.startswith("qwen3"):
            logs = np.log(np.maximum(rows, _LEAST))
            return (logs[:, 0] - logs[:, 1]).tobytes()
        return rows[:, 0].tobytes()

    def _compute(self, inputs: Sequence[EmbedderInput]) -> None:
        self._batch.clear()
        for sequence, each in enumerate(inputs):
            self._batch.add(sequence, 0, list(each.token_ids), len(each.token_ids))
        if memory := lc.llama_get_memory(self._context):
            lc.llama_memory_clear(memory, False)
        with logged_lines():
            if code := (lc.llama_decode if memory else lc.llama_encode)(self._context, self._batch.fields):
                raise failure(f"llama.cpp failed to compute a batch of {self._batch.size} tokens", decode_error(code))
            lc.llama_synchronize(self._context)
            check_results()
