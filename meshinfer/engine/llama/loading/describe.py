"""Computes the card of a stored GGUF model from its header. Needs no llama.cpp, so every node can describe and plan.

Weight sizes are those in the file. `layer_shapes` computes the cache sizes, and `cuts` the layers at which the model
could be split. The card lists those cuts only for architectures for which a test has shown that splitting preserves the
logits (`models.formats.gguf_architectures`).
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import astuple, replace
from itertools import combinations
from math import isqrt, prod
from pathlib import Path

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.llama.embedding.embedder_card import as_embedder
from meshinfer.engine.llama.loading import cuts
from meshinfer.engine.llama.loading.layer_shapes import (
    LayerCaches,
    has_cache_per_sequence,
    layer_shapes,
    number,
)
from meshinfer.engine.llama.loading.slices import LayerRole, stage_layers
from meshinfer.models.digests import digest_of
from meshinfer.models.formats.extras import LLAMA
from meshinfer.models.formats.filenames import MTP_HEAD, PROJECTOR
from meshinfer.models.formats.gguf import GgufHeader, GgufTensor, kind_of, read_header, read_model_header, stored_gguf
from meshinfer.models.formats.gguf_architectures import VERDICTS, llama_refusal
from meshinfer.models.formats.gguf_mtp import gguf_head_card, with_stored_head
from meshinfer.models.formats.projector import Projector
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST, UNUSED, TensorUse
from meshinfer.planning.model_card import (
    CARD_REVISION,
    TYPICAL_IMAGE_SIZE,
    EngineCard,
    LayerCard,
    ModelCard,
    TensorBytes,
    VisionCard,
)
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.wire.images import MAX_IMAGE_PIXELS

_FLOAT_KINDS = {"f32": "float32", "f16": "float16", "bf16": "bfloat16"}
_EXPERTS = re.compile(r"blk\.\d+\.ffn_\w+_exps\.")
_NOT_MULTIPLIED = re.compile(r"embd|tid2eid|_ape\.|\.vis_|\.bias$")
"""Tensors left out of the FLOP count: lookup tables, biases, and weights for images."""
_DOWN_PROJECTION = re.compile(r"blk\.\d+\.(ffn_down(_shexp|_exps)?|channel_mix_value)\.weight")
_SCAN_FLOPS = 6
"""FLOPs per token and recurrent state element: a multiplication and an addition each for decay, input and output."""
_MAX_LAYERS = 512
"""The largest number of layers that llama.cpp supports."""
_PIXEL_BYTES = 40
"""Working memory per pixel of the largest image: 8-bit copies in Pillow, meshinfer and mtmd, and two float32 copies."""
_VOCABULARY_BYTES = 300
"""Memory per vocabulary entry of the tokenizer that mtmd needs to find its image markers."""
_NOT_SHOWN = {
    "differs": "a test shows that llama.cpp computes other results when it splits the architecture {}",
    "untested": "no test has shown that llama.cpp splits the architecture {} correctly",
    "whole": "no test has shown that llama.cpp splits the architecture {} correctly",
}


def check_runs(directory: Path, what: str = "the model") -> GgufHeader:
    """Check that llama.cpp can run the model in `directory`, and return its header. No tensor data is needed.

    Raises:
        BadInput: llama.cpp cannot serve it. `what` names the model in the message.
        CorruptModel: a file is truncated or invalid.
    """
    if not (files := stored_gguf(directory)):
        raise BadInput(f"{what} is not a GGUF model, and llama.cpp runs no others", do="use the engine mlx for it")
    header = read_model_header(files, vocabulary=False)
    if refusal := llama_refusal(header):
        raise BadInput(f"{what} {refusal}")
    return header


def describe(
    directory: Path, model_id: ModelId, digest: str = ""
) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
    """Return the model's card for llama.cpp, and which layer needs each tensor. Raises as `check_runs` does."""
    header = check_runs(directory, model_id)
    card = card_of(header, model_id, digest or digest_of(directory, stored_gguf(directory)))
    uses = {(each.file.name, name): TensorUse(cuts.tensor_use(header, name)) for name, each in header.tensors.items()}
    if (file := directory / MTP_HEAD).exists():
        uses |= {(MTP_HEAD, name): TensorUse(UNUSED) for name in read_header(file, vocabulary=False).tensors}
        head = gguf_head_card(with_stored_head(header, directory))
        card = replace(card, engines=(replace(card.engines[0], mtp=head),))
    if projector := Projector.stored_in(directory):
        # The projector's tensors belong to no layer: `VisionCard.spans` lists their bytes instead.
        uses |= {(PROJECTOR, name): TensorUse(UNUSED) for name in projector.header.tensors}
        card = replace(card, vision=None if projector.refusal(header) else _vision_card(header, projector))
    return card, uses


