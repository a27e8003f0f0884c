"""MLX behind the engine interface (`engine.interface`). Its stages are `engine.mlx.stepping.MlxStage`.

Modules that use MLX are imported inside functions here, because `prepare_process` has to run before MLX is imported.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import gc
import importlib
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.engine.interface.encoders import Embedder
from meshinfer.engine.interface.library import ComputeDevice, Engine
from meshinfer.engine.interface.sampling import Sampler
from meshinfer.engine.mlx.machine.platform import Platform, choose_reference, prepare_process
from meshinfer.models.formats.config import longest_context, read_json
from meshinfer.models.formats.embedders import embedder_settings
from meshinfer.models.formats.extras import needed_extra
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.planning.vlm_types import is_general
from meshinfer.system.hardware.memory import map_large_blocks
from meshinfer.topology.devices import CPU_DEVICE

if TYPE_CHECKING:
    from meshinfer.base.ids import ModelId
    from meshinfer.engine.layer_check import CheckedModel
    from meshinfer.engine.mlx.drafting.draft_model import DraftModel
    from meshinfer.engine.mlx.loading.loader import LoadedSeat, LoadObserver
    from meshinfer.engine.mlx.stepping import MlxStage
    from meshinfer.models.pieces import TensorUse
    from meshinfer.planning.model_card import ModelCard
    from meshinfer.wire.layer_check import CheckOrder
    from meshinfer.wire.runner_control import LoadSeat
    from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial

log = logging.getLogger(__name__)

_FREED_BUFFERS_BYTES = 256 * 1024**2
"""Upper limit for the size of MLX's cache of freed buffers.

Below this limit, the cache is sized for the planned temporary arrays of a prefill chunk. A larger cache would exceed
the memory reserved for the seat.
"""
_FREED_BUFFERS_BYTES_ON_CPU = 8 * 1024**2, 64 * 1024**2
"""Minimum and maximum size of MLX's buffer cache on a CPU.

Within these bounds, the size is 1/16 of the seat's weights. The minimum suffices for decode, but with so small a cache,
page faults would take an eighth of a large model's prefill time.
"""
_IMPORT_BYTES = 275 * 10**6
"""Size of a fictitious layer that is reported as loading while mlx-vlm is imported.

This size extends the agent's load timeout to 60 s. On busy cores, the import exceeds the usual timeout of 20 s.
"""
_EMBEDDER_HEAP_BYTES = 32 * 1024**2
"""On a CPU, an embedder's arrays up to this size are allocated from the heap, which reuses memory.

