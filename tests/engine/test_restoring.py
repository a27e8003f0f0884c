"""On each engine, a restore from disk replaces a shorter hit in memory, beside another session."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import StepControl
from tests.engine.test_conformance import SUBJECTS, WITH_STATE, Model, Pipeline
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import wanted
from tests.tools.damaged_blocks import damage_block

PROMPT = [7 * index % 89 + index // 89 for index in range(310)]
OTHER = [5, 6, 7, 8] * 3
ENGINES = {
    **{name: SUBJECTS[name] for name in ("mlx", "llama")},
    **{f"{name}-state": WITH_STATE[name] for name in ("mlx", "llama")},
    "llama-window": WITH_STATE["llama-window"],
}


class Storing(Pipeline):
    """Stages that share a store."""

    def __init__(self, model: Model, cuts: tuple[int, ...], store: BlockStore) -> None:
        super().__init__(model, cuts, context=512, chunk=64)
        for index, stage in enumerate(self.stages):
            stage.use_disk(DiskCache.of_seat(store, replace(self._load, seat_index=index), stage.block_format))

    def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
        super()._run_step(step, control, tokens)
        for stage in self.stages:
            assert stage.writer
            stage.writer.after_step(control)


def stored(number: int, prompt: list[int], count: int) -> OpenSession:
    return replace(wanted(number, prompt, count, GREEDY), stores_cache=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("name", ENGINES)
def test_a_restore_replaces_a_hit_in_memory_or_returns_to_it(name: str, is_damaged: bool, tmp_path: Path):
    model, store = Model(ENGINES[name], ENGINES[name].write_model(tmp_path / "model")), BlockStore(None)
    pipeline = Storing(model, (2,), store)
    pipeline.run(replace(wanted(1, PROMPT[:150], 1, GREEDY), guesses=False))
    Storing(model, (4,), store).run(stored(2, PROMPT[:300], 1))
    for entry in store.entries("digest", range(model.layers)) if is_damaged else ():
        if entry.name.end == 256:
            damage_block(store, entry, lambda _: None)
    record = stored(4, PROMPT, 6)
    assert pipeline.run(stored(3, OTHER, 20), record) == [model.greedy(OTHER, 20), model.greedy(PROMPT, 6)]
    assert any(step.restore for step in pipeline.steps)
    assert pipeline.origin.cached[record.session_id] == (150 if is_damaged else 300)