def _vision_card(header: GgufHeader, projector: Projector) -> VisionCard:
    tensors, side = projector.header.tensors.values(), isqrt(MAX_IMAGE_PIXELS)
    hidden, inner = projector.number("embedding_length"), projector.number("feed_forward_length")
    in_layers = sum(prod(each.shape) for each in tensors if each.name.startswith("v.blk."))
    after = sum(prod(each.shape) for each in tensors if each.name.startswith(("mm.", "v.deepstack.")))
    passes, tokens = projector.passes(*TYPICAL_IMAGE_SIZE)
    patches = tokens * projector.merge**2
    attention = 4 * projector.number("block_count") * hidden * patches**2
    most_passes, most_tokens = projector.passes(side, side)
    most_patches = most_tokens * projector.merge**2
    # Activation bytes per patch, assuming flash attention.
    per_patch = 4 * (4 * hidden + inner * (1 + any("ffn_gate" in each.name for each in tensors)))
    mask = 6 * most_patches**2 if projector.number("n_wa_pattern") or projector.number("window_size") else 0
    # Memory for image features: the stage keeps those of two images, and mtmd's buffers hold a copy of the latest
    # encoder pass.
    features = 4 * cuts.input_width(header) * most_tokens * (2 * most_passes + 2)
    fixed = _PIXEL_BYTES * MAX_IMAGE_PIXELS + _VOCABULARY_BYTES * cuts.vocabulary_size(header)
    return VisionCard(
        engine=LLAMA_ENGINE,
        weights=_bytes(tensors),
        working_bytes=fixed + most_patches * per_patch + mask + features,
        image_flops=passes * (2 * (in_layers * patches + after * tokens) + attention),
        image_tokens=passes * tokens,
        spans=((PROJECTOR, min(each.offset for each in tensors), max(each.end for each in tensors)),),
        extra=LLAMA,
        longest_run=projector.bidirectional_tokens,
        first_layers=cuts.feature_layers(header),
    )


def engine_card(header: GgufHeader) -> EngineCard:
    """Build llama.cpp's `EngineCard` for a model: the layers where it may be split, or why it may not be."""
    points, why_whole = cuts.legal_cuts(header), cuts.whole_reason(header)
    if points and (reason := _NOT_SHOWN.get(VERDICTS.get(header.architecture, "untested"))):
        points, why_whole = (), reason.format(header.architecture)
    card = EngineCard(LLAMA_ENGINE, points, why_whole, has_cache_per_sequence(header), _placeholders(header, points))
    return replace(card, mtp=gguf_head_card(header))


def _placeholders(header: GgufHeader, points: Sequence[int]) -> tuple[tuple[int, ...], ...]:
    """Return the placeholder layers of a stage, for each start layer (see `EngineCard.placeholders`).

    They also depend on the stage's end, so each start gets the largest set that any end needs.
    """
    count = cuts.layer_count(header)
    most = [Counter[int]() for _ in range(count)]
    for start, end in combinations((0, *points, count), 2):
        if end - start < count:
            layers = stage_layers(header, start, end)
            further = Counter(layer.original for layer in layers if layer.role is not LayerRole.OWN)
            most[start] = max(most[start], further, key=Counter[int].total)
    return tuple(tuple(sorted(each.elements())) for each in most) if any(most) else ()


def card_of(header: GgufHeader, model_id: ModelId, digest: str) -> ModelCard:
    """Build the model card from a GGUF header. Raises CorruptModel if required keys or tensors are missing."""
    _check_complete(header, model_id)
    try:
        return as_embedder(_card(header, model_id, digest), header)
    except (TypeError, IndexError) as error:  # an array where a number belongs, or one that is too short
        raise CorruptModel(
            f"{model_id} has invalid metadata: {error}", do="take another GGUF file of the model"
        ) from error


def _card(header: GgufHeader, model_id: ModelId, digest: str) -> ModelCard:
    count, engine = cuts.layer_count(header), engine_card(header)
    mapped = header.tensors.get(cuts.NGRAM_TABLE)
    groups: defaultdict[int, list[GgufTensor]] = defaultdict(list)
    for tensor in header.tensors.values():
        if tensor is not mapped:
            groups[cuts.tensor_use(header, tensor.name)].append(tensor)
    layers = [_layer(header, index, shape, groups[index]) for index, shape in enumerate(layer_shapes(header, count))]
    if mapped:
        reader = max(0, cuts.tensor_use(header, mapped.name))
        layers[reader] = replace(layers[reader], mapped_bytes=mapped.size_bytes)
    embedding = header.tensors[cuts.EMBEDDING]
    head = header.tensors.get(cuts.HEAD, embedding)
    return ModelCard(
        model_id=model_id,
        digest=digest,
        model_type=header.architecture,
        hidden_size=number(header, "embedding_length"),
        vocab_size=cuts.vocabulary_size(header),
        max_context_tokens=number(header, "context_length"),
        layers=_with_repeated_work(layers),
        cut_points=engine.cut_points,
        embedding=_bytes(groups[FIRST] + groups[ENDS]),
        head=_bytes(groups[LAST]),
        tied_embeddings=bool(groups[ENDS]),
        activation_elements_per_token=max((cuts.carried_width(header, cut) for cut in engine.cut_points), default=0),
        float_bytes_per_element=2,
        intermediate_size=max(_inner_width(groups[index], layer) for index, layer in enumerate(layers)),
        attention_heads=max(number(header, "attention.head_count", index) for index in range(count)),
        every_stage=_bytes(groups[EVERY]),
        weight_kind=main_kind(tensor for index in range(count) for tensor in groups[index]),
        head_kind=main_kind([head]),
        head_flops_per_token=2 * prod(head.shape),
        embedding_row=_per(_bytes([embedding]), embedding.shape[0]),
        revision=CARD_REVISION,
        extra=LLAMA,
        engines=(engine,),
        file_type=kind if type(kind := header.metadata.get("general.file_type")) is int and 0 <= kind < 2**16 else -1,
    )


