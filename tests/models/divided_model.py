"""Files of a tiny model whose matrices a tensor group of two divides."""

from __future__ import annotations

import json
from array import array
from dataclasses import replace
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.models.formats.filenames import TENSOR_USES
from meshinfer.models.progress import ProgressObserver
from meshinfer.planning.model_card import ModelCard
from tests.tools.tiny_model import describe_tiny, safetensors_bytes, write_tiny_model

ROWS = 512
SHAPES = {
    "model.embed_tokens.weight": (64, 1024),
    **{
        f"model.layers.{layer}.mlp.{name}.weight": (ROWS, 1024)
        for layer in (0, 1)
        for name in ("down_proj", "gate_proj", "up_proj")
    },
}
MATRIX = 4 * ROWS * 1024


def describe(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
    """As the engine does: `down_proj` is divided by columns, the others by rows."""
    card = describe_tiny(directory, model_id, watch)
    uses = json.loads((directory / TENSOR_USES).read_bytes())
    parts = {"gate_proj": (2,), "up_proj": (2,), "down_proj": (2, ROWS)}
    divided = [(file, name, use, *parts.get(name.split(".")[-2], ())) for file, name, use in uses]
    (directory / TENSOR_USES).write_text(json.dumps(divided))
    return replace(card, tensor_degrees=(2,))


def write_divided_model(place: Path) -> Path:
    """All numbers in its matrices differ."""
    directory = write_tiny_model(place)
    content = safetensors_bytes(SHAPES)
    header = 8 + int.from_bytes(content[:8], "little")
    numbers = array("I", range((len(content) - header) // 4))
    (directory / "model.safetensors").write_bytes(content[:header] + numbers.tobytes())
    return directory
