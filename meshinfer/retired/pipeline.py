"""Methods of `MicroBatches` and `EngineStage` that the pipeline has replaced."""

from __future__ import annotations

from collections.abc import Callable

from meshinfer.pipeline.batching import MicroBatches
from meshinfer.pipeline.stage import PipelineStage

open_channel = PipelineStage.open_channel


def run_ahead(self: MicroBatches, cache: int, submit: Callable[[], bool]) -> None:
    """Call `submit` for the next forward pass on `cache`, unless a prompt or draft tokens are likely to change it."""
    if self.may_run_ahead(cache) and submit():
        self.ran_ahead(cache)
