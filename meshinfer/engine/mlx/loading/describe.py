"""Computes a model's card from its files, without reading weights.

The model is loaded lazily, and its properties are derived without special cases for model types:

- Its structure shows where it can be split and what crosses a split (`engine.mlx.loading.structure`).
- The graphs of a first, a middle and a last stage classify the parameters outside the layers
  (`engine.mlx.steps.graph`). Each belongs to the embedding, the LM head, both (tied) or every stage (per-layer
  embeddings).
- The cache shapes after a lazy three-token step show the memory per token and per session in each layer.
- The modules of a layer show which of its weights a token uses: all, or some of many experts.

Types and sizes of tensors are those after mlx-lm has renamed, merged and quantised them, so they match the memory that
a seat will use.
"""

from __future__ import annotations

import io
import itertools
import logging
import math
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.models import cache as caches
from mlx_lm.models.cache import make_prompt_cache

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.base.units import KIB
from meshinfer.engine.mlx.caches.kv_format import knows_formats
from meshinfer.engine.mlx.distributed.tensor_group import Division, TensorGroup, dividing_heads, shard
from meshinfer.engine.mlx.drafting.mtp_layers import HeadLayers, open_head
from meshinfer.engine.mlx.drafting.recurrences import Recurrences
from meshinfer.engine.mlx.experts.expert_places import expert_modules, is_stack
from meshinfer.engine.mlx.gguf.layers import BlockLayer
from meshinfer.engine.mlx.gguf.weights import rope_arrays
from meshinfer.engine.mlx.loading.headers import checked_weight_files
from meshinfer.engine.mlx.loading.loader import (
    experts_of,
    names_by_layer,
    open_model,
    parameters_of,
    parameters_read_by,
    vocabulary_of,
)
from meshinfer.engine.mlx.loading.structure import NotSplittable, Structure, arrays_in, dtype_name, layers_of
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, recorded_tensors, tensor_uses, unchanged_tensors
from meshinfer.engine.mlx.stage import Stage, state_of
from meshinfer.engine.mlx.vlm.caches import WrappedCache
from meshinfer.engine.mlx.vlm.general import GeneralModel
from meshinfer.engine.mlx.vlm.model import VlmBlock
from meshinfer.models.digests import digest_of
from meshinfer.models.formats.adapters import ADAPTER
from meshinfer.models.formats.config import longest_context, read_json
from meshinfer.models.formats.extras import needed_extra
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mlx import BLOCKS, MIXING
from meshinfer.models.formats.mtp import FAMILIES, SEPARATE_HEADS, family_of
from meshinfer.models.formats.own_code import code_files
from meshinfer.models.formats.vision import vision_card
from meshinfer.models.formats.weight_files import spans_of
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST, MAX_ROW_PARTS, UNUSED, TensorUse
from meshinfer.planning.model_card import CARD_REVISION, MAX_MTP_SPANS, LayerCard, ModelCard, MtpCard, TensorBytes

log = logging.getLogger(__name__)

_PROBE_TOKENS = 3
_GROWTH_TOKENS = 1024
"""Sequence length at which the growth of a model's custom caches is measured.

It must exceed any sliding window of those caches (128 tokens in DeepSeek-V4.1).
"""
_SCAN_FLOPS = 6
"""FLOPs of a state-space scan, per token and state element.

The decay, the input and the output each take one multiplication and one addition.
"""
_SHARED_RECURRENCES = {"gated_delta_update": "delta", "gated_delta_kernel": "delta", "ssm_update": "ssm"}
"""Maps mlx-lm's shared state update functions, which have fused kernels, to `LayerCard.recurrence`."""
_WIDEST_CONVOLUTION = 8
"""A recurrent state whose second-to-last axis is shorter than this is treated as a convolution state.

Such a state holds the convolution's latest inputs, with the shape [batch, tokens, channels].
"""
_NOT_SHARDED = frozenset({"muse_spark"})
"""Model types excluded from tensor parallelism, because their `shard` first reads the whole weights."""
_LEAST_PART_BYTES = 8 * KIB
"""Minimum size of one rank's slice of a matrix, for the slice to be stored separately.

Smaller slices are wasteful, because each is a separate piece and occupies whole disk blocks.
"""
_UNBOUNDED_CONTEXT = 2**20
"""Context length in the card of a state-space model. Such a model has no limit, but the card needs a number."""


