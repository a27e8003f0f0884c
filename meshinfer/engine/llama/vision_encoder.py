"""The vision encoder of a GGUF model: its projector, run by llama.cpp's mtmd.

Implements `engine.interface.encoders.VisionEncoder`.

mtmd turns an image into *chunks*: text chunks for the marker tokens, and an image chunk for each pass of the encoder. A
pass is a single blocking call, which takes minutes for a large image on a CPU. It therefore runs in a thread that
pauses after each layer (`_Pass`), so that other sessions' steps can run in between.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.layer_range import LayerRange, wait_for_tensors
from meshinfer.engine.llama.library import check_results, failure, lc, load_mtmd, logged_lines
from meshinfer.engine.llama.loading.slice_file import load_slice
from meshinfer.engine.llama.loading.slices import with_tokenizer
from meshinfer.engine.llama.machine.devices import gpu_handle, model_parameters, override_pre_tokenizer
from meshinfer.models.formats.filenames import PROJECTOR
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.projector import Projector
from meshinfer.parsers.pixel_process import pixels_in_slices
from meshinfer.system.hardware.cpu import thread_count
from meshinfer.topology.placement import NO_OFFLOAD, Offload
from meshinfer.wire.images import Image, ImageLayout, ImageRun

_ATTENTION = frozenset(map(ggml.op_number, ("FLASH_ATTN_EXT", "SOFT_MAX")))
"""The attention operations. Each layer has exactly one, so the encoder pauses there."""
_LONG_SIDE, _MOST_ASPECT_RATIO = 2048, 200
"""An image is rejected if it exceeds both this side length in pixels and this aspect ratio.

mtmd encodes a long, thin strip as one row of tokens of unlimited length, which would exceed the planned memory.
"""
_PLACEHOLDER = 0
"""The token id at image positions. llama.cpp uses this token's per-layer embeddings for images."""


