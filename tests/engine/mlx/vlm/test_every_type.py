"""Every chat model of mlx-vlm without an adapter gives mlx-vlm's logits: whole, at each cut, and in a batch.

After an update of mlx-vlm, `MESHINFER_WRITE_DOCS=1 ./scripts/test -n0 -m "" tests/engine/mlx/vlm/test_every_type.py` writes
the table in docs/reference/models.md anew.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Mapping
from pathlib import Path

import mlx.core as mx
import pytest

from meshinfer.engine.mlx.loading.loader import load_seat, open_model
from meshinfer.engine.mlx.loading.structure import layers_of
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.vlm.general_caches import ForeignCache
from meshinfer.engine.mlx.vlm.loading import load_text_model
from meshinfer.engine.mlx.vlm.mistral5 import _fused_update
from meshinfer.extras.simulator.cards import model_card
from meshinfer.models.formats.extras import VLM_FAMILIES
from meshinfer.models.formats.runnable import is_supported
from meshinfer.planning.capacity.memory import Arithmetic, fuses_attention
from meshinfer.planning.vlm_types import _GENERAL_TYPES, _OTHER_NAMES, REFUSED_TYPES
from tests import slow_except
from tests.engine.mlx.caches.test_kv_export import assert_imports_continue_alike
from tests.engine.mlx.every_model import Outcome
from tests.engine.mlx.test_every_model import PAGE
from tests.engine.mlx.vlm.comparison import compare
from tests.engine.mlx.vlm.mac_constants import as_on_a_mac
from tests.engine.mlx.vlm.tiny_types import tiny_config, write_type
from tests.engine.mlx.vlm_models import write_model
from tests.pipeline.local_pipeline import LocalPipeline, stepper_of

vlm_utils = pytest.importorskip("mlx_vlm.utils")

HEADER = "| without an adapter | model types |\n|---|---|\n"
ROWS = {
    "splits and batches": Outcome(loads=True, splits=True, batches=True),
    "splits": Outcome(loads=True, splits=True),
    "batches": Outcome(loads=True, batches=True),
    "runs whole": Outcome(loads=True),
}
OTHER_KINDS = """
    bonsai clef colidefics3 colqwen2_5 d1 d1_lfm3_omni d1_lfm3_vl d1_omni decider2 depth_pro_2 dinov2 embedding_gemma2
    ernie_image falcon_perception flux2 flux3 gemma3_embedding gliner2_5 granite_embedding_vision ideogram4 idol indic_ocr
    laya lfm2_colbert lfm2_embedding lfm2_encoder llada_image llama_bidirec llama_nemotron_vl_embedding mage_flow
    ming_image minicpm_ocr_jev minimax_h3 minimax_h3_image ministral3_embedding mistral_contrastive moge3 moss_image
    nemotron_voicechat openai_privacy_filter pp_doclayout_v3 qwen3_embedding qwen3_vl_embedding qwen_audio_jev qwen_image
    rfdetr rt_detr_v2 sam3 sam3_1 sam3d_body sam3d_objects sapiens2 siglip smolvla video_depth_anything xlm_roberta yolo11
    z_image