MLX's own cache reuses only buffers of equal size, and the sizes change with every step. Without the heap, page faults
would take a tenth of the time.
"""


class MlxEngine(Engine):
    """Runs mlx-lm's models on Metal, CUDA or a CPU."""

    def __init__(self) -> None:
        self._stage: MlxStage | None = None
        self._weight_bytes = 0
        """Memory of the seat's own layers."""
        self._loaded_bytes = 0
        """Memory of the seat's layers plus the draft model or the MTP head."""
        self._tower_bytes = 0
        """Memory that the vision encoder's weights take once they are read."""
        self._files_pending: Callable[[], bool] = lambda: False

    def prepare(self) -> ComputeDevice:
        platform = _prepared()
        import mlx.core as mx

        with self.reporting_out_of_memory():
            # Import this module in advance: it takes 0.2 s on top of importing MLX.
            importlib.import_module("meshinfer.engine.mlx.stepping")
            mx.eval(mx.zeros((8, 8)) @ mx.zeros((8, 8)))  # makes MLX start its threads
        return ComputeDevice(platform.accelerator, platform.blas, platform.device_memory_bytes, platform.timer)

    def check(self, directory: Path) -> None:
        _prepared()
        from meshinfer.engine.mlx.loading.loader import check_runs

        if embedder_settings(directory) is None:
            check_runs(directory)

    def describe(
        self, directory: Path, model_id: ModelId, digest: str = ""
    ) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
        _prepared()
        from meshinfer.engine.mlx.embedding.describe import describe_embedder
        from meshinfer.engine.mlx.loading.describe import describe_with_uses

        if settings := embedder_settings(directory, model_id):
            return describe_embedder(directory, settings, model_id, digest)
        return describe_with_uses(directory, model_id, digest)

    def measure(
        self, kinds: Sequence[tuple[str, LayerShape]], seconds: float, memory_bytes: int, device_id: str = ""
    ) -> tuple[tuple[MeasuredKind, ...], MemoryTrial | None]:
        if device_id:
            raise BadInput(f"MLX has no device {device_id[:64]!r}", expected="none, for the main device")
        platform = _prepared()
        from meshinfer.engine.mlx.machine.memory_trial import TRIAL_SECONDS, try_memory
        from meshinfer.engine.mlx.machine.speed import measure_speeds

        measured = measure_speeds(kinds, platform, seconds - (TRIAL_SECONDS if memory_bytes else 0.0))
        return measured, try_memory(memory_bytes) if memory_bytes else None

    def checked_model(self, order: CheckOrder, *, is_reference: bool) -> CheckedModel:
        platform = _prepared_for(order, is_reference=is_reference)
        from meshinfer.engine.mlx.machine.checked_model import MlxCheckedModel

        return MlxCheckedModel(order, platform)

    def checked_embedder(self, order: CheckOrder, *, is_reference: bool) -> Embedder:
        platform = _prepared_for(order, is_reference=is_reference)
        from meshinfer.engine.mlx.embedding.embedder import load_embedder

        return load_embedder(Path(order.model_path), order.embedder, platform)

    def load(self, load: LoadSeat, progress: LoadObserver, files_pending: Callable[[], bool]) -> MlxStage:
        platform = _prepared()
        from meshinfer.engine.mlx.cpu.precision import choose_decode_precision
        from meshinfer.engine.mlx.drafting.mtp_head import load_head
        from meshinfer.engine.mlx.loading.loader import load_seat
        from meshinfer.engine.mlx.machine.memory import bound_freed_buffers, read_memory
        from meshinfer.engine.mlx.stepping import MlxStage
        from meshinfer.pipeline.scheduling.scheduler import max_step_tokens

        bound_freed_buffers(_freed_buffers_bytes(platform, load, 0))
        placement = load.placement
        seat = placement.seats[load.seat_index]
        if needed_extra(config := read_json(Path(load.model_path) / CONFIG)):
            # Without an adapter, the recordings follow. They took 17 s for 78 layers on busy cores.
            pending_bytes = _IMPORT_BYTES * (2 if is_general(config["model_type"]) else 1)
            progress(0, pending_bytes, pending_bytes)
        loaded = load_seat(
            Path(load.model_path),
            seat.start,
            seat.end,
            rank=seat.rank,
            ranks=seat.ranks,
            computes_float32=platform.computes_float32,
            keeps_weights=platform.keeps_weights,
            progress=progress,
            still_come=files_pending,
            kv_format=placement.kv_format,
            expert_slots=seat.offload.expert_slots,
        )
        choose_decode_precision(loaded.stage.model)
        self._stage = stage = MlxStage(
            loaded,
            max_rows=placement.slots,
            max_tokens=max_step_tokens(load),
            context_tokens=placement.slot_tokens,
            model_name=placement.model_id,
        )
        self._weight_bytes = read_memory().active
        bound_freed_buffers(_freed_buffers_bytes(platform, load, self._weight_bytes))
        if load.draft_path and not placement.mtp:
            stage.draft = _load_draft(platform, load, loaded, progress)
            if stage.draft is None:
                self._drop_draft(stage)
        if placement.mtp and loaded.stage.is_last and loaded.leads and (load.draft_path or not placement.draft):
            stage.mtp = load_head(
                Path(load.model_path),
                Path(load.draft_path or load.model_path),
                loaded,
                platform,
                _after(loaded, progress),
                files_pending,
            )
        self._loaded_bytes = read_memory().active
        self._files_pending = files_pending
        self._set_vision(stage, load)
        self._bound_queued_work(load)
        return stage

    def load_embedder(self, load: LoadSeat, progress: LoadObserver, files_pending: Callable[[], bool]) -> Embedder:
        platform = _prepared()
        from meshinfer.engine.mlx.embedding.embedder import load_embedder
        from meshinfer.engine.mlx.machine.memory import bound_freed_buffers

        bound_freed_buffers(0 if platform.is_cpu else _FREED_BUFFERS_BYTES // 4)
        embedder = load_embedder(Path(load.model_path), load.placement.model_id, platform, progress, files_pending)
        map_large_blocks(_EMBEDDER_HEAP_BYTES, _EMBEDDER_HEAP_BYTES)
        return embedder

    def rebind(self, load: LoadSeat) -> None:
        if self._stage is not None and self._stage.draft is not None and not load.placement.draft:
            self._drop_draft(self._stage)
        if self._stage is not None:
            self._stage.set_kv_format(load.placement.kv_format)
            self._set_vision(self._stage, load)
        if self._stage is not None and self._stage.mtp is not None and not load.placement.mtp:
            self._drop_draft(self._stage)
        self._bound_queued_work(load)

    def sampler(self) -> Sampler:
        from meshinfer.engine.mlx.sampling import MlxSampler

        return MlxSampler()

    def reporting_out_of_memory(self) -> AbstractContextManager[None]:
        _prepared()
        from meshinfer.engine.mlx.machine.memory import reporting_out_of_memory

        return reporting_out_of_memory()

    def _set_vision(self, stage: MlxStage, load: LoadSeat) -> None:
        """Create or free the first seat's vision encoder, as the placement requires. Its weights load later."""
        if not (load.placement.vision and load.seat_index == 0):
            stage.vision, self._tower_bytes = None, 0
        elif stage.vision is None:
            from meshinfer.engine.mlx.vision.encoder import MlxVisionEncoder

            stage.vision = encoder = MlxVisionEncoder(Path(load.model_path), _prepared(), self._files_pending)
            self._tower_bytes = encoder.weight_bytes

    def _drop_draft(self, stage: MlxStage) -> None:
        """Free the draft model or the MTP head. A seat never has both."""
        from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
        from meshinfer.engine.mlx.machine.memory import wire_weights

        if isinstance(stage.mtp, MlxMtpHead):
            stage.mtp.release()
        stage.draft = stage.mtp = None
        gc.collect()
        # Lower the wired limit, or KV caches would be wired in place of the freed weights.
        wire_weights(self._weight_bytes)

    def _bound_queued_work(self, load: LoadSeat) -> None:
        from meshinfer.engine.mlx.machine.memory import bound_queued_work

        if load.working_bytes and not _prepared().is_cpu:
            bound_queued_work(self._loaded_bytes + self._tower_bytes + load.working_bytes)


def _prepared_for(order: CheckOrder, *, is_reference: bool) -> Platform:
    if is_reference:
        choose_reference(without_kernels=order.device_id == CPU_DEVICE)
    return _prepared()


def _prepared() -> Platform:
    return prepare_process(only_models=True)


def _after(loaded: LoadedSeat, progress: LoadObserver) -> LoadObserver:
    """Wrap `progress` so that its byte counts include the seat's layers, which are already loaded."""
    done = loaded.weight_bytes
    return lambda own, total, following: progress(done + own, done + total, following)


def _freed_buffers_bytes(platform: Platform, load: LoadSeat, weight_bytes: int) -> int:
    most = _FREED_BUFFERS_BYTES
    if platform.is_cpu:
        least, most = _FREED_BUFFERS_BYTES_ON_CPU
        most = max(least, min(weight_bytes // 16, most))
    return min(load.prefill_bytes or load.memory_limit_bytes // 8 or most, most)


def _load_draft(platform: Platform, load: LoadSeat, loaded: LoadedSeat, progress: LoadObserver) -> DraftModel | None:
    """Load the draft model. The seat also works without it, so an error is only logged."""
    from meshinfer.engine.mlx.drafting.draft_model import DraftModel
    from meshinfer.engine.mlx.loading.loader import load_seat

    directory = Path(load.draft_path)
    try:
        seat = load_seat(
            directory,
            0,
            None,
            computes_float32=platform.computes_float32,
            keeps_weights=platform.keeps_weights,
            progress=_after(loaded, progress),
            kv_format=load.placement.kv_format,
        )
    except MeshinferError as error:
        log.warning("the draft model cannot be loaded: %s", error)
        return None
    longest = longest_context(read_json(directory / CONFIG)) or load.placement.context_tokens
    draft = DraftModel(seat, longest, loaded.vocab_size)
    if not draft.can_speculate:
        log.warning("the draft model is not used: its KV cache cannot drop rejected draft tokens")
        return None
    return draft
