"""Models from mlx-vlm: mlx-vlm's logits at every cut, their cards, and files that arrive late."""

from __future__ import annotations

import itertools
import json
import tomllib
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import load_seat, open_model, parameters_of, parameters_read_by
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.loading.tensor_uses import tensor_places
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.vlm.mapped import MappedFiles
from meshinfer.models.formats.extras import VLM_FAMILIES, VLM_PACKAGE, VLM_VERSION
from meshinfer.models.pieces import FIRST, LAST, UNUSED
from tests import slow_except
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.engine.mlx.vlm.mac_constants import as_on_a_mac
from tests.engine.mlx.vlm_models import CONFIGS, MAIN_TYPES, write_model

vlm_utils = pytest.importorskip("mlx_vlm.utils")

CUTS = {
    "qwen4_exp": (1, 2, 3, 4),
    "glm5_next": (1, 2, 3),  # layer 5 reuses the selection of layer 3
    "deepseek_v4": (1, 2, 3, 4),
    "deepseek_v41": (1, 2, 4, 5, 7),  # before the layers that select keys
    "inkling2_loop": (1, 2, 6, 7),  # around the core
}
SHORT = (19, 9, 1, 1, 1, 1)
"""Tokens of each step: prefill, a second chunk, decode. They pass all windows and thresholds of the tiny models."""
LONG = (13, 5, 1, 1, 1, 106, 1, 1, 270, 1, 2)
"""These also complete three of DeepSeek-V4's groups of 128 tokens, and let caches grow."""

CLOSE = 2e-3
"""Logits have a deviation of 0.3 or more. Quantised products round differently for prefill and decode."""

Models = Callable[..., Path]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    @cache
    def directory(name: str, **options: Any) -> Path:
        write_model(path := tmp_path_factory.mktemp(name), name, **options)
        return path

    return directory


def tokens_for(steps: Sequence[int]) -> mx.array:
    return mx.random.randint(0, VOCABULARY, (1, sum(steps)), key=mx.random.key(1))


def expected_logits(directory: Path, steps: Sequence[int]) -> mx.array:
    """Those of mlx-vlm's own loop, for all tokens in one step."""
    model = vlm_utils.load_model(directory).language_model
    model.set_dtype(mx.float32)
    tokens, caches = tokens_for(steps), model.make_cache()
    if model.model_type != "deepseek_v41":
        return model(tokens, cache=caches).logits
    # It rounds activations to 8 and 4 bits, which magnifies the differences between kernels for other lengths.
    edges = itertools.pairwise(itertools.accumulate(steps, initial=0))
    return mx.concatenate([model(tokens[:, start:end], cache=caches).logits for start, end in edges], axis=1)


def logits_of(stages: Sequence[Stage], steps: Sequence[int]) -> mx.array:
    caches, tokens, found = [stage.make_cache() for stage in stages], tokens_for(steps), []
    for start, end in itertools.pairwise(itertools.accumulate(steps, initial=0)):
        outputs: Any = ()
        for stage, own in zip(stages, caches, strict=True):
            outputs = stage(tokens[:, start:end], outputs, own)
            mx.eval(outputs, stage.state_arrays(own))
        found.append(outputs)
    return mx.concatenate(found, axis=1)


def stages_of(directory: Path, cuts: Sequence[int], **options: Any) -> list[Stage]:
    options = {"computes_float32": True} | options
    return [load_seat(directory, start, end, **options).stage for start, end in itertools.pairwise([0, *cuts, None])]


def difference(one: mx.array, other: mx.array) -> float:
    return float(mx.abs(one - other).max())


def test_the_extra_and_its_types_are_those_that_are_tested():
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert f"{VLM_PACKAGE}=={VLM_VERSION}" in project["optional-dependencies"]["vlm"]
    assert CONFIGS.keys() == {*VLM_FAMILIES, "mistral5"}


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(MAIN_TYPES, MAIN_TYPES[:2]))
def test_stages_at_all_cut_points_give_the_logits_of_mlx_vlm(models: Models, name: str):
    stages = stages_of(models(name), CUTS[name])
    assert stages[0].structure.cut_points == CUTS[name]
    assert difference(logits_of(stages, SHORT), expected_logits(models(name), SHORT)) < 1e-4


