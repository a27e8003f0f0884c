"""Runner processes write their last blocks when they are stopped."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.engine.llama.loading.cuts import layer_count
from meshinfer.models.formats.gguf import read_header
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.wire.runner_control import Linked, LoadSeat, Rebind, StopRunner
from tests.engine.llama.stage_kit import write_gguf_model
from tests.pipeline.pipeline_kit import INSTANCE, PipelineUnderTest, plain_greedy, session, write_tiny_llama

PROMPT = [7 * index % 89 for index in range(150)]


class WithStore(PipelineUnderTest):
    def load(self, index: int, model: Path) -> None:
        message = LoadSeat(str(model), INSTANCE, self.epoch, self.placement, index, "127.0.0.1", self.chunk, 0)
        self.runners[index].send(replace(message, cache_path=str(model.with_name("cache"))))


@pytest.mark.slow
def test_a_session_that_runs_at_a_stop_is_restored_by_stages_with_other_cuts(tmp_path: Path):
    model = write_tiny_llama(tmp_path / "model")
    with closing(WithStore(model)) as whole:
        origin = whole.origin()
        record = origin.open(session(PROMPT, 1800, stores_cache=True, guesses=False))
        begun = [origin.next_token(record).token_id for _ in range(3)]
        whole.runners[0].send(StopRunner())
        assert whole.runners[0].wait_exit() == 0
    with closing(BlockStore(tmp_path / "cache")) as store:
        assert max(entry.name.end for entry in store.entries("digest", range(1))) >= len(PROMPT) + 2
    with closing(WithStore(model, (2,))) as split:
        origin, text = split.origin(), [*PROMPT, *begun]
        tokens = origin.tokens(origin.open(session(text, 4, stores_cache=True)))
    assert [token.token_id for token in tokens] == plain_greedy(model, text, 4)
    assert tokens[0].cached_tokens >= 128


@pytest.mark.slow
def test_blocks_are_named_by_the_kv_format_of_their_epoch(tmp_path: Path):
    """llama.cpp takes another format only with the epoch's limits."""
    (tmp_path / "model").mkdir()
    model = write_gguf_model("llama", tmp_path / "model")
    layers = layer_count(read_header(model / "model.gguf"))
    with closing(WithStore(model, layers=layers, engines=["llama"], kv_cache="f32")) as pipeline:
        (runner,), epoch = pipeline.runners, pipeline.epoch + 1
        runner.send(Rebind(epoch, replace(pipeline.placement, kv_cache="f16"), 0))
        runner.wait_for_nth(Linked, 2)
        origin = pipeline.origin()
        origin.tokens(origin.open(session(PROMPT, 2, stores_cache=True, epoch=epoch)))
        runner.send(StopRunner())
        assert runner.wait_exit() == 0
    with closing(BlockStore(tmp_path / "cache")) as store:
        assert {entry.kind.format.split()[0] for entry in store.entries("digest", range(1))} == {"f16"}
