"""Where attention masks the whole KV pool, as on Vulkan, idle caches leave it once that pays."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from meshinfer.engine.llama.caches import sequences
from meshinfer.engine.llama.caches.sequences import KvSequence, SequenceTable
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.loading.cuts import layer_count
from meshinfer.models.formats.gguf import read_header
from tests.engine.llama.tiny_models import tiny_model

TOKENS = np.arange(3, 67, dtype=np.int32)[None]


@pytest.mark.ci
@pytest.mark.parametrize(("recipe", "has_ram"), [("llama", True), ("qwen35", True), ("llama", False)])
def test_an_idle_cache_is_parked_and_gives_the_same_logits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recipe: str, has_ram: bool
) -> None:
    file = tiny_model(recipe, tmp_path).rename(tmp_path / "model.gguf")
    monkeypatch.setattr(sequences, "available_bytes", lambda: 2**40 * has_ram)
    logits = []
    with closing(load_range(tmp_path, 0, layer_count(read_header(file)))) as layers:
        for masks_pool in (False, True):
            with closing(
                Context(replace(layers, masks_pool=masks_pool), ContextSize(1024, 3, 64, 4, "f16"))
            ) as context:
                table = SequenceTable(context)
                idle = KvSequence(table)
                for _ in range(8):
                    table.run([idle], TOKENS, None, "none")
                for request in range(40):
                    other = KvSequence(table, is_attached=True)
                    table.run([other], TOKENS, None, "none")
                    logits.append(table.run([other], TOKENS, None, "last").copy())
                    other.shorten(0)
                    assert request or not idle.parked, "a short request does not move it"
                assert (idle.parked is not None, idle.size_bytes) == (masks_pool and has_ram, 0)
                logits.append(table.run([idle], TOKENS, None, "last").copy())
    np.testing.assert_allclose(logits[:41], logits[41:], atol=2e-3)