@pytest.mark.parametrize("name", slow_except(MAIN_TYPES, MAIN_TYPES[:1]))
def test_a_mac_gets_the_same_logits(models: Models, name: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("mlx_vlm.models.deepseek_v41.fakequant.DISABLE", True)
    steps = (19, 8, 1, 2, 5, 1)
    expected = expected_logits(models(name), steps)
    with as_on_a_mac():
        assert difference(logits_of(stages_of(models(name), CUTS[name][-1:]), steps), expected) < 1e-4


def test_mlx_vlm_has_the_constant_that_is_tested_for_a_mac():
    assert "\nDECODE_BLOCK_SIZE = 8\n" in (Path(vlm_utils.__file__).parent / "models/linear.py").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "bits"), [*((name, 0) for name in CONFIGS), *((name, 4) for name in MAIN_TYPES)])
def test_each_cut_gives_the_same_bits_as_the_whole_model(
    models: Models, name: str, bits: int, monkeypatch: pytest.MonkeyPatch
):
    # A last bit can change the rounding of a cached key to 4 bits, and with it any number of later tokens.
    monkeypatch.setattr("mlx_vlm.models.deepseek_v41.fakequant.DISABLE", True)
    directory = models(name, bits=bits)
    (stage,) = stages_of(directory, ())
    whole = logits_of([stage], LONG)
    errors = mx.abs(whole - expected_logits(directory, LONG)).max(axis=-1)
    # The rounding of quantised products can change one token's experts or keys, which later tokens inherit.
    assert (errors <= CLOSE).mean() > 0.8 if bits else errors.max() <= (5e-4 if name == "mistral5" else 1e-4)
    ends = itertools.accumulate(LONG)
    decoded = [at for end, count in zip(ends, LONG, strict=True) if count <= 2 for at in range(end - count, end)]
    assert (errors[0, mx.array(decoded)] > CLOSE).sum() <= 2, (
        "decode steps have other kernels, and are only 8 of the positions"
    )
    assert stage.structure.cut_points
    for cut in stage.structure.cut_points:
        assert difference(logits_of(stages_of(directory, [cut]), LONG), whole) == 0, cut


@pytest.mark.slow
@pytest.mark.parametrize("name", MAIN_TYPES)
def test_files_in_bfloat16_run_as_on_a_cpu_and_as_on_a_gpu(models: Models, name: str):
    directory, cuts = models(name, dtype=mx.bfloat16, bits=8), CUTS[name][-1:]
    exact = logits_of(stages_of(directory, ()), SHORT)
    for options in ({"keeps_weights": prepare_process().keeps_weights}, {"computes_float32": False}):
        errors = mx.abs(logits_of(stages_of(directory, cuts, **options), SHORT) - exact)
        # Rounding changes the choice of an expert or a key for single tokens.
        assert float(mx.median(errors)) < (0.4 if name == "deepseek_v41" else 0.1) * float(exact.std())