def describe_with_uses(
    directory: Path, model_id: ModelId, digest: str = ""
) -> tuple[ModelCard, dict[FileTensor, TensorUse]]:
    """Compute the card of the model in `directory`, and which seats need each tensor of its files.

    Args:
        directory: contains config.json, and safetensors or GGUF files.
        model_id: id for the card.
        digest: the digest of the files, if known. When it is given, the tensor data may be missing.

    Returns:
        The card, and the use of each tensor.

    Raises:
        CorruptModel: a file is missing, truncated or invalid. The error names it.
        NotSplittable: the structure of the model cannot be determined, so it cannot even be a single stage.
    """
    files = checked_weight_files(directory)
    if str(read_json(directory / CONFIG).get("model_type")) in SEPARATE_HEADS:
        return _separate_head_card(directory, model_id, digest or digest_of(directory, files)), {}
    as_stored: dict[FileTensor, mx.array] = {}
    with recorded_tensors(as_stored) as tensors:
        model, config = open_model(directory)
    has_resident_experts = _has_resident_experts(directory, model, as_stored)
    structure = Structure.probe(model)
    shares = _shares(model, structure)
    more = _conversions(model) if BLOCKS in config else {}
    uses = tensor_uses(tensors, _groups(model, shares))
    boundaries = [structure.carried_arrays[cut] for cut in structure.cut_points]
    text = _text_config(config)
    if isinstance(model, GeneralModel):
        text = {**text, **model.settings}
    hidden = _integer(text, "hidden_size", "n_embd", "d_model", "hidden_dim", "dim", "model_dim")
    vocabulary = vocabulary_of(model, structure)
    gguf = stored_gguf(directory)
    card = ModelCard(
        model_id=model_id,
        digest=digest or digest_of(directory, [*files, *code_files(directory)]),
        model_type=str(config["model_type"]),
        hidden_size=hidden,
        vocab_size=vocabulary,
        max_context_tokens=longest_context(config) or longest_context(text) or _UNBOUNDED_CONTEXT,
        layers=_layer_cards(model, structure, shares.layers, text, more),
        cut_points=structure.cut_points,
        embedding=tensor_bytes(shares.first, more),
        head=tensor_bytes(shares.last, more),
        tied_embeddings=shares.tied,
        activation_elements_per_token=max(
            (sum(math.prod(axis for axis in array.axes if isinstance(axis, int)) for array in b) for b in boundaries),
            default=0,
        ),
        float_bytes_per_element=2 if BLOCKS in config else structure.float_dtype.size,
        intermediate_size=_visited_width(text),
        attention_heads=_heads(text),
        every_stage=tensor_bytes(shares.everywhere, more),
        weight_kind=weight_kind(model, itertools.chain(*shares.layers)),
        # Find the LM head's weight format. Tied models use the embedding. In other models, the LM head dominates the
        # last stage's tensors, so their main format is the LM head's.
        head_kind=weight_kind(model, shares.first if shares.tied or not shares.last else shares.last),
        head_flops_per_token=2 * structure.logits_size * hidden,
        embedding_row=_per(tensor_bytes(shares.first, more), vocabulary),
        tensor_degrees=tensor_degrees(model, text),
        mtp=None if gguf else _own_head(directory, model),
        vision=vision_card(directory, structure.layer_count, hidden, vocabulary),
        prefill_elements_per_token=_prefill_elements(model, text, hidden),
        has_own_caches=not all(map(knows_formats, make_prompt_cache(model))),
        can_speculate=Recurrences.probe(model) is not None,
        revision=CARD_REVISION,
        extra=needed_extra(config),
        mixes_engines=bool(gguf)
        and ADAPTER not in config
        and read_model_header(gguf, vocabulary=False).architecture in MIXING,
        has_resident_experts=has_resident_experts,
    )
    divided = _divided_tensors(model, tensors, card.tensor_degrees)
    sizes = (tensors[tensor].nbytes for tensor in divided if uses[tensor] >= 0)
    known = {
        tensor: divided[tensor]._replace(layer=use) if use >= 0 and tensor in divided else TensorUse(use)
        for tensor, use in uses.items()
    }
    return replace(card, row_divided_bytes=sum(sizes)), known


