"""KV caches in 16 and 8 bits: their rows, attention over them, and models that use them."""

from __future__ import annotations

from itertools import product

import mlx.core as mx
import numpy as np
import pytest
from mlx_lm.models.cache import KVCache

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.mlx.caches.cache_parts import parts_of
from meshinfer.engine.mlx.caches.kv_format import using_format
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.stage import Stage
from meshinfer.topology.kv_format import stored_bytes_per_element
from scripts.bench import kv_formats
from tests.engine.mlx.every_model import SKIPPED, model_types, write_weights
from tests.engine.mlx.tiny_models import make_model

FORMATS = ["f16", "q8"]
WIDTHS = [1, 10, 32, 64, 72, 80, 96, 256]
STORED = {"f16": mx.float16, "q8": mx.int8}


@pytest.fixture(params=["off", "on"], ids=["CPU path", "GPU path"])
def either_path(request, monkeypatch):
    monkeypatch.setenv("MESHINFER_GPU_PATH", request.param)


def written(kv_format, keys, values=None):
    """A cache with these keys, and what a model reads from it."""
    cache = KVCache()
    with using_format(kv_format):
        return cache, *cache.update_and_fetch(keys, keys if values is None else values)


@pytest.mark.usefixtures("either_path")
def test_16_bits_round_to_the_nearest_float16_and_saturate():
    every = np.arange(0x7C00, dtype=np.uint16).view(np.float16).astype(np.float32)
    ties = (every[:-1] + every[1:]) / 2
    numbers = np.concatenate([every, ties, np.nextafter(ties, 0), np.nextafter(ties, np.inf), [7e4, 1e30, np.inf]])
    numbers = np.concatenate([numbers, -numbers, [np.nan]]).astype(np.float32)
    _, keys, _ = written("f16", mx.array(np.resize(numbers, (1, 1, 3200, 83))))
    assert keys.dtype == mx.float32
    expected = numbers.clip(-65504, 65504).astype(np.float16)
    np.testing.assert_array_equal(np.array(keys).ravel()[: numbers.size], expected)


@pytest.mark.parametrize("width", WIDTHS)
def test_8_bits_have_the_same_bytes_on_both_paths_and_are_within_half_a_step(monkeypatch, width):
    mx.random.seed(width)
    sizes = mx.array([0, 1e-20, 1e-3, 1, 1e6, 1e30])[:, None]
    given = mx.random.normal((2, 3, 6, width)) * sizes
    found = []
    for path in ("off", "on"):
        monkeypatch.setenv("MESHINFER_GPU_PATH", path)
        cache, keys, _ = written("q8", given)
        found.append((np.array(cache.keys), np.array(keys)))
        assert (mx.abs(keys - given) <= mx.abs(given).max(axis=-1, keepdims=True) / 252).all()
    np.testing.assert_equal(*found)
    assert cache.keys.shape[3] <= max(width + 2, width * stored_bytes_per_element("q8", 4))


@pytest.mark.usefixtures("either_path")
def test_an_outlier_costs_only_its_group_precision():
    given = mx.random.uniform(-1, 1, (1, 1, 4, 96))
    given[..., 40] = 1000
    error = mx.abs(written("q8", given)[1] - given)
    assert max(error[..., :32].max().item(), error[..., 64:].max().item()) < 0.004


@pytest.mark.usefixtures("either_path")
@pytest.mark.parametrize("dtype", [mx.bfloat16, mx.float16], ids=str)
def test_a_model_in_half_precision_reads_its_own_type(dtype):
    given = mx.random.normal((1, 2, 5, 64)).astype(dtype)
    assert written("f16", given)[0].keys.dtype == dtype
    _, keys, _ = written("q8", given)
    assert keys.dtype == dtype
    assert mx.abs(keys - given).max() < 0.05


@pytest.mark.ci
@pytest.mark.parametrize("kv_format", FORMATS)
def test_attention_over_stored_rows_is_that_over_their_decoding(kv_format):
    for width, (length, context) in product(WIDTHS, [(1, 1100), (2, 7), (150, 300)]):
        check_attention(kv_format, width, length, context)


def check_attention(kv_format, width, length, context):
    q = mx.random.normal((2, 4, length, width))
    _, k, v = written(kv_format, *(mx.random.normal((2, 2, context, each)) for each in (width, width + 8)))
    ours = mx.fast.scaled_dot_product_attention(q, k, v, scale=width**-0.5, mask="causal")
    k, v = (np.repeat(np.array(each), 2, axis=1) for each in (k, v))
    scores = np.array(q) @ k.swapaxes(-1, -2) * width**-0.5
    weights = np.exp(scores) * np.tri(length, context, context - length)
    np.testing.assert_allclose(ours, weights / weights.sum(axis=-1, keepdims=True) @ v, atol=2e-5)


def logits_of(stage, kv_format):
    """Of two chunks and three decode steps, and the caches after them."""
    stage.kv_format = kv_format
    cache, tokens = stage.make_cache(), mx.arange(3, 18)[None]
    steps = [(0, 7), (7, 12), (12, 13), (13, 14), (14, 15)]
    logits = mx.concatenate([stage(tokens[:, start:end], (), cache) for start, end in steps], axis=1)
    return np.array(logits), [part for own in cache for part in parts_of(own)]


def check_model(stage, kv_format):
    exact, _ = logits_of(stage, "f32")
    logits, parts = logits_of(stage, kv_format)
    assert {part.keys.dtype for part in parts if getattr(part, "keys", None) is not None} <= {STORED[kv_format]}
    # The median, because a rounding may let a token take another expert.
    possible = np.isfinite(exact).all(axis=(0, 1))
    error = np.median(np.abs(logits[..., possible] - exact[..., possible]).max(axis=-1))
    error /= np.abs(exact[..., possible]).max()
    assert error < {"f16": 0.004, "q8": 0.05}[kv_format]


@pytest.mark.ci
@pytest.mark.usefixtures("either_path")
@pytest.mark.parametrize("kv_format", FORMATS)
@pytest.mark.parametrize("name", ["llama-sliding", "deepseek_v3", "qwen3_next"])
def test_logits_are_close_to_those_with_float32(name, kv_format):
    check_model(Stage(make_model(name), 0, 5), kv_format)


@pytest.mark.slow
@pytest.mark.parametrize("model_type", sorted(set(model_types()) - {*SKIPPED, "olmo", "afm7"}))
def test_every_model_computes_with_each_format(tmp_path, model_type):
    """olmo needs a package of its own. afm7 rounds its keys to whole numbers, which magnifies any difference."""
    try:
        write_weights(tmp_path, model_type)
        stage = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True).stage
    except MeshinferError as error:
        pytest.skip(f"it does not load: {error}")
    for kv_format in FORMATS:
        check_model(stage, kv_format)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_loss_of_a_real_model_hardly_changes():
    try:
        directory = kv_formats.downloaded()
    except OSError as error:
        pytest.skip(f"{kv_formats.REPOSITORY} cannot be downloaded: {error}")
    stage, tokens = kv_formats.stage_and_text(directory, 1024)
    exact, in_16_bits, in_8_bits = (kv_formats.loss(stage, tokens, each) for each in ("f32", "f16", "q8"))
    assert 0 < abs(in_16_bits / exact - 1) < 0.001
    assert 0 < abs(in_8_bits / exact - 1) < 0.01
