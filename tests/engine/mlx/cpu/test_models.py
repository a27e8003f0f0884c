"""Every family of models gives the same answer with the CPU kernels as with plain MLX in float32."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
from pathlib import Path

import mlx.core as mx
import pytest
from mlx import nn
from mlx_lm.utils import save_model

from meshinfer.engine.mlx.cpu.library import thread_count
from meshinfer.engine.mlx.machine.platform import prepare_process
from tests import slow_except
from tests.engine.mlx.cpu import greedy_kit
from tests.engine.mlx.cpu.greedy_kit import greedy_logits
from tests.engine.mlx.tiny_models import CONFIGS, USUAL, config_of, make_model

LIBRARY = prepare_process().kernels.path
pytestmark = [pytest.mark.ci, pytest.mark.skipif(LIBRARY is None, reason=prepare_process().kernels.told)]

PACKINGS = {"dense": {}, "4-bit": {"group_size": 32, "bits": 4}}
NOT_IN_MLX = {"afm7, 4-bit"}
"""mlx-lm cannot quantize this model with this version of MLX."""
KINDS = [kind for name in CONFIGS for packing in PACKINGS if (kind := f"{name}, {packing}") not in NOT_IN_MLX]
SWEEP = slow_except(KINDS, [f"{name}, {packing}" for name in USUAL for packing in PACKINGS])
TOLERANCES = {"dense": 1e-3, "4-bit": 3e-3}
"""Logits are some units large; float32 sums in another order differ by 1e-5 after all layers. Inputs of packed weights are
rounded to 16 bits, which changes logits by up to 1.5e-3."""


@pytest.fixture(scope="session")
def kinds(request: pytest.FixtureRequest) -> list[str]:
    """Those that this run tests."""
    names = [item.name for item in request.session.items]
    return [kind for kind in KINDS if any(name.endswith(f"[{kind}]") for name in names)]


@pytest.fixture(scope="session")
def models(tmp_path_factory: pytest.TempPathFactory, kinds: list[str]) -> Path:
    """A directory for each kind of model, with bfloat16 parameters or scales."""
    directory = tmp_path_factory.mktemp("models")
    for kind in kinds:
        name, packing = kind.split(", ")
        write_model(directory / kind, name, PACKINGS[packing])
    return directory


def write_model(directory: Path, name: str, packing: dict[str, int]) -> None:
    model = make_model(name)
    model.set_dtype(mx.bfloat16)
    if packing:  # layers that are narrower than a group stay as they are
        nn.quantize(model, **packing, class_predicate=lambda _, layer: fits(layer, packing["group_size"]))
    save_model(directory, model)
    config = config_of(name) | ({"quantization": packing} if packing else {})
    (directory / "config.json").write_text(json.dumps(config))


def fits(layer: nn.Module, group_size: int) -> bool:
    return hasattr(layer, "to_quantized") and layer.weight.shape[-1] % group_size == 0


@pytest.fixture(scope="session")
def plain_logits(models: Path, kinds: list[str]) -> dict[str, mx.array]:
    """What plain MLX computes with the same files, in a process without the kernels."""
    target = models / "plain.safetensors"
    command = [sys.executable, greedy_kit.__file__, str(target), *(str(models / kind) for kind in kinds)]
    subprocess.run(command, env=os.environ | {"MESHINFER_KERNELS": "off"}, timeout=280, check=True)
    return mx.load(str(target))


@pytest.mark.parametrize("kind", SWEEP)
def test_every_family_answers_as_with_plain_mlx(kind: str, models: Path, plain_logits: dict[str, mx.array]) -> None:
    ours, plain = greedy_logits(models / kind), plain_logits[kind]
    assert mx.abs(ours - plain).max().item() < TOLERANCES[kind.rpartition(", ")[2]]
    assert mx.argmax(ours, axis=-1).tolist() == mx.argmax(plain, axis=-1).tolist()


@pytest.mark.parametrize("kind", SWEEP)
def test_every_family_answers_the_same_with_any_number_of_threads(kind: str, models: Path) -> None:
    """Bit for bit: a session that moves to a laptop with more cores goes on with the same words."""
    library = ctypes.CDLL(str(LIBRARY))
    try:
        library.meshinfer_use_threads(1)
        alone = greedy_logits(models / kind)
        library.meshinfer_use_threads(3)
        assert mx.array_equal(greedy_logits(models / kind), alone).item()
    finally:
        library.meshinfer_use_threads(thread_count())
