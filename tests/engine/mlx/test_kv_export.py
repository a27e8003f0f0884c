"""Export and import of each kind of mlx-lm's caches. `tests/engine/test_conformance.py` has what all engines must do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.kv_export import _Exported
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.records import Sampling
from tests.pipeline.resume_kit import FragilePipeline, wanted

GREEDY = Sampling(seed=0, temperature=0)
PROMPT = list(range(5, 45))


@pytest.mark.parametrize("name", ["gemma3_text", "deepseek_v3", "falcon_h1", "qwen3_next", "rwkv7"])
def test_an_imported_cache_continues_with_the_same_tokens(name: str):
    source, target = FragilePipeline(name), FragilePipeline(name)
    (answer,) = source.run([replace(wanted(1, PROMPT, 4, GREEDY), guesses=False)])
    cached = [*PROMPT, *answer[:-1]]
    for old, new in zip(source.stages, target.stages, strict=True):
        data = old.export_prefix(cached)
        assert data is not None
        new.import_prefix(cached, 0, data)
    following = [wanted(2, [*PROMPT, *answer, 7, 8, 9], 8, GREEDY)]
    assert target.run(following) == source.run(following)
    assert list(target.origin.cached.values()) == [len(cached)]


def test_a_window_that_has_wrapped_is_exported_only_at_its_end_or_a_snapshot():
    pipeline = FragilePipeline("gemma3_text")
    pipeline.run([wanted(1, PROMPT, 1, GREEDY)])
    assert pipeline.stages[0].export_prefix(PROMPT[:-2]) is None
    assert pipeline.stages[0].export_prefix(PROMPT[:-1]) is not None
    assert pipeline.stages[0].export_prefix(PROMPT, 30) is not None


def test_a_cache_of_integers_is_refused():
    pipeline = FragilePipeline("llama")
    pipeline.run([wanted(1, PROMPT, 1, GREEDY)])
    data = pipeline.stages[0].export_prefix(PROMPT)
    assert data is not None
    exported = decode(_Exported, data, len(data))
    parts = tuple(tuple(("int32", shape, content) for _, shape, content in part) for part in exported.parts)
    with pytest.raises(ProtocolError, match="type int32"):
        FragilePipeline("llama").stages[0].import_prefix(PROMPT, 0, encode(replace(exported, parts=parts)))
