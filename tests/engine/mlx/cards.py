"""The card of a model on MLX, without the uses of its tensors."""

from __future__ import annotations

from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.planning.model_card import ModelCard


def describe_model(directory: Path, model_id: ModelId, digest: str = "") -> ModelCard:
    return describe_with_uses(directory, model_id, digest)[0]