"""
"""Packages that are no chat models: embedders, classifiers, detectors, layout parsers, generators of images or speech."""
OF_MLX_LM = ("klear", "lille_130m", "nemotron_nas")
"""mlx-lm has these under the names that their configs use."""


def listed() -> dict[str, Outcome]:
    text = PAGE.read_text(encoding="utf-8").partition(HEADER)[2].partition("\n\n")[0]
    return {name: ROWS[row] for row, names in re.findall(r"\| (.+) \| (.+) \|", text) for name in names.split(", ")}


def write_table(outcomes: Mapping[str, Outcome]) -> None:
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(HEADER)
    groups = {row: sorted(name for name in outcomes if outcomes[name] == own) for row, own in ROWS.items()}
    rows = "\n".join(f"| {row} | {', '.join(names)} |" for row, names in groups.items() if names)
    PAGE.write_text(before + HEADER + rows + rest[rest.index("\n\n") :], encoding="utf-8")


def test_every_package_of_mlx_vlm_is_classified():
    packages = {path.parent.name for path in Path(vlm_utils.__file__).parent.glob("models/*/*.py")}
    others = {*OTHER_KINDS.split(), *OF_MLX_LM, *VLM_FAMILIES, *REFUSED_TYPES}
    assert {name for name in packages - others if not is_supported(name)} == _GENERAL_TYPES
    assert _OTHER_NAMES.items() <= vlm_utils.MODEL_REMAPPING.items()
    assert not any(map(is_supported, _OTHER_NAMES))


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(sorted(_GENERAL_TYPES), ["glm4v_moe", "mistral_large4"]))
def test_logits_are_those_of_mlx_vlm(name: str, tmp_path: Path):
    write_type(tmp_path, name)
    outcome = compare(tmp_path)
    if os.environ.get("MESHINFER_WRITE_DOCS"):
        write_table({key: each for key, each in listed().items() if key in _GENERAL_TYPES} | {name: outcome})
    assert outcome == listed()[name]


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(sorted(_GENERAL_TYPES), ["qwen3_5_text"]))
def test_a_mac_gets_the_same_logits_and_cuts(name: str, tmp_path: Path):
    with as_on_a_mac():
        write_type(tmp_path, name)
        assert compare(tmp_path) == listed()[name]


def products(stage: Stage, rows: int) -> int:
    """The number of matrix products in the graph of a decode step."""
    mx.eval(stage(mx.ones((1, 5), mx.int32), (), cache := stage.make_cache()))
    batch, tokens = [own.merge([own] * rows) for own in cache], mx.ones((rows, 1), mx.int32)
    mx.eval(stage(tokens, (), batch))
    mx.export_to_dot(graph := io.StringIO(), stage(tokens, (), batch))
    return len(re.findall(r'label ="(\w*(?:Matmul|MM|Linear|Experts))"', graph.getvalue()))


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except([name for name, each in listed().items() if each.batches], ["mistral5"]))
def test_a_mac_multiplies_the_rows_of_a_batch_together(name: str, tmp_path: Path):
    """The planner predicts that sessions share the time for reading the weights."""
    with as_on_a_mac():
        write_type(tmp_path, name)
        model, _ = open_model(tmp_path)
        stage = Stage(model, 0, len(layers_of(model)))
        assert products(stage, 2) == products(stage, 3) > 0


@pytest.mark.slow
def test_mistral_5_does_not_copy_its_keys_for_each_query(tmp_path: Path):
    write_model(tmp_path, "mistral5", dsa={"n_heads": 2, "head_dim": 128, "topk": 8, "norm_eps": 1e-5})
    stage = load_seat(tmp_path, 1, 2, computes_float32=True).stage
    (own,) = stage.own_caches(cache := stage.make_cache())
    own.update_and_fetch(mx.ones((1, 1, 20_000, 16 + 128)), mx.ones((1, 1, 20_000, 16)))
    stage.warm_up(1, cache)
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    stage.warm_up(32, cache)
    assert mx.get_peak_memory() - before < 8 * own.nbytes


@pytest.mark.slow
def test_mistral_5_gathers_the_keys_of_one_tile_at_a_time(tmp_path: Path):
    write_model(tmp_path, "mistral5", head_dim=256, dsa={"n_heads": 2, "head_dim": 16, "topk": 256, "norm_eps": 1e-5})
    stage = load_seat(tmp_path, 1, 2, computes_float32=True).stage
    (own,) = stage.own_caches(cache := stage.make_cache())
    own.update_and_fetch(mx.ones((1, 1, 300, 256 + 16)), mx.ones((1, 1, 300, 256)))
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    stage.warm_up(256, cache)
    tile_bytes = 32 * 256 * 2 * 256 * 4
    assert mx.get_peak_memory() - before < 3 * tile_bytes


@pytest.mark.slow
def test_mistral_5s_fused_prefill_equals_mlx_vlms():
    from mlx_vlm.models.mistral5.gdp import grouped_update, unit

    q, k = (unit(mx.random.normal((2, 90, 3, 32))) for _ in range(2))
    gates = -mx.random.uniform(shape=(2, 90, 3)), mx.random.uniform(shape=(2, 90, 3))
    mask = mx.arange(90) >= mx.array([[0], [9]])
    inputs = q, k, mx.random.normal((2, 90, 3, 16)), *gates, mx.random.normal((2, 3, 16, 32)), mask
    (found, state), (expected, expected_state) = _fused_update(*inputs), grouped_update(*inputs)
    assert mx.allclose(found * mask[..., None, None], expected, atol=1e-4)
    assert mx.allclose(state, expected_state, atol=1e-4)


@pytest.mark.parametrize("name", slow_except(sorted(_GENERAL_TYPES), ["glm4v_moe"]))
def test_the_planner_knows_which_types_hold_attention_scores(name: str, monkeypatch: pytest.MonkeyPatch):
    model = load_text_model(Path(), tiny_config(name), with_weights=False)
    fused, masks = mx.fast.scaled_dot_product_attention, []

    def attention(*arrays: mx.array, mask=None, **options):
        masks.append(mask)
        return fused(*arrays, mask=mask, **options)

    cache = model.make_cache()
    model(mx.zeros((1, 11), mx.int32), cache)
    monkeypatch.setattr(mx.fast, "scaled_dot_product_attention", attention)
    model(mx.zeros((1, 12), mx.int32), cache)
    parts = [part for entry in cache for part in getattr(entry, "caches", (entry,))]
    is_plain = (
        not any(isinstance(part, ForeignCache) for part in parts)
        and not any("index" in path for path, _ in model.named_modules())
        and len(masks) >= sum(getattr(part, "keys", None) is not None for part in parts)
        and all(mask.size <= 12 * 23 for mask in masks if isinstance(mask, mx.array))
    )
    card = model_card(model_type=name, extra="vlm")
    assert fuses_attention(card, Arithmetic.FLOAT32_OVER_STORED) == is_plain


def test_the_page_lists_every_type_and_refusal():
    assert listed().keys() == _GENERAL_TYPES
    assert all(f"`{name}`" in PAGE.read_text(encoding="utf-8") for name in REFUSED_TYPES)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mistral5", "glm4v_moe", "hy_v4", "longcat_flash_sparse", "qwen3_5_moe_text", "ernie5_5_moe"])  # fmt: skip
def test_a_split_conversion_serves_several_sessions(name: str, tmp_path: Path):
    write_type(tmp_path, name, bits=8)
    whole = stepper_of(load_seat(tmp_path, 0, None, computes_float32=True))
    cut = whole.stage.structure.cut_points[0]
    stages = [stepper_of(load_seat(tmp_path, *edges, computes_float32=True)) for edges in ((0, cut), (cut, None))]
    assert LocalPipeline(stages).run(4) == LocalPipeline([whole]).run(4)
    if whole.block_format:
        assert_imports_continue_alike(whole)
