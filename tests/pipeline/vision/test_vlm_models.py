"""Models of mlx-vlm in a pipeline of three stages: cache hits and failovers give the tokens of the whole model."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.engine.mlx.loading.loader import open_model
from tests.engine.mlx.vlm_models import MAIN_TYPES, ROLLED_BACK, write_model
from tests.pipeline import resume_kit
from tests.pipeline.caching.test_snapshots import FIRST, ask, assert_branches_hit, uncached
from tests.pipeline.resume_kit import FragilePipeline, Loss

pytest.importorskip("mlx_vlm")


@pytest.mark.slow
@pytest.mark.parametrize("name", MAIN_TYPES)
def test_branches_of_a_chat_hit_the_prefix_cache_after_a_failover(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    write_model(tmp_path, name)
    monkeypatch.setattr(resume_kit, "sharp_model", lambda _name: open_model(tmp_path)[0])
    pipeline = FragilePipeline(name, [Loss(11, MAIN_TYPES.index(name) % 3, 1)])
    assert not any(stage.can_batch for stage in pipeline.stages)
    assert {stage.can_speculate for stage in pipeline.stages} == {name in ROLLED_BACK}
    assert ask(pipeline, FIRST)[0] == uncached(name)[FIRST]
    assert pipeline.load.epoch == 2
    assert_branches_hit(pipeline)