@pytest.mark.parametrize(
    "name", ["qwen4_exp", *(pytest.param(name, marks=pytest.mark.slow) for name in MAIN_TYPES[1:])]
)
def test_no_weight_is_read_before_its_file_has_arrived(tmp_path: Path, name: str):
    write_model(tmp_path, name, bits=4)
    expected, file = expected_logits(tmp_path, SHORT), tmp_path / "model.safetensors"
    mx.eval(expected)
    content, start = file.read_bytes(), min(begin for _, begin, _ in tensor_places(file))
    file.write_bytes(content[:start] + bytes(len(content) - start))
    model, _ = open_model(tmp_path)
    structure = Structure.probe(model)
    stage = Stage(model, 0, structure.layer_count, structure)
    parameters_read_by(stage)
    with file.open("r+b") as opened:
        opened.write(content)
    assert difference(logits_of([stage], SHORT), expected) < CLOSE


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "table", "layer"), [("qwen4_exp", ".shards.", 1), ("deepseek_v41", ".1.engram.embed.", 1)]
)
def test_a_stage_fetches_its_ngram_tables_but_never_loads_them_or_the_vision_tower(
    models: Models, name: str, table: str, layer: int
):
    card, uses = describe_with_uses(models(name, bits=4), ModelId("tests/tiny"))
    layers = {tensor: use.layer for (_, tensor), use in uses.items()}
    assert {use for tensor, use in layers.items() if table in tensor} == {layer}
    assert {use for tensor, use in layers.items() if not tensor.startswith("language_model.")} == {UNUSED}
    assert {use for tensor, use in layers.items() if ".embed_tokens." in tensor} == {FIRST}
    assert {use for tensor, use in layers.items() if "head." in tensor} == {LAST}
    seat = load_seat(models(name, bits=4), layer, layer + 1, computes_float32=True)
    assert not any("shards" in path or "engram.embed" in path for path in parameters_read_by(seat.stage))
    weights = card.layers[layer].weights
    assert seat.weight_bytes == weights.packed_bytes + weights.float_bytes
    places = (place for file in models(name, bits=4).glob("*.safetensors") for place in tensor_places(file))
    table_bytes = sum(end - begin for tensor, begin, end in places if table in tensor)
    assert card.layers[layer].mapped_bytes == pytest.approx(table_bytes, abs=1024)  # with the constants of hashes
    assert (card.extra, card.layers[-1].experts, card.layers[-1].experts_per_token) == ("vlm", 4, 2)


@pytest.mark.parametrize("name", ["glm5_next", "deepseek_v4"])
def test_indexers_are_loaded_although_short_prompts_do_not_read_them(models: Models, name: str):
    (stage,) = stages_of(models(name), ())
    assert parameters_read_by(stage).keys() == parameters_of(stage.model).keys()


@pytest.mark.slow
def test_tables_that_cannot_be_mapped_are_loaded_and_counted(models: Models, monkeypatch: pytest.MonkeyPatch):
    directory = models("qwen4_exp", bits=4)
    monkeypatch.setattr(MappedFiles, "mapped", lambda _self, _parameter: None)
    stages = stages_of(directory, ())
    assert sum(".shards." in path for path in parameters_read_by(stages[0])) == 4 * 3
    assert difference(logits_of(stages, SHORT), expected_logits(directory, SHORT)) < CLOSE


@pytest.mark.slow
@pytest.mark.parametrize("name", MAIN_TYPES)
def test_the_card_counts_the_memory_of_each_layers_cache(models: Models, name: str):
    card, (stage,) = describe_model(models(name), ModelId("tests/tiny")), stages_of(models(name), ())
    caches, steps = stage.make_cache(), (256, 256, 511, 1)
    for length in steps:
        stage.warm_up(length, caches)
    for layer, own in zip(card.layers, caches, strict=True):
        counted = 4 * (layer.state_elements + (sum(steps) + 256) * layer.kv_elements_per_token)  # caches grow by 256
        assert 0.4 * counted <= own.nbytes <= counted


def test_ngram_tables_without_the_tokenizer_of_their_hashes_are_refused(tmp_path: Path):
    write_model(tmp_path, "deepseek_v41")
    (tmp_path / "engram_token_map.json").unlink()
    with pytest.raises(CorruptModel, match=r"n-gram tables need tokenizer\.json"):
        open_model(tmp_path)


def test_tables_outside_the_weight_files_are_refused(tmp_path: Path):
    config = {"model_type": "qwen4_exp", "text_config": {"ple_storage": {"manifest": "rows.json"}}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises((BadInput, CorruptModel), match="outside its weight files"):
        open_model(tmp_path)


def test_a_conversion_for_another_loader_is_refused(tmp_path: Path):
    quantization = {"bits": 4, "group_size": 64, "modules": {"layers.0.ffn.experts.gate_proj": {"bits": 2}}}
    config = {"model_type": "deepseek_v41", "engram_layer_ids": [1], "quantization": quantization}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises((BadInput, CorruptModel), match="own loader"):
        open_model(tmp_path)
