"""llama.cpp behind the engine interface (`engine.interface`). Its stages are `engine.llama.stage.LlamaStage`.

Modules that need the optional llama.cpp binding are imported inside functions here: a node without it can still check
and describe a model.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import importlib
import logging
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput, MeshinferError, OutOfMemory
from meshinfer.base.units import MIB
from meshinfer.engine.interface.encoders import Embedder
from meshinfer.engine.interface.library import ComputeDevice, Engine
from meshinfer.engine.interface.sampling import Sampler
from meshinfer.engine.llama.loading.cuts import layer_count
from meshinfer.engine.llama.loading.describe import check_runs, describe
from meshinfer.engine.llama.pending_array import LlamaSampler
from meshinfer.engine.mlx.machine.cuda import choose_gpus
from meshinfer.system.hardware.cpu import cpu_timer, thread_count
from meshinfer.system.hardware.memory import map_large_blocks
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import Offload

if TYPE_CHECKING:
    from meshinfer.base.ids import ModelId
    from meshinfer.engine.layer_check import CheckedModel
    from meshinfer.engine.llama.drafting.draft_model import LlamaDraftModel
    from meshinfer.engine.llama.layer_range import LayerRange
    from meshinfer.engine.llama.stage import LlamaStage
    from meshinfer.models.pieces import TensorUse
    from meshinfer.planning.model_card import ModelCard
    from meshinfer.wire.found_devices import FoundDevice
    from meshinfer.wire.layer_check import CheckOrder
    from meshinfer.wire.runner_control import LoadSeat
    from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial

log = logging.getLogger(__name__)

_MAPPED_BLOCK_BYTES = 4 * MIB
"""Allocations above this size, such as snapshots, return to the system when freed.

A step's logits are smaller than this, so their memory is reused.
"""


class LlamaEngine(Engine):
    """Runs GGUF models on the devices that llama.cpp was built for."""

    def __init__(self) -> None:
        self._stage: LlamaStage | None = None

    def choose_gpus(self, *, only_cpu: bool) -> None:
        choose_gpus(only_cpu=only_cpu)

    def find_devices(self) -> Sequence[FoundDevice]:
        from meshinfer.engine.llama.machine.devices import find_devices

        return find_devices()

    def try_device(self, device_id: str) -> None:
        from meshinfer.engine.llama.machine.trial import try_device

        try_device(device_id)

    def prepare(self) -> ComputeDevice:
        """Prepare the process for llama.cpp. No GPU is initialised yet, because each seat specifies its own."""
        map_large_blocks(_MAPPED_BLOCK_BYTES)
        importlib.import_module("meshinfer.engine.llama.stage")
        threads = thread_count()
        timer = cpu_timer() if threads == 1 else time.perf_counter  # The speed probe uses the same timer.
        return ComputeDevice("llama.cpp", f"{threads} thread{'s' * (threads > 1)}", 0, timer)

    def check(self, directory: Path) -> None:
        check_runs(directory)

    def describe(
        self, directory: Path, model_id: ModelId, digest: str = ""
    ) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
        return describe(directory, model_id, digest)

    def measure(
        self, kinds: Sequence[tuple[str, LayerShape]], seconds: float, memory_bytes: int, device_id: str = ""
    ) -> tuple[tuple[MeasuredKind, ...], MemoryTrial | None]:
        from meshinfer.engine.llama.machine.speed import measure

        del memory_bytes  # MLX's allocation test covers the RAM, and a GPU reports its own memory
        return measure(kinds, seconds, device_id or CPU_DEVICE), None

    def tune_cpu(self, unless_disturbed: Callable[[Callable[[], Any]], Any]) -> None:
        from meshinfer.engine.llama.machine import tuning

        if tuning.are_threads_due() and (counts := unless_disturbed(tuning.measure_threads)):
            tuning.remember_threads(counts)

    def checked_model(self, order: CheckOrder, *, is_reference: bool) -> CheckedModel:
        choose_gpus(only_cpu=is_reference or order.device_id == CPU_DEVICE)
        from meshinfer.engine.llama.machine.checked_model import LlamaCheckedModel

        return LlamaCheckedModel(order, is_reference=is_reference)

    def checked_embedder(self, order: CheckOrder, *, is_reference: bool) -> Embedder:
        choose_gpus(only_cpu=is_reference or order.device_id == CPU_DEVICE)
        from meshinfer.engine.llama.embedding.embedder import LlamaEmbedder
        from meshinfer.engine.llama.machine.checked_model import load_checked

        return LlamaEmbedder(load_checked(order, order.start, order.end, is_reference=is_reference))

    def load(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> LlamaStage:
        seat = load.placement.seats[load.seat_index]
        if seat.ranks > 1:
            raise BadInput("llama.cpp has no tensor parallelism", do="load the model as a pipeline")
        done = 0

        def noted(own: int, total: int, more: int) -> None:
            nonlocal done
            done = own
            progress(own, total, more)

        if load.placement.mtp and not load.placement.draft and seat.end == load.placement.layer_count:
            try:
                self._stage = _load_stage(load, noted, files_pending, mtp=True)
            except MeshinferError as error:
                log.warning("the layers cannot be loaded with the MTP head, and are loaded without it: %s", error)
            else:
                return self._stage
        # If loading with the MTP head failed, continue from that attempt's progress. Restarting at 0 would make this
        # load appear stalled.
        self._stage = _load_stage(
            load, lambda own, total, more: progress(done + own, done + total, more), files_pending
        )
        return self._stage

    def load_embedder(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> Embedder:
        from meshinfer.engine.llama.embedding.embedder import LlamaEmbedder

        return LlamaEmbedder(_load_layers(load, progress, files_pending))

    def rebind(self, load: LoadSeat) -> None:
        if self._stage is not None:
            self._stage.set_kv_format(load.placement.kv_format)
            self._stage.set_vision(load)
            self._stage.set_drafting(load)
            self._stage.chunk_tokens = load.chunk_tokens
            if not load.placement.draft:
                self._stage.drop_draft()
            if not load.placement.mtp:
                self._stage.drop_mtp()

    def sampler(self) -> Sampler:
        return LlamaSampler()

    @contextmanager
    def reporting_out_of_memory(self) -> Generator[None]:
        """Convert MemoryError to OutOfMemory. `library.failure` already converts llama.cpp's own failures."""
        try:
            yield
        except MemoryError as error:
            raise OutOfMemory(f"this node ran out of memory: {error}", do="close other programs") from error