def _check_complete(header: GgufHeader, model_id: ModelId) -> None:
    keys = ("block_count", "embedding_length", "context_length")
    lacking = [f"{header.architecture}.{key}" for key in keys if not number(header, key)]
    if len(header.shapes.get(cuts.EMBEDDING, ())) != 2 or not all(header.shapes[cuts.EMBEDDING]):
        lacking.append(cuts.EMBEDDING)
    if not any(map(cuts.LAYER_TENSOR.fullmatch, header.shapes)):
        lacking.append("layers")
    if lacking:
        raise CorruptModel(f"{model_id} has no {lacking[0]}", do="take another GGUF file of the model")
    blocks = number(header, "block_count")
    if not number(header, "nextn_predict_layers") < blocks <= _MAX_LAYERS:
        raise CorruptModel(
            f"{model_id} has {blocks} blocks", expected=f"1 to {_MAX_LAYERS} layers besides its MTP head"
        )


def _layer(header: GgufHeader, index: int, shape: LayerCaches, tensors: Sequence[GgufTensor]) -> LayerCard:
    of_experts = [tensor for tensor in tensors if _EXPERTS.match(tensor.name)]
    experts = number(header, "expert_count") if of_experts else 0
    chosen = min(number(header, "expert_used_count", index) or experts, experts)
    visited = sum(
        prod(tensor.shape) * chosen // experts if experts and tensor in of_experts else prod(tensor.shape)
        for tensor in tensors
        if len(tensor.shape) > 1 and not _NOT_MULTIPLIED.search(tensor.name)
    )
    scanned = shape.state if shape.recurrence != "none" else 0
    return LayerCard(
        _bytes(tensors),
        kv_elements_per_token=shape.passes * shape.kv_per_token,
        kv_tokens_limit=shape.window,
        state_elements=shape.passes * shape.state,
        flops_per_token=shape.passes * (2 * visited + _SCAN_FLOPS * scanned),
        attention_flops_per_pair=shape.passes * 2 * shape.attention_width,
        experts=experts,
        experts_per_token=chosen,
        expert=_per(_bytes(of_experts), experts),
        recurrence=shape.recurrence,
        shared_kv_elements_per_token=shape.shared_kv_per_token,
        convolution_channels=shape.convolution_channels,
        state_heads=shape.state_heads,
    )


def _with_repeated_work(layers: Sequence[LayerCard]) -> tuple[LayerCard, ...]:
    """Give layers without weights the mean FLOPs of the others: they repeat earlier layers (HRM, Metis)."""
    stored = [layer for layer in layers if layer.weights != TensorBytes()]
    usual = sum(layer.flops_per_token for layer in stored) // max(1, len(stored))
    return tuple(replace(layer, flops_per_token=usual) if layer.weights == TensorBytes() else layer for layer in layers)


def _inner_width(tensors: Iterable[GgufTensor], layer: LayerCard) -> int:
    """The total intermediate width of the MLPs that one token passes through in a layer, including its experts."""
    projections = (tensor for tensor in tensors if _DOWN_PROJECTION.fullmatch(tensor.name) and tensor.shape)
    return sum(each.shape[-1] * (layer.experts_per_token if _EXPERTS.match(each.name) else 1) for each in projections)


def _bytes(tensors: Iterable[GgufTensor]) -> TensorBytes:
    packed = elements = float_bytes = 0
    for tensor in tensors:
        if kind_of(tensor.type) in _FLOAT_KINDS:
            elements, float_bytes = elements + prod(tensor.shape), float_bytes + tensor.size_bytes
        else:
            packed += tensor.size_bytes
    return TensorBytes(packed, elements, float_bytes)


def _per(whole: TensorBytes, parts: int) -> TensorBytes:
    return TensorBytes(*(size // max(1, parts) for size in astuple(whole)))


def main_kind(tensors: Iterable[GgufTensor]) -> str:
    """Return the weight format that accounts for the most bytes of `tensors`."""
    totals = Counter[str]()
    for tensor in tensors:
        totals[kind_of(tensor.type)] += tensor.size_bytes
    kind = max(totals, key=lambda kind: (totals[kind], kind), default="")
    return _FLOAT_KINDS.get(kind, kind)
