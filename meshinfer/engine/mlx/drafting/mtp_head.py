"""A model's multi-token prediction (MTP) head on its last stage. It proposes draft tokens for one session.

**Hidden states.** The head reads the output of the model's final norm. In Qwen 4, it reads the residual streams before
the final mixer. Decode steps that are captured, or built or submitted in advance, keep only their logits. In a
one-token step, the model therefore appends the hidden state to the logits, and `MlxMtpHead.split` separates the two
again.

**KV cache.** As in training, entry i is computed from the model's hidden state of token i and the embedding of token
i+1. Draft tokens after the first are computed from the head's own outputs. Their entries are dropped right after
drafting, even if the tokens are later accepted. The cache holds at most `MTP_WINDOW_TOKENS` entries. When it is full,
the older half is dropped and the newer half is recomputed from the hidden states.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.models.cache import trim_prompt_cache

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.drafting import SerialHead
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.engine.mlx.drafting.draft_model import shown_to
from meshinfer.engine.mlx.drafting.draft_vocabulary import DraftVocabulary
from meshinfer.engine.mlx.drafting.mtp_layers import MODEL_ERRORS, HeadLayers, ModelParts, embedding_tensors, open_head
from meshinfer.engine.mlx.loading.loader import LoadedSeat, LoadObserver, adapt_weights, parameters_of
from meshinfer.engine.mlx.loading.structure import override_call
from meshinfer.engine.mlx.loading.tensor_uses import PartialFiles
from meshinfer.engine.mlx.machine.memory import wire_weights
from meshinfer.engine.mlx.machine.platform import Platform, uses_gpu_path
from meshinfer.engine.mlx.sampling import SubmittedDraft, sample_tokens
from meshinfer.engine.mlx.stage import Stage, state_of
from meshinfer.models.formats.filenames import STORED_RANGES
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.planning.model_card import MTP_WINDOW_TOKENS
from meshinfer.wire.steps import StepControl

log = logging.getLogger(__name__)

_CHUNK_TOKENS = 128
"""Number of the head's KV entries that are computed at once.

