"""Prefills one sequence on some of a stage's layers (`engine.interface.caches.LayerPrefill`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import mlx.core as mx

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.mlx.caches.cache_entry import as_entry
from meshinfer.engine.mlx.caches.kv_export import export_payloads, import_chain, layout_of, lazily_filled
from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
from meshinfer.engine.mlx.experts.expert_cache import without_reads
from meshinfer.engine.mlx.machine.memory import reporting_out_of_memory
from meshinfer.prefix_cache.blocks import KvBlock
from meshinfer.wire.frames import Tensor

if TYPE_CHECKING:
    from meshinfer.engine.mlx.stepping import MlxStage


class MlxLayerPrefill:
    """The prefill of one sequence on a range of a stage's layers."""

    def __init__(self, stage: MlxStage, layers: range) -> None:
        model = stage.stage
        self._stage, self._part = stage, model.part(layers.start, layers.stop)
        self._entry = as_entry(self._part.make_cache())

    def restore(self, blocks: Iterable[KvBlock]) -> None:
        with self._part.applied(), without_reads(self._stage.experts):
            layout = layout_of(lazily_filled(self._part))
        with reporting_out_of_memory():
            import_chain(self._part, self._entry, blocks, layout)

    def prefill(self, token_ids: Sequence[int], activations: Sequence[Tensor]) -> tuple[Tensor, ...]:
        stage, part, cache = self._stage, self._part, self._entry.full()
        with reporting_out_of_memory(), part.applied():
            try:
                outputs: Any = part(stage.token_array([token_ids]), stage.from_tensors(activations), cache)
            except BadInput as error:
                raise ProtocolError(str(error)) from error
            outputs = () if part.is_last else outputs  # leave the logits unevaluated to skip the LM head
            if isinstance(stage.mtp, MlxMtpHead):
                stage.mtp.skip_call()
            mx.eval(outputs, part.state_arrays(cache))
        self._entry.length += len(token_ids)
        mx.clear_cache()
        return stage.to_tensors(outputs)

    def export_block(self, end: int, *, with_state: bool) -> list[bytes] | None:
        with reporting_out_of_memory():
            return export_payloads(self._part, self._entry, 0, self._entry.length, end, with_state=with_state)

    def close(self) -> None:
        self._entry = as_entry([])
