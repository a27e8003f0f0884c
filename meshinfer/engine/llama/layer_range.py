"""Loads layers `[start, end)` of a stored GGUF model into llama.cpp.

A whole model is loaded directly from its files, unless its header had to be rewritten for llama.cpp. Any other range is
presented to llama.cpp as a smaller model, called a slice (`engine.llama.loading.slices`). A slice is read from the
stored files (`engine.llama.loading.slice_file`) and connected to the neighbouring stages
(`engine.llama.graphs.graph_cut`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.threads import pause
from meshinfer.engine.llama.cpu.library import GgmlKernels
from meshinfer.engine.llama.cpu.weights import AdoptedWeights, KernelChoice
from meshinfer.engine.llama.graphs.graph_check import check_slice
from meshinfer.engine.llama.library import failure, lc, logged_lines, start_backends
from meshinfer.engine.llama.loading.cuts import NGRAM_TABLE, tensor_use, vocabulary_size
from meshinfer.engine.llama.loading.describe import main_kind
from meshinfer.engine.llama.loading.slice_file import load_slice, read_stored
from meshinfer.engine.llama.loading.slices import SHORT_ROPE, Slice, TensorContent, slice_of
from meshinfer.engine.llama.machine.devices import cpu_experts_pattern, model_parameters, override_pre_tokenizer
from meshinfer.models.formats.gguf import GgufHeader, GgufTensor, read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mtp import head_tensors, own_mixer, with_stored_head
from meshinfer.models.pieces import UNUSED
from meshinfer.models.stored_pieces import read_stored_ranges
from meshinfer.system.hardware.memory import advise_huge_pages, anonymous_mappings
from meshinfer.topology.placement import NO_OFFLOAD, Offload

_POLL_SECONDS = 0.2
_REPORTS = 100
_ADOPTION_SHARE = 0.1
"""The share of a load's progress that is reserved for converting weights to our kernels' layout.

Without progress reports, that phase would look like a stalled load.
"""
_MATRICES = r"^(blk\.\d+\.(attn|ffn|ssm)_(?!.*norm)\w+|output|token_embd)\.weight$"


@dataclass(frozen=True, slots=True)
class LayerRange:
    """A range of layers loaded into llama.cpp. Close its contexts before closing it."""

    model: int
    """Pointer to the `llama_model`. If only some layers are loaded, they are numbered from 0, with no tokenizer."""
    header: GgufHeader
    """The whole model's header, without the tokenizer's arrays."""
    slice: Slice
    weight_bytes: int
    """Size of the loaded weights, excluding weights that stay on disk."""
    embedding: NDArray[np.uint8]
    """The bytes of `slice.embedding`."""
    absent: frozenset[int]
    """Addresses of the tensors of the slice's placeholder layers."""
    resources: ExitStack
    maps_table: bool = False
    """Whether meshinfer maps the n-gram table itself, in which case llama.cpp does not prefetch its rows."""
    kernels: GgmlKernels | None = None
    """Our CPU kernels, if they compute these layers."""
    max_decode_rows: int = 0
    """See `Offload.max_decode_rows`."""
    gpus: int = 0
    """How many GPUs have layers."""
    masks_pool: bool = False
    """Whether attention gets a mask over the KV pool's whole used part, because Vulkan takes no list of cells."""

    @property
    def start(self) -> int:
        return self.slice.start

    @property
    def end(self) -> int:
        return self.slice.end

    @property
    def is_first(self) -> bool:
        return self.slice.is_first

    @property
    def is_last(self) -> bool:
        return self.slice.is_last

    @property
    def input_width(self) -> int:
        return sum(stream.width for stream in self.slice.inputs)

    @property
    def output_width(self) -> int:
        return sum(stream.width for stream in self.slice.outputs)

    @property
    def vocab_size(self) -> int:
        """Vocabulary size of the whole model."""
        return vocabulary_size(self.header)

    @property
    def final_width(self) -> int:
        """How many floats an MTP head reads for each token. Some heads read all residual streams."""
        return lc.llama_model_n_embd_out(self.model)

    def close(self) -> None:
        self.resources.close()


