"""Compares a tiny model that runs without an adapter with mlx-vlm's own generation."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import mlx.core as mx

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.caches.cache_parts import copy_of_cache, drop_keys, unwrap_windows
from meshinfer.engine.mlx.loading.loader import LoadedSeat, open_model
from meshinfer.engine.mlx.loading.structure import layers_of
from meshinfer.engine.mlx.loading.tensor_uses import tensor_places
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.vlm.loading import import_for
from meshinfer.models.formats.config import read_json
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.every_model import Outcome
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.local_pipeline import EARLY, LATE, LocalPipeline, stepper_of

CHUNKS, LATER = (19, 9), (1, 1, 3, 1)
"""Tokens of each step. They pass all windows and thresholds of the tiny models."""
PROMPT = sum(CHUNKS)
TOKENS = mx.random.randint(2, VOCABULARY, (1, PROMPT + sum(LATER)), key=mx.random.key(1))
OTHER = mx.random.randint(2, VOCABULARY, (1, PROMPT + 5), key=mx.random.key(2))


def own_logits(directory: Path) -> mx.array:
    """The logits of the steps with which mlx-vlm generates: the embedded prompt, then single tokens."""
    from mlx_vlm.models.cache import make_prompt_cache

    model = import_for(read_json(directory / "config.json")).load_model(directory)
    language, prompt = model.language_model, TOKENS[:, :PROMPT]
    cache, embedded = make_prompt_cache(language), model.get_input_embeddings(prompt, None, mask=None)
    given = {name: value for name, value in embedded.to_dict().items() if value is not None}
    found = [language(prompt, cache=cache, **given).logits]
    found += [language(TOKENS[:, at : at + 1], cache=cache).logits for at in range(PROMPT, TOKENS.shape[1])]
    return mx.concatenate(found, axis=1)


def split_logits(whole: Stage, cuts: Sequence[int], *, interleaves: bool = False) -> mx.array:
    """The logits of stages between `cuts`. If `interleaves`, a second session has a step before each of the first's."""
    stages = [whole.part(start, end) for start, end in itertools.pairwise([0, *cuts, whole.end])]
    caches, others = ([stage.make_cache() for stage in stages] for _ in range(2))

    def step(tokens: mx.array, session: Sequence[Any]) -> Any:
        outputs: Any = ()
        for stage, cache in zip(stages, session, strict=True):
            with stage.applied():
                outputs = stage(tokens, outputs, cache)
        return outputs

    found: list[mx.array] = []
    for start, end in itertools.pairwise(itertools.accumulate((*CHUNKS, *LATER), initial=0)):
        if interleaves:
            step(OTHER[:, : 1 if start else 4], others)
        found.append(step(TOKENS[:, start:end], caches))
    return mx.concatenate(found, axis=1)


def assert_close(found: mx.array, expected: mx.array, what: str, scale: mx.array | None = None) -> None:
    scale = expected if scale is None else scale
    spread = mx.median(mx.abs(scale - mx.median(scale)))  # some models set single logits to minus infinity
    error = float(mx.where(found == expected, 0, mx.abs(found - expected)).max() / spread)
    assert error < (2e-3 if expected.dtype == mx.float32 else 3e-2), f"{what}: off by {error:.2g} deviations"


def stage_before_download(directory: Path, *pending: mx.array) -> Stage:
    """Make a stage while the file holds zeros. If a recording reads a weight, its logits are wrong."""
    mx.eval(pending)
    file = directory / "model.safetensors"
    content, start = file.read_bytes(), min(begin for _, begin, _ in tensor_places(file))
    file.write_bytes(content[:start] + bytes(len(content) - start))
    model, _ = open_model(directory)
    stage = Stage(model, 0, len(layers_of(model)))
    with file.open("r+b") as opened:
        opened.write(content)
    return stage


def compare(directory: Path) -> Outcome:
    """Check the logits of the whole model, at each cut, in batches, on a copied cache and after a rollback."""
    expected, card = own_logits(directory), describe_model(directory, ModelId("tests/tiny"))
    assert card.hidden_size
    assert any(layer.kv_elements_per_token or layer.state_elements for layer in card.layers)
    whole = stage_before_download(directory, expected)
    assert_close(split_logits(whole, (), interleaves=True), expected, "whole")
    for cuts in [*([cut] for cut in card.cut_points), card.cut_points] if card.cut_points else ():
        assert_close(split_logits(whole, cuts), expected, f"cut at {cuts}")
    cache = whole.make_cache()
    whole(TOKENS[:, :PROMPT], (), cache)
    following, expected = TOKENS[:, PROMPT : PROMPT + 3], expected[:, PROMPT : PROMPT + 3]
    if whole.structure.batches:
        whole(OTHER, (), longer := whole.make_cache())
        batch = [own.merge([own, other]) for own, other in zip(cache, longer, strict=True)]
        steps: Any = [whole(mx.repeat(following[:, part], 2, axis=0), (), batch) for part in (slice(2), slice(2, 3))]
        assert_close(mx.concatenate(steps, axis=1)[:1], expected, "batch")
    whole(OTHER[:, :1], (), [copy_of_cache(own) for own in cache])
    if whole.recurrences:
        unwrap_windows(cache)
        with whole.recurrences.record(cache, 3) as step:
            whole(mx.concatenate([following[:, :1], OTHER[:, :2]], axis=1), (), cache)
        step.replay(1)
        for own in cache:
            drop_keys(own, 2)
        following, expected = following[:, 1:], expected[:, 1:]
    later: Any = whole(following, (), cache)
    assert_close(later, expected, "after a copy and a rollback")
    if whole.structure.batches:
        pipeline = LocalPipeline([stepper_of(LoadedSeat(whole, card.model_type, card.vocab_size, 0))])
        found = [tokens for _, tokens in sorted(pipeline.run(3).items())]
        for prompt, tokens in zip((*EARLY, *LATE), found, strict=True):
            alone: Any = whole(mx.array([[*prompt, *tokens[:-1]]]), (), whole.make_cache())
            last = alone[0, -len(tokens) :]
            assert_close(last[mx.arange(len(tokens)), mx.array(tokens)], last.max(axis=-1), "sessions", expected)
    return Outcome(loads=True, splits=bool(card.cut_points), batches=whole.structure.batches)
