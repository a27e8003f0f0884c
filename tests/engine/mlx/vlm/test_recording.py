"""A model of mlx-vlm is split only where every kind of step allows it, and refused if it keeps a session's state."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import mlx.core as mx
import pytest
from mlx import nn

from meshinfer.base.errors import BadInput, MissingExtra
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.vlm.general import GeneralModel
from meshinfer.models.formats import extras
from meshinfer.models.formats.runnable import check_config

pytest.importorskip("mlx_vlm")


class Layer(nn.Module):
    """Layer 1 leaves its keys in `shared` once the context has `shares_from` tokens, and layer 3 reads them."""

    def __init__(self, index: int, shares_from: float) -> None:
        super().__init__()
        self.indexer, self.index, self.shares_from = nn.Linear(4, 4), index, shares_from

    def __call__(self, hidden: mx.array, cache: Any, shared: list[mx.array]) -> mx.array:
        return self.forward(hidden, cache, shared)

    def forward(self, hidden: mx.array, cache: Any, shared: list[mx.array]) -> mx.array:
        keys, _ = cache.update_and_fetch(*[self.indexer(hidden)[:, None]] * 2)
        if self.index == 1 and keys.shape[2] >= self.shares_from:
            shared.append(keys)
        return hidden + (shared[0] if self.index == 3 and shared else keys).mean(axis=2)


class Language(nn.Module):
    """Five layers. `bypasses` tells from a step's rows and length whether it avoids their `__call__`."""

    def __init__(
        self, shares_from: float = mx.inf, bypasses: Callable[[int, int], bool] = lambda *_: False, quirk: str = ""
    ) -> None:
        super().__init__()
        self.embedding, self.layers = nn.Embedding(8, 4), [Layer(index, shares_from) for index in range(5)]
        self.bypasses, self.quirk, self.position = bypasses, quirk, 0

    def __call__(self, tokens: mx.array, cache: Any) -> Any:
        outputs, shared = [self.embedding(tokens)], list[mx.array]()
        for layer, own in zip(self.layers, cache, strict=True):
            outputs.append((layer.forward if self.bypasses(*tokens.shape) else layer)(outputs[-1], own, shared))
        self.position += tokens.shape[1] * (self.quirk == "counts")
        return SimpleNamespace(logits=outputs[-1] + outputs[3] if self.quirk == "taps" else outputs[-1])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "cuts", "batches"),
    [
        pytest.param({}, (1, 2, 3, 4), True, id="plain"),
        pytest.param({"shares_from": 0}, (1, 4), True, id="values beside the layers"),
        pytest.param({"shares_from": 2048}, (1, 4), True, id="only in long contexts"),
        pytest.param({"quirk": "taps"}, (1, 2), True, id="the head reads an earlier layer"),
        pytest.param({"bypasses": lambda _, length: length == 1}, (), True, id="decode bypasses the layers"),
        pytest.param({"bypasses": lambda *shape: shape == (2, 1)}, (1, 2, 3, 4), False, id="only in a batch"),
    ],
)
def test_only_proven_cuts_are_allowed(options: dict[str, Any], cuts: tuple[int, ...], batches: bool):
    structure = Structure.probe(GeneralModel(Language(**options), "toy"))
    assert (structure.cut_points, structure.batches) == (cuts, batches)


def test_a_position_in_the_model_is_refused():
    with pytest.raises(BadInput, match=r"state in the model \(language_model\.position\)"):
        Structure.probe(GeneralModel(Language(quirk="counts"), "toy"))


@pytest.mark.parametrize("model_type", ["mistral5", "cohere2_vision", "NemotronH_Nano_Omni_Reasoning_V3"])
def test_a_node_without_the_extra_is_offered_it(model_type: str, monkeypatch: pytest.MonkeyPatch):
    check_config({"model_type": model_type}, "a/b")
    monkeypatch.setattr(extras, "installed_extras", tuple)
    with pytest.raises(MissingExtra, match="extras install vlm"):
        check_config({"model_type": model_type}, "a/b")


def test_a_type_that_cannot_run_is_refused_by_its_config():
    with pytest.raises(BadInput, match="florence2, which has an encoder and a decoder"):
        check_config({"model_type": "florence2"}, "a/b")