def _has_resident_experts(directory: Path, model: nn.Module, as_stored: Mapping[FileTensor, mx.array]) -> bool:
    try:
        experts_of(directory, model, as_stored, slice(None))
    except BadInput:
        return True
    return False


def _divided_tensors(
    model: nn.Module, tensors: Mapping[FileTensor, mx.array], degrees: Sequence[int]
) -> dict[FileTensor, TensorUse]:
    """Find the tensors of which each rank needs only a part. The caller fills in `TensorUse.layer`.

    This shards the model, which cannot be used for anything else afterwards.
    """
    if not degrees:
        return {}
    unchanged = unchanged_tensors(tensors, parameters_of(model))
    try:
        divided = shard(model, TensorGroup(0, degrees[0]))
    except NotSplittable, TypeError, KeyError, AttributeError, IndexError, RuntimeError, ZeroDivisionError:
        # A model's own sharding code may raise any of these errors. Sharding would then also fail at load time, so
        # report no divided tensors.
        return {}
    found: dict[FileTensor, TensorUse] = {}
    for path, division in divided.items():
        if path in unchanged and (parts := _parts(tensors[unchanged[path]], division, degrees)) > 1:
            found[unchanged[path]] = TensorUse(UNUSED, parts, division.blocks)
    return found


def _parts(matrix: mx.array, division: Division, degrees: Sequence[int]) -> int:
    """Return how many slices to divide each block of `matrix` into, so that ranks can fetch only their own.

    This is the largest permitted tensor-parallel degree that gives equal, large enough slices, or 1 if there is none.
    """
    width = matrix.size // division.blocks if division.by_columns else math.prod(matrix.shape[:-1]) // division.blocks
    for parts in sorted((each for each in degrees if each <= MAX_ROW_PARTS), reverse=True):
        if width % parts == 0 and matrix.nbytes // parts >= _LEAST_PART_BYTES:
            return parts
    return 1


# --- MTP heads ------------------------------------------------------------------------------------


def _own_head(directory: Path, model: nn.Module) -> MtpCard | None:
    """The card of the MTP head in the model's own files, or None if they contain no usable head."""
    is_known = type(model).__module__.startswith(("mlx_lm.models.", "meshinfer.engine.mlx.vlm."))
    is_known = is_known and not isinstance(model, GeneralModel)
    try:
        layers = open_head(directory) if is_known else None
    except CorruptModel as error:
        log.warning("%s", error)
        return None
    if layers is None:
        return None
    return replace(_head_card(layers), spans=spans_of(directory, layers.tensors, MAX_MTP_SPANS))


def _head_card(layers: HeadLayers) -> MtpCard:
    cache = layers.dummy_step(_PROBE_TOKENS)[1]
    elements = sum(cost.per_token for cost in map(_cost, cache) if cost)
    # A sparse-attention indexer caches one key per token. Count the key twice, to allow for the summaries and positions
    # that the indexer also caches.
    elements += sum(2 * keys.shape[-1] for keys in arrays_in([getattr(entry, "index_keys", None) for entry in cache]))
    return MtpCard(tensor_bytes(parameters_of(layers.model).values(), {}), elements, streams=layers.parts.streams)


