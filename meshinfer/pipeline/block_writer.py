"""Write-behind: copies a stage's KV caches to its node's store, block by block, after the steps that computed them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from meshinfer.caches.blocks import BLOCK_TOKENS, Block, BlockName, BlockNames

if TYPE_CHECKING:
    from meshinfer.engine.interface import SequenceCache
    from meshinfer.pipeline.disk_cache import DiskCache
    from meshinfer.pipeline.prefix_cache import Trace
    from meshinfer.pipeline.stage import PipelineStage
    from meshinfer.wire.steps import StepControl


class BlockWriter:
    """Writes the blocks of one stage's sessions."""

    def __init__(self, stage: PipelineStage, disk: DiskCache) -> None:
        self._stage, self._disk = stage, disk

    def before_forward(self, control: StepControl) -> None:
        """The step's rows are about to be computed, and rejected draft tokens have left their caches."""
        if control.has_draft_tokens:
            self._write_rows(control)

    def after_step(self, control: StepControl) -> None:
        """The step's results are sent."""
        if control.rows and not control.has_draft_tokens:
            self._write_rows(control)

    def ended(
        self, traces: Mapping[int, Trace], caches: Mapping[int, SequenceCache], forgotten: Collection[int] = ()
    ) -> None:
        """Sessions do not run any more. `caches` has the usable ones of their KV caches, by session number."""
        for number, trace in traces.items():
            if trace.stores_cache and number in caches and number not in forgotten:
                self._write(caches[number], trace, with_end=True)

    def _write_rows(self, control: StepControl) -> None:
        for number, _, _ in control.rows:
            if (trace := self._stage.sessions.running(number)) and trace.stores_cache:
                self._write(number, trace, with_end=len(trace.tokens) in trace.snapshots)

    def _write(self, source: Any, trace: Trace, *, with_end: bool) -> None:
        names, length = BlockNames(trace.tokens), len(trace.tokens)
        while (end := trace.written - trace.written % BLOCK_TOKENS + BLOCK_TOKENS) <= length:
            self._put(source, length, names.name(end))
            trace.written = end
        if with_end and length:
            self._put(source, length, names.name(length, with_state=self._stage.needs_snapshots))

    def _put(self, source: Any, length: int, name: BlockName) -> None:
        disk = self._disk
        if disk.store.has(disk.kind, name, disk.layers):
            return
        if payloads := self._stage.export_block(source, length, name.end, with_state=name.with_state):
            disk.store.put(Block(disk.kind, name, disk.layers.start, payloads))
