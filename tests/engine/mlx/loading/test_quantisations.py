"""Models in every packing that mlx-lm reads give the same tokens as with mlx-lm."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.utils import load_model

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import load_seat
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.tiny_models import config_of, make_model

WIDE = {"hidden_size": 64, "head_dim": 16, "intermediate_size": 64}
AFFINE = {"group_size": 32, "bits": 4, "mode": "affine"}
MXFP4 = {"group_size": 32, "bits": 4, "mode": "mxfp4"}
MXFP8 = {"group_size": 32, "bits": 8, "mode": "mxfp8"}
NVFP4 = {"group_size": 16, "bits": 4, "mode": "nvfp4"}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("packing", "config", "kind"),
    [
        (AFFINE, {"quantization": AFFINE}, "q4g32"),
        (AFFINE, {"quantization": {"group_size": 64, "bits": 8}}, "q4g32"),
        (AFFINE, {"quantization": AFFINE, "quantization_config": AFFINE}, "q4g32"),
        (MXFP4, {"quantization": MXFP4}, "mxfp4"),
        (MXFP4, {"quantization_config": {"quant_method": "mxfp4"}}, "mxfp4"),
        (MXFP8, {"quantization_config": {"quant_method": "mxfp8"}}, "mxfp8"),
        (NVFP4, {"quantization_config": {"quant_method": "modelopt", "quant_algo": "NVFP4"}}, "nvfp4"),
        (NVFP4, {"hf_quant_config.json": {"quant_method": "modelopt", "quantization": {"quant_algo": "NVFP4"}}}, "nvfp4"),
        (
            MXFP4,
            {"quantization_config": {"quant_method": "compressed-tensors", "format": "mxfp4-pack-quantized"}},
            "mxfp4",
        ),
    ],
    ids=range(9),
)  # fmt: skip
def test_each_packing_loads(packing: dict[str, Any], config: dict[str, Any], kind: str, tmp_path: Path) -> None:
    model = make_model("llama", **WIDE)
    nn.quantize(model, **packing)
    weights: Any = tree_flatten(model.parameters())
    mx.save_safetensors(str(tmp_path / "model.safetensors"), dict(weights), {"format": "mlx"})
    for name in [name for name in config if name.endswith(".json")]:
        (tmp_path / name).write_text(json.dumps(config[name]))
    (tmp_path / "config.json").write_text(json.dumps(config_of("llama") | WIDE | config))
    assert describe_model(tmp_path, ModelId("tests/tiny")).weight_kind == kind
    tokens = mx.array([[5, 6, 7, 8]])
    stage = load_seat(tmp_path, 0, None, computes_float32=True).stage
    ours = stage(tokens, None, stage.make_cache())
    assert mx.argmax(ours, axis=-1).tolist() == mx.argmax(load_model(tmp_path)[0](tokens), axis=-1).tolist()
