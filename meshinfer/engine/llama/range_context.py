"""Runs batches through a loaded range of layers.

`llama_decode` returns once a batch is queued on the GPU. It prepares the batch first, and only then waits for the previous
one. So a batch without results, such as a prefill chunk on the last stage, need not be waited for: the next one's graph and
attention mask are built while it runs. Results are read when they are used (`engine.llama.pending_array`).
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import OutOfMemory, ProtocolError
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.llama.caches.state_replay import StateReplay
from meshinfer.engine.llama.ggml import copy_of_floats, new_context
from meshinfer.engine.llama.graphs.cpu_attention import copy_by_head, cpu_buffer_bytes
from meshinfer.engine.llama.graphs.device_logits import DeviceLogits
from meshinfer.engine.llama.graphs.graph_cut import Graph, GraphCut, GraphHook
from meshinfer.engine.llama.graphs.graph_window import GraphWindow
from meshinfer.engine.llama.graphs.kept_graph import KeptGraph
from meshinfer.engine.llama.graphs.rope_input import RopeInput, uses_mrope
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.library import check_results, decode_error, failure, lc, logged_lines
from meshinfer.engine.llama.micro_batches import (
    DividedStep,
    ImageBatch,
    MicroBatch,
    image_micro_batches,
    image_parts,
    micro_batches,
)
from meshinfer.engine.llama.pending_array import BatchLogits, Floats, PendingArray, PendingLogits
from meshinfer.engine.llama.table_prefetch import add_prefetches
from meshinfer.engine.llama.token_batch import TokenBatch
from meshinfer.wire.images import RunPart, rope_positions

Logits = Literal["last", "all", "none"]
"""For which tokens of each row the last stage returns logits."""

_NO_SLOT = 1
_IN_SEQUENCE_ORDER = frozenset({"deepseek4", "deepseek41"})
"""Architectures for which llama.cpp batches only consecutive sequence ids, even with a unified KV cache."""


class CacheFull(OutOfMemory):
    """llama.cpp found no room for a batch in its KV cache."""


class RangeContext:
    """A `llama_context` for loaded layers.

    The constructor modifies `parameters`: it installs the graph hook and adjusts the batch and output sizes. Steps may
    contain images only if `takes_images` is set. With `is_lazy`, `run` need not wait for a GPU. With `replays`, it can
    record draft tokens.

    Raises:
        OutOfMemory: an allocation failed.
    """

    def __init__(
        self,
        layers: LayerRange,
        parameters: Any,
        *,
        takes_images: bool = False,
        is_lazy: bool = False,
        replays: bool = False,
    ) -> None:
        self._layers, self._cut, self._rope = layers, None, None
        self._window: GraphWindow | None = None
        self._recorded_at: int | None = None
        """Where the graphs put their first token into the record of `replay`. None if they record nothing."""
        self._variants = 0
        self._takes_images, self._is_lazy = takes_images, is_lazy and layers.gpus > 0
        self._kept = KeptGraph(layers.model)
        self._logits = DeviceLogits(layers.model, self._kept)
        self.replay = StateReplay() if replays else None
        self._batch = TokenBatch(min(parameters.n_batch, parameters.n_ubatch))
        self._batches = 0
        self._submitted_at = self.device_seconds = 0.0
        """The total time from the submission of each batch to the end of the wait for it."""
        self.cpu_buffer_bytes = 0
        """Size of the CPU compute buffer, which limits how much of the KV cache `copy_by_head` may copy."""
        self.running: dict[int, int] = {}
        """The first position of each sequence in the batch that a GPU may still be computing."""
        self._pending: list[weakref.ref[PendingArray]] = []
        """The hidden states of that batch."""
        self.final_states: Floats | PendingArray | None = None
        """The latest `run`'s final hidden states for the MTP head, as (rows, length, width).

        None without a head, or if the run had several rows and was not queued on a GPU as one batch.
        """
        # The next stage needs every token's hidden state, but llama.cpp drops tokens without logits before the last
        # MLP. A slice with a stub vocabulary therefore requests logits for all tokens, which is cheap. Other slices
        # need not: they end with an extra trailer layer, or their architecture keeps all tokens for an MTP head.
        self._computes_logits = layers.is_last or not (layers.slice.has_vocabulary or layers.slice.has_trailer)
        parameters.n_batch = parameters.n_ubatch = min(parameters.n_batch, parameters.n_ubatch)
        with ExitStack() as resources, logged_lines() as lines:
            if not (layers.is_first and layers.is_last):
                self._cut = GraphCut(layers.slice, layers.embedding, layers.absent, parameters.n_ubatch, resources)
            if takes_images and uses_mrope(layers.model):
                self._rope = RopeInput(parameters.n_ubatch, resources)
            self._hook = GraphHook(self._change, resources)
            self._hook.install(parameters)
            self._kept.install(parameters)
            if not layers.is_last:
                parameters.n_outputs_max = 0 if self._computes_logits else parameters.n_seq_max
            self.context = new_context(layers.model, parameters, resources)
            self._hook.check()
            self._kept.locate(self.context)
            if self.replay and self.replay.is_supported:
                self.replay.allocate(resources)
            else:
                self.replay = None
            if layers.slice.has_mtp or not (self._computes_logits or layers.slice.has_trailer):
                lc.llama_set_embeddings_nextn(self.context, True, False)
            self._resources = resources.pop_all()
        self._most_tokens: int = lc.llama_n_ubatch(self.context)
        self._most_logit_rows: int = min(parameters.n_outputs_max or self._most_tokens, self._most_tokens)
        self.cpu_buffer_bytes = cpu_buffer_bytes(lines)
        self._takes_any_order = (
            parameters.kv_unified
            and not lc.llama_model_is_recurrent(layers.model)
            and layers.header.architecture not in _IN_SEQUENCE_ORDER
        )
        self._vocab_size, self._input_width = layers.vocab_size, layers.input_width
        self._result_width = layers.output_width or layers.vocab_size

    def close(self) -> None:
        self._pending.clear()
        self._resources.close()

    def _change(self, graph: Graph) -> None:
        if self._cut:
            self._cut.cut(graph)
        if self._rope:
            self._rope.connect(graph)
        if self._window:
            self._window.narrow(graph, self._batch.size)
        elif self.cpu_buffer_bytes:
            copy_by_head(graph, self.cpu_buffer_bytes, self._most_tokens, self._layers.kernels)
        if self._layers.maps_table:
            add_prefetches(graph)
        if self._layers.is_last and self._is_lazy:
            self._logits.connect(graph, self._batch.outputs)
        if self.replay and self._recorded_at is not None:
            self.replay.record(graph, self._recorded_at)
        elif self.replay:
            self.replay.survey(graph)

    def use_variant(self, window: GraphWindow | None = None, recorded_at: int | None = None) -> None:
        """Restrict the following graphs to the layers of `window`, or let them record their tokens from this place on."""
        if (window, recorded_at) == (self._window, self._recorded_at):
            return
        self._window, self._recorded_at = window, recorded_at
        # A window drops the MTP head's hidden states, so disable that output, or llama.cpp would abort.
        if self._layers.slice.has_mtp:
            lc.llama_set_embeddings_nextn(self.context, window is None, False)
        # Force a new graph by changing the layer offset: llama.cpp reuses a graph only if the offset is the same.
        # The change has no other effect, because only an MTP context uses the offset.
        self._variants += 1
        lc.llama_set_nextn_layer_offset(self.context, self._variants)

    def run_window(
        self, window: GraphWindow, sequence: int, position: int, ids: list[int], hidden: Floats | None
    ) -> Floats:
        """Run one batch of a sequence through only the layers of `window`. Hidden states have one row per token.

        Raises:
            BadInput: these layers cannot run alone. The sequence must then be discarded.
        """
        layers, count = self._layers, len(ids)
        self._keep_pending()
        self.use_variant(window)
        if window.has_entry:
            window.input[:count] = hidden
        elif self._cut:
            self._cut.feed(0, ids, hidden)
        if self._rope:
            self._rope.feed(list(rope_positions((), position, count)))
        ends_slice = not (window.has_exit or layers.is_last)
        self._batch.clear()
        self._batch.add(
            sequence,
            position,
            ids if layers.slice.has_vocabulary else [0] * count,
            count * (ends_slice and self._computes_logits),
        )
        self._submit(self._batch.fields)
        self.wait()
        outputs = np.empty((count, window.output_width), np.float32)
        window.finish(outputs)
        if ends_slice and self._cut:
            self._cut.read(0, outputs)
        return outputs

    def run(
        self,
        sequences: Sequence[int],
        positions: Sequence[int],
        tokens: NDArray[np.int32],
        hidden: Floats | None = None,
        logits: Logits = "last",
        images: ImageBatch | None = None,
        counts: Sequence[int] = (),
        recorded_at: int | None = None,
    ) -> Array:
        """Append a row of `tokens` to each of `sequences`, which have `positions` tokens so far.

        Args:
            sequences: llama.cpp's sequence ids, all different.
            positions: the position of each row's first token.
            tokens: (rows, length). Some architectures read them in later stages too.
            hidden: (rows, length, `input_width`), except on the first stage.
            logits: ignored except on the last stage.
            images: None if no row's session has an image.
            counts: each row's number of tokens, if the rest is padding. Only for attention layers, without logits.
            recorded_at: if set, the recurrent states stay unchanged, and `replay` records the tokens from this place on,
                in the order of the sequence ids.

        Returns:
            Hidden states of shape (rows, length, `output_width`). The last stage returns logits of shape
            (n, `vocab_size`) instead, where n is rows, rows × length or 0, depending on `logits`. A lazy context only submits
            a step of one micro-batch to its GPU, and returns a `PendingArray` or `PendingLogits`.

        Raises:
            ProtocolError: a token id, an image or the shape of `hidden` does not fit the model.
            CacheFull: the KV cache is full. Some rows may already have been appended.
        """
        step = self._check(sequences, positions, tokens, hidden, logits, images, counts)
        self._keep_pending()
        self.use_variant(None, recorded_at)
        if self._is_lazy and len(step.micro_batches) == 1 and not step.micro_batches[0][3]:
            self._fill(step, step.micro_batches[0])
            return self._submit_lazily(step)
        result, states = self._new_result(step), list[Floats]()
        for micro_batch in filter(step.ends, step.micro_batches):
            self._fill(step, micro_batch)
            self.use_variant(None, recorded_at)
            recorded_at = None if recorded_at is None else recorded_at + self._batch.size
            chosen, begin, _, part = micro_batch
            if images and part:
                self._submit_image(part, positions[chosen[0]] + begin, images)
            else:
                self._submit(self._batch.fields)
            self._read(step, micro_batch, result)
            if self._layers.slice.has_mtp and len(sequences) == 1:
                states.append(self._read_final_states(self._batch.size))
        if states:
            self.final_states = np.concatenate(states)[None]
        return result.reshape(-1, self._vocab_size) if self._layers.is_last else result

    def prepare_decode(
        self, sequences: Sequence[int], positions: Sequence[int], images: ImageBatch | None
    ) -> Callable[[list[int]], Array] | None:
        """Prepare a whole model's next decode step before its tokens are known. None if it needs several micro-batches.

        Returns a function that submits the step with these tokens, and so overwrites the logits. No other step may run
        before it is called.
        """
        step = self._check(sequences, positions, np.zeros((len(sequences), 1), np.int32), None, "last", images, ())
        if len(step.micro_batches) > 1 or not self._is_lazy:
            return None
        self.use_variant()
        self._fill(step, step.micro_batches[0])

        def submit(tokens: list[int]) -> Array:
            if isinstance(self.final_states, PendingArray):
                self.final_states.keep()
            self._batch.replace_ids([tokens[row] for row in step.micro_batches[0][0]])
            return self._submit_lazily(step)

        return submit

    def wait(self) -> None:
        """Wait until the latest batch is computed. Raises as `library.check_results` does."""
        if self.replay:
            self.replay.wait()
        if self.running:
            lc.llama_synchronize(self.context)
            self.running = {}
            self.device_seconds += time.perf_counter() - self._submitted_at
            check_results()

    def _check(
        self,
        sequences: Sequence[int],
        positions: Sequence[int],
        tokens: NDArray[np.int32],
        hidden: Floats | None,
        logits: Logits,
        images: ImageBatch | None,
        counts: Sequence[int],
    ) -> DividedStep:
        layers, (rows, length) = self._layers, tokens.shape
        ids: list[list[int]] = tokens.tolist()
        if images and not self._takes_images:
            raise ProtocolError("a session with images", expected="none in a placement without a vision encoder")
        parts = image_parts(images, positions, ids, self._most_tokens) if images else []
        if min(map(min, ids)) < 0 or max(map(max, ids)) >= self._vocab_size:
            raise ProtocolError("a token id outside the vocabulary", expected=f"one below {self._vocab_size}")
        expected = None if layers.is_first else (rows, length, self._input_width)
        if (shape := None if hidden is None else hidden.shape) != expected:
            raise ProtocolError(f"hidden states of shape {shape}", expected=str(expected))
        kept = {"last": 1, "all": length, "none": 0}[logits] if layers.is_last else length
        most = self._most_logit_rows if layers.is_last and logits == "all" else self._most_tokens
        if length == 1:
            most = min(most, layers.max_decode_rows or most)
        batches = (
            image_micro_batches(parts, positions, length, self._most_tokens)
            if any(parts)
            else micro_batches(sequences, length, most, takes_any_order=self._takes_any_order)
        )
        return DividedStep(sequences, positions, ids, hidden, images, counts, kept, list(batches))

    def _fill(self, step: DividedStep, micro_batch: MicroBatch) -> None:
        """Write a micro-batch's inputs."""
        begin, ends, images = micro_batch[1], step.ends(micro_batch), step.images
        first_kept = max(begin, len(step.ids[0]) - step.kept)
        self._batch.clear()
        for row, stop in ends.items():
            ids = step.ids[row][begin:stop]
            if self._cut:
                self._cut.feed(self._batch.size, ids, None if step.hidden is None else step.hidden[row, begin:stop])
            own_ids = ids if self._layers.slice.has_vocabulary else [0] * len(ids)
            outputs = max(stop - first_kept, 0) * self._computes_logits
            self._batch.add(step.sequences[row], step.positions[row] + begin, own_ids, outputs)
        if self._rope:
            spans = (
                (images.by_row[row] if images else (), step.positions[row] + begin, ends[row] - begin) for row in ends
            )
            self._rope.feed([each for span in spans for each in rope_positions(*span)])

    def _submit_lazily(self, step: DividedStep) -> Array:
        """Submit the only micro-batch of a step, which has been filled."""
        self._submit(self._batch.fields)
        layers, rows, size, places = self._layers, len(step.sequences), self._batch.size, step.places
        self._pending, self.final_states = [], None
        if layers.is_last:
            batch = BatchLogits(self._logits, self.context, rows * step.kept, partial(self._wait_for, self._batches))
            order = [place * step.kept + token for place in places for token in range(step.kept)]
            results = PendingLogits(batch, order, self._vocab_size)
        else:
            results = PendingArray((rows, step.kept, self._result_width), partial(self._fetch, step))
            self._pending.append(weakref.ref(results))
        if layers.slice.has_mtp and not step.counts:
            shape = rows, size // rows, layers.final_width
            self.final_states = PendingArray(shape, lambda: self._read_final_states(size).reshape(shape)[places])
            self._pending.append(weakref.ref(self.final_states))
        return results

    def _keep_pending(self) -> None:
        """Copy the latest batch's hidden states that are still needed, before the next batch overwrites them."""
        pending, self._pending, self.final_states = self._pending, [], None
        for reference in pending:
            if (array := reference()) is not None:
                array.keep()

    def _fetch(self, step: DividedStep) -> Floats:
        self._read(step, step.micro_batches[0], result := self._new_result(step))
        return result

    def _wait_for(self, batch: int) -> None:
        assert batch == self._batches, "a later batch has overwritten these logits"
        self.wait()

    def _submit_image(self, part: RunPart, position: int, images: ImageBatch) -> None:
        """Submit the batch that begins at `position` from image features instead of token ids.

        Later stages also submit features, because some layers treat them differently from tokens.
        """
        model, count = self._layers.model, self._batch.size
        features = np.zeros((count, lc.llama_model_n_embd_inp(model)), np.float32)
        if self._layers.is_first:
            first = part.feature_row + position - part.position
            given = images.features.get(part.digest, features[:0])[first : first + count]
            if given.shape != features.shape:
                raise ProtocolError(f"features of shape {given.shape}", expected=str(features.shape))
            features[:] = given
        elif self._cut:
            self._cut.feed_entry(features, lc.llama_model_n_embd(model))
        lc.llama_set_causal_attn(self.context, not part.run.is_bidirectional)
        try:
            self._submit(self._batch.with_features(features))
        finally:
            lc.llama_set_causal_attn(self.context, True)

    def _submit(self, batch: Any) -> None:
        if self._layers.gpus > 1:  # llama.cpp would pipeline the batches, so that `running` would miss earlier ones
            self.wait()
        if self.replay:
            self.replay.wait()
        self._kept.adopt(self._batch.sequences)
        self._batches += 1
        self._submitted_at = self._submitted_at if self.running else time.perf_counter()
        code = lc.llama_decode(self.context, batch)
        if code == _NO_SLOT:
            raise CacheFull(f"llama.cpp has no room for {self._batch.size} more tokens in its KV cache")
        if code:
            raise failure(f"llama.cpp failed to compute a batch of {self._batch.size} tokens", decode_error(code))
        self.running = dict(self._batch.starts)
        check_results()  # of the previous batch
        self._hook.check()
        if self._rope:
            self._rope.check()
        if self._cut and not (self._window and self._window.has_exit):
            self._cut.check(self._batch.size)

    def _new_result(self, step: DividedStep) -> Floats:
        return (np.zeros if step.counts else np.empty)((len(step.ids), step.kept, self._result_width), np.float32)

    def _read(self, step: DividedStep, micro_batch: MicroBatch, result: Floats) -> None:
        """Wait for a micro-batch, and copy its hidden states or logits into the step's `result`."""
        self.wait()
        unkept, ends, first = len(step.ids[0]) - step.kept, step.ends(micro_batch), 0
        first_kept = max(micro_batch[1], unkept)
        for row, stop in ends.items():
            if len(own := result[row, first_kept - unkept : max(stop, first_kept) - unkept]):
                if self._cut and not self._layers.is_last:
                    self._cut.read(first, own)
                else:
                    wanted = range(first, first + len(own))
                    own[:] = self._logits.download(self.context, self._batch.outputs, wanted)[:, : self._vocab_size]
                first += len(own)

    def _read_final_states(self, tokens: int) -> Floats:
        self.wait()
        return copy_of_floats(lc.llama_get_embeddings_nextn(self.context), (tokens, self._layers.final_width))