def _load_layers(
    load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool], *, mtp: bool = False
) -> LayerRange:
    from meshinfer.engine.llama.layer_range import load_range
    from meshinfer.engine.llama.machine.tuning import kernel_choice, repacks

    seat, directory = load.placement.seats[load.seat_index], Path(load.model_path)
    return load_range(
        directory,
        seat.start,
        seat.end,
        seat.offload,
        progress=progress,
        files_pending=files_pending,
        mtp=mtp,
        repacks=repacks,
        kernels=kernel_choice(),
    )


def _load_stage(
    load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool], *, mtp: bool = False
) -> LlamaStage:
    """Load a seat's stage with its MTP head or draft model. On an error, the weights are freed.

    The MTP head is loaded together with the layers, so that both share one LM head.
    """
    from meshinfer.engine.llama.drafting.mtp_head import LlamaMtpHead
    from meshinfer.engine.llama.stage import LlamaStage

    layers = _load_layers(load, progress, files_pending, mtp=mtp)
    with ExitStack() as on_error:
        on_error.callback(layers.close)
        head = LlamaMtpHead(layers) if layers.slice.has_mtp else None
        if head:
            on_error.callback(head.close)
        stage = LlamaStage(layers, load, files_pending)
        on_error.pop_all()
    stage.mtp = head
    if load.draft_path and not load.placement.mtp:
        stage.draft = _load_draft(load, layers, progress)
    return stage


def _load_draft(
    load: LoadSeat, loaded: LayerRange, progress: Callable[[int, int, int], None]
) -> LlamaDraftModel | None:
    """Load the draft model on the device of the seat's last layer.

    On failure, log the error and return None, because the seat also works without a draft model.
    """
    from meshinfer.engine.llama.drafting.draft_model import LlamaDraftModel
    from meshinfer.engine.llama.layer_range import load_range
    from meshinfer.engine.llama.machine.tuning import kernel_choice

    directory, placement, done = Path(load.draft_path), load.placement, loaded.weight_bytes
    try:
        count = layer_count(check_runs(directory, placement.draft or "it"))
        gpus = placement.seats[load.seat_index].offload.gpus[-1:]
        offload = Offload(tuple(replace(gpu, layers=count) for gpu in gpus))
        layers = load_range(
            directory,
            0,
            count,
            offload,
            progress=lambda own, total, more: progress(done + own, done + total, more),
            kernels=kernel_choice(),
        )
        return LlamaDraftModel(layers, loaded.vocab_size, placement.context_tokens, placement.kv_format)
    except MeshinferError as error:
        log.warning("the draft model cannot be loaded: %s", error)
        return None
