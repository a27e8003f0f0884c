"""llama.cpp's speed probe, and the random models that it runs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.engine import speed_schedule
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.machine import speed
from meshinfer.engine.llama.machine.random_model import TYPES, RandomModel, recurrent, transformer
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.engine.repeat import Times
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.speed import RECURRENCES, NodeSpeed
from meshinfer.wire.speed_probe import GGUF_KINDS, LayerShape

SMALL = LayerShape(256, 256, 4, 2, 256)
MODELS = {
    **{kind: transformer(SMALL, 1, TYPES[kind]) for kind in sorted(GGUF_KINDS)},
    **{name: recurrent(name, 1, is_narrow=False) for name in RECURRENCES},
}


@pytest.mark.ci
@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
def test_random_weights_give_finite_logits(tmp_path: Path, model: RandomModel) -> None:
    """A processor may take another time for infinities."""
    model.write(tmp_path / "model.gguf")
    parameters = lc.llama_context_default_params()
    parameters.n_ctx, parameters.n_ubatch, parameters.n_threads, parameters.n_threads_batch = 256, 8, 1, 1
    with (
        closing(load_range(tmp_path, 0, model.layers + bool(model.attention))) as layers,
        closing(RangeContext(layers, parameters)) as context,
    ):
        logits = context.run([0], [0], np.ones((1, 4), np.int32))
    assert np.isfinite(logits).all()
    assert logits.any()


@pytest.mark.ci
def test_each_kind_gets_its_rates_and_recurrences(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHINFER_THREADS", "1")
    monkeypatch.setattr(speed_schedule, "WORKING_SET_BYTES", 2**20)
    odd = LayerShape(576, 200, 9, 3, 256)
    first, second = speed.measure([("iq2_xxs", SMALL.with_recurrences(["conv"])), ("q4_k", odd)], 0.0)
    assert (first.kind, second.kind) == ("iq2_xxs", "q4_k")
    assert [len(each.speed.recurrences) for each in (first, second)] == [1, 0]
    assert first.speed.cache_bytes_per_second > 0, "the long context was not there"


def test_overheads_from_a_busy_moment_at_most_double_a_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tenfold rate is implausible, so the node would stay unmeasured."""
    monkeypatch.setattr(speed_schedule, "WORKING_SET_BYTES", 2**20)
    monkeypatch.setattr(speed, "repeat", lambda *_, **__: Times(0.01, 0.0, 5))
    probe = speed._Probe(CPU_DEVICE)
    calm, busy = (probe.weights("q4_k", SMALL, NodeSpeed(1.0, 1.0, step, 0.0), 0.0).speed for step in (0.0, 1.0))

    assert busy.stream_bytes_per_second == pytest.approx(2 * calm.stream_bytes_per_second)
    assert busy.flops_per_second == pytest.approx(2 * calm.flops_per_second)


def test_a_kind_of_mlx_is_refused() -> None:
    with pytest.raises(BadInput, match="no kind of GGUF weights"):
        speed.measure([("q4g64", SMALL)], 0.0)
