"""MLX's trial of a GPU, run on the CPU."""

import mlx.core as mx
import pytest

from meshinfer.base.errors import EngineFault
from meshinfer.engine.mlx.machine.trial import try_device


def test_right_kernels_pass_and_a_wrong_one_fails(monkeypatch: pytest.MonkeyPatch):
    try_device()
    monkeypatch.setattr(mx.fast, "rope", lambda rows, *_, **__: rows)
    with pytest.raises(EngineFault, match="differ from the CPU's"):
        try_device()