def _separate_head_card(directory: Path, model_id: ModelId, digest: str) -> ModelCard:
    """The card of a repository that holds only an MTP head.

    The head counts as one layer, and all its tensors are needed.
    """
    if (layers := open_head(directory)) is None:
        raise CorruptModel(f"{directory} holds no tensors", do="pull the model again")
    config, head = read_json(directory / CONFIG), _head_card(layers)
    head = replace(head, separate_for=tuple(name for name, its in FAMILIES.items() if its == family_of(config)))
    return ModelCard(
        model_id=model_id,
        digest=digest,
        model_type=config["model_type"],
        hidden_size=layers.parts.width // layers.parts.streams,
        vocab_size=_integer(_text_config(config), "vocab_size"),
        max_context_tokens=longest_context(config) or _UNBOUNDED_CONTEXT,
        layers=(LayerCard(head.weights, head.kv_elements_per_token),),
        cut_points=(),
        embedding=TensorBytes(),
        head=TensorBytes(),
        tied_embeddings=False,
        activation_elements_per_token=0,
        float_bytes_per_element=layers.parts.norm_weight.dtype.size,
        weight_kind=weight_kind(layers.model, parameters_of(layers.model).values()),
        revision=CARD_REVISION,
        extra=needed_extra(config),
        mtp=head,
    )


# --- parameters of each stage ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _ParameterGroups:
    """Parameters by the stages that read them. Each parameter is in exactly one group."""

    layers: tuple[tuple[mx.array, ...], ...]
    first: tuple[mx.array, ...]
    last: tuple[mx.array, ...]
    everywhere: tuple[mx.array, ...]
    tied: bool


def _shares(model: nn.Module, structure: Structure) -> _ParameterGroups:
    cuts = structure.cut_points
    # Three stages (first, middle, last), or fewer if the model has fewer cut points.
    bounds = [0, *sorted({cuts[0], cuts[-1]}), structure.layer_count] if cuts else [0, structure.layer_count]
    read: list[dict[str, mx.array]] = []
    for start, end in itertools.pairwise(bounds):
        stage = Stage(model, start, end, structure)
        try:
            read.append(parameters_read_by(stage))
        finally:
            stage.release()
    used = {name: array for stage in read for name, array in stage.items()}
    names = names_by_layer(model)
    layers = tuple(tuple(array for name, array in used.items() if name in own) for own in names)
    inside: frozenset[str] = frozenset().union(*names)
    outside = [stage.keys() - inside for stage in read]
    everywhere: set[str] = set().union(*outside[1:-1])
    first, last = outside[0] - everywhere, (outside[-1] - everywhere if cuts else set[str]())
    return _ParameterGroups(
        layers,
        first=tuple(used[name] for name in sorted(first)),
        last=tuple(used[name] for name in sorted(last - first)),
        everywhere=tuple(used[name] for name in sorted(everywhere)),
        tied=bool(first & last),
    )


def _groups(model: nn.Module, shares: _ParameterGroups) -> list[tuple[int, Iterable[mx.array]]]:
    """Return (use, parameters) pairs. A use is a layer index, or a `models.pieces` constant such as `FIRST`."""
    # Include all parameters of a layer, not only those that one step reads: dbrx chooses its experts in Python.
    layers = [(index, tuple(parameters_of(layer).values())) for index, layer in enumerate(layers_of(model))]
    outside = [(ENDS if shares.tied else FIRST, shares.first), (LAST, shares.last), (EVERY, shares.everywhere)]
    # Assign any remaining parameters to every stage. A model that chooses experts in Python evaluates part of its graph
    # early, so the graph does not show which stage reads the embedding.
    known = {id(array) for _, group in (*layers, *outside) for array in group}
    rest = [array for array in parameters_of(model).values() if id(array) not in known]
    return [*layers, *outside, (EVERY, [*rest, *rope_arrays(model)])]