More would need more memory than one of the model's prefill chunks.
"""


class MlxMtpHead(SerialHead):
    """Drafts tokens with the MTP head in `layers`.

    The head hooks into the model of the last `stage` until `release` is called. `vocab_size` is the number of token
    ids.
    """

    def __init__(self, layers: HeadLayers, stage: Stage, vocab_size: int) -> None:
        self._layers, self._vocab_size = layers, vocab_size
        self._model = ModelParts.of(stage.model)
        self._width = self._model.width
        self._vocabulary = DraftVocabulary(self._model)
        self._normed: mx.array | None = None
        """The hidden states of the model's latest call, lazy."""
        self._latest: mx.array | None = None
        """The hidden states of the step that has just run, [tokens, width]."""
        self._start = 0
        """Position in the session of the first token in `_tokens`."""
        self._tokens: list[int] = []
        self._hidden: mx.array | None = None
        """A [window, width] buffer whose first rows are the hidden states of `_tokens`."""
        self._cache = layers.make_cache()
        self._entries: list[int] = []
        """For each entry of `_cache`, the token whose embedding it was computed from."""
        self._classes = self._attach(stage.model)

    def _attach(self, model: nn.Module) -> list[tuple[nn.Module, type[nn.Module]]]:
        norm = self._model.norm
        run_norm, run_model = type(norm).__call__, type(model).__call__

        def normed(module: nn.Module, hidden: mx.array) -> mx.array:
            result = run_norm(module, hidden)
            self._normed = hidden if self._model.streams > 1 else result
            return result

        def logits(module: nn.Module, tokens: mx.array, *args: Any, **kwargs: Any) -> mx.array:
            result = run_model(module, tokens, *args, **kwargs)
            if tokens.shape[1] > 1 or self._normed is None:
                return result
            hidden, self._normed = self._normed, None
            return mx.concatenate([result, hidden], axis=-1)

        return [(norm, override_call(norm, normed)), (model, override_call(model, logits))]

    def skip_call(self) -> None:
        """Discard the hidden states of a model call outside a step, which would keep that call's arrays alive."""
        self._normed = None

    def release(self) -> None:
        """Detach the head from the model. No captured step or run-ahead step may exist at this point."""
        while self._classes:
            module, before = self._classes.pop()
            # Delete the override explicitly. It references this head, and would keep it alive until the garbage
            # collector frees the overriding class.
            del type(module).__call__
            module.__class__ = before

    def split(self, control: StepControl, length: int, outputs: Any) -> Any:
        """Extract and return the logits from the `outputs` of a step of `length` tokens.

        If `control.feeds_head` is set, the step's hidden states are saved for the MTP head.
        """
        # Clear the reference: keeping a lazy array would make the next step copy the KV cache.
        normed, self._normed = self._normed, None
        hidden = None if normed is None else normed[0]
        if length == 1 and outputs is not None:
            outputs, hidden = outputs[:, : -self._width], outputs[:, -self._width :]
        self._latest = hidden if control.feeds_head else None
        return outputs

    def forget(self) -> None:
        self._hidden = None
        self._restart(0)

    def follow(self, tokens: Sequence[int], session: int = 0) -> None:
        del session
        hidden, self._latest = self._latest, None
        if hidden is None:
            return
        hidden = hidden[-(MTP_WINDOW_TOKENS // 2) :]
        position = len(tokens) - len(hidden)
        held = list(tokens[self._start : position])
        if held and held == self._tokens[: len(held)]:  # the same session, or a prefix cache hit
            self._truncate(len(held), shared_length(self._entries, [*held[1:], tokens[position]]))
        else:
            self._restart(position)
        self._append(tokens[position:], hidden)
        # Cache only the tokens before this step: the step's own tokens may include rejected draft tokens.
        while position - self._start - len(self._entries) >= _CHUNK_TOKENS:
            self._compute(self._tokens, len(self._entries) + _CHUNK_TOKENS)
            self._evaluate_cache()

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        count = len(tokens) - 1 - self._start
        if not len(self._entries) < count <= len(self._tokens):
            return []
        own = tokens[self._start :]
        while count - len(self._entries) > _CHUNK_TOKENS:
            self._compute(own, len(self._entries) + _CHUNK_TOKENS)
            self._evaluate_cache()
        # Only the last entry's output is needed, so compute just the keys and values of the earlier entries.
        if count - len(self._entries) > 1:
            self._compute(own, count - 1)
        try:
            return self._draft(list(tokens), self._compute(own, count), most, sampling, stops, goes_on)
        finally:
            self._truncate(count, count)

    def _draft(
        self,
        known: list[int],
        hidden: mx.array,
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int],
        goes_on: Callable[[Sample], bool],
    ) -> list[int]:
        """Draft up to `most` tokens: sample the first from `hidden`, then feed each token back into the head."""
        submitted = SubmittedDraft(sampling(known), self._vocab_size) if uses_gpu_path() else None
        ids, first, logits_of = mx.array(known[-1:]), len(known), self._vocabulary.head_for(known)
        for index in range(most):
            if index:
                hidden = self._run(ids[None], hidden)
                self._entries.append(known[-1])  # only the count matters: `propose` drops these entries
            logits = logits_of(self._layers.for_logits(hidden[:, -1:])[:, 0])
            if submitted:
                ids = submitted.add(logits)
                continue
            (sample,) = sample_tokens(logits, [sampling(known)], self._vocab_size)
            if sample.token_id in stops:
                break
            known.append(sample.token_id)
            if not goes_on(sample):
                break
            ids = mx.array(known[-1:])
        if not submitted:
            return known[first:]
        return shown_to(goes_on, list(takewhile(lambda each: each.token_id not in stops, submitted.read())))

    def _append(self, tokens: Sequence[int], hidden: mx.array) -> None:
        if self._hidden is None:
            self._hidden = mx.zeros((MTP_WINDOW_TOKENS, self._width), hidden.dtype)
        if len(self._tokens) + len(tokens) > MTP_WINDOW_TOKENS:
            dropped = len(self._tokens) + len(tokens) - MTP_WINDOW_TOKENS // 2
            kept = self._tokens[dropped:]
            self._hidden = self._hidden[(mx.arange(MTP_WINDOW_TOKENS) + dropped) % MTP_WINDOW_TOKENS]
            self._restart(self._start + dropped)
            self._tokens = kept
        self._hidden[len(self._tokens) : len(self._tokens) + len(tokens)] = hidden
        self._tokens += tokens
        (mx.async_eval if uses_gpu_path() else mx.eval)(self._hidden)

    def _compute(self, tokens: Sequence[int], end: int) -> mx.array:
        """Lazily extend the KV cache to `end` entries, and return their outputs. `tokens` begin at `_start`."""
        assert self._hidden is not None
        first = len(self._entries)
        self._entries += tokens[first + 1 : end + 1]
        return self._run(mx.array([self._entries[first:]], mx.int32), self._hidden[None, first:end])

    def _run(self, tokens: mx.array, hidden: mx.array) -> mx.array:
        """Run the head's layers, and cast the result to the model's float type.

        A separately stored head may use a different float type.
        """
        return self._layers(self._model.embedding(tokens), hidden, self._cache).astype(hidden.dtype)

    def _evaluate_cache(self) -> None:
        mx.eval([state_of(entry) for entry in self._cache])

    def _truncate(self, tokens: int, entries: int) -> None:
        del self._tokens[tokens:]
        if len(self._entries) > entries:
            trim_prompt_cache(self._cache, len(self._entries) - entries)
            del self._entries[entries:]

    def _restart(self, position: int) -> None:
        self._start, self._tokens = position, []
        self._cache, self._entries = self._layers.make_cache(), []


def load_head(
    directory: Path,
    head_directory: Path,
    seat: LoadedSeat,
    platform: Platform,
    progress: LoadObserver,
    still_come: Callable[[], bool],
) -> MlxMtpHead | None:
    """Load an MTP head for the last `seat` of the model in `directory`.

    The seat also works without a head, so errors are only logged, and None is returned.

    `head_directory` equals `directory` unless the head is stored separately. `still_come` returns whether the files are
    still being downloaded.
    """
    try:
        if (layers := open_head(head_directory)) is None:
            return None
        model = ModelParts.of(seat.stage.model)
        if model.width != layers.parts.width:
            raise BadInput(f"its hidden size is {layers.parts.width}", expected=str(model.width))
        adapt_weights(
            layers.model,
            keeps_weights=platform.keeps_weights,
            computes_float32=platform.computes_float32,
            is_gguf=bool(stored_gguf(head_directory)),
        )
        arrays = list(parameters_of(layers.model).values())
        if not (seat.stage.is_first or model.is_tied):
            arrays += parameters_of(model.embedding).values()
        total = sum(array.nbytes for array in arrays)
        progress(0, total, total)
        if (directory / STORED_RANGES).exists():
            tensors = embedding_tensors(directory) | (layers.tensors if head_directory == directory else {})
            files = PartialFiles(directory, tensors, [tensors.values()], still_come)
            files.wait_for(0, lambda there: progress(int(there * total), total, total))
            tensors.clear()
        # Drop the raw tensors, which would otherwise stay in memory beside the parameters made from them.
        layers.tensors.clear()
        for array in arrays:
            mx.eval(array)
        wire_weights()
        # Warm up a GPU, which compiles its kernels in the first steps.
        for length in () if platform.computes_float32 else (2, 1):
            mx.eval(layers.dummy_step(length, seat.stage.structure.float_dtype)[0])
        progress(total, total, 0)
        return MlxMtpHead(layers, seat.stage, seat.vocab_size)
    except (MeshinferError, *MODEL_ERRORS) as error:
        log.warning("the model runs without its MTP head: %s", error)
        return None
    finally:
        mx.clear_cache()
