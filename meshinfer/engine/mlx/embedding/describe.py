"""Computes the card of an embedding model or a reranker from its files, without reading weights."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from pathlib import Path

import mlx.core as mx
from mlx import nn

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.embedding.embedder import GPU_STEP_TOKENS, dimensions_of, open_network, parameter_groups
from meshinfer.engine.mlx.loading.describe import tensor_bytes, weight_kind
from meshinfer.engine.mlx.loading.headers import checked_weight_files
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, recorded_tensors, tensor_uses
from meshinfer.models.digests import digest_of
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.embedders import EmbedderSettings
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.pieces import FIRST, TensorUse
from meshinfer.planning.model_card import CARD_REVISION, EmbedderCard, LayerCard, ModelCard, TensorBytes


def describe_embedder(
    directory: Path, settings: EmbedderSettings, model_id: ModelId, digest: str
) -> tuple[ModelCard, dict[FileTensor, TensorUse]]:
    """Return an embedder's model card, and for each tensor the parts of the model that use it."""
    files = checked_weight_files(directory)
    with recorded_tensors() as tensors:
        network = open_network(directory, settings)
    outside, *layers = parameter_groups(network)
    dense = sum((layer.inputs + 1) * layer.outputs for layer in settings.dense)
    # Activation elements per token: the MLP's gate, up and activation, plus the residual stream, its norm, queries,
    # keys, values and their copies.
    step_elements = 3 * network.inner_width + 12 * network.width
    card = ModelCard(
        model_id=model_id,
        digest=digest or digest_of(directory, files),
        model_type=read_json(directory / CONFIG)["model_type"],
        hidden_size=network.width,
        vocab_size=network.vocab_size,
        max_context_tokens=settings.max_tokens,
        layers=tuple(
            LayerCard(
                tensor_bytes(arrays, {}), 0, flops_per_token=_flops(layer), attention_flops_per_pair=4 * network.width
            )
            for layer, arrays in zip(network.layers, layers, strict=True)
        ),
        cut_points=(),
        embedding=tensor_bytes(outside, {}),
        head=TensorBytes(0, dense, 4 * dense),
        tied_embeddings=False,
        activation_elements_per_token=0,
        float_bytes_per_element=max(array.itemsize for array in layers[0] if mx.issubdtype(array.dtype, mx.floating)),
        intermediate_size=network.inner_width,
        attention_heads=network.heads,
        weight_kind=weight_kind(network, chain(*layers)),
        revision=CARD_REVISION,
        can_speculate=False,
        embedder=EmbedderCard(
            settings.task,
            dimensions_of(network, settings),
            settings.is_normalised,
            4 * step_elements * max(GPU_STEP_TOKENS, settings.max_tokens),
        ),
    )
    uses = tensor_uses(tensors, [(FIRST, outside), *enumerate(layers)])
    return replace(card, head_kind=card.weight_kind), {tensor: TensorUse(use) for tensor, use in uses.items()}


def _flops(layer: nn.Module) -> int:
    """Return a layer's FLOPs per token: two for each weight of its matrices."""
    return 2 * sum(
        module["scales"].size * module.group_size if "scales" in module else module["weight"].size
        for module in layer.modules()
        if isinstance(module, nn.Linear | nn.QuantizedLinear)
    )