class MtmdEncoder:
    """Encodes images for a first stage. The projector in `directory` is loaded on first use.

    The encoder runs on the last GPU of `offload`, if there is one. `files_pending` is as in `Engine.load`.
    """

    def __init__(
        self, directory: Path, layers: LayerRange, offload: Offload, files_pending: Callable[[], bool]
    ) -> None:
        self._directory, self._layers, self._offload, self._files_pending = directory, layers, offload, files_pending
        self._resources = ExitStack()
        self._mtmd: Any = None
        self._context = 0
        self._pass: _Pass | None = None
        self._on_node = lc.ggml_backend_sched_eval_callback(self._visit)
        self.size_bytes = 0
        """Size of the projector's weights, or 0 until they are loaded."""

    def close(self) -> None:
        if self._pass:
            self._pass.cancel()
        self._resources.close()
        self._context = self.size_bytes = 0

    def layout(self, width: int, height: int) -> ImageLayout:
        ids, runs = list[int](), list[ImageRun]()
        with self._chunks(width, height, None) as chunks:
            for chunk in chunks:
                if self._is_image(chunk):
                    runs.append(self._run_of(chunk, len(ids)))
                    ids += [_PLACEHOLDER] * runs[-1].tokens
                else:
                    count = ctypes.c_size_t()
                    ids += self._mtmd.mtmd_input_chunk_get_tokens_text(chunk, ctypes.byref(count))[: count.value]
        if not runs or not all(run.tokens for run in runs):
            raise _unusable_size(width, height)
        if min(ids) < 0:
            raise BadInput("the model's vocabulary lacks the markers of its projector", do="pull another repository")
        return ImageLayout(tuple(ids), tuple(runs))

    def encode(self, image: Image, cache_salt: str = "") -> Generator[None, None, NDArray[np.float32]]:
        pixels = yield from pixels_in_slices(image, cache_salt)
        with self._chunks(image.width, image.height, pixels) as chunks:
            mtmd, passes = self._mtmd, list(filter(self._is_image, chunks))
            counts: list[int] = [mtmd.mtmd_input_chunk_get_n_tokens(chunk) for chunk in passes]
            features = np.empty((sum(counts), lc.llama_model_n_embd_inp(self._layers.model)), np.float32)
            for chunk, rows in zip(passes, np.split(features, np.cumsum(counts[:-1], dtype=int)), strict=True):
                yield
                self._pass = running = _Pass(lambda chunk=chunk: mtmd.mtmd_encode_chunk(self._context, chunk))
                try:
                    while running.advance():
                        yield
                finally:
                    running.cancel()
                check_results()
                if running.code:
                    raise failure(f"llama.cpp cannot encode an image of {image.width} × {image.height} pixels")
                ctypes.memmove(rows.ctypes.data, mtmd.mtmd_get_output_embd(self._context), rows.nbytes)
        return features

    def _visit(self, node: int, is_question: bool, _user_data: object) -> bool:
        """Pause the encoder after each attention node. This is ggml's evaluation callback.

        ggml first calls it with `is_question` to ask whether it wants a second call after the node is computed. The
        second call pauses, and returns whether to continue with the graph.
        """
        if is_question:
            return ggml.GgmlTensor.from_address(node).op in _ATTENTION
        return self._pass is None or self._pass.pause()

    def _is_image(self, chunk: int) -> bool:
        return self._mtmd.mtmd_input_chunk_get_type(chunk) == self._mtmd.MTMD_INPUT_CHUNK_TYPE_IMAGE

    def _run_of(self, chunk: int, start: int) -> ImageRun:
        mtmd, columns = self._mtmd, 0
        tokens: int = mtmd.mtmd_input_chunk_get_n_tokens(chunk)
        if tokens and mtmd.mtmd_decode_use_mrope(self._context):
            grid = mtmd.mtmd_input_chunk_get_tokens_image(chunk)
            columns = mtmd.mtmd_image_tokens_get_decoder_pos(grid, 0, tokens - 1).x + 1
        run = ImageRun(start, tokens, _PLACEHOLDER, columns, mtmd.mtmd_decode_use_non_causal(self._context, chunk))
        if run.rope_positions != mtmd.mtmd_input_chunk_get_n_pos(chunk):
            raise BadInput("this model's projector places images in a way that meshinfer does not support")
        return run

    @contextmanager
    def _chunks(self, width: int, height: int, pixels: bytes | None) -> Generator[list[int]]:
        """Tokenise an image into mtmd's chunks. Without `pixels`, the chunks carry only their sizes."""
        if max(width, height) > max(_LONG_SIDE, _MOST_ASPECT_RATIO * min(width, height)):
            raise _unusable_size(width, height)
        self._load()
        mtmd = self._mtmd
        with ExitStack() as stack:
            bitmap = mtmd.mtmd_bitmap_init(
                width, height, ctypes.cast(ctypes.c_char_p(pixels), ctypes.POINTER(ctypes.c_uint8))
            )
            stack.callback(mtmd.mtmd_bitmap_free, bitmap)
            chunks = mtmd.mtmd_input_chunks_init()
            stack.callback(mtmd.mtmd_input_chunks_free, chunks)
            marker = mtmd.mtmd_default_marker()
            text = mtmd.mtmd_input_text(marker, len(marker), False, True)
            if mtmd.mtmd_tokenize(self._context, chunks, ctypes.byref(text), (ctypes.c_void_p * 1)(bitmap), 1):
                raise _unusable_size(width, height)
            yield [mtmd.mtmd_input_chunks_get(chunks, index) for index in range(mtmd.mtmd_input_chunks_size(chunks))]

    def _load(self) -> None:
        if self._context:
            return
        self._mtmd = mtmd = load_mtmd()
        if (projector := Projector.stored_in(self._directory)) is None:
            raise CorruptModel(f"{self._directory} has no image projector", do="pull the model again")
        wait_for_tensors(list(projector.header.tensors.values()), self._directory, self._files_pending)
        parameters = mtmd.mtmd_context_params_default()
        parameters.use_gpu = bool(self._offload.gpus)
        parameters.device = gpu_handle(self._offload.gpus[-1].device_id) if self._offload.gpus else None
        parameters.n_threads, parameters.cb_eval = thread_count(), self._on_node
        parameters.print_timings = parameters.warmup = False
        with ExitStack() as resources, logged_lines():
            file = str(self._directory / PROJECTOR).encode()
            if not (context := mtmd.mtmd_init_from_file(file, self._text_model(resources), parameters)):
                raise failure("llama.cpp cannot load the image projector", CorruptModel)
            resources.callback(mtmd.mtmd_free, context)
            self._context, self._resources = context, resources.pop_all()
        self.size_bytes = projector.header.tensor_bytes()

    def _text_model(self, resources: ExitStack) -> int:
        """Return a model from which mtmd can read the tokenizer, the width and the kind of RoPE.

        A slice has no tokenizer, and a `vocab_only` load lacks the embedding width and the kind of RoPE. So for a
        slice, the whole model is loaded without weights.
        """
        if lc.llama_vocab_type(lc.llama_model_get_vocab(self._layers.model)) != lc.LLAMA_VOCAB_TYPE_NONE:
            return self._layers.model
        parameters = model_parameters(NO_OFFLOAD, 0)
        parameters.no_alloc = True
        override_pre_tokenizer(parameters, self._layers.header)
        parameters.load_mode, parameters.lazy_mode = lc.LLAMA_LOAD_MODE_NONE, lc.LLAMA_LAZY_MODE_OFF
        files = stored_gguf(self._directory)
        if self._layers.header.has_translated_layers:
            model, _ = load_slice(with_tokenizer(read_model_header(files)), parameters, resources)
        else:
            model = lc.llama_model_load_from_file(str(files[0]).encode(), parameters)
        if not model:
            raise failure("llama.cpp cannot load the model's tokenizer", CorruptModel)
        resources.callback(lambda: (parameters, lc.llama_model_free(model)))
        if lc.llama_model_n_embd_inp(model) != lc.llama_model_n_embd_inp(self._layers.model):
            raise MeshinferError("the first stage lacks layers that take an image's features")
        return model


class _Pass:
    """Runs a blocking encoder call in a thread, like a coroutine: it computes only during `advance`."""

    def __init__(self, call: Callable[[], int]) -> None:
        self.code = -1
        """The call's return code, or -1 until it returns."""
        self._call, self._is_cancelled, self._has_ended = call, False, False
        self._turns, self._pauses = SimpleQueue[None](), SimpleQueue[None]()
        threading.Thread(target=self._work, name="vision encoder", daemon=True).start()

    def _work(self) -> None:
        self._turns.get()
        try:
            self.code = self._call()
        finally:
            self._has_ended = True
            self._pauses.put(None)

    def pause(self) -> bool:
        """Wait for the next `advance`, in the call's thread. Returns whether to continue."""
        self._pauses.put(None)
        self._turns.get()
        return not self._is_cancelled

    def advance(self) -> bool:
        """Compute up to the next pause. Returns False if the call has ended."""
        if not self._has_ended:
            self._turns.put(None)
            self._pauses.get()
        return not self._has_ended

    def cancel(self) -> None:
        self._is_cancelled = True
        while self.advance():
            pass


def _unusable_size(width: int, height: int) -> BadInput:
    return BadInput(f"this model takes no image of {width} × {height} pixels", do="crop or scale it")
