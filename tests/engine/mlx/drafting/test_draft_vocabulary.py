"""An MTP head drafts from a part of a large LM head, unless the text uses other tokens."""

from __future__ import annotations

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from meshinfer.engine.mlx.cpu.weight_layout import interleave_weights
from meshinfer.engine.mlx.drafting.draft_vocabulary import HIGH_IDS, LOW_IDS, DraftVocabulary
from meshinfer.engine.mlx.drafting.mtp_layers import ModelParts
from meshinfer.engine.mlx.gguf.layers import BlockLinear
from meshinfer.engine.mlx.machine.platform import prepare_process

ROWS, WIDTH = 2 * LOW_IDS + 40, 256


def model_with(kind: str, rows: int = ROWS) -> ModelParts:
    model, rng = nn.Module(), np.random.default_rng(0)
    model.model = nn.Module()
    model.model.embed_tokens = nn.Embedding(rows if kind == "tied" else 1, WIDTH)
    if kind == "blocks":
        model.lm_head = BlockLinear("q4_k", nn.Linear(WIDTH, rows, bias=False))
        model.lm_head.weight = mx.array(rng.integers(0, 32, (rows, 144), np.uint8))
        if prepare_process().keeps_weights:
            interleave_weights(model, [model.lm_head.weight])
    elif kind == "quantised":
        model.lm_head = nn.QuantizedLinear(WIDTH, 64, bias=False)
        model.lm_head.weight = mx.array(rng.integers(0, 2**32, (rows, WIDTH // 8), np.uint32))
        model.lm_head.scales = model.lm_head.biases = mx.array(rng.random((rows, WIDTH // 64), np.float32))
    else:
        model.model.embed_tokens.weight = mx.array(rng.random((rows, WIDTH), np.float32))
    return ModelParts.of(model)


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["tied", "quantised", "blocks"])
def test_frequent_and_special_tokens_keep_their_logits(kind: str) -> None:
    model, hidden = model_with(kind), mx.random.normal((1, WIDTH), key=mx.random.key(0))
    whole = np.array(model.logits(hidden))[0]
    part = np.array(DraftVocabulary(model).head_for([5] * 63 + [LOW_IDS])(hidden))[0]
    kept = np.isfinite(part)
    assert kept[:LOW_IDS].all()
    assert kept[-HIGH_IDS:].all()
    assert kept.mean() < 0.52
    np.testing.assert_allclose(part[kept], whole[kept], rtol=1e-4, atol=1e-4)


def test_other_scripts_and_small_vocabularies_get_the_whole_head() -> None:
    large, small = model_with("quantised"), model_with("quantised", LOW_IDS + 5000)
    assert DraftVocabulary(large).head_for([5, 5, LOW_IDS + 7] * 10) == large.logits
    assert DraftVocabulary(small).head_for([5]) == small.logits