class _Progress:
    """Combines the progress of downloading and of reading the weights into one increasing byte count."""

    def __init__(self, report: Callable[[int, int, int], None], total_bytes: int, layers: int, kept: float) -> None:
        self._kept_bytes = int(kept * total_bytes)
        self._report, self._total, self._layer_bytes = report, total_bytes, total_bytes // layers
        self._awaited = self._arrived = self._read = self._reported = self._adopted_percent = 0

    def waiting(self, missing_bytes: int) -> None:
        self._awaited = max(self._awaited, missing_bytes)
        self._arrived = self._awaited - missing_bytes
        self._send()

    def read(self, size_bytes: int) -> None:
        self.reached(self._read + size_bytes)

    def reached(self, read_bytes: int) -> None:
        self._read = min(read_bytes, self._total)
        if (self._read - self._reported) * _REPORTS >= self._total:
            self._send()

    def adopted(self, share: float) -> None:
        if (percent := int(share * _REPORTS)) > self._adopted_percent:
            self._adopted_percent = percent
            self._report(self._total - int((1 - share) * self._kept_bytes), self._total, 0)

    def finish(self) -> None:
        self._report(self._total, self._total, 0)

    def _send(self) -> None:
        self._reported = self._read
        done = (self._total - self._kept_bytes) * (self._arrived + self._read) // max(self._awaited + self._total, 1)
        self._report(done, self._total, self._layer_bytes)


def load_range(
    directory: Path,
    start: int,
    end: int,
    offload: Offload = NO_OFFLOAD,
    *,
    progress: Callable[[int, int, int], None] = lambda _loaded, _total, _next: None,
    files_pending: Callable[[], bool] = lambda: False,
    mtp: bool = False,
    repacks: Callable[[str], bool] = lambda _kind: True,
    kernels: KernelChoice | None = None,
    maps_weights: bool = False,
) -> LayerRange:
    """Load layers `[start, end)` of the fully or partly stored model in `directory`.

    `progress` and `files_pending` are as in `Engine.load`.

    With `mtp`, the model's MTP head, if any, is loaded along with the last layer. Without a GPU, `repacks` is called
    with the model's main weight format, and returns whether llama.cpp should repack the weights. Weights that our
    `kernels` compute are never repacked. With a GPU, both arguments are ignored, as llama.cpp may upload any weight.

    With `maps_weights`, the CPU reads the matrices from the page cache, and no copy of them is allocated.

    Raises:
        BadInput: the model is not GGUF, or cannot be split at these layers.
        CorruptModel: tensors are missing, or llama.cpp refuses them.
        OutOfMemory: an allocation failed.
    """
    if not (files := stored_gguf(directory)):
        raise BadInput(f"{directory} has no GGUF file", expected="a GGUF model for llama.cpp")
    header = read_model_header(files, vocabulary=False)
    header = with_stored_head(header, directory) if mtp else header
    layers = slice_of(header, start, end, mtp)
    offload = _with_lead_in(offload, layers)
    mapped = cpu_experts_pattern(Offload(disk_expert_layers=offload.disk_expert_layers))
    mapped = _MATRICES if maps_weights else mapped
    layers = layers.with_mapped(mapped)
    is_whole = layers.is_first and layers.is_last
    unused = {name for name in header.tensors if is_whole and tensor_use(header, name) == UNUSED}
    unused -= {tensor.name for tensor in head_tensors(header) if layers.has_mtp}
    on_disk = {tensor.name for tensor, content in layers.tensors if content is TensorContent.MAPPED}
    needed = [tensor for tensor in layers.sources if tensor.name not in unused]
    needed += own_mixer(header) if layers.has_mtp else ()
    weight_bytes = sum(tensor.size_bytes for tensor in needed if tensor.name not in on_disk)
    kernels = None if offload.gpus else kernels
    reports = _Progress(progress, weight_bytes, end - start, _ADOPTION_SHARE if kernels else 0.0)
    start_backends()
    if not is_whole:
        check_slice(header, layers)
    wait_for_tensors(needed, directory, files_pending, reports.waiting)

    parameters = model_parameters(offload, layers.lead_in + end - start, after=layers.further_layers)
    parameters.load_mtp = layers.has_mtp
    if not offload.gpus:
        parameters.use_extra_bufts = repacks(main_kind(header.tensors.values()))
    adopted = kernels and AdoptedWeights(kernels, header, layers, parameters)
    with ExitStack() as resources, logged_lines():
        resources.callback(lambda: parameters)  # Keep `parameters` alive: the model holds pointers to its arrays.
        embedding = np.empty(layers.embedding.size_bytes if layers.embedding else 1, np.uint8)
        if layers.embedding:
            read_stored(layers.embedding, embedding.data)
            reports.read(embedding.nbytes)
        maps_table = False
        if is_whole and not mapped and not header.has_translated_layers and SHORT_ROPE not in header.tensors:
            override_pre_tokenizer(parameters, header)
            with _watched(parameters, lambda part: reports.reached(int(part * weight_bytes))):
                model, absent = _load_file(files[0], parameters), frozenset[int]()
        else:
            maps_table = NGRAM_TABLE in on_disk
            with _watched(parameters):
                model, absent = load_slice(layers, parameters, resources, reports.read)
        if not model:
            raise failure(f"llama.cpp cannot load {files[0]}", CorruptModel)
        resources.callback(lc.llama_model_free, model)
        if adopted:
            adopted.finish(reports.adopted)
        reports.finish()
        owned, library = resources.pop_all(), kernels and kernels.library
        rows = offload.max_decode_rows(layers.lead_in + end - start)
        on_vulkan = any(each.device_id.startswith("Vulkan") for each in offload.gpus)
        gpus = len(offload.gpus), on_vulkan
        return LayerRange(
            model, header, layers, weight_bytes, embedding, absent, owned, maps_table, library, rows, *gpus
        )