def _conversions(model: nn.Module) -> dict[int, tuple[int, int]]:
    """Return how conversion to MLX's formats changes the size of each GGUF parameter.

    The result maps an array's id to its (`converted_bytes`, `narrowed_bytes`), as defined in `TensorBytes`.
    """
    floats = {id(array): (0, array.nbytes // 2) for array in parameters_of(model).values() if array.dtype == mx.float32}
    layers = (layer for layer in model.modules() if isinstance(layer, BlockLayer))
    return floats | {id(layer.weight): (layer.additional_bytes, layer.scale_bytes // 2) for layer in layers}


def tensor_bytes(arrays: Iterable[mx.array], conversions: Mapping[int, tuple[int, int]]) -> TensorBytes:
    """Total size of `arrays`. `conversions` is empty unless the arrays come from a GGUF file."""
    packed = elements = float_bytes = converted = narrowed = 0
    for array in arrays:
        more, less = conversions.get(id(array), (0, 0))
        converted, narrowed = converted + more, narrowed + less
        if mx.issubdtype(array.dtype, mx.floating):
            elements, float_bytes = elements + array.size, float_bytes + array.nbytes
        else:
            packed += array.nbytes
    return TensorBytes(packed, elements, float_bytes, converted, narrowed)


def weight_kind(model: nn.Module, arrays: Iterable[mx.array]) -> str:
    """The format that holds most bytes of `arrays`, or "" without arrays.

    Scales count as part of their quantised weights.
    """
    packed: dict[int, str] = {}
    for module in model.modules():
        mode, bits, group = (getattr(module, name, None) for name in ("mode", "bits", "group_size"))
        if isinstance(mode, str) and bits and group:
            kind = f"q{bits}g{group}" if mode == "affine" else mode
            packed.update((id(module[name]), kind) for name in ("weight", "scales", "biases") if name in module)
    totals: dict[str, int] = {}
    for array in arrays:
        kind = packed.get(id(array)) or dtype_name(array.dtype)
        totals[kind] = totals.get(kind, 0) + array.nbytes
    return max(totals, key=lambda kind: (totals[kind], kind), default="")[:32]


# --- work and memory of a session -----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _CacheCost:
    """Size of a layer's cache for one sequence, in elements."""

    per_token: int = 0
    tokens_limit: int = 0
    """The cache stops growing at this many tokens; 0: no limit."""
    state: int = 0
    widths: int = 0
    """Width of one head's key and value together."""

    def __add__(self, other: _CacheCost) -> _CacheCost:
        # If a layer's caches have different limits, use the largest: it is safer to overestimate memory.
        limits = {cost.tokens_limit for cost in (self, other) if cost.per_token}
        limit = max(limits) if 0 not in limits and limits else 0
        return _CacheCost(self.per_token + other.per_token, limit, self.state + other.state, self.widths + other.widths)


def _layer_cards(
    model: nn.Module,
    structure: Structure,
    weights: Iterable[tuple[mx.array, ...]],
    text: Mapping[str, Any],
    conversions: Mapping[int, tuple[int, int]],
) -> tuple[LayerCard, ...]:
    cache: list[Any] = make_prompt_cache(model)
    model(mx.zeros((1, _PROBE_TOKENS), mx.int32), cache=cache)
    heads = _heads(text)
    # Latent attention (DeepSeek) uses the latent vector both as key and as value, so the attention FLOPs count its
    # width a second time.
    latent = _integer(text, "kv_lora_rank")
    known = [_cost(entry) for entry in cache]
    costs = [cost for cost in known if cost] if all(known) else _measured_costs(model)
    charged: set[int] = set()
    cards: list[LayerCard] = []
    latest: dict[tuple[object, ...], _CacheCost] = {}
    for wiring, layer, arrays in zip(structure.layers, layers_of(model), weights, strict=True):
        # Charge a shared cache to the first layer that uses it. Layers that share a cache are always in one stage.
        new = [index for index in wiring.cache_indices if index not in charged]
        charged.update(new)
        cost = sum((costs[index] for index in new), start=_CacheCost())
        seen = sum((costs[index] for index in wiring.cache_indices), start=_CacheCost())
        # Some layers (Gemma 4) have no KV cache, and reuse the keys and values of the latest layer with the same kind
        # of attention. Use that layer's cache size for their attention cost.
        if not isinstance(layer, VlmBlock) and (kind := _attention_kind(layer)):
            seen = latest[kind] = seen if seen.per_token else latest.get(kind, seen)
        states = [state for index in new for state in _states(cache[index])]
        work = _work(layer, _visited_experts(text), conversions)
        cards.append(
            LayerCard(
                tensor_bytes(arrays, conversions),
                cost.per_token,
                cost.tokens_limit if cost.per_token else seen.tokens_limit,
                cost.state,
                flops_per_token=2 * work.visited_elements * (layer.passes if isinstance(layer, VlmBlock) else 1)
                + _SCAN_FLOPS * seen.state,
                attention_flops_per_pair=2 * heads * (seen.widths + latent) if seen.widths else 0,
                experts=work.experts,
                experts_per_token=work.experts_per_token,
                expert=work.expert,
                recurrence=_recurrence(layer, [cache[index] for index in new]) if cost.state else "",
                convolution_channels=sum(state.size // state.shape[-2] for state in states if _is_convolution(state)),
                state_heads=sum(state.shape[1] for state in states if state.ndim == 4 and not _is_convolution(state)),
                shared_kv_elements_per_token=seen.per_token - cost.per_token,
                mapped_bytes=_unread_bytes(layer, arrays) if isinstance(layer, VlmBlock) else 0,
            )
        )
    return tuple(cards)


def _unread_bytes(layer: nn.Module, read: Iterable[mx.array]) -> int:
    """Size of the layer's parameters that are not among `read`."""
    sizes = {id(array): array.nbytes for array in parameters_of(layer).values()}
    return sum(sizes[key] for key in sizes.keys() - set(map(id, read)))


def _attention_kind(layer: nn.Module) -> tuple[object, ...]:
    """A signature that is equal for layers that can share keys and values. Empty without a query projection."""
    queries = [
        module["weight"].shape
        for path, module in layer.named_modules()
        if path.endswith(".q_proj") and "weight" in module
    ]
    return (queries[0][0], getattr(layer, "layer_type", None)) if queries else ()


def _states(entry: Any) -> list[mx.array]:
    """The arrays of the recurrent states in an entry of a cache."""
    parts = entry.caches if isinstance(entry, caches.CacheList) else [entry]
    return [array for part in parts if isinstance(part, caches.ArraysCache) for array in arrays_in(part.cache)]


def _is_convolution(state: mx.array) -> bool:
    return state.ndim >= 3 and 0 < state.shape[-2] < _WIDEST_CONVOLUTION


def _recurrence(layer: nn.Module, own_caches: Sequence[Any]) -> str:
    """Infer `LayerCard.recurrence` from the shapes of the states and the functions that the layer's code imports."""
    if isinstance(own_caches[0], WrappedCache):
        return own_caches[0].elements.recurrence
    if not (states := [state for entry in own_caches for state in _states(entry)]):
        return "none"
    states = [state for state in states if not _is_convolution(state)]
    if any(state.ndim == 4 for state in states):  # a 4-D state holds one matrix per head
        classes = {base for module in layer.modules() for base in type(module).__mro__}
        names = {name for each in classes for name in getattr(sys.modules.get(each.__module__), "__dict__", ())}
        return next((kind for name, kind in _SHARED_RECURRENCES.items() if name in names), "scan")
    return "scan" if states else "conv"


@dataclass(frozen=True, slots=True)
class _Work:
    """The weights of a layer that one token uses."""

    visited_elements: int
    experts: int = 0
    experts_per_token: int = 0
    expert: TensorBytes = field(default_factory=TensorBytes)


def _work(layer: nn.Module, visited: int, conversions: Mapping[int, tuple[int, int]]) -> _Work:
    """Count the weights of `layer` that one token uses.

    `visited` is the number of experts per token, or 0 if the config does not state it.
    """
    elements = experts = chosen = 0
    of_experts: list[mx.array] = []
    routed = {id(each) for module in expert_modules(layer) for each in module.modules() if is_stack(each)}
    for module in layer.modules():
        if "weight" not in module or (weight := module["weight"]).ndim < 2:
            continue  # skip norms and biases, which are a thousandth of the work
        if type(module).__name__.endswith("Embedding"):
            continue  # negligible: a token reads only a few rows of an n-gram table
        if isinstance(module, BlockLayer):
            count = module.weight_count
        else:  # packed weights have one scale per group of elements
            count = module["scales"].size * module.group_size if "scales" in module else weight.size
        if id(module) in routed:
            experts = int(weight.shape[0])
            # Unknown number of experts per token: assume all, so that the prediction is too slow rather than too fast.
            chosen = min(visited or experts, experts)
            elements += count // experts * chosen
            of_experts += [module[name] for name in ("weight", "scales", "biases", "bias") if name in module]
        else:
            elements += count
    return _Work(elements, experts, chosen, _per(tensor_bytes(of_experts, conversions), experts))


def _prefill_elements(model: nn.Module, text: Mapping[str, Any], hidden: int) -> int:
    """Estimate `ModelCard.prefill_elements_per_token`. Returns 0 for models with several caches in a layer.

    The estimate counts the MLP's inner width, its input, the residual stream and one output per chosen expert. Measured
    peaks of Llama, Qwen3, Gemma 3 and a mixture of experts are at most 7 % below it.
    """
    inner = _visited_width(text)
    others = caches.CacheList | WrappedCache
    if not inner or any(isinstance(entry, others) for entry in make_prompt_cache(model)):
        return 0
    operations = io.StringIO()
    mx.export_to_dot(operations, model(mx.zeros((1, _PROBE_TOKENS), mx.int32)))
    # SiLU needs one array of the MLP's width, because the kernels fuse silu(gate) × up. It appears in the graph as
    # SiluTimes, or as Sigmoid in plain MLX. Other activations, such as GELU, need two more arrays.
    arrays = 1 if re.search("SiluTimes|Sigmoid", operations.getvalue()) else 3
    return arrays * inner + (2 + _visited_experts(text)) * hidden


def _per(whole: TensorBytes, parts: int) -> TensorBytes:
    parts = max(1, parts)
    return TensorBytes(*(size // parts for size in astuple(whole)))


def tensor_degrees(model: nn.Module, text: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the tensor-parallel degrees at which mlx-lm can shard the layers.

    A degree must divide the head counts, and split each matrix width into whole quantisation groups.
    """
    if not hasattr(model, "shard") or text.get("model_type") in _NOT_SHARDED or ADAPTER in text:
        return ()  # The model does not support sharding, or has a LoRA adapter, which mlx-lm cannot shard.
    heads = _heads(text)
    kv_heads = _integer(text, "num_key_value_heads") or heads
    hidden = _integer(text, "hidden_size", "n_embd", "d_model")
    widths = [
        _integer(text, "intermediate_size", "ffn_hidden_size", "ffn_dim"),
        _integer(text, "moe_intermediate_size", "expert_ffn_hidden_size"),
        heads * (_integer(text, "v_head_dim", "head_dim") or hidden // max(1, heads)),
    ]
    # If mlx-lm shards the model's LM head, the vocabulary size must also be divisible by the number of ranks.
    vocabulary = _integer(text, "vocab_size") if dividing_heads(model) and not text.get("tie_word_embeddings") else 0
    packed = (module for module in model.modules() if "scales" in module or isinstance(module, BlockLayer))
    group = max((module.group_size for module in packed), default=1)
    return tuple(
        ranks
        for ranks in range(2, 65)
        if heads
        and heads % ranks == kv_heads % ranks == vocabulary % ranks == 0
        and all(width % (ranks * group) == 0 for width in widths if width)
    )


def _measured_costs(model: nn.Module) -> list[_CacheCost]:
    """Derive the sizes of a model's custom caches from their growth between two lengths, without evaluating them."""
    sizes: list[list[int]] = []
    for tokens in (_GROWTH_TOKENS, 2 * _GROWTH_TOKENS):
        cache: list[Any] = make_prompt_cache(model)
        model(mx.zeros((1, tokens), mx.int32), cache=cache)
        sizes.append([sum(array.size for array in arrays_in(state_of(entry))) for entry in cache])
    costs: list[_CacheCost] = []
    for short, long in zip(*sizes, strict=True):
        per_token = -(-(long - short) // _GROWTH_TOKENS)
        costs.append(_CacheCost(per_token, state=max(0, short - per_token * _GROWTH_TOKENS)))
    return costs


def _cost(entry: Any) -> _CacheCost | None:
    """The size of a standard mlx-lm cache or a `WrappedCache`. None for any other cache class."""
    if isinstance(entry, WrappedCache):
        return _CacheCost(entry.elements.per_token, state=entry.elements.fixed, widths=entry.elements.widths)
    if isinstance(entry, caches.CacheList):
        parts = [_cost(part) for part in entry.caches]
        return sum((part for part in parts if part), start=_CacheCost()) if all(parts) else None
    if isinstance(entry, caches.ArraysCache):
        return _CacheCost(state=sum(array.size for array in arrays_in(entry.cache)))
    if hasattr(entry, "keys") and hasattr(entry, "values"):
        limit = getattr(entry, "max_size", None) or getattr(entry, "chunk_size", None) or 0
        # The shape is [batch, heads, tokens, width]. For the size per token, divide by the allocated length, which
        # grows in blocks and may exceed the number of cached tokens.
        arrays = list(arrays_in([entry.keys, entry.values]))
        return _CacheCost(
            sum(array.size // array.shape[2] for array in arrays),
            int(limit),
            widths=sum(array.shape[3] for array in arrays),
        )
    return None


# --- the config -----------------------------------------------------------------------------------


def _text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """The config of the language model. Multimodal models have it in `text_config`."""
    text = config.get("text_config")
    return {**config, **text} if isinstance(text, Mapping) else config


def _heads(config: Mapping[str, Any]) -> int:
    """The number of attention heads; 0 if the model has none."""
    return _integer(config, "num_attention_heads", "n_head", "n_heads", "num_heads")


def _integer(config: Mapping[str, Any], *names: str) -> int:
    """The first of these settings that is a positive integer; 0 if none is."""
    return next((value for name in names if type(value := config.get(name)) is int and value > 0), 0)


def _visited_width(config: Mapping[str, Any]) -> int:
    """Return the largest inner MLP width, summed over the experts that one token uses; 0 if unknown."""
    dense = _integer(config, "intermediate_size", "ffn_hidden_size", "n_inner", "ffn_dim")
    expert = _integer(config, "moe_intermediate_size", "expert_ffn_hidden_size") or dense
    visited = _visited_experts(config)
    shared = _integer(config, "n_shared_experts", "num_shared_experts")
    return max(dense, expert * (visited + shared))


def _visited_experts(config: Mapping[str, Any]) -> int:
    return _integer(
        config,
        "num_experts_per_tok",
        "num_experts_per_token",
        "experts_per_token",
        "moe_topk",
        "moe_k",
        "top_k_experts",
    )