def _with_lead_in(offload: Offload, layers: Slice) -> Offload:
    """Extend `offload` to the lead-in layers that precede the seat's own. They go on the first layer's device."""
    more, gpus = layers.lead_in, offload.gpus
    if offload.gpu_layers == layers.end - layers.start:
        gpus = (replace(gpus[0], layers=gpus[0].layers + more), *gpus[1:])
    on_cpu, on_disk = (each and each + more for each in (offload.cpu_expert_layers, offload.disk_expert_layers))
    return replace(offload, gpus=gpus, cpu_expert_layers=on_cpu, disk_expert_layers=on_disk)


@contextmanager
def _watched(parameters: Any, report: Callable[[float], None] = lambda _: None) -> Generator[None]:
    """Report the progress of the load that uses `parameters`, and request huge pages for its buffers.

    Huge pages are requested at llama.cpp's first progress report, when the buffers are allocated but still empty.
    """
    errors: list[BaseException] = []
    earlier = [anonymous_mappings()]

    def goes_on(part: float, _user_data: object) -> bool:
        try:
            if earlier:  # huge pages reduce TLB misses in decode, which reads all weights in each step
                advise_huge_pages(anonymous_mappings() - earlier.pop())
            report(part)
        except BaseException as error:  # noqa: BLE001 - an exception cannot cross a C callback
            errors.append(error)
        return not errors

    parameters.progress_callback = lc.llama_progress_callback(goes_on)
    yield
    if errors:
        raise errors[0]


def _load_file(file: Path, parameters: Any) -> int | None:
    # Load without mmap: mapped weights would count as free memory, and those that are repacked would be resident twice.
    # N-gram tables stay mapped.
    parameters.load_mode, parameters.lazy_mode = lc.LLAMA_LOAD_MODE_NONE, lc.LLAMA_LAZY_MODE_ON
    return lc.llama_model_load_from_file(str(file).encode(), parameters)


def wait_for_tensors(
    tensors: Sequence[GgufTensor],
    directory: Path,
    files_pending: Callable[[], bool],
    report: Callable[[int], None] = lambda _: None,
) -> None:
    """Wait until all `tensors` are downloaded, because holes in a partial file read as zeros.

    Loading cannot start earlier: llama.cpp reads tensors in order of size, not of layer.
    """
    while True:
        # Check this before reading the stored ranges, so that a download that finishes in between is not reported as
        # incomplete.
        is_pending = files_pending()
        stored = read_stored_ranges(directory)
        missing = [
            (tensor, size)
            for tensor in (tensors if stored else ())
            if stored and (size := tensor.size_bytes - _overlap(stored.ranges.get(tensor.file.name, ()), tensor))
        ]
        report(sum(size for _, size in missing))
        if not missing:
            return
        if not is_pending:
            raise CorruptModel(
                f"{missing[0][0].file} has no data yet at byte {missing[0][0].offset}",
                expected="all tensors of the layers to load",
                do="`meshinfer models pull` the model on this node, which fetches all of it",
            )
        pause(_POLL_SECONDS)


def _overlap(ranges: Sequence[tuple[int, int]], tensor: GgufTensor) -> int:
    first, last = tensor.offset, tensor.end
    return sum(min(end, last) - max(begin, first) for begin, end in ranges if begin < last and first < end)
